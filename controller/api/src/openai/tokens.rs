//! `POST /tokenize`, `POST /detokenize` and `GET /tokenizer_info`, as vLLM has them: what a text or a
//! conversation becomes for a model, the way back, and what a client needs to write prompts itself.
//!
//! Nothing is computed by a worker, so these requests are not recorded. They count towards the
//! limits of their key while they are prepared, like any other.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use izar_common::chat::Token;
use izar_common::image::is_placeholder;
use izar_gateway::body;
use izar_gateway::dialect::Dialect;
use izar_gateway::request::{Taken, query};
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::input::{Options, Prompt, Request};
use izar_inference::memory::ENCODING_BYTES;
use izar_inference::models::{self, Models, Served};
use izar_inference::{Inference, admit};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Chat;
use super::completions::Item;
use crate::openapi::{Errors, Note, Route, Shape, note};

#[derive(Debug, Deserialize, JsonSchema)]
struct Tokenize {
    model: Option<String>,
    prompt: Option<String>,
    #[schemars(with = "serde_json::Value")]
    messages: Option<serde::de::IgnoredAny>,
    add_special_tokens: Option<bool>,
    return_token_strs: Option<bool>,
}

/// What is to be tokenized.
#[derive(Debug)]
struct Asked {
    request: Request,
    /// Adds the tokens that the model expects around every text. Chat templates write their own.
    special: bool,
    names: bool,
}

