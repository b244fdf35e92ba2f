//! `POST /tokenize`, `POST /detokenize` and `GET /tokenizer_info`, as vLLM has them: the tokens of a text or a
//! conversation, the text of tokens, and what a client needs to write prompts itself.
//!
//! Nothing is computed by a worker, so these requests are not recorded. They count towards the
//! limits of their key while they are prepared, like any other.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use izar_common::chat::TokenId;
use izar_common::image::{AttachmentSource, is_placeholder};
use izar_gateway::body;
use izar_gateway::dialect::ApiDialect;
use izar_gateway::request::{AuthorizedRequest, parse_query};
use izar_inference::auth::ApiCaller;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use izar_inference::input::{GenerationOptions, InferenceRequest, Prompt};
use izar_inference::memory::TOKENIZER_BYTES_PER_INPUT_BYTE;
use izar_inference::models::{self, ModelResolver, ResolvedModel};
use izar_inference::{InferenceService, admit};
use izar_state::access::policy::ApiOperationScope;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::OpenAiChatDialect;
use super::completions::PromptElement;
use crate::openapi::{FieldDoc, OpenApiFieldTypes, RouteDoc, RouteErrorSet, field_doc};

#[derive(Debug, Deserialize, JsonSchema)]
struct Tokenize {
    model: Option<String>,
    prompt: Option<String>,
    #[schemars(with = "serde_json::Value")]
    messages: Option<serde::de::IgnoredAny>,
    add_special_tokens: Option<bool>,
    return_token_strs: Option<bool>,
}

/// A parsed `POST /tokenize` request.
#[derive(Debug)]
struct ParsedTokenizeRequest {
    prompt_request: InferenceRequest,
    /// Adds the tokens that the model expects around every text. Chat templates write their own.
    add_special_tokens: bool,
    return_token_strs: bool,
}

