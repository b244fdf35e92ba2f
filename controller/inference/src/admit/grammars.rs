//! Structured output: checks the format that an answer must have, and builds the grammar for tool calls and the
//! thinking budget.

use std::sync::Arc;

use izar_common::chat::{ChatTool, OutputGrammar, TokenId, ToolChoice};
use izar_common::id::ApiKeyId;
use izar_text::answer_parser::AnswerParser;
use izar_text::grammar::{self, ToolCallGrammarOptions};
use serde_json::Value;

use crate::InferenceService;
use crate::error::Error;
use crate::input::{GenerationOptions, Prompt};
use crate::models::ResolvedModel;

/// Builds the grammar that constrains one answer.
pub struct GrammarBuilder<'a> {
    pub inference: &'a InferenceService,
    pub model: &'a ResolvedModel,
    pub key_id: &'a ApiKeyId,
    pub source_prompt: &'a Arc<Prompt>,
    /// The tokens of `source_prompt`.
    pub prompt_token_ids: &'a [TokenId],
    pub max_tokens: u32,
}

impl GrammarBuilder<'_> {
    /// Combines the format, the tools and the thinking budget. `None` if nothing restricts the answer.
    pub async fn build(
        &self,
        options: &mut GenerationOptions,
    ) -> Result<Option<OutputGrammar>, Error> {
        let tokenizer = &self.model.tokenizer;
        let tools = callable_tools(self.source_prompt, options);
        let thinking_budget = self.effective_thinking_budget(options);

        // A required call replaces the format.
        if let Some(format) = options
            .grammar
            .take()
            .filter(|_| !is_tool_call_required(options))
        {
            let field = options.format_field.unwrap_or(grammar_field(&format));
            let format =
                check_grammar(self.inference, self.model, format, field, self.key_id).await?;
            if !tools.is_empty() {
                return self
                    .tool_call_grammar(options, Some(format), thinking_budget)
                    .await
                    .map(Some);
            }
            if self.continues_prompt() {
                return Ok(Some(format));
            }
            let invalid = |error| Error::invalid(field, format!("`{field}`: {error}"));
            return tokenizer
                .grammar_after_thinking(self.prompt_token_ids, thinking_budget, format)
                .map(Some)
                .map_err(invalid);
        }
        if must_follow_schemas(self.model, tools, options) {
            return self
                .tool_call_grammar(options, None, thinking_budget)
                .await
                .map(Some);
        }
        match thinking_budget {
            None => Ok(None),
            Some(thinking_budget) if tools.is_empty() => Ok(Some(
                tokenizer.thinking_budget_grammar(self.prompt_token_ids, thinking_budget),
            )),
            // Free text has no special tokens, so the grammar must spell out the calls.
            Some(_) => match self.tool_call_grammar(options, None, thinking_budget).await {
                Err(Error::Invalid { .. }) => {
                    omit_thinking_budget(options);
                    Ok(None)
                }
                result => result.map(Some),
            },
        }
    }

    fn continues_prompt(&self) -> bool {
        !matches!(&**self.source_prompt, Prompt::Chat(chat) if !chat.continues_last_message)
    }

    /// The thinking budget, if it can have an effect. Otherwise the answer is spared a grammar.
    fn effective_thinking_budget(&self, options: &mut GenerationOptions) -> Option<u32> {
        let tokenizer = &self.model.tokenizer;
        let tokens = options.thinking_budget?.tokens;
        // The closing marker takes a token, too.
        if tokens.saturating_add(1) >= self.max_tokens
            || !tokenizer.may_think(self.prompt_token_ids)
        {
            return None;
        }
        let cannot_end =
            options.ignore_eos || !options.allowed_tokens.is_empty() || tokenizer.eos().is_empty();
        if cannot_end || self.continues_prompt() {
            omit_thinking_budget(options);
            return None;
        }
        Some(tokens)
    }

    /// Makes the grammar of an answer that may or must call tools.
    async fn tool_call_grammar(
        &self,
        options: &mut GenerationOptions,
        response_format: Option<OutputGrammar>,
        thinking_budget: Option<u32>,
    ) -> Result<OutputGrammar, Error> {
        let tool_call_options = ToolCallGrammarOptions {
            choice: options.tool_choice.clone(),
            parallel: options.parallel_tool_calls,
            response_format,
            thinking_budget,
        };
        let source_prompt = self.source_prompt.clone();
        let prompt = self.prompt_token_ids.to_vec();
        let tokenizer = self.model.tokenizer.clone();
        let build = move || {
            let built = tokenizer.tool_call_grammar(
                &prompt,
                offered_tools(&source_prompt),
                &tool_call_options,
            )?;
            grammar::check_characters(&built.grammar, &tokenizer)?;
            Ok(built)
        };
        let built = self
            .inference
            .budget
            .run_blocking(self.key_id, None, build)
            .await?;
        let built = built.unwrap_or_else(|| Err(grammar::Error::Refused("it failed".to_owned())));

        let schema_field = |index: usize| {
            let path = options
                .tool_paths
                .get(&offered_tools(self.source_prompt)[index].name);
            format!(
                "{}.{}",
                path.map_or("tools", String::as_str),
                options.schema_field
            )
        };
        let built = built.map_err(|error| match error {
            grammar::Error::Tool { index, error } => {
                let schema_field = schema_field(index);
                let message = format!("`{schema_field}` cannot be enforced: {error}");
                Error::invalid(schema_field, message)
            }
            error => Error::invalid("tools", format!("`tools`: {error}")),
        })?;
        for (index, keyword) in built.skipped_keywords {
            options.omissions.add(&schema_field(index), keyword);
        }
        Ok(built.grammar)
    }
}

