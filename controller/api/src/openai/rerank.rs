//! `POST /v1/rerank`: sorts documents by how well they answer a query, in the form that Jina, Cohere
//! and vLLM share.
//!
//! A cross-encoder reads the query together with each document; the score is the sigmoid of its
//! logit. With a model for embeddings, it is the cosine between the vectors of both. A long document gets the
//! score of its best window.

use std::cmp::Ordering;
use std::fmt;

use axum::body::Body;
use axum::http::Response;
use izar_gateway::body;
use izar_gateway::request::vectors::ParsedEmbedOrRerankBody;
use izar_inference::admit::embedding_inputs::{
    EmbedOrRerankRequest, EmbeddingPrefix, RerankTokenLimits,
};
use izar_inference::admit::windows::cosine_similarity;
use izar_inference::error::Error;
use izar_inference::input::Prompt;
use izar_inference::models::ModelTask;
use izar_inference::output::AnswerMetadata;
use schemars::JsonSchema;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};
use serde::{Deserialize as FromJson, Serialize};
use serde_json::{Value, json};

use super::embeddings::{EmbeddingUsageOut, read_truncation, require_model};
use super::values::JsonInteger;
use crate::openapi::{
    FieldDoc, NO_UPPER_LIMIT, OpenApiFieldConstraint, OpenApiFieldTypes, RouteDoc, RouteErrorSet,
    field_doc,
};
use crate::user_field::EndUserFieldValue;

/// The most documents of a request, as Cohere recommends.
pub const MAX_RERANK_DOCUMENTS: usize = 1000;

/// What the model reads in place of a blank document, so that the others keep their indexes.
const BLANK_RERANK_DOCUMENT_PLACEHOLDER: &str = "-";

/// The schema skips the fields of other servers that are only read to refuse them.
#[derive(Debug, FromJson, JsonSchema)]
struct RerankRequestFields {
    model: Option<String>,
    query: Option<RerankText>,
    documents: Option<Vec<RerankText>>,
    instruction: Option<String>,
    top_n: Option<JsonInteger>,
    return_documents: Option<bool>,
    truncate_prompt_tokens: Option<JsonInteger>,
    user: Option<EndUserFieldValue>,
    max_tokens_per_doc: Option<usize>,
    max_tokens_per_query: Option<usize>,
    #[schemars(skip)]
    truncation_side: Option<String>,
    #[schemars(skip)]
    use_activation: Option<bool>,
    #[schemars(skip)]
    raw_scores: Option<bool>,
    #[schemars(skip)]
    top_k: Option<de::IgnoredAny>,
    #[schemars(skip)]
    max_chunks_per_doc: Option<de::IgnoredAny>,
    rank_fields: Option<Vec<String>>,
}

/// A text, or an object with the text.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
struct RerankText(Option<String>);

impl<'de> Deserialize<'de> for RerankText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(FromJson)]
        struct RerankDocumentObject {
            text: Option<String>,
        }
        struct RerankTextVisitor;
        impl<'de> Visitor<'de> for RerankTextVisitor {
            type Value = RerankText;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an object with `text`")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<RerankText, E> {
                Ok(RerankText(Some(text.to_owned())))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<RerankText, A::Error> {
                let object =
                    RerankDocumentObject::deserialize(de::value::MapAccessDeserializer::new(map))?;
                Ok(RerankText(object.text))
            }
        }
        deserializer.deserialize_any(RerankTextVisitor)
    }
}

