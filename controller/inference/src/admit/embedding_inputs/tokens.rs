//! Turns the inputs of an embedding or a ranking into tokens. Pure.
//!
//! A text that is too long is cut only if the client or an operator has asked for that. Otherwise a document is read
//! in windows, and any other text is refused.

use izar_common::chat::{MAX_EMBEDDING_INPUTS, TokenId};
use izar_text::RerankQuery;

use super::{
    EmbedOrRerankRequest, EmbeddingInputTruncation, MAX_EMBEDDING_REQUEST_TOKENS, SEND_TEXT_ADVICE,
};
use crate::admit::windows::{InputWindows, WindowCutter, WindowMerge};
use crate::error::Error;
use crate::input::Prompt;
use crate::models::{ModelTask, ResolvedModel};
use crate::omissions::OmittedRequestFields;

/// A window needs at least this part of the context for its text. A few words at a time would say nothing.
const MIN_WINDOW_CONTEXT_DIVISOR: usize = 8;

/// A limit that no pair reaches.
const UNLIMITED_PAIR_TOKENS: usize = u32::MAX as usize;

/// The inputs of a request as tokens.
pub struct TokenizedInputs {
    /// The tokens of all windows, one after another.
    pub tokens: Vec<TokenId>,
    /// How many tokens each window has. An input that fits is one window.
    pub lengths: Vec<u32>,
    pub windows: InputWindows,
    /// The truncations that an operator has asked for, and an instruction that the model cannot use.
    pub omissions: OmittedRequestFields,
}

struct InputTokenizer<'a> {
    model: &'a ResolvedModel,
    inputs: &'a EmbedOrRerankRequest,
    max_context: usize,
    /// Set if the client wants inputs cut to this length.
    truncate_at: Option<usize>,
    output: TokenizedInputs,
}

pub fn tokenize_inputs(
    model: &ResolvedModel,
    inputs: &EmbedOrRerankRequest,
) -> Result<TokenizedInputs, Error> {
    let mut tokenizer = InputTokenizer::new(model, inputs);
    if inputs.instruction().is_some_and(|text| !text.is_empty())
        && !model.tokenizer.accepts_instruction()
    {
        tokenizer.output.omissions.add("instruction", "unsupported");
    }
    let mut queries = Vec::new();
    for (index, input) in inputs.texts[..inputs.query_count].iter().enumerate() {
        if let Prompt::Text(text) = input
            && model.tokenizer.is_cross_encoder()
        {
            queries.push(tokenizer.prepare_query(index, text)?);
        }
    }

    for (index, input) in inputs.texts.iter().enumerate().skip(queries.len()) {
        let query_index = (index - queries.len()).min(queries.len().saturating_sub(1));
        let windows_before = tokenizer.output.lengths.len();
        match (queries.get(query_index), input) {
            (Some(query_windows), Prompt::Text(text)) => {
                for query in query_windows {
                    tokenizer.add_pair(query_index, query, index, text)?;
                }
            }
            _ => tokenizer.add_alone(index, input)?,
        }
        let window_count = tokenizer.output.lengths.len() - windows_before;
        if window_count == 0 {
            let field = (inputs.field_of)(index);
            let message = format!("`{field}` has no text that the model can read");
            return Err(Error::invalid(field, message));
        }
        tokenizer.output.windows.counts.push(window_count);
    }
    Ok(tokenizer.output)
}

impl<'a> InputTokenizer<'a> {
    fn new(model: &'a ResolvedModel, inputs: &'a EmbedOrRerankRequest) -> Self {
        let max_context = model.context_len as usize;
        let merge = match inputs.query_count {
            0 => WindowMerge::Mean,
            _ if model.tokenizer.is_cross_encoder() => WindowMerge::BestLogit,
            query_count => WindowMerge::NearestToQuery { query_count },
        };
        Self {
            model,
            inputs,
            max_context,
            truncate_at: match inputs.truncation {
                Some(EmbeddingInputTruncation::MaxContext) => Some(max_context),
                Some(EmbeddingInputTruncation::Tokens(max_tokens)) => Some(max_tokens as usize),
                _ => None,
            },
            output: TokenizedInputs {
                tokens: Vec::new(),
                lengths: Vec::with_capacity(inputs.texts.len()),
                windows: InputWindows {
                    counts: Vec::with_capacity(inputs.texts.len()),
                    merge,
                },
                omissions: OmittedRequestFields::default(),
            },
        }
    }

