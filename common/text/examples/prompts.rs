//! Prints the prompts that a model receives. `tests/bench/templates.py` compares them with those
//! of transformers.
//!
//! Each line of the input contains a `bundle`, `chats` and the time `now_ms`. The reply is a line
//! with `{"text": …}` or `{"error": …}` for each chat. The text went through all steps: markers
//! hidden, template rendered, encoded and decoded.

use std::io::{BufRead, Write, stdin, stdout};
use std::sync::Arc;

use izar_common::chat::{Conversation, Message, Tool};
use izar_text::{Bundle, Error, Text};
use serde_json::{Map, Value, json};

#[derive(serde::Deserialize)]
struct Case {
    bundle: Bundle,
    chats: Vec<Chat>,
    now_ms: u64,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Chat {
    messages: Vec<Message>,
    /// Definitions as in OpenAI's API.
    #[serde(default)]
    tools: Vec<Value>,
    #[serde(default)]
    variables: Map<String, Value>,
    #[serde(default)]
    continues: bool,
}

impl From<Chat> for Conversation {
    fn from(chat: Chat) -> Self {
        let tool = |definition: Value| Tool {
            name: definition["function"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            definition,
        };
        Self {
            format: None,
            messages: chat.messages,
            tools: chat.tools.into_iter().map(tool).collect(),
            variables: chat.variables,
            continues: chat.continues,
            images: Vec::new(),
        }
    }
}

fn main() -> anyhow::Result<()> {
    for line in stdin().lock().lines() {
        let case: Case = serde_json::from_str(&line?)?;
        let text = Text::new(&case.bundle).map(Arc::new);
        let answer = |chat: Chat| {
            let prompt = match &text {
                Ok(text) => prompt(text, &chat.into(), case.now_ms).map_err(|e| e.to_string()),
                Err(error) => Err(error.to_string()),
            };
            prompt.map_or_else(
                |error| json!({"error": error}),
                |text| json!({"text": text}),
            )
        };
        let answers: Vec<Value> = case.chats.into_iter().map(answer).collect();
        writeln!(stdout(), "{}", Value::from(answers))?;
    }
    Ok(())
}

fn prompt(text: &Arc<Text>, chat: &Conversation, now_ms: u64) -> Result<String, Error> {
    let mut decoder = text.decoder();
    let mut prompt = String::new();
    text.encode_chat_at(chat, now_ms)?
        .into_iter()
        .for_each(|token| decoder.push_to(token, &mut prompt));
    Ok(prompt + &decoder.finish())
}
