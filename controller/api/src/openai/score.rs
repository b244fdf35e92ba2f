//! `POST /v1/score`: vLLM's variant of reranking, which returns the scores in the order of the text pairs.

use axum::body::Body;
use axum::http::Response;
use izar_gateway::body;
use izar_gateway::request::vectors::ParsedEmbedOrRerankBody;
use izar_inference::admit::embedding_inputs::{EmbedOrRerankRequest, EmbeddingPrefix};
use izar_inference::error::Error;
use izar_inference::input::Prompt;
use izar_inference::models::ModelTask;
use izar_inference::output::AnswerMetadata;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::embeddings::{EmbeddingUsageOut, input_paths, read_truncation, require_model};
use super::rerank::{MAX_RERANK_DOCUMENTS, compute_scores};
use super::values::JsonInteger;
use crate::content::TextOrParts;
use crate::openapi::{OpenApiFieldTypes, RouteDoc, RouteErrorSet, field_doc};
use crate::user_field::EndUserFieldValue;

/// vLLM has renamed the texts twice.
#[derive(Debug, Deserialize, JsonSchema)]
struct Fields {
    model: Option<String>,
    text_1: Option<TextOrParts<String>>,
    text_2: Option<TextOrParts<String>>,
    queries: Option<TextOrParts<String>>,
    documents: Option<TextOrParts<String>>,
    data_1: Option<TextOrParts<String>>,
    data_2: Option<TextOrParts<String>>,
    instruction: Option<String>,
    truncate_prompt_tokens: Option<JsonInteger>,
    user: Option<EndUserFieldValue>,
    #[schemars(skip)]
    use_activation: Option<bool>,
}

/// Reads a request.
pub fn parse(json: &[u8]) -> Result<ParsedEmbedOrRerankBody, Error> {
    let fields: Fields = body::parse_json(json)?;
    let user = fields.user.and_then(EndUserFieldValue::name_hash);
    if fields.use_activation == Some(false) {
        return Err(Error::unsupported(
            "use_activation",
            "scores are never raw logits",
        ));
    }
    let (query_field, queries) = first_set_texts([
        ("text_1", fields.text_1),
        ("queries", fields.queries),
        ("data_1", fields.data_1),
    ])?;
    let (document_field, documents) = first_set_texts([
        ("text_2", fields.text_2),
        ("documents", fields.documents),
        ("data_2", fields.data_2),
    ])?;
    let query_count = queries.len();
    let document_count = documents.len();
    if query_count != 1 && query_count != document_count {
        let message = format!(
            "`{query_field}` has {query_count} texts; it must have one, or as many as `{document_field}`, which has {document_count}"
        );
        return Err(Error::invalid(query_field, message));
    }

    let query_field_name = input_paths(query_field, query_count);
    let document_field_name = input_paths(document_field, document_count);
    let inputs = EmbedOrRerankRequest {
        model_name: require_model(fields.model)?,
        task: ModelTask::Rankings,
        texts: queries
            .into_iter()
            .chain(documents)
            .map(Prompt::Text)
            .collect(),
        query_count,
        trusts_token_ids: false,
        field_of: Box::new(move |at| {
            at.checked_sub(query_count)
                .map_or_else(|| query_field_name(at), &document_field_name)
        }),
        truncation: read_truncation(fields.truncate_prompt_tokens)?,
        dimensions: None,
        prefix: fields
            .instruction
            .map_or(EmbeddingPrefix::Default, EmbeddingPrefix::Instruction),
        pools: Default::default(),
    };
    let write_response = Box::new(move |metadata: &AnswerMetadata, vectors: Vec<_>| {
        response_json(metadata, &compute_scores(&vectors, document_count))
            .to_string()
            .into_bytes()
    });
    Ok(ParsedEmbedOrRerankBody {
        inputs,
        write_response,
        user,
    })
}

/// Describes one of the routes for `/openapi.json`.
pub fn route_doc(path: &'static str, write_error: fn(&Error) -> Response<Body>) -> RouteDoc {
    let field_docs = [
        field_doc("model", "A cross-encoder, or a model for embeddings.").required(),
        field_doc("text_1", "One query for all documents, or one for each."),
        field_doc("text_2", "The documents."),
    ];
    let example = json!({"model": "all-minilm-l6-v2", "text_1": "Where do owls live?", "text_2": ["In trees."]});
    RouteDoc::post(
        path,
        "Scores pairs of texts",
        RouteErrorSet::Inference,
        write_error,
    )
    .request_body(
        &OpenApiFieldTypes::of_type::<Fields>(),
        &field_docs,
        example,
    )
    .json_response(
        vec![response_json(&AnswerMetadata::example(), &[0.75])],
        &[],
    )
}

/// Takes the first of these fields that is set, and returns its name and its texts.
fn first_set_texts(
    fields: [(&'static str, Option<TextOrParts<String>>); 3],
) -> Result<(&'static str, Vec<String>), Error> {
    let primary_field = fields[0].0;
    let first_set = fields
        .into_iter()
        .find_map(|(field, content)| Some((field, content?)));
    let (field, texts) = match first_set.ok_or_else(|| Error::required(primary_field))? {
        (field, TextOrParts::Text(text)) => (field, vec![text]),
        (field, TextOrParts::Parts(texts)) => (field, texts),
    };
    if !(1..=MAX_RERANK_DOCUMENTS).contains(&texts.len())
        || texts.iter().any(|text| text.trim().is_empty())
    {
        return Err(Error::invalid(
            field,
            format!("`{field}` must have 1 to {MAX_RERANK_DOCUMENTS} texts that are not empty"),
        ));
    }
    Ok((field, texts))
}

fn response_json(metadata: &AnswerMetadata, scores: &[f64]) -> Value {
    let score = |(index, score)| json!({"index": index, "object": "score", "score": score});
    json!({
        "id": format!("score-{}", metadata.turn), "object": "list", "created": metadata.created, "model": metadata.model,
        "data": Value::from_iter(scores.iter().enumerate().map(score)), "usage": EmbeddingUsageOut::from_metadata(metadata),
    })
}