    /// Prepares a query that a cross-encoder reads with documents, or each of its windows.
    fn prepare_query(
        &mut self,
        index: usize,
        text: &'a str,
    ) -> Result<Vec<RerankQuery<'a>>, Error> {
        let (model, inputs) = (self.model, self.inputs);
        let prepare = |max_tokens| {
            let query = model
                .tokenizer
                .rerank_query(text, max_tokens, inputs.instruction());
            query.map_err(|error| tokenizer_error(model, (inputs.field_of)(index), error))
        };
        let query = prepare(inputs.pools.query.unwrap_or(usize::MAX))?;
        let min_tokens = query.min_pair_tokens();
        if min_tokens > self.max_context {
            let field = inputs
                .instruction()
                .map_or_else(|| (inputs.field_of)(index), |_| "instruction".to_owned());
            return Err(too_long(field, model.context_len));
        }
        if self
            .truncate_at
            .is_some_and(|max_tokens| min_tokens > max_tokens)
        {
            let message =
                format!("`truncate_prompt_tokens` must be at least {min_tokens} for this model");
            return Err(Error::invalid("truncate_prompt_tokens", message));
        }

        if self.cuts_and_reports() && !self.has_room_beside(&query, index)? {
            self.output
                .omissions
                .add(&(inputs.field_of)(index), "truncated");
            return Ok(vec![prepare((self.max_context - min_tokens) / 2)?]);
        }
        if inputs.truncation == Some(EmbeddingInputTruncation::Windows)
            && !self.has_room_beside(&query, index)?
        {
            return self.query_windows(index, text);
        }
        Ok(vec![query])
    }

    /// Cuts a query into windows that leave half of the free context for a document.
    fn query_windows(&self, index: usize, text: &'a str) -> Result<Vec<RerankQuery<'a>>, Error> {
        let (model, inputs) = (self.model, self.inputs);
        let to_error = |error| tokenizer_error(model, (inputs.field_of)(index), error);
        let encode = |window: &str| {
            let query = model
                .tokenizer
                .rerank_query(window, usize::MAX, inputs.instruction());
            query
                .and_then(|query| query.pair_with("", 0, UNLIMITED_PAIR_TOKENS))
                .map_err(to_error)
        };
        let overhead_tokens = encode("")?.len();
        let cutter = WindowCutter {
            encode: &encode,
            overhead_tokens,
        };
        let mut windows = Vec::new();
        cutter.cut(
            text,
            overhead_tokens.midpoint(self.max_context),
            |window, _| {
                let query = model
                    .tokenizer
                    .rerank_query(window, usize::MAX, inputs.instruction());
                windows.push(query.map_err(to_error)?);
                Ok(())
            },
        )?;
        Ok(windows)
    }

    /// Adds a document together with its query.
    fn add_pair(
        &mut self,
        query_index: usize,
        query: &RerankQuery<'_>,
        index: usize,
        document: &str,
    ) -> Result<(), Error> {
        let (model, inputs) = (self.model, self.inputs);
        let max_tokens = self.truncate_at.unwrap_or(UNLIMITED_PAIR_TOKENS);
        let pair = |text: &str, max_text_tokens: Option<usize>| {
            let pair = query.pair_with(text, max_text_tokens.unwrap_or(usize::MAX), max_tokens);
            pair.map_err(|error| tokenizer_error(model, (inputs.field_of)(index), error))
        };
        let tokens = pair(document, inputs.pools.document)?;
        if tokens.len() <= self.max_context {
            return self.add_window(index, tokens);
        }
        if !self.has_room_beside(query, query_index)? {
            return Err(too_long((inputs.field_of)(query_index), model.context_len));
        }
        self.add_windows(index, document, &|window| pair(window, None))
    }

    /// Adds a text that an embedding model reads by itself.
    fn add_alone(&mut self, index: usize, input: &Prompt) -> Result<(), Error> {
        let (model, inputs) = (self.model, self.inputs);
        let field = || (inputs.field_of)(index);
        let prefix = inputs.prefix_for(model.tokenizer.embedding_prompts(), index)?;
        let tokenize = |max_tokens| tokenize_input(model, prefix, input, max_tokens, &field);
        let is_query = index < inputs.query_count;
        let uses_windows = match inputs.task {
            ModelTask::Rankings => !is_query,
            _ => inputs.truncation == Some(EmbeddingInputTruncation::Windows),
        };

        let text_limit = if is_query {
            inputs.pools.query
        } else {
            inputs.pools.document
        };
        let prefix_tokens = || {
            model
                .tokenizer
                .encode(prefix)
                .map_or(0, |tokens| tokens.len())
        };
        let limit = text_limit.map(|limit| limit.saturating_add(prefix_tokens()));
        let is_needed_whole = uses_windows || self.cuts_and_reports();
        let limits = [
            limit,
            self.truncate_at,
            is_needed_whole.then_some(usize::MAX),
        ];
        let tokens = tokenize(limits.into_iter().flatten().min())?;
        match input {
            _ if tokens.len() <= self.max_context => self.add_window(index, tokens),
            Prompt::Text(text) if uses_windows => self.add_windows(index, text, &|window| {
                let tokens = model.tokenizer.encode(&[prefix, window].concat());
                tokens.map_err(|error| tokenizer_error(model, field(), error))
            }),
            _ if self.cuts_and_reports() => {
                self.output.omissions.add(&field(), "truncated");
                self.add_window(index, tokenize(Some(self.max_context))?)
            }
            _ => Err(too_long(field(), model.context_len)),
        }
    }

    fn add_windows(
        &mut self,
        index: usize,
        mut text: &str,
        encode: &dyn Fn(&str) -> Result<Vec<TokenId>, Error>,
    ) -> Result<(), Error> {
        let overhead_tokens = encode("")?.len();
        let cutter = WindowCutter {
            encode,
            overhead_tokens,
        };
        if let Some(limit) = self.inputs.pools.document {
            let wanted = cutter.first_window(text, limit.saturating_add(overhead_tokens))?;
            text = &text[..wanted.bytes];
        }
        cutter.cut(text, self.max_context, |_, tokens| {
            self.add_window(index, tokens)
        })
    }

    fn add_window(&mut self, index: usize, tokens: Vec<TokenId>) -> Result<(), Error> {
        let field = || (self.inputs.field_of)(index);
        if tokens.len() > self.max_context {
            return Err(too_long(field(), self.model.context_len));
        }
        let output = &mut self.output;
        output
            .lengths
            .extend(Some(tokens.len() as u32).filter(|length| *length > 0));
        output.tokens.extend(tokens);
        let (count, unit, limit) = match (output.tokens.len(), output.lengths.len()) {
            (count, _) if count > MAX_EMBEDDING_REQUEST_TOKENS => {
                (count, "tokens", MAX_EMBEDDING_REQUEST_TOKENS)
            }
            (_, count) if count > MAX_EMBEDDING_INPUTS => (count, "windows", MAX_EMBEDDING_INPUTS),
            _ => return Ok(()),
        };
        let message = format!(
            "the inputs up to `{}` have {count} {unit} together; at most {limit} are allowed in a request",
            field()
        );
        Err(Error::invalid(field(), message))
    }

    /// Whether the query at this index leaves enough of the context for a window.
    fn has_room_beside(&self, query: &RerankQuery<'_>, index: usize) -> Result<bool, Error> {
        let alone = query.pair_with("", 0, UNLIMITED_PAIR_TOKENS);
        let alone = alone
            .map_err(|error| tokenizer_error(self.model, (self.inputs.field_of)(index), error))?;
        Ok(alone.len() + self.max_context.div_ceil(MIN_WINDOW_CONTEXT_DIVISOR) <= self.max_context)
    }

    fn cuts_and_reports(&self) -> bool {
        self.inputs.truncation == Some(EmbeddingInputTruncation::MaxContextReported)
    }
}

