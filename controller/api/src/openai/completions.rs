//! `POST /v1/completions`: a text goes in, its continuation comes out.

use std::fmt;

use axum::body::Body;
use axum::http::Response;
use izar_common::chat::TokenId;
use izar_gateway::dialect::ApiDialect;
use izar_inference::error::Error;
use izar_inference::input::{InferenceRequest, Prompt};
use izar_inference::output::{self, AnswerMetadata, CompleteAnswer, StreamEventWriter};
use izar_state::access::policy::ApiOperationScope;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::{self, Deserialize, Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::Value;

use super::parameters::Parameters;
use super::{
    CompletionKind, OpenAiUsageOut, error, finish_reason, logprobs, sse, system_fingerprint,
};
use crate::openapi::OpenApiFieldTypes;

/// The most prompts of one request, enough for the batches of evaluation harnesses. Each prompt
/// becomes its own turn.
pub const MAX_REQUEST_PROMPTS: usize = 128;

/// The dialect of `POST /v1/completions`.
pub struct OpenAiCompletionsDialect;

impl OpenAiCompletionsDialect {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body_shape() -> OpenApiFieldTypes {
        OpenApiFieldTypes::of_type::<Parameters<serde_json::Value, PromptParam>>()
    }
}

impl ApiDialect for OpenAiCompletionsDialect {
    fn name(&self) -> &'static str {
        super::OPENAI_API_NAME
    }

    fn path(&self) -> &'static str {
        "/v1/completions"
    }

    fn operation(&self) -> ApiOperationScope {
        ApiOperationScope::Completions
    }

    fn parse_request(&self, body: &[u8]) -> Result<InferenceRequest, Error> {
        let mut parameters: Parameters<IgnoredAny, PromptParam> =
            Parameters::parse(CompletionKind::Completion, body)?;
        let has_suffix = parameters
            .suffix
            .as_ref()
            .is_some_and(|text| !text.is_empty());
        let prompts = match parameters.prompt.take() {
            // An editor's cursor may be at the beginning of its file.
            Some(PromptParam(items))
                if has_suffix && matches!(items[..], [PromptElement::Text(_)]) =>
            {
                items.into_iter().map(element_to_prompt).collect()
            }
            // Each prompt would get a copy of the suffix, beyond the memory that the body has reserved.
            Some(_) if has_suffix => {
                return Err(Error::unsupported(
                    "suffix",
                    "`prompt` must be a single text",
                ));
            }
            prompt => read_prompts("prompt", prompt, MAX_REQUEST_PROMPTS)?,
        };
        Ok(InferenceRequest {
            prompts,
            model: parameters.model()?.to_owned(),
            prompt_field: "prompt",
            options: parameters.into_options(CompletionKind::Completion)?,
        })
    }

    fn write_answer(&self, metadata: &AnswerMetadata, answer: &CompleteAnswer) -> Vec<u8> {
        let completion = TextCompletionOut {
            id: sse::completion_id(CompletionKind::Completion, metadata),
            object: "text_completion",
            created: metadata.created,
            model: metadata.model.as_str(),
            choices: (0..).zip(&answer.choices).map(choice_out).collect(),
            usage: answer.usage.into(),
            system_fingerprint: answer.numerics.map(system_fingerprint),
        };
        serde_json::to_vec(&completion).expect("strings and numbers are JSON")
    }

    fn event_writer(&self, metadata: &AnswerMetadata) -> Box<dyn StreamEventWriter> {
        Box::new(sse::OpenAiChunkWriter::new(
            CompletionKind::Completion,
            metadata,
        ))
    }

    fn error_response(&self, error: &Error, may_retry: bool) -> Response<Body> {
        error::to_response(error, may_retry)
    }
}

/// The value of `prompt`: a text, the tokens of one prompt, or an array of texts and token arrays.
#[derive(Debug, JsonSchema)]
#[schemars(with = "crate::content::TextOrParts<PromptElement>")]
pub struct PromptParam(Vec<PromptElement>);

#[derive(Debug, JsonSchema)]
#[schemars(untagged)]
pub enum PromptElement {
    Text(String),
    Token(TokenId),
    Tokens(Vec<TokenId>),
}

