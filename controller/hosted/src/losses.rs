//! Notices what a provider loses without an error: a part of the prompt, or the arguments of a tool call. Pure.
//!
//! Some servers drop what exceeds their context, and some parsers of tool calls fail only in streams. Both then answer
//! with status 200.

use std::collections::HashSet;

use izar_common::chat::{Conversation, TokenUsage};
use izar_text::answer_parser::AnswerPartKind;
use serde_json::Value;

use crate::estimate::TokenEstimate;
use crate::events::{AnswerUpdate, Error, ProviderFinishReason};

/// A shorter prompt never counts as truncated. It fits the default context of any server.
const MIN_TRUNCATED_PROMPT_TOKENS: u32 = 2_048;
/// A tokenizer may need so many times fewer tokens than estimated.
const MAX_OVERESTIMATE_FACTOR: u32 = 3;
/// A server that cuts a prompt to a length may miss that by a few special tokens.
const CONTEXT_EDGE_TOKENS: u32 = 8;
/// The most subschemas of a tool that are searched for a required field. References can form a cycle.
const MAX_SEARCHED_SUBSCHEMAS: usize = 64;

/// What must be known of a request to notice losses in its answer.
#[derive(Debug, Clone)]
pub struct LossDetector {
    /// See [`TokenEstimate::of_certain_text`].
    estimated_tokens: u32,
    /// The context length in the provider's settings.
    context_tokens: u32,
    /// The tools that require a field, by the names that the provider gets.
    tools_with_required_fields: HashSet<String>,
}

/// The tokens of a prompt that a provider has cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PromptTruncation {
    pub estimated_tokens: u32,
    pub reported_tokens: u32,
}

impl LossDetector {
    pub fn new(chat: &Conversation, context_tokens: u32) -> Self {
        let tools = chat.tools.iter().filter(|tool| {
            let schema = &tool.definition["function"]["parameters"];
            requires_field(schema, schema, &mut 0)
        });
        Self {
            estimated_tokens: TokenEstimate::of_certain_text(chat).tokens(),
            context_tokens,
            tools_with_required_fields: tools.map(|tool| tool.name.clone()).collect(),
        }
    }

    /// Fails if a complete answer calls a tool with empty arguments, although the tool requires a field.
    pub fn check_arguments(&self, update: &AnswerUpdate) -> Result<(), Error> {
        if update.finish_reason != Some(ProviderFinishReason::Stop) {
            return Ok(());
        }
        let is_lost = update.pieces.windows(2).any(|pair| match pair {
            [(AnswerPartKind::Call(_), name), (_, arguments)] => {
                self.tools_with_required_fields.contains(name) && is_empty_object(arguments)
            }
            _ => false,
        });
        if is_lost {
            return Err(Error::EmptyArguments);
        }
        Ok(())
    }

    /// Compares the prompt with what the provider says that it has read. Without a report, nothing is known.
    pub fn prompt_truncation(
        &self,
        reported: TokenUsage,
        max_tokens: u32,
    ) -> Option<PromptTruncation> {
        let mut reported_tokens = reported.prompt_tokens;
        // Such a provider counts the cached tokens apart from the others.
        if reported.cached_tokens > reported_tokens {
            reported_tokens = reported_tokens.saturating_add(reported.cached_tokens);
        }
        let is_far_too_few = self.estimated_tokens >= MIN_TRUNCATED_PROMPT_TOKENS
            && (1..self.estimated_tokens / MAX_OVERESTIMATE_FACTOR).contains(&reported_tokens);
        let is_truncated = is_far_too_few || self.was_cut_to_context(reported_tokens, max_tokens);
        is_truncated.then_some(PromptTruncation {
            estimated_tokens: self.estimated_tokens,
            reported_tokens,
        })
    }

    /// Whether a prompt that seems too long was reported as filling the context, with or without room for the answer.
    ///
    /// The estimate for English is often a third too high. So only a count at one of these two edges is evidence by
    /// itself. One between them, as when whole messages are dropped, needs a prompt that can hardly have fitted.
    fn was_cut_to_context(&self, reported_tokens: u32, max_tokens: u32) -> bool {
        let context = self.context_tokens;
        let with_room = context - max_tokens.min(context / 2);
        let excess = self.estimated_tokens.saturating_sub(context);
        let is_at = |edge: u32| reported_tokens.abs_diff(edge) <= CONTEXT_EDGE_TOKENS;
        excess > context / 4 && (is_at(context) || is_at(with_room))
            || excess > context && (with_room..=context).contains(&reported_tokens)
    }
}

fn is_empty_object(json: &str) -> bool {
    let characters = json.chars().filter(|character| !character.is_whitespace());
    characters.eq("{}".chars())
}