/// Reads a request.
pub fn parse(json: &[u8]) -> Result<ParsedEmbedOrRerankBody, Error> {
    let fields: RerankRequestFields = body::parse_json(json)?;
    let user = fields.user.and_then(EndUserFieldValue::name_hash);
    check_supported(&fields)?;
    let query = required_text(fields.query, "query")?;
    if query.is_empty() {
        return Err(Error::invalid("query", "`query` is empty"));
    }
    let documents = fields.documents.unwrap_or_default();
    if !(1..=MAX_RERANK_DOCUMENTS).contains(&documents.len()) {
        let count = documents.len();
        let message =
            format!("`documents` has {count} documents; it must have 1 to {MAX_RERANK_DOCUMENTS}");
        return Err(Error::invalid("documents", message));
    }
    let documents = documents.into_iter().enumerate();
    let documents: Vec<String> = documents
        .map(|(at, document)| required_text(Some(document), &input_field_name(at + 1)))
        .collect::<Result<_, _>>()?;
    let top_n = match fields.top_n {
        // vLLM's default is 0, which stands for all of them.
        None | Some(JsonInteger(0)) => usize::MAX,
        Some(JsonInteger(top_n)) => usize::try_from(top_n).map_err(|_| {
            let message = format!("`top_n` is {top_n}; it must be at least 1, or 0 for all");
            Error::invalid("top_n", message)
        })?,
    };
    let blanks: Vec<_> = documents
        .iter()
        .map(|text| text.trim().is_empty())
        .collect();
    let model_texts = documents.iter().zip(&blanks).map(|(text, is_blank)| {
        if *is_blank {
            BLANK_RERANK_DOCUMENT_PLACEHOLDER
        } else {
            text
        }
    });
    let texts = std::iter::once(&*query).chain(model_texts);
    let inputs = EmbedOrRerankRequest {
        model_name: require_model(fields.model)?,
        task: ModelTask::Rankings,
        texts: texts.map(|text| Prompt::Text(text.to_owned())).collect(),
        query_count: 1,
        trusts_token_ids: false,
        field_of: Box::new(input_field_name),
        truncation: read_truncation(fields.truncate_prompt_tokens)?,
        dimensions: None,
        prefix: fields
            .instruction
            .map_or(EmbeddingPrefix::Default, EmbeddingPrefix::Instruction),
        // vLLM's default is 0, which stands for no limit.
        pools: RerankTokenLimits {
            query: fields.max_tokens_per_query.filter(|limit| *limit > 0),
            document: fields.max_tokens_per_doc.filter(|limit| *limit > 0),
        },
    };
    let documents = match fields.return_documents {
        Some(false) => Vec::new(),
        _ => documents,
    };
    let write = Box::new(move |metadata: &AnswerMetadata, vectors: Vec<_>| {
        let mut scores = compute_scores(&vectors, blanks.len());
        // A blank document is never relevant, whatever score the model gives its placeholder.
        let lowest = scores.iter().copied().fold(0.0, f64::min);
        for (score, _) in scores
            .iter_mut()
            .zip(blanks)
            .filter(|(_, is_blank)| *is_blank)
        {
            *score = lowest;
        }
        write_response(metadata, scores, documents, top_n)
    });
    Ok(ParsedEmbedOrRerankBody {
        inputs,
        write_response: write,
        user,
    })
}