#[derive(Serialize)]
struct TokenizeResponse {
    count: usize,
    max_model_len: u32,
    tokens: Vec<TokenId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_strs: Option<Vec<String>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Detokenize {
    model: Option<String>,
    tokens: Option<Vec<PromptElement>>,
}

#[derive(Serialize)]
struct DetokenizeResponse {
    prompt: String,
}

const MODEL_FIELD_DESCRIPTION: &str =
    "The name of a model. A key with only one language model needs none.";

/// Describes `POST /tokenize` for `/openapi.json`.
pub fn tokenize_route_doc(write_error: fn(&Error) -> Response<Body>) -> RouteDoc {
    let field_docs = [
        field_doc("model", MODEL_FIELD_DESCRIPTION),
        field_doc("prompt", "A text."),
        field_doc(
            "messages",
            "A conversation, with the other fields of a chat.",
        ),
        field_doc("return_token_strs", "Also return the text of each token."),
    ];
    let without_strs = json!({"count": 1, "max_model_len": 2048, "tokens": [28120]});
    let with_strs =
        json!({"count": 1, "max_model_len": 2048, "tokens": [28120], "token_strs": ["Hello"]});
    let summary = "Converts a text or a conversation to tokens";
    RouteDoc::post("/tokenize", summary, RouteErrorSet::Inference, write_error)
        .request_body(
            &OpenApiFieldTypes::of_type::<Tokenize>(),
            &field_docs,
            json!({"model": "smollm2-135m", "prompt": "Hello"}),
        )
        .json_response(vec![without_strs, with_strs], &[])
}

/// Describes `POST /detokenize` for `/openapi.json`.
pub fn detokenize_route_doc(write_error: fn(&Error) -> Response<Body>) -> RouteDoc {
    let field_docs = [
        field_doc("model", MODEL_FIELD_DESCRIPTION),
        field_doc("tokens", "Token ids.").required(),
    ];
    let summary = "Converts tokens to text";
    RouteDoc::post(
        "/detokenize",
        summary,
        RouteErrorSet::Inference,
        write_error,
    )
    .request_body(
        &OpenApiFieldTypes::of_type::<Detokenize>(),
        &field_docs,
        json!({"model": "smollm2-135m", "tokens": [28120]}),
    )
    .json_response(vec![json!({"prompt": "Hello"})], &[])
}

/// Describes `GET /tokenizer_info` for `/openapi.json`.
pub fn tokenizer_info_route_doc(write_error: fn(&Error) -> Response<Body>) -> RouteDoc {
    const TOKENIZER_INFO_QUERY_DOCS: &[FieldDoc] = &[field_doc("model", MODEL_FIELD_DESCRIPTION)];
    let example = |text: Option<&str>| json!({"bos_token": text, "eos_token": text, "chat_template": text, "model_max_length": 2048});
    let summary = "Shows a model's chat template and the tokens that begin and end a text";
    RouteDoc::get(
        "/tokenizer_info",
        summary,
        RouteErrorSet::Inference,
        write_error,
    )
    .with_query(TOKENIZER_INFO_QUERY_DOCS)
    .json_response(vec![example(Some("…")), example(None)], &[])
}

/// The dependencies of the tokenizer routes.
pub struct TokenizerRouteDeps {
    pub inference: Arc<InferenceService>,
    pub models: Arc<ModelResolver>,
    pub budget: Arc<MemoryAndThreadBudget>,
}

/// Handles `POST /tokenize`.
pub async fn tokenize(
    deps: Arc<TokenizerRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let ParsedTokenizeRequest {
        mut prompt_request,
        add_special_tokens,
        return_token_strs,
    } = parse_tokenize_request(&request.body)?;
    prompt_request.model = model_name_or_default(&deps, &request, Some(prompt_request.model))?;
    check_uploads_readable(&deps, &request.caller, &prompt_request.prompts)?;
    let (model, prompt, _memory) = deps
        .inference
        .preview_prompt(&request.caller, prompt_request)
        .await?;
    let bytes = admit::prompt_bytes(&prompt);
    let work = move || encode_prompt(&model, &prompt, add_special_tokens, return_token_strs);
    run_offloaded(&deps, &request, bytes, work).await
}

/// Tokens show an upload's text as it is. So in a project with a word list, they need a key that may download it.
fn check_uploads_readable(
    deps: &TokenizerRouteDeps,
    caller: &ApiCaller,
    prompts: &[Prompt],
) -> Result<(), Error> {
    let names_upload = |prompt: &Prompt| match prompt {
        Prompt::Chat(chat) => admit::images::all_attachments(&chat.messages)
            .any(|attachment| matches!(attachment.source, AttachmentSource::File(_))),
        Prompt::Text(_) | Prompt::Tokens(_) => false,
    };
    if prompts.iter().any(names_upload)
        && !caller.is_allowed(ApiOperationScope::Files)
        && deps
            .models
            .config()
            .filters
            .contains_key(&caller.project.id)
    {
        let what = "the operation `files`, which the tokens of an upload need in a project with a word list";
        return Err(Error::OutOfScope { what: what.into() });
    }
    Ok(())
}

/// Handles `POST /detokenize`.
pub async fn detokenize(
    deps: Arc<TokenizerRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    let fields: Detokenize = body::parse_json(&request.body)?;
    let model = deps.models.resolve(
        &request.caller,
        &model_name_or_default(&deps, &request, fields.model)?,
    )?;
    let tokens = parse_token_ids(fields.tokens, model.vocab_size)?;
    let work = move || {
        let prompt = model.tokenizer.decode(&tokens);
        Ok(to_json_bytes(&DetokenizeResponse { prompt }))
    };
    run_offloaded(&deps, &request, request.body.len(), work).await
}

/// Handles `GET /tokenizer_info`.
pub async fn tokenizer_info(
    deps: Arc<TokenizerRouteDeps>,
    request: AuthorizedRequest,
) -> Result<Response<Body>, Error> {
    #[derive(Deserialize)]
    struct TokenizerInfoQuery {
        model: Option<String>,
    }
    let TokenizerInfoQuery { model: model_name } = parse_query(&request.http_head.uri)?;
    let model = deps.models.resolve(
        &request.caller,
        &model_name_or_default(&deps, &request, model_name)?,
    )?;
    let prompt_format = model.tokenizer.prompt_format();
    Ok(super::json_response(to_json_bytes(&json!({
        "bos_token": prompt_format.bos, "eos_token": prompt_format.eos, "chat_template": prompt_format.chat_template,
        "model_max_length": model.context_len,
    }))))
}

/// The model's name, or else that of the caller's only language model. vLLM serves one model, so its clients often name
/// none.
fn model_name_or_default(
    deps: &TokenizerRouteDeps,
    request: &AuthorizedRequest,
    model: Option<String>,
) -> Result<String, Error> {
    match model.filter(|name| !name.is_empty()) {
        Some(name) => Ok(name),
        None => models::only_language_model(&deps.models.config(), &request.caller),
    }
}

/// Runs `work` on one of the threads for long prompts, with a memory reservation that depends on `text_bytes`.
async fn run_offloaded(
    deps: &TokenizerRouteDeps,
    request: &AuthorizedRequest,
    text_bytes: usize,
    work: impl FnOnce() -> Result<Vec<u8>, Error> + Send + 'static,
) -> Result<Response<Body>, Error> {
    let key_id = &request.caller.key.id;
    let memory = TOKENIZER_BYTES_PER_INPUT_BYTE * text_bytes;
    let result = deps.budget.run_blocking(key_id, Some(memory), work).await?;
    let json = result.unwrap_or_else(|| {
        let reason = "the text could not be converted".to_owned();
        Err(Error::Failed { reason })
    })?;
    Ok(super::json_response(json))
}

/// Reads a request. Conversations are read like those of chats, with all their fields.
fn parse_tokenize_request(json: &[u8]) -> Result<ParsedTokenizeRequest, Error> {
    let fields: Tokenize = body::parse_json(json)?;
    let return_token_strs = fields.return_token_strs.unwrap_or(false);
    let invalid = |message: &str| Err(Error::invalid("prompt", message));
    match (fields.prompt, fields.messages) {
        (Some(text), None) => Ok(ParsedTokenizeRequest {
            prompt_request: InferenceRequest {
                model: fields.model.unwrap_or_default(),
                prompts: vec![Prompt::Text(text)],
                prompt_field: "prompt",
                options: GenerationOptions::default(),
            },
            add_special_tokens: fields.add_special_tokens.unwrap_or(true),
            return_token_strs,
        }),
        (None, Some(_)) => Ok(ParsedTokenizeRequest {
            prompt_request: OpenAiChatDialect.parse_request(json)?,
            add_special_tokens: false,
            return_token_strs,
        }),
        (Some(_), Some(_)) => invalid("`prompt` and `messages` cannot be combined"),
        (None, None) => invalid("`prompt` or `messages` is required"),
    }
}

/// Encodes a prompt, however long it is.
fn encode_prompt(
    model: &ResolvedModel,
    prompt: &Prompt,
    add_special_tokens: bool,
    return_token_strs: bool,
) -> Result<Vec<u8>, Error> {
    let text_model = &model.tokenizer;
    let (field, tokens) = match prompt {
        Prompt::Chat(chat) => ("messages", text_model.encode_chat(chat)),
        Prompt::Text(prompt) if add_special_tokens => ("prompt", text_model.encode(prompt)),
        Prompt::Text(prompt) => ("prompt", text_model.encode_fragment(prompt)),
        Prompt::Tokens(tokens) => ("prompt", Ok(tokens.clone())),
    };
    let invalid = |error: izar_text::Error| Error::invalid(field, format!("`{field}`: {error}"));
    let mut tokens = tokens.map_err(invalid)?;
    // Placeholders mean nothing to a client, so it gets the model's own token for images.
    if let Some(processor) = text_model.image_processor()
        && let [marker] = text_model
            .encode_fragment(processor.marker())
            .map_err(invalid)?[..]
    {
        let placeholders = tokens.iter_mut().filter(|token| is_placeholder(**token));
        placeholders.for_each(|token| *token = marker);
    }
    let token_str =
        |token: &TokenId| String::from_utf8_lossy(&text_model.token_name(*token)).into_owned();
    Ok(to_json_bytes(&TokenizeResponse {
        count: tokens.len(),
        max_model_len: model.context_len,
        token_strs: return_token_strs.then(|| tokens.iter().map(token_str).collect()),
        tokens,
    }))
}

fn parse_token_ids(
    items: Option<Vec<PromptElement>>,
    vocab_size: u32,
) -> Result<Vec<TokenId>, Error> {
    let items = items.ok_or_else(|| Error::invalid("tokens", "`tokens` is required"))?;
    let token = |(at, item)| match item {
        PromptElement::Token(token) if token < vocab_size => Ok(token),
        PromptElement::Token(token) => {
            let message = format!("`tokens[{at}]` is {token}; the vocabulary ends at {vocab_size}");
            Err(Error::invalid(format!("tokens[{at}]"), message))
        }
        _ => {
            let message = format!("`tokens[{at}]` is not a token id");
            Err(Error::invalid(format!("tokens[{at}]"), message))
        }
    };
    items.into_iter().enumerate().map(token).collect()
}

fn to_json_bytes(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("strings and numbers are JSON")
}