/// Whether a part of the schema `root` demands at least one field. `searched` counts the subschemas so far.
fn requires_field(root: &Value, schema: &Value, searched: &mut usize) -> bool {
    *searched += 1;
    if *searched > MAX_SEARCHED_SUBSCHEMAS {
        return false;
    }
    let list = |keyword: &str| schema[keyword].as_array().map_or(&[][..], Vec::as_slice);
    if !list("required").is_empty() || schema["minProperties"].as_u64() > Some(0) {
        return true;
    }

    let mut requires = |subschema: &Value| requires_field(root, subschema, searched);
    let target = schema["$ref"]
        .as_str()
        .and_then(|path| root.pointer(path.strip_prefix('#')?));
    target.into_iter().chain(list("allOf")).any(&mut requires)
        || [list("anyOf"), list("oneOf")]
            .into_iter()
            .any(|branches| !branches.is_empty() && branches.iter().all(&mut requires))
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{ChatMessage, ChatTool, MessageRole};
    use serde_json::json;

    use super::*;

    fn question(text: &str) -> Conversation {
        Conversation::from(vec![ChatMessage::new(MessageRole::User, text)])
    }

    fn check(schema: &Value, arguments: &str) -> Result<(), Error> {
        let mut chat = question("Hello");
        chat.tools.push(ChatTool {
            name: "f".into(),
            definition: json!({"function": {"name": "f", "parameters": schema}}),
        });
        LossDetector::new(&chat, 8_192).check_arguments(&AnswerUpdate {
            pieces: vec![
                (AnswerPartKind::Call(0), "f".to_owned()),
                (AnswerPartKind::Arguments(0), arguments.to_owned()),
            ],
            bytes: 0,
            finish_reason: Some(ProviderFinishReason::Stop),
        })
    }

    fn is_truncated(chat: &Conversation, prompt_tokens: u32, cached_tokens: u32) -> bool {
        let reported = TokenUsage {
            prompt_tokens,
            cached_tokens,
            ..TokenUsage::default()
        };
        let truncation = LossDetector::new(chat, 100_000).prompt_truncation(reported, 100);
        truncation.is_some()
    }

    #[test]
    fn empty_arguments_fail_only_if_the_tool_requires_a_field() {
        let city = json!({"required": ["city"]});
        for schema in [
            json!({"required": ["city"]}),
            json!({"minProperties": 1}),
            json!({"$ref": "#/$defs/city", "$defs": {"city": city}}),
            json!({"allOf": [{}, city]}),
            json!({"oneOf": [city, {"required": ["zip"]}]}),
        ] {
            assert_eq!(check(&schema, "{ }"), Err(Error::EmptyArguments));
            assert_eq!(check(&schema, r#"{"city": {}}"#), Ok(()));
        }
        for schema in [
            Value::Null,
            json!({"required": [], "properties": {"place": city}}),
            json!({"anyOf": [city, {}]}),
            json!({"allOf": [{"$ref": "#"}, {"$ref": "#"}]}),
        ] {
            assert_eq!(check(&schema, "{}"), Ok(()), "{schema}");
        }
    }

    #[test]
    fn a_long_prompt_is_truncated_if_less_than_a_third_was_read() {
        // 9,000 tokens.
        let long = question(&"word ".repeat(6_000));
        assert!(is_truncated(&long, 2_999, 0));
        assert!(is_truncated(&long, 2_048, 2_000));
        assert!(!is_truncated(&long, 3_000, 0));
        assert!(!is_truncated(&long, 0, 0));
        assert!(!is_truncated(&long, 20, 6_000));
        assert!(!is_truncated(&question(&"word ".repeat(1_000)), 5, 0));
    }

    #[test]
    fn a_prompt_is_truncated_if_it_seems_too_long_and_its_count_fills_the_context() {
        // A word is estimated at 1.5 tokens.
        for (words, prompt_tokens, is_cut) in [
            (14_000, 8_192, true),
            (14_000, 7_500, true),
            (9_000, 8_190, true),
            (9_000, 7_192, true),
            (7_500, 7_500, false),
            (6_000, 8_190, false),
            (14_000, 14_000, false),
        ] {
            let detector = LossDetector::new(&question(&"word ".repeat(words)), 8_192);
            let reported = TokenUsage {
                prompt_tokens,
                ..TokenUsage::default()
            };
            let truncation = detector.prompt_truncation(reported, 1_000);
            assert_eq!(truncation.is_some(), is_cut, "{words} {prompt_tokens}");
        }
    }

    #[test]
    fn padding_and_earlier_reasoning_may_have_few_tokens() {
        let padded = format!("a{}b{}", " \r\n".repeat(10_000), "-".repeat(30_000));
        let with_thinking = format!("<think>{}</think>Yes.", "word ".repeat(6_000));
        let mut answer = ChatMessage::new(MessageRole::Assistant, with_thinking.as_str());
        answer.reasoning = Some("word ".repeat(6_000));
        let mut chat = question(&padded);
        chat.messages.push(answer);
        assert!(!is_truncated(&chat, 500, 0));
        assert!(is_truncated(&question(&with_thinking), 500, 0));
    }
}