/// What the fields mean, for `/openapi.json`.
const RERANK_FIELD_DOCS: &[FieldDoc] = &[
    field_doc("model", "A cross-encoder, or a model for embeddings.")
        .constrained(&[OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc("query", "What the documents are compared with.").required(),
    field_doc("documents", "Texts, or objects with `text`.")
        .constrained(&[OpenApiFieldConstraint::ItemCount(1, MAX_RERANK_DOCUMENTS)])
        .required(),
    field_doc(
        "instruction",
        "What makes a document relevant, for rerankers that take instructions.",
    ),
    field_doc("top_n", "Return only this many documents; 0 means all."),
    field_doc("return_documents", "Repeat the texts in the answer."),
];

/// Describes one of the routes for `/openapi.json`.
pub fn route_doc(path: &'static str, write_error: fn(&Error) -> Response<Body>) -> RouteDoc {
    let result =
        json!({"index": 1, "document": {"text": "Paris is in France."}, "relevance_score": 0.75});
    let usage = json!({"prompt_tokens": 17, "total_tokens": 17});
    let response = json!({"id": "rerank-1", "model": "all-minilm-l6-v2", "usage": usage, "results": [result], "meta": {"tokens": {"input_tokens": 17}}});
    let summary = "Sorts documents by how well they match a query";
    let documents = ["Cats sleep all day.", "Paris is in France."];
    RouteDoc::post(path, summary, RouteErrorSet::Inference, write_error)
        .request_body(
            &OpenApiFieldTypes::of_type::<RerankRequestFields>(),
            RERANK_FIELD_DOCS,
            json!({"model": "all-minilm-l6-v2", "query": "What is the capital of France?", "documents": documents}),
        )
        .json_response(vec![response], &[])
}

/// The request field that an input came from: first the query, then the documents.
fn input_field_name(index: usize) -> String {
    match index {
        0 => "query".to_owned(),
        index => format!("documents[{}]", index - 1),
    }
}

/// Refuses what would change the ranking in a way that Izar does not support.
fn check_supported(fields: &RerankRequestFields) -> Result<(), Error> {
    let chunks_hint =
        "long documents are always read in windows; to cut them, send `max_tokens_per_doc`";
    let raw_scores_hint = "scores are never raw logits";
    let is_only_text = |fields: &Vec<String>| fields.iter().all(|field| field == "text");
    let checks = [
        (
            "truncation_side",
            matches!(fields.truncation_side.as_deref(), None | Some("right")),
            "texts are cut at their end",
        ),
        (
            "use_activation",
            fields.use_activation != Some(false),
            raw_scores_hint,
        ),
        (
            "raw_scores",
            fields.raw_scores != Some(true),
            raw_scores_hint,
        ),
        ("top_k", fields.top_k.is_none(), "use `top_n`"),
        (
            "max_chunks_per_doc",
            fields.max_chunks_per_doc.is_none(),
            chunks_hint,
        ),
        (
            "rank_fields",
            fields.rank_fields.as_ref().is_none_or(is_only_text),
            "documents are ranked by `text`",
        ),
    ];
    match checks.iter().find(|(_, supported, _)| !supported) {
        None => Ok(()),
        Some((field, _, detail)) => Err(Error::Unsupported {
            field: (*field).to_owned(),
            detail: (*detail).to_owned(),
        }),
    }
}

fn required_text(value: Option<RerankText>, field: &str) -> Result<String, Error> {
    match value {
        Some(RerankText(Some(text))) => Ok(text),
        Some(RerankText(None)) => Err(Error::invalid(
            field,
            format!("`{field}` has no `text`; only texts can be ranked"),
        )),
        None => Err(Error::invalid(field, format!("`{field}` is required"))),
    }
}

#[derive(Serialize)]
struct RerankResponse<'a> {
    id: String,
    model: &'a str,
    usage: EmbeddingUsageOut,
    results: Vec<RerankResult>,
    /// Cohere's clients require it.
    meta: Value,
}

#[derive(Serialize)]
struct RerankResult {
    index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    document: Option<RerankResultDocument>,
    relevance_score: f64,
}

#[derive(Serialize)]
struct RerankResultDocument {
    text: String,
}

/// Writes the ranking, best first; equal scores keep their order. `documents` is empty if the client
/// does not want their texts.
fn write_response(
    metadata: &AnswerMetadata,
    scores: Vec<f64>,
    mut documents: Vec<String>,
    top_n: usize,
) -> Vec<u8> {
    let mut ranked: Vec<_> = scores.into_iter().enumerate().collect();
    ranked.sort_by(|(_, a), (_, b)| b.partial_cmp(a).unwrap_or(Ordering::Equal));
    let ranked = ranked.into_iter().take(top_n);
    let ranked = ranked.map(|(index, relevance_score)| RerankResult {
        index,
        document: documents.get_mut(index).map(|text| RerankResultDocument {
            text: std::mem::take(text),
        }),
        relevance_score,
    });
    let response = RerankResponse {
        id: format!("rerank-{}", metadata.turn),
        model: metadata.model.as_str(),
        usage: EmbeddingUsageOut::from_metadata(metadata),
        results: ranked.collect(),
        meta: json!({"tokens": {"input_tokens": metadata.prompt_tokens}}),
    };
    serde_json::to_vec(&response).expect("strings and numbers are JSON")
}

/// Scores `count` documents. A model for embeddings returns the vectors of the queries before theirs: one for
/// all, or one for each. A cross-encoder returns only one logit for each document.
pub fn compute_scores(vectors: &[Vec<f32>], count: usize) -> Vec<f64> {
    match vectors.split_at(vectors.len().saturating_sub(count)) {
        ([], logits) => logits.iter().flatten().copied().map(sigmoid).collect(),
        (queries, documents) => {
            let pairs = queries.iter().cycle().zip(documents);
            pairs
                .map(|(query, document)| cosine_similarity(query, document))
                .collect()
        }
    }
}

fn sigmoid(logit: f32) -> f64 {
    1.0 / (1.0 + f64::from(-logit).exp())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::embeddings::tests::head;
    use super::*;

    fn read(more: Value) -> Result<ParsedEmbedOrRerankBody, Error> {
        let mut body = json!({"model": "m", "query": "q", "documents": ["a", {"text": "b"}, "c"]});
        let fields = body.as_object_mut().unwrap();
        fields.extend(more.as_object().unwrap().clone());
        parse(body.to_string().as_bytes())
    }

    fn results(more: Value) -> Value {
        let vectors = [[1.0, 0.0], [0.0, 2.0], [3.0, 0.0], [1.0, 1.0]];
        let vectors = vectors.map(Vec::from).to_vec();
        let json = (read(more).unwrap().write_response)(&head(), vectors);
        serde_json::from_slice::<Value>(&json).unwrap()["results"].take()
    }

    #[test]
    fn the_nearest_document_comes_first_with_its_text() {
        let all = results(json!({}));
        let order: Vec<_> = all
            .as_array()
            .unwrap()
            .iter()
            .map(|r| &r["index"])
            .collect();
        assert_eq!(order, [1, 2, 0]);
        assert_eq!(
            all[0],
            json!({"index": 1, "document": {"text": "b"}, "relevance_score": 1.0})
        );
        assert_eq!(all[2]["relevance_score"], 0.0);
        let best = results(json!({"top_n": 1, "return_documents": false}));
        assert_eq!(best, json!([{"index": 1, "relevance_score": 1.0}]));
    }

    #[test]
    fn what_cannot_be_ranked_is_refused_by_name() {
        for (more, field, words) in [
            (json!({"query": null}), "query", "required"),
            (json!({"query": ""}), "query", "empty"),
            (json!({"documents": []}), "documents", "1 to 1000"),
            (
                json!({"documents": [{"image": "x"}]}),
                "documents[0]",
                "only texts",
            ),
            (json!({"raw_scores": true}), "raw_scores", "logits"),
            (json!({"use_activation": false}), "use_activation", "logits"),
            (json!({"truncation_side": "left"}), "truncation_side", "end"),
            (json!({"top_k": 1}), "top_k", "top_n"),
            (json!({"top_n": -1}), "top_n", "at least 1"),
            (
                json!({"max_chunks_per_doc": 9}),
                "max_chunks_per_doc",
                "max_tokens_per_doc",
            ),
            (json!({"rank_fields": ["title"]}), "rank_fields", "`text`"),
        ] {
            let error = read(more.clone()).err().unwrap_or_else(|| panic!("{more}"));
            assert_eq!(error.field(), Some(field), "{error}");
            assert!(error.to_string().contains(words), "{error}");
        }
    }
}
