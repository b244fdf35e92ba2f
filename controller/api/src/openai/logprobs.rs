//! Log-probabilities of tokens, in OpenAI's two formats: one for chats, one for completions.

use izar_inference::generation::{TokenWithLogprobs, TopLogprob};
use serde::Serialize;
use serde_json::{Map, Value};

use super::CompletionKind;

/// OpenAI writes this for a probability of 0, because JSON has no infinity.
const MIN_LOGPROB: f32 = -9999.0;

/// Writes the log-probabilities of a piece of an answer, or `null` if it has none.
pub fn to_json(kind: CompletionKind, scored_tokens: &[TokenWithLogprobs]) -> Value {
    if scored_tokens.is_empty() {
        return Value::Null;
    }
    let value = match kind {
        CompletionKind::Chat => serde_json::to_value(ChatLogprobs {
            content: scored_tokens
                .iter()
                .map(TokenWithTopLogprobs::from)
                .collect(),
            refusal: None,
        }),
        CompletionKind::Completion => serde_json::to_value(completion_logprobs(scored_tokens)),
    };
    value.expect("strings and finite numbers are JSON")
}

/// Writes the log-probabilities of a piece as a list, in the format of the Responses API.
pub fn to_token_list(scored_tokens: &[TokenWithLogprobs]) -> Value {
    let tokens: Vec<_> = scored_tokens
        .iter()
        .map(TokenWithTopLogprobs::from)
        .collect();
    serde_json::to_value(tokens).expect("strings and finite numbers are JSON")
}

#[derive(Serialize)]
struct ChatLogprobs<'a> {
    content: Vec<TokenWithTopLogprobs<'a>>,
    refusal: Option<()>,
}

#[derive(Serialize)]
struct TokenWithTopLogprobs<'a> {
    #[serde(flatten)]
    token: TokenLogprobJson<'a>,
    top_logprobs: Vec<TokenLogprobJson<'a>>,
}

#[derive(Serialize)]
struct TokenLogprobJson<'a> {
    token: String,
    logprob: f32,
    bytes: &'a [u8],
}

fn token_logprob(bytes: &[u8], logprob: f32) -> TokenLogprobJson<'_> {
    TokenLogprobJson {
        token: token_text(bytes),
        logprob: logprob.max(MIN_LOGPROB),
        bytes,
    }
}

/// Converts a token to text. A token can be part of a character; that becomes U+FFFD.
fn token_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl<'a> From<&'a TokenWithLogprobs> for TokenWithTopLogprobs<'a> {
    fn from(scored: &'a TokenWithLogprobs) -> Self {
        Self {
            token: token_logprob(&scored.token, scored.logprob.unwrap_or(MIN_LOGPROB)),
            top_logprobs: scored
                .top_logprobs
                .iter()
                .map(|top| token_logprob(&top.token, top.logprob))
                .collect(),
        }
    }
}

#[derive(Serialize)]
struct CompletionLogprobs {
    tokens: Vec<String>,
    /// Null for the first token of a prompt.
    token_logprobs: Vec<Option<f32>>,
    top_logprobs: Vec<Option<Map<String, Value>>>,
    text_offset: Vec<usize>,
}

fn completion_logprobs(scored_tokens: &[TokenWithLogprobs]) -> CompletionLogprobs {
    CompletionLogprobs {
        tokens: scored_tokens.iter().map(|s| token_text(&s.token)).collect(),
        token_logprobs: scored_tokens
            .iter()
            .map(|s| Some(s.logprob?.max(MIN_LOGPROB)))
            .collect(),
        top_logprobs: scored_tokens.iter().map(top_logprobs).collect(),
        text_offset: scored_tokens.iter().map(|s| s.char_offset).collect(),
    }
}

/// The most probable tokens, and the sampled one if it is not among them.
fn top_logprobs(scored: &TokenWithLogprobs) -> Option<Map<String, Value>> {
    let mut map = Map::new();
    let sampled = TopLogprob {
        token: scored.token.clone(),
        logprob: scored.logprob?,
    };
    for TopLogprob { token, logprob } in scored.top_logprobs.iter().chain([&sampled]) {
        // Several tokens can have the same text. The first one is the most probable.
        map.entry(token_text(token))
            .or_insert_with(|| Value::from(logprob.max(MIN_LOGPROB)));
    }
    Some(map)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn scored() -> Vec<TokenWithLogprobs> {
        let top_logprobs = vec![
            TopLogprob {
                token: b" b".to_vec(),
                logprob: -0.5,
            },
            TopLogprob {
                token: b" a".to_vec(),
                logprob: f32::NEG_INFINITY,
            },
        ];
        let half = TokenWithLogprobs {
            token: vec![0xc3],
            logprob: Some(-2.0),
            top_logprobs: vec![],
            char_offset: 2,
        };
        vec![
            TokenWithLogprobs {
                token: b" a".to_vec(),
                logprob: Some(-1.5),
                top_logprobs,
                char_offset: 0,
            },
            half,
        ]
    }

    #[test]
    fn a_chat_has_tokens_with_their_bytes() {
        let expected = json!({"content": [
            {"token": " a", "logprob": -1.5, "bytes": [32, 97], "top_logprobs": [
                {"token": " b", "logprob": -0.5, "bytes": [32, 98]},
                {"token": " a", "logprob": -9999.0, "bytes": [32, 97]}]},
            {"token": "\u{fffd}", "logprob": -2.0, "bytes": [195], "top_logprobs": []},
        ], "refusal": null});
        assert_eq!(to_json(CompletionKind::Chat, &scored()), expected);
        assert_eq!(to_json(CompletionKind::Chat, &[]), Value::Null);
    }

    #[test]
    fn a_completion_has_parallel_arrays() {
        let expected = json!({
            "tokens": [" a", "\u{fffd}"], "token_logprobs": [-1.5, -2.0], "text_offset": [0, 2],
            "top_logprobs": [{" b": -0.5, " a": -9999.0}, {"\u{fffd}": -2.0}],
        });
        assert_eq!(to_json(CompletionKind::Completion, &scored()), expected);
    }

    #[test]
    fn the_first_token_of_a_prompt_has_no_log_probability() {
        let first = TokenWithLogprobs {
            token: b"a".to_vec(),
            logprob: None,
            top_logprobs: Vec::new(),
            char_offset: 0,
        };
        let expected = json!({"tokens": ["a"], "token_logprobs": [null], "top_logprobs": [null], "text_offset": [0]});
        assert_eq!(to_json(CompletionKind::Completion, &[first]), expected);
    }
}