#[derive(Serialize)]
struct Tokenized {
    count: usize,
    max_model_len: u32,
    tokens: Vec<Token>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_strs: Option<Vec<String>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Detokenize {
    model: Option<String>,
    tokens: Option<Vec<Item>>,
}

#[derive(Serialize)]
struct Detokenized {
    prompt: String,
}

const MODEL: &str = "The name of a model. A key with only one language model needs none.";

/// Describes `POST /tokenize` for `/openapi.json`.
pub fn to_tokens_documented(write_error: fn(&Error) -> Response<Body>) -> Route {
    let notes = [
        note("model", MODEL),
        note("prompt", "A text."),
        note(
            "messages",
            "A conversation, with the other fields of a chat.",
        ),
        note("return_token_strs", "Also return the text of each token."),
    ];
    let bare = json!({"count": 1, "max_model_len": 2048, "tokens": [28120]});
    let named =
        json!({"count": 1, "max_model_len": 2048, "tokens": [28120], "token_strs": ["Hello"]});
    let summary = "Converts a text or a conversation to tokens";
    Route::get("/tokenize", summary, Errors::Run, write_error)
        .reads(
            &Shape::read_by::<Tokenize>(),
            &notes,
            json!({"model": "smollm2-135m", "prompt": "Hello"}),
        )
        .answers(vec![bare, named], &[])
}

/// Describes `POST /detokenize` for `/openapi.json`.
pub fn to_text_documented(write_error: fn(&Error) -> Response<Body>) -> Route {
    let notes = [
        note("model", MODEL),
        note("tokens", "Token ids.").required(),
    ];
    let summary = "Converts tokens to text";
    Route::get("/detokenize", summary, Errors::Run, write_error)
        .reads(
            &Shape::read_by::<Detokenize>(),
            &notes,
            json!({"model": "smollm2-135m", "tokens": [28120]}),
        )
        .answers(vec![json!({"prompt": "Hello"})], &[])
}

/// Describes `GET /tokenizer_info` for `/openapi.json`.
pub fn info_documented(write_error: fn(&Error) -> Response<Body>) -> Route {
    const QUERY: &[Note] = &[note("model", MODEL)];
    let info = |text: Option<&str>| json!({"bos_token": text, "eos_token": text, "chat_template": text, "model_max_length": 2048});
    let summary = "Shows a model's chat template and the tokens that begin and end a text";
    Route::get("/tokenizer_info", summary, Errors::Run, write_error)
        .query(QUERY)
        .answers(vec![info(Some("…")), info(None)], &[])
}

/// What these routes may use.
pub struct Handles {
    pub inference: Arc<Inference>,
    pub models: Arc<Models>,
    pub budget: Arc<Budget>,
}

/// Answers `POST /tokenize`.
pub async fn tokenize(handles: Arc<Handles>, taken: Taken) -> Result<Response<Body>, Error> {
    let Asked {
        mut request,
        special,
        names,
    } = parse(&taken.body)?;
    request.model = named(&handles, &taken, Some(request.model))?;
    let (served, prompt, _memory) = handles.inference.preview(&taken.caller, request).await?;
    let bytes = admit::prompt_bytes(&prompt);
    let work = move || encode(&served, &prompt, special, names);
    prepare(&handles, &taken, bytes, work).await
}

/// Answers `POST /detokenize`.
pub async fn detokenize(handles: Arc<Handles>, taken: Taken) -> Result<Response<Body>, Error> {
    let asked: Detokenize = body::parse(&taken.body)?;
    let served = handles
        .models
        .find(&taken.caller, &named(&handles, &taken, asked.model)?)?;
    let tokens = tokens(asked.tokens, served.vocabulary)?;
    let work = move || {
        let prompt = served.text.decode(&tokens);
        Ok(write(&Detokenized { prompt }))
    };
    prepare(&handles, &taken, taken.body.len(), work).await
}

/// Answers `GET /tokenizer_info`.
pub async fn describe(handles: Arc<Handles>, taken: Taken) -> Result<Response<Body>, Error> {
    #[derive(Deserialize)]
    struct Wanted {
        model: Option<String>,
    }
    let Wanted { model } = query(&taken.head.uri)?;
    let served = handles
        .models
        .find(&taken.caller, &named(&handles, &taken, model)?)?;
    let description = served.text.description();
    Ok(super::json(write(&json!({
        "bos_token": description.bos, "eos_token": description.eos, "chat_template": description.chat_template,
        "model_max_length": served.context,
    }))))
}

/// vLLM serves one model, so its clients often name none.
fn named(handles: &Handles, taken: &Taken, model: Option<String>) -> Result<String, Error> {
    match model.filter(|name| !name.is_empty()) {
        Some(name) => Ok(name),
        None => models::only_language_model(&handles.models.config(), &taken.caller),
    }
}

/// Does the work on one of the threads for long prompts. Its memory depends on the `bytes` of its text.
async fn prepare(
    handles: &Handles,
    taken: &Taken,
    bytes: usize,
    work: impl FnOnce() -> Result<Vec<u8>, Error> + Send + 'static,
) -> Result<Response<Body>, Error> {
    let key = &taken.caller.key.id;
    let memory = handles.budget.open(&taken.caller.tenant, key);
    let charge = (memory, ENCODING_BYTES * bytes);
    let done = handles.budget.compute(key, Some(charge), work).await?;
    let written = done.unwrap_or_else(|| {
        let reason = "the text could not be converted".to_owned();
        Err(Error::Failed { reason })
    })?;
    Ok(super::json(written))
}

/// Reads a request. Conversations are read like those of chats, with all their fields.
fn parse(json: &[u8]) -> Result<Asked, Error> {
    let fields: Tokenize = body::parse(json)?;
    let names = fields.return_token_strs.unwrap_or(false);
    let invalid = |message: &str| Err(Error::invalid("prompt", message));
    match (fields.prompt, fields.messages) {
        (Some(text), None) => Ok(Asked {
            request: Request {
                model: fields.model.unwrap_or_default(),
                prompts: vec![Prompt::Text(text)],
                prompt_field: "prompt",
                options: Options::default(),
            },
            special: fields.add_special_tokens.unwrap_or(true),
            names,
        }),
        (None, Some(_)) => Ok(Asked {
            request: Chat.parse(json)?,
            special: false,
            names,
        }),
        (Some(_), Some(_)) => invalid("`prompt` and `messages` cannot be combined"),
        (None, None) => invalid("`prompt` or `messages` is required"),
    }
}

/// Encodes a prompt, however long it is.
fn encode(served: &Served, prompt: &Prompt, special: bool, names: bool) -> Result<Vec<u8>, Error> {
    let text = &served.text;
    let (field, tokens) = match prompt {
        Prompt::Chat(chat) => ("messages", text.encode_chat(chat)),
        Prompt::Text(prompt) if special => ("prompt", text.encode(prompt)),
        Prompt::Text(prompt) => ("prompt", text.encode_part(prompt)),
        Prompt::Tokens(tokens) => ("prompt", Ok(tokens.clone())),
    };
    let invalid = |error: izar_text::Error| Error::invalid(field, format!("`{field}`: {error}"));
    let mut tokens = tokens.map_err(invalid)?;
    // Placeholders mean nothing to a client, so it gets the model's own token for images.
    if let Some(processor) = text.vision()
        && let [marker] = text.encode_part(processor.marker()).map_err(invalid)?[..]
    {
        let placeholders = tokens.iter_mut().filter(|token| is_placeholder(**token));
        placeholders.for_each(|token| *token = marker);
    }
    let name = |token: &Token| String::from_utf8_lossy(&text.token_name(*token)).into_owned();
    Ok(write(&Tokenized {
        count: tokens.len(),
        max_model_len: served.context,
        token_strs: names.then(|| tokens.iter().map(name).collect()),
        tokens,
    }))
}

fn tokens(items: Option<Vec<Item>>, vocabulary: u32) -> Result<Vec<Token>, Error> {
    let items = items.ok_or_else(|| Error::invalid("tokens", "`tokens` is required"))?;
    let token = |(at, item)| match item {
        Item::Token(token) if token < vocabulary => Ok(token),
        Item::Token(token) => {
            let message = format!("`tokens[{at}]` is {token}; the vocabulary ends at {vocabulary}");
            Err(Error::invalid(format!("tokens[{at}]"), message))
        }
        _ => {
            let message = format!("`tokens[{at}]` is not a token id");
            Err(Error::invalid(format!("tokens[{at}]"), message))
        }
    };
    items.into_iter().enumerate().map(token).collect()
}

fn write(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("strings and numbers are JSON")
}
