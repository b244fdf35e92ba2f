//! Prints the prompts that a model receives. `tests/bench/templates.py` compares them with those
//! of transformers.
//!
//! Each line of the input contains a `bundle`, `chats` and the time `now_ms`. The reply is a line
//! with `{"text": …}` or `{"error": …}` for each chat. The text went through all steps: markers
//! hidden, template rendered, encoded and decoded.

use std::io::{BufRead, Write, stdin, stdout};
use std::sync::Arc;

use izar_common::chat::{ChatMessage, ChatTool, Conversation};
use izar_text::{Error, ModelTokenizer, TokenizerBundle};
use serde_json::{Map, Value, json};

#[derive(serde::Deserialize)]
struct TemplateCase {
    bundle: TokenizerBundle,
    chats: Vec<ChatInput>,
    now_ms: u64,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct ChatInput {
    messages: Vec<ChatMessage>,
    /// Definitions as in OpenAI's API.
    #[serde(default)]
    tools: Vec<Value>,
    #[serde(default)]
    variables: Map<String, Value>,
    #[serde(default)]
    continues: bool,
}

impl From<ChatInput> for Conversation {
    fn from(chat: ChatInput) -> Self {
        let tool = |definition: Value| ChatTool {
            name: definition["function"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            definition,
        };
        Self {
            output_grammar: None,
            messages: chat.messages,
            tools: chat.tools.into_iter().map(tool).collect(),
            template_variables: chat.variables,
            continues_last_message: chat.continues,
            images: Vec::new(),
        }
    }
}

fn main() -> anyhow::Result<()> {
    for line in stdin().lock().lines() {
        let case: TemplateCase = serde_json::from_str(&line?)?;
        let text = ModelTokenizer::new(&case.bundle).map(Arc::new);
        let reply_for = |chat: ChatInput| {
            let prompt = match &text {
                Ok(text) => {
                    render_prompt(text, &chat.into(), case.now_ms).map_err(|e| e.to_string())
                }
                Err(error) => Err(error.to_string()),
            };
            prompt.map_or_else(
                |error| json!({"error": error}),
                |text| json!({"text": text}),
            )
        };
        let replies: Vec<Value> = case.chats.into_iter().map(reply_for).collect();
        writeln!(stdout(), "{}", Value::from(replies))?;
    }
    Ok(())
}

fn render_prompt(
    tokenizer: &Arc<ModelTokenizer>,
    chat: &Conversation,
    now_ms: u64,
) -> Result<String, Error> {
    let mut decoder = tokenizer.detokenizer();
    let mut prompt = String::new();
    tokenizer
        .encode_chat_at(chat, now_ms)?
        .into_iter()
        .for_each(|token| decoder.push_to(token, &mut prompt));
    Ok(prompt + &decoder.finish())
}