impl<'de> Deserialize<'de> for PromptParam {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PromptVisitor;
        impl<'de> Visitor<'de> for PromptVisitor {
            type Value = PromptParam;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string, an array of strings, or an array of tokens")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<PromptParam, E> {
                Ok(PromptParam(vec![PromptElement::Text(text.to_owned())]))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<PromptParam, A::Error> {
                let mut items = Vec::new();
                while let Some(item) = seq.next_element()? {
                    items.push(item);
                }
                Ok(PromptParam(items))
            }
        }
        deserializer.deserialize_any(PromptVisitor)
    }
}

impl<'de> Deserialize<'de> for PromptElement {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PromptElementVisitor;
        impl<'de> Visitor<'de> for PromptElementVisitor {
            type Value = PromptElement;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string, a token or an array of tokens")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<PromptElement, E> {
                Ok(PromptElement::Text(text.to_owned()))
            }
            fn visit_u64<E: de::Error>(self, token: u64) -> Result<PromptElement, E> {
                let token = TokenId::try_from(token)
                    .map_err(|_| E::custom("a token is a 32-bit number"))?;
                Ok(PromptElement::Token(token))
            }
            fn visit_i64<E: de::Error>(self, token: i64) -> Result<PromptElement, E> {
                Err(E::invalid_value(de::Unexpected::Signed(token), &self))
            }
            fn visit_f64<E: de::Error>(self, token: f64) -> Result<PromptElement, E> {
                if token.fract() == 0.0 && (0.0..=f64::from(TokenId::MAX)).contains(&token) {
                    Ok(PromptElement::Token(token as TokenId))
                } else {
                    Err(E::invalid_value(de::Unexpected::Float(token), &self))
                }
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<PromptElement, A::Error> {
                let mut tokens = Vec::new();
                while let Some(token) = seq.next_element()? {
                    tokens.push(token);
                }
                Ok(PromptElement::Tokens(tokens))
            }
        }
        deserializer.deserialize_any(PromptElementVisitor)
    }
}

/// Checks the prompts of a body, which the client sent in `field`: usually one, several if an
/// evaluation harness scores or completes many texts at once.
pub fn read_prompts(
    field: &str,
    prompt: Option<PromptParam>,
    max_prompts: usize,
) -> Result<Vec<Prompt>, Error> {
    let invalid = |message: String| Err(Error::invalid(field, message));
    let Some(PromptParam(items)) = prompt else {
        return invalid(format!("`{field}` is required"));
    };
    let tokens: Vec<TokenId> = items
        .iter()
        .filter_map(|item| {
            if let PromptElement::Token(t) = item {
                Some(*t)
            } else {
                None
            }
        })
        .collect();
    let prompts: Vec<Prompt> = match tokens.len() {
        // Only tokens: they are a single prompt. This also covers an empty array.
        count if count == items.len() => vec![Prompt::Tokens(tokens)],
        0 => items.into_iter().map(element_to_prompt).collect(),
        _ => {
            return invalid(format!("`{field}` mixes tokens with texts or token arrays"));
        }
    };
    if prompts.len() > max_prompts {
        let count = prompts.len();
        return invalid(format!(
            "`{field}` has {count} elements; at most {max_prompts} are allowed"
        ));
    }
    match prompts.iter().position(Prompt::is_empty) {
        None => Ok(prompts),
        Some(_) if prompts.len() == 1 => invalid(format!("`{field}` is empty")),
        Some(at) => Err(Error::invalid(
            format!("{field}[{at}]"),
            format!("`{field}[{at}]` is empty"),
        )),
    }
}

fn element_to_prompt(item: PromptElement) -> Prompt {
    match item {
        PromptElement::Text(text) => Prompt::Text(text),
        PromptElement::Tokens(tokens) => Prompt::Tokens(tokens),
        PromptElement::Token(token) => Prompt::Tokens(vec![token]),
    }
}

#[derive(Serialize)]
struct TextCompletionOut<'a> {
    id: String,
    object: &'static str,
    created: u64,
    model: &'a str,
    choices: Vec<TextChoiceOut<'a>>,
    usage: OpenAiUsageOut,
    #[serde(skip_serializing_if = "Option::is_none")]
    system_fingerprint: Option<String>,
}