fn tokenize_input(
    model: &ResolvedModel,
    prefix: &str,
    input: &Prompt,
    truncate_at: Option<usize>,
    field: &dyn Fn() -> String,
) -> Result<Vec<TokenId>, Error> {
    let tokens = match (input, truncate_at) {
        (Prompt::Text(text), None) => model
            .tokenizer
            .encode_with_limit(&[prefix, text].concat(), model.context_len as usize),
        (Prompt::Text(text), Some(max_tokens)) => model
            .tokenizer
            .encode_truncated(&[prefix, text].concat(), max_tokens),
        (Prompt::Tokens(tokens), truncate_at) => {
            let mut tokens = tokens.clone();
            tokens.truncate(truncate_at.unwrap_or(usize::MAX));
            check_in_vocabulary(&tokens, model.vocab_size, field)?;
            Ok(tokens)
        }
        (Prompt::Chat(chat), _) => model.tokenizer.encode_chat(chat),
    };
    tokens.map_err(|error| tokenizer_error(model, field(), error))
}

fn tokenizer_error(model: &ResolvedModel, field: String, error: izar_text::Error) -> Error {
    match error {
        izar_text::Error::TooLong { .. } => too_long(field, model.context_len),
        error => Error::invalid(field.clone(), format!("`{field}`: {error}")),
    }
}

fn too_long(field: String, max_context: u32) -> Error {
    Error::InputTooLong { field, max_context }
}

/// Refuses tokens of another model's tokenizer, if they can be told apart.
fn check_in_vocabulary(
    tokens: &[TokenId],
    vocab_size: u32,
    field: &dyn Fn() -> String,
) -> Result<(), Error> {
    let Some(token) = tokens.iter().find(|token| **token >= vocab_size) else {
        return Ok(());
    };
    let field = field();
    let message = format!(
        "`{field}` has token {token}, but this model's vocabulary ends at {vocab_size}; {SEND_TEXT_ADVICE}"
    );
    Err(Error::invalid(field, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_of_another_tokenizer_are_refused_with_the_way_out() {
        let field = || "input[3]".to_owned();
        assert_eq!(check_in_vocabulary(&[0, 30521], 30522, &field), Ok(()));
        let error = check_in_vocabulary(&[5, 99_000], 30522, &field).unwrap_err();
        assert_eq!(error.field(), Some("input[3]"));
        assert!(
            error
                .to_string()
                .contains("check_embedding_ctx_length=False")
        );
    }
}
