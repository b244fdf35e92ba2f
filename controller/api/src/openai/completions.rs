//! `POST /v1/completions`: a text goes in, its continuation comes out.

use std::fmt;

use axum::body::Body;
use axum::http::Response;
use izar_common::chat::Token;
use izar_gateway::dialect::Dialect;
use izar_inference::error::Error;
use izar_inference::input::{Prompt, Request};
use izar_inference::output::{self, Answer, Events, Head};
use izar_state::access::policy::Operation;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::{self, Deserialize, Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::Value;

use super::parameters::Parameters;
use super::{Kind, UsageOut, error, fingerprint, finish_reason, logprobs, sse};
use crate::openapi::Shape;

/// The most prompts of one request, enough for the batches of evaluation harnesses. Each prompt
/// becomes its own turn.
pub const PROMPTS: usize = 128;

/// The dialect of `POST /v1/completions`.
pub struct Completions;

impl Completions {
    /// The fields that it reads, for `/openapi.json`.
    pub fn body() -> Shape {
        Shape::read_by::<Parameters<serde_json::Value, PromptIn>>()
    }
}

impl Dialect for Completions {
    fn name(&self) -> &'static str {
        super::NAME
    }

    fn route(&self) -> &'static str {
        "/v1/completions"
    }

    fn operation(&self) -> Operation {
        Operation::Completions
    }

    fn parse(&self, body: &[u8]) -> Result<Request, Error> {
        let mut parameters: Parameters<IgnoredAny, PromptIn> =
            Parameters::parse(Kind::Completion, body)?;
        let has_suffix = parameters
            .suffix
            .as_ref()
            .is_some_and(|text| !text.is_empty());
        let prompts = match parameters.prompt.take() {
            // An editor's cursor may be at the beginning of its file.
            Some(PromptIn(items)) if has_suffix && matches!(items[..], [Item::Text(_)]) => {
                items.into_iter().map(prompt_of).collect()
            }
            // Each would get a copy of it, beyond the memory that the body has reserved.
            Some(_) if has_suffix => {
                return Err(Error::unsupported(
                    "suffix",
                    "`prompt` must be a single text",
                ));
            }
            prompt => prompts("prompt", prompt, PROMPTS)?,
        };
        Ok(Request {
            prompts,
            model: parameters.model()?.to_owned(),
            prompt_field: "prompt",
            options: parameters.options(Kind::Completion)?,
        })
    }

    fn answer(&self, head: &Head, answer: &Answer) -> Vec<u8> {
        let completion = Completion {
            id: sse::id(Kind::Completion, head),
            object: "text_completion",
            created: head.created,
            model: head.model.as_str(),
            choices: (0..).zip(&answer.choices).map(choice).collect(),
            usage: answer.usage.into(),
            system_fingerprint: answer.numerics.map(fingerprint),
        };
        serde_json::to_vec(&completion).expect("strings and numbers are JSON")
    }

    fn events(&self, head: &Head) -> Box<dyn Events> {
        Box::new(sse::Writer::new(Kind::Completion, head))
    }

    fn error(&self, error: &Error, retry: bool) -> Response<Body> {
        error::response(error, retry)
    }
}

/// The value of `prompt`: a text, the tokens of one prompt, or an array of texts and token arrays.
#[derive(Debug, JsonSchema)]
#[schemars(with = "crate::content::Content<Item>")]
pub struct PromptIn(Vec<Item>);

#[derive(Debug, JsonSchema)]
#[schemars(untagged)]
pub enum Item {
    Text(String),
    Token(Token),
    Tokens(Vec<Token>),
}

impl<'de> Deserialize<'de> for PromptIn {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Any;
        impl<'de> Visitor<'de> for Any {
            type Value = PromptIn;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string, an array of strings, or an array of tokens")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<PromptIn, E> {
                Ok(PromptIn(vec![Item::Text(text.to_owned())]))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<PromptIn, A::Error> {
                let mut items = Vec::new();
                while let Some(item) = seq.next_element()? {
                    items.push(item);
                }
                Ok(PromptIn(items))
            }
        }
        deserializer.deserialize_any(Any)
    }
}

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Any;
        impl<'de> Visitor<'de> for Any {
            type Value = Item;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string, a token or an array of tokens")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Item, E> {
                Ok(Item::Text(text.to_owned()))
            }
            fn visit_u64<E: de::Error>(self, token: u64) -> Result<Item, E> {
                let token =
                    Token::try_from(token).map_err(|_| E::custom("a token is a 32-bit number"))?;
                Ok(Item::Token(token))
            }
            fn visit_i64<E: de::Error>(self, token: i64) -> Result<Item, E> {
                Err(E::invalid_value(de::Unexpected::Signed(token), &self))
            }
            fn visit_f64<E: de::Error>(self, token: f64) -> Result<Item, E> {
                match token.fract() == 0.0 && (0.0..=f64::from(Token::MAX)).contains(&token) {
                    true => Ok(Item::Token(token as Token)),
                    false => Err(E::invalid_value(de::Unexpected::Float(token), &self)),
                }
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Item, A::Error> {
                let mut tokens = Vec::new();
                while let Some(token) = seq.next_element()? {
                    tokens.push(token);
                }
                Ok(Item::Tokens(tokens))
            }
        }
        deserializer.deserialize_any(Any)
    }
}