#[derive(Serialize)]
struct TextChoiceOut<'a> {
    index: u32,
    text: &'a str,
    logprobs: Value,
    finish_reason: &'static str,
}

fn choice_out((index, choice): (u32, &output::AnswerChoice)) -> TextChoiceOut<'_> {
    let logprobs = logprobs::to_json(CompletionKind::Completion, &choice.scored_tokens);
    let finish_reason = finish_reason(&choice.ending);
    TextChoiceOut {
        index,
        text: &choice.text,
        logprobs,
        finish_reason,
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{FinishReason, TokenUsage};
    use izar_common::id::{DeploymentId, NumericsId, TurnId};
    use izar_inference::output::EventIdPlacement;

    use super::*;

    fn check(prompt_json: &str, expected: Result<Vec<Prompt>, &str>) {
        let read = OpenAiCompletionsDialect
            .parse_request(format!(r#"{{"model": "m", "prompt": {prompt_json}}}"#).as_bytes())
            .map(|request| request.prompts);
        match (read, expected) {
            (Ok(read), Ok(expected)) => assert_eq!(read, expected, "{prompt_json}"),
            (Err(error), Err(words)) => {
                assert!(
                    error
                        .field()
                        .is_some_and(|field| field.starts_with("prompt")),
                    "{prompt_json}: {error}"
                );
                assert!(error.to_string().contains(words), "{prompt_json}: {error}");
            }
            (read, expected) => panic!("{prompt_json}: {read:?} is not {expected:?}"),
        }
    }

    #[test]
    fn one_or_several_prompts_are_accepted_as_text_or_tokens() {
        let text = |text: &str| Prompt::Text(text.into());
        let tokens = |tokens: &[TokenId]| Prompt::Tokens(tokens.into());
        check(r#""hi""#, Ok(vec![text("hi")]));
        check(r#"["hi"]"#, Ok(vec![text("hi")]));
        check("[5]", Ok(vec![tokens(&[5])]));
        check("[5, 6.0]", Ok(vec![tokens(&[5, 6])]));
        check("[[5, 6]]", Ok(vec![tokens(&[5, 6])]));
        check(r#"["a", "b"]"#, Ok(vec![text("a"), text("b")]));
        check("[[1], [2, 3]]", Ok(vec![tokens(&[1]), tokens(&[2, 3])]));
    }

    #[test]
    fn invalid_prompts_are_refused() {
        check("null", Err("required"));
        check(r#""""#, Err("empty"));
        check("[]", Err("empty"));
        check("[[]]", Err("empty"));
        check(r#"[""]"#, Err("empty"));
        check(r#"["a", ""]"#, Err("`prompt[1]` is empty"));
        check(
            &format!("{:?}", vec!["a"; MAX_REQUEST_PROMPTS + 1]),
            Err("at most 128"),
        );
        check(r#"[1, "b"]"#, Err("mixes"));
        check("[-1]", Err("a token"));
        check("[1.5]", Err("a token"));
        check("[4294967296]", Err("32-bit"));
        check("{}", Err("a string"));
    }

    #[test]
    fn an_answer_has_openais_format() {
        let metadata = AnswerMetadata {
            turn: TurnId(1),
            created: 5,
            model: DeploymentId::new("m").unwrap(),
            prompt_tokens: 3,
            include_usage: false,
            event_ids: EventIdPlacement::Field,
            ..AnswerMetadata::example()
        };
        let usage = TokenUsage {
            prompt_tokens: 3,
            cached_tokens: 0,
            completion_tokens: 4,
            ..TokenUsage::default()
        };
        let whole = OpenAiCompletionsDialect.write_answer(
            &metadata,
            &CompleteAnswer {
                choices: vec![output::AnswerChoice {
                    text: "hi".into(),
                    ending: FinishReason::Length.into(),
                    ..output::AnswerChoice::default()
                }],
                usage,
                numerics: Some(NumericsId(0xa1)),
            },
        );
        let json: serde_json::Value = serde_json::from_slice(&whole).unwrap();
        assert_eq!(
            (json["object"].as_str(), json["choices"][0]["text"].as_str()),
            (Some("text_completion"), Some("hi"))
        );
        assert_eq!(json["choices"][0]["finish_reason"], "length");
        assert_eq!(json["system_fingerprint"], "fp_00000000000000a1");
    }
}
