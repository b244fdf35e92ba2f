//! `POST /api/embed`, and the older `POST /api/embeddings` for one text.

use izar_common::chat::MAX_EMBEDDING_INPUTS;
use izar_gateway::body;
use izar_gateway::request::vectors::ParsedEmbedOrRerankBody;
use izar_inference::admit::embedding_inputs::{EmbedOrRerankRequest, EmbeddingInputTruncation};
use izar_inference::error::Error;
use izar_inference::input::Prompt;
use izar_inference::models::ModelTask;
use izar_inference::output::AnswerMetadata;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::parse_model_name;
use crate::openai::completions::{PromptParam, read_prompts};
use crate::openai::embeddings::{input_paths, read_dimensions};
use crate::openai::values::JsonInteger;

#[derive(Debug, Deserialize, JsonSchema)]
pub struct Fields {
    model: Option<String>,
    input: Option<PromptParam>,
    prompt: Option<PromptParam>,
    truncate: Option<bool>,
    dimensions: Option<JsonInteger>,
}

#[derive(Serialize)]
struct OllamaEmbedResponse {
    model: String,
    embeddings: Vec<Vec<f32>>,
    prompt_eval_count: u32,
}

#[derive(Serialize)]
struct OllamaSingleEmbeddingResponse {
    embedding: Vec<f32>,
}

/// Reads a request to `/api/embed`.
pub fn parse_embed(json: &[u8]) -> Result<ParsedEmbedOrRerankBody, Error> {
    let mut fields: Fields = body::parse_json(json)?;
    let texts = read_prompts("input", fields.input.take(), MAX_EMBEDDING_INPUTS)?;
    let inputs = embedding_request(&fields, "input", texts)?;
    let write_response = Box::new(move |metadata: &AnswerMetadata, embeddings| {
        let model = fields.model.unwrap_or_default();
        to_json(&OllamaEmbedResponse {
            model,
            embeddings,
            prompt_eval_count: metadata.prompt_tokens,
        })
    });
    Ok(ParsedEmbedOrRerankBody {
        inputs,
        write_response,
        user: None,
    })
}

/// Reads a request to `/api/embeddings`.
pub fn parse_single(json: &[u8]) -> Result<ParsedEmbedOrRerankBody, Error> {
    let mut fields: Fields = body::parse_json(json)?;
    let texts = read_prompts("prompt", fields.prompt.take(), 1)?;
    let write_response = Box::new(|_: &AnswerMetadata, vectors: Vec<Vec<f32>>| {
        to_json(&OllamaSingleEmbeddingResponse {
            embedding: vectors.concat(),
        })
    });
    Ok(ParsedEmbedOrRerankBody {
        inputs: embedding_request(&fields, "prompt", texts)?,
        write_response,
        user: None,
    })
}

fn embedding_request(
    fields: &Fields,
    field: &'static str,
    texts: Vec<Prompt>,
) -> Result<EmbedOrRerankRequest, Error> {
    Ok(EmbedOrRerankRequest {
        model_name: parse_model_name(fields.model.as_deref())?,
        task: ModelTask::Embeddings,
        query_count: 0,
        field_of: input_paths(field, texts.len()),
        texts,
        trusts_token_ids: false,
        truncation: fields.truncate.map(|truncates| {
            if truncates {
                EmbeddingInputTruncation::MaxContextReported
            } else {
                EmbeddingInputTruncation::Never
            }
        }),
        pools: Default::default(),
        prefix: Default::default(),
        dimensions: read_dimensions(fields.dimensions)?,
    })
}

fn to_json(response: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(response).expect("strings and numbers are JSON")
}
