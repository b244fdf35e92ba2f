//! Puts an answer together from the events of its stream, and says if it is incomplete. Pure.

use serde::Deserialize;
use serde_json::{Value, json};

/// What has arrived of an answer.
#[derive(Debug, Default)]
pub struct ChatAnswer {
    pub thinking: String,
    pub content: String,
    /// Its id, model, finish reason and usage, as the server sent them.
    metadata: Value,
}

/// How a stream ends if no more events arrive.
#[derive(Debug, PartialEq, Eq)]
pub enum ChatStreamEnd {
    Interrupted,
    Done,
    /// An error that another controller, or a later attempt, may not have.
    Resumable(String),
    Error(String),
}

#[derive(Deserialize)]
struct ChatCompletionChunk {
    #[serde(default)]
    choices: Vec<ChatChunkChoice>,
    error: Option<Value>,
}

#[derive(Deserialize)]
struct ChatChunkChoice {
    delta: ChatChunkDelta,
}

#[derive(Deserialize)]
struct ChatChunkDelta {
    content: Option<String>,
    reasoning_content: Option<String>,
}

impl ChatAnswer {
    pub fn handle_event(&mut self, event: &[u8], end: &mut ChatStreamEnd) {
        if event == b"[DONE]" {
            if *end == ChatStreamEnd::Interrupted {
                *end = ChatStreamEnd::Done;
            }
            return;
        }
        let mut event: Value = serde_json::from_slice(event).unwrap_or_default();
        let Ok(chunk) = ChatCompletionChunk::deserialize(&event) else {
            *end =
                ChatStreamEnd::Error("the server sent an event that is not valid JSON".to_owned());
            return;
        };
        if let Some(error) = chunk.error {
            let text = error["message"].as_str().unwrap_or("the answer failed");
            *end = match error["code"].as_str() {
                Some("stopping" | "unavailable") => ChatStreamEnd::Resumable(text.to_owned()),
                _ => ChatStreamEnd::Error(text.to_owned()),
            };
            return;
        }

        for ChatChunkChoice { delta } in chunk.choices {
            self.thinking.extend(delta.reasoning_content);
            self.content.extend(delta.content);
        }
        for (name, pointer) in [
            ("id", "/id"),
            ("model", "/model"),
            ("finish_reason", "/choices/0/finish_reason"),
            ("usage", "/usage"),
        ] {
            if let Some(value) = event.pointer_mut(pointer).filter(|value| !value.is_null()) {
                self.metadata[name] = value.take();
            }
        }
    }

    /// What `--json` prints.
    pub fn to_json(&self) -> Value {
        let mut object = self.metadata.clone();
        object["content"] = json!(self.content);
        object
    }

    /// Why a finished answer is cut or missing, if it is. `max_tokens` is the user's own limit.
    pub fn shortfall(&self, max_tokens: Option<u32>) -> Option<String> {
        let is_blank = self.content.trim().is_empty();
        let only_thought = is_blank && !self.thinking.is_empty();
        match self.metadata["finish_reason"].as_str() {
            Some("length") => {
                let moment = if only_thought {
                    " while the model was still thinking"
                } else {
                    ""
                };
                let cause = self.cause_of_cut(max_tokens);
                Some(format!("the answer was cut{moment}: {cause}"))
            }
            Some("content_filter") => {
                Some("the answer was cut or replaced by a content filter".to_owned())
            }
            _ if only_thought => {
                Some("the model thought, but gave no answer; ask again".to_owned())
            }
            _ if is_blank => Some("the model gave an empty answer; ask again".to_owned()),
            _ => None,
        }
    }

    /// Whether the user's own limit has ended the answer. The server reports every limit as `length`.
    pub fn has_reached(&self, max_tokens: Option<u32>) -> bool {
        let generated = self.metadata["usage"]["completion_tokens"].as_u64();
        let is_reached = |limit| generated.is_none_or(|tokens| tokens >= u64::from(limit));
        self.metadata["finish_reason"] == "length" && max_tokens.is_some_and(is_reached)
    }

    fn cause_of_cut(&self, max_tokens: Option<u32>) -> String {
        match max_tokens {
            Some(limit) if self.has_reached(max_tokens) => {
                format!("it reached --max-tokens {limit}")
            }
            _ => {
                "it reached the end of the model's context, or the server's limit for its length; \
                  shorten the question, or start a new conversation"
                    .to_owned()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THOUGHT: &str = r#"{"choices":[{"delta":{"reasoning_content":"Hm."}}]}"#;
    const TEXT: &str = r#"{"choices":[{"delta":{"content":"Par"}}]}"#;
    const CUT: &str = r#"{"choices":[{"delta":{},"finish_reason":"length"}]}"#;
    const USAGE: &str = r#"{"choices":[],"usage":{"completion_tokens":40}}"#;

    fn read(events: &[&str]) -> (ChatAnswer, ChatStreamEnd) {
        let mut answer = ChatAnswer::default();
        let mut end = ChatStreamEnd::Interrupted;
        for event in events {
            answer.handle_event(event.as_bytes(), &mut end);
        }
        (answer, end)
    }

    #[test]
    fn an_answer_is_put_together_from_its_deltas() {
        let (answer, end) = read(&[
            r#"{"id":"c","choices":[{"delta":{"role":"assistant","content":""}}]}"#,
            THOUGHT,
            TEXT,
            r#"{"choices":[{"delta":{"content":"is"}}]}"#,
            USAGE,
            "[DONE]",
        ]);
        assert_eq!(answer.thinking, "Hm.");
        assert_eq!(
            answer.to_json(),
            json!({"id": "c", "usage": {"completion_tokens": 40}, "content": "Paris"})
        );
        assert_eq!(answer.shortfall(Some(40)), None);
        assert_eq!(end, ChatStreamEnd::Done);
    }

    #[test]
    fn an_incomplete_answer_is_reported_with_its_cause() {
        let filtered = r#"{"choices":[{"delta":{},"finish_reason":"content_filter"}]}"#;
        for (events, max_tokens, expected) in [
            (
                vec![TEXT, CUT, USAGE],
                Some(40),
                "cut: it reached --max-tokens 40",
            ),
            (vec![TEXT, CUT, USAGE], Some(41), "context"),
            (vec![TEXT, CUT], None, "context"),
            (
                vec![THOUGHT, CUT],
                Some(40),
                "thinking: it reached --max-tokens 40",
            ),
            (vec![TEXT, filtered], None, "filter"),
            (vec![THOUGHT], None, "no answer"),
            (vec![], None, "empty"),
        ] {
            let warning = read(&events).0.shortfall(max_tokens).unwrap();
            assert!(warning.contains(expected), "{warning}");
        }
    }

    #[test]
    fn an_answer_that_another_controller_can_finish_is_resumed() {
        for code in ["stopping", "unavailable"] {
            let error = json!({"error": {"message": "not here", "code": code}}).to_string();
            let (_, end) = read(&[error.as_str(), "[DONE]"]);
            assert!(matches!(end, ChatStreamEnd::Resumable(text) if text == "not here"));
        }
    }

    #[test]
    fn an_error_in_the_stream_is_reported() {
        let (_, end) = read(&[r#"{"error":{"message":"the worker died"}}"#, "[DONE]"]);
        assert!(matches!(end, ChatStreamEnd::Error(text) if text == "the worker died"));
        assert!(matches!(read(&["{"]).1, ChatStreamEnd::Error(_)));
        assert!(matches!(read(&[]).1, ChatStreamEnd::Interrupted));
    }
}