/// Creates the parser that separates thinking and tool calls from the text of an answer, as its grammar allows them.
pub fn answer_parser(
    model: &ResolvedModel,
    source_prompt: &Prompt,
    prompt_token_ids: &[TokenId],
    options: &GenerationOptions,
) -> Option<AnswerParser> {
    let parser = model
        .tokenizer
        .answer_parser(prompt_token_ids, callable_tools(source_prompt, options))?;
    Some(match options.grammar {
        _ if is_tool_call_required(options) => parser.only_calls(),
        Some(_) => parser.calls_or_text(),
        None => parser,
    })
}

fn omit_thinking_budget(options: &mut GenerationOptions) {
    if let Some(budget) = options.thinking_budget.take() {
        options.omissions.add(budget.field, "unsupported");
    }
}

/// The field that asks for a grammar, for errors.
fn grammar_field(grammar: &OutputGrammar) -> &'static str {
    match grammar {
        OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_) => "response_format",
        OutputGrammar::Regex(_) => "guided_regex",
        OutputGrammar::Choice(_) => "guided_choice",
        OutputGrammar::Lark(_) => "guided_grammar",
    }
}

/// Checks that a grammar can be compiled and satisfied, before anything is recorded or computed.
/// `field` is the one that asks for it.
async fn check_grammar(
    inference: &InferenceService,
    model: &ResolvedModel,
    grammar: OutputGrammar,
    field: &str,
    key_id: &ApiKeyId,
) -> Result<OutputGrammar, Error> {
    let invalid =
        |reason: &dyn std::fmt::Display| Error::invalid(field, format!("`{field}`: {reason}"));
    if model.tokenizer.eos().is_empty() {
        return Err(invalid(&grammar::Error::NoEosToken));
    }
    let tokenizer = model.tokenizer.clone();
    let check = move || {
        grammar::check(&grammar)?;
        grammar::check_characters(&grammar, &tokenizer)?;
        Ok(grammar)
    };
    match inference.budget.run_blocking(key_id, None, check).await? {
        Some(checked) => checked.map_err(|error: grammar::Error| invalid(&error)),
        None => Err(invalid(&"it cannot be compiled")),
    }
}

/// The tools that the answer may call. A text with a format that has begun cannot become a call.
fn callable_tools<'a>(source_prompt: &'a Prompt, options: &GenerationOptions) -> &'a [ChatTool] {
    match source_prompt {
        Prompt::Chat(chat)
            if chat.continues_last_message
                && options.grammar.is_some()
                && !is_tool_call_required(options) =>
        {
            &[]
        }
        _ => offered_tools(source_prompt),
    }
}

fn offered_tools(source_prompt: &Prompt) -> &[ChatTool] {
    match source_prompt {
        Prompt::Chat(chat) => &chat.tools,
        Prompt::Text(_) | Prompt::Tokens(_) => &[],
    }
}

fn is_tool_call_required(options: &GenerationOptions) -> bool {
    options.tool_choice != ToolChoice::Auto
}

/// Whether the arguments of at least one tool must conform to its schema. Without end tokens, no
/// grammar can be enforced; of the models that answer chats, only the echo model has none.
fn must_follow_schemas(
    model: &ResolvedModel,
    tools: &[ChatTool],
    options: &GenerationOptions,
) -> bool {
    let is_strict = |tool: &ChatTool| tool.definition["function"]["strict"] == Value::Bool(true);
    let has_eos = !model.tokenizer.eos().is_empty();
    is_tool_call_required(options) || (has_eos && tools.iter().any(is_strict))
}