/// Checks the prompts of a body, which the client sent in `field`: usually one, several if an
/// evaluation harness scores or completes many texts at once.
pub fn prompts(field: &str, prompt: Option<PromptIn>, most: usize) -> Result<Vec<Prompt>, Error> {
    let invalid = |message: String| Err(Error::invalid(field, message));
    let Some(PromptIn(items)) = prompt else {
        return invalid(format!("`{field}` is required"));
    };
    let tokens: Vec<Token> = items
        .iter()
        .filter_map(|item| {
            if let Item::Token(t) = item {
                Some(*t)
            } else {
                None
            }
        })
        .collect();
    let prompts: Vec<Prompt> = match tokens.len() {
        // Only tokens: they are a single prompt. This also covers an empty array.
        count if count == items.len() => vec![Prompt::Tokens(tokens)],
        0 => items.into_iter().map(prompt_of).collect(),
        _ => {
            return invalid(format!("`{field}` mixes tokens with texts or token arrays"));
        }
    };
    if prompts.len() > most {
        let count = prompts.len();
        return invalid(format!(
            "`{field}` has {count} elements; at most {most} are allowed"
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

fn prompt_of(item: Item) -> Prompt {
    match item {
        Item::Text(text) => Prompt::Text(text),
        Item::Tokens(tokens) => Prompt::Tokens(tokens),
        Item::Token(token) => Prompt::Tokens(vec![token]),
    }
}

#[derive(Serialize)]
struct Completion<'a> {
    id: String,
    object: &'static str,
    created: u64,
    model: &'a str,
    choices: Vec<Choice<'a>>,
    usage: UsageOut,
    #[serde(skip_serializing_if = "Option::is_none")]
    system_fingerprint: Option<String>,
}

#[derive(Serialize)]
struct Choice<'a> {
    index: u32,
    text: &'a str,
    logprobs: Value,
    finish_reason: &'static str,
}

fn choice((index, choice): (u32, &output::Choice)) -> Choice<'_> {
    let (logprobs, finish_reason) = (
        logprobs::json(Kind::Completion, &choice.scored),
        finish_reason(&choice.ending),
    );
    Choice {
        index,
        text: &choice.text,
        logprobs,
        finish_reason,
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{Finish, Usage};
    use izar_common::id::{DeploymentId, NumericsId, TurnId};
    use izar_inference::output::EventIds;

    use super::*;

    fn check(prompt_json: &str, expected: Result<Vec<Prompt>, &str>) {
        let read = Completions
            .parse(format!(r#"{{"model": "m", "prompt": {prompt_json}}}"#).as_bytes())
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
        let (text, tokens) = (
            |text: &str| Prompt::Text(text.into()),
            |tokens: &[Token]| Prompt::Tokens(tokens.into()),
        );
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
        check(&format!("{:?}", vec!["a"; PROMPTS + 1]), Err("at most 128"));
        check(r#"[1, "b"]"#, Err("mixes"));
        check("[-1]", Err("a token"));
        check("[1.5]", Err("a token"));
        check("[4294967296]", Err("32-bit"));
        check("{}", Err("a string"));
    }

    #[test]
    fn an_answer_has_openais_format() {
        let head = Head {
            turn: TurnId(1),
            created: 5,
            model: DeploymentId::new("m").unwrap(),
            prompt_tokens: 3,
            include_usage: false,
            event_ids: EventIds::Field,
            ..Head::sample()
        };
        let usage = Usage {
            prompt_tokens: 3,
            cached_tokens: 0,
            completion_tokens: 4,
            ..Usage::default()
        };
        let whole = Completions.answer(
            &head,
            &Answer {
                choices: vec![output::Choice {
                    text: "hi".into(),
                    ending: Finish::Length.into(),
                    ..output::Choice::default()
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
