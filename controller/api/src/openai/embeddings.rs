//! `POST /v1/embeddings`: texts go in, a vector for each comes out.
//!
//! LangChain sends ids of OpenAI's tokenizer instead of text unless it is told not to. So admission takes token ids only
//! if the client or an operator says that they are the model's own.

use axum::body::Body;
use axum::http::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use izar_common::chat::{MAX_EMBEDDING_DIMENSIONS, MAX_EMBEDDING_INPUTS};
use izar_gateway::body;
use izar_gateway::request::vectors::ParsedEmbedOrRerankBody;
use izar_inference::admit::embedding_inputs::{
    EmbedOrRerankRequest, EmbeddingInputTruncation, EmbeddingPrefix,
};
use izar_inference::error::Error;
use izar_inference::models::ModelTask;
use izar_inference::output::AnswerMetadata;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::completions::{PromptParam, read_prompts};
use super::values::JsonInteger;
use crate::openapi::{
    FieldDoc, NO_UPPER_LIMIT, OpenApiFieldConstraint, OpenApiFieldTypes, RouteDoc, RouteErrorSet,
    field_doc,
};
use crate::user_field::EndUserFieldValue;

/// The fields of OpenAI and vLLM, and two that choose a prompt. Others do not change the vectors.
#[derive(Debug, Deserialize, JsonSchema)]
struct Fields {
    model: Option<String>,
    input: Option<PromptParam>,
    encoding_format: Option<String>,
    dimensions: Option<JsonInteger>,
    prompt_name: Option<String>,
    input_type: Option<String>,
    truncate_prompt_tokens: Option<JsonInteger>,
    trust_token_ids: Option<bool>,
    user: Option<EndUserFieldValue>,
    add_special_tokens: Option<bool>,
    normalize: Option<bool>,
    use_activation: Option<bool>,
    truncation_side: Option<String>,
    embed_dtype: Option<String>,
    endianness: Option<String>,
    #[schemars(skip)]
    messages: Option<serde::de::IgnoredAny>,
}

/// How the numbers of a vector are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EmbeddingEncoding {
    Float,
    /// 32-bit numbers, little-endian.
    Base64,
}

/// Reads a request.
pub fn parse_request(json: &[u8]) -> Result<ParsedEmbedOrRerankBody, Error> {
    let fields: Fields = body::parse_json(json)?;
    let user = fields.user.and_then(EndUserFieldValue::name_hash);
    check_supported(&fields)?;
    let format = match fields.encoding_format.as_deref() {
        None | Some("float") => EmbeddingEncoding::Float,
        Some("base64") => EmbeddingEncoding::Base64,
        Some(_) => {
            let message = "`encoding_format` must be `float` or `base64`";
            return Err(Error::invalid("encoding_format", message));
        }
    };
    let texts = read_prompts("input", fields.input, MAX_EMBEDDING_INPUTS)?;
    let inputs = EmbedOrRerankRequest {
        model_name: require_model(fields.model)?,
        task: ModelTask::Embeddings,
        prefix: match (fields.prompt_name, fields.input_type) {
            (Some(name), _) => EmbeddingPrefix::Named {
                field: "prompt_name",
                name,
            },
            (None, Some(name)) => EmbeddingPrefix::Named {
                field: "input_type",
                name,
            },
            (None, None) => EmbeddingPrefix::Default,
        },
        pools: Default::default(),
        query_count: 0,
        field_of: input_paths("input", texts.len()),
        texts,
        trusts_token_ids: fields.trust_token_ids == Some(true),
        truncation: read_truncation(fields.truncate_prompt_tokens)?,
        dimensions: read_dimensions(fields.dimensions)?,
    };
    let write_response = Box::new(move |metadata: &AnswerMetadata, vectors| {
        write_embeddings(metadata, vectors, format)
    });
    Ok(ParsedEmbedOrRerankBody {
        inputs,
        write_response,
        user,
    })
}

/// Refuses values that would change the vectors in a way that Izar does not support.
fn check_supported(fields: &Fields) -> Result<(), Error> {
    let is_unset_or_among = |value: &Option<String>, words: &[&str]| {
        value.as_deref().is_none_or(|value| words.contains(&value))
    };
    let checks = [
        (
            "add_special_tokens",
            fields.add_special_tokens != Some(false),
            "texts always get the tokens that the model expects around them",
        ),
        (
            "normalize",
            fields.normalize != Some(false),
            "the model decides whether its vectors have the length 1",
        ),
        (
            "use_activation",
            fields.use_activation != Some(false),
            "the model decides whether its vectors have the length 1",
        ),
        (
            "truncation_side",
            is_unset_or_among(&fields.truncation_side, &["right"]),
            "inputs are cut at their end",
        ),
        (
            "embed_dtype",
            is_unset_or_among(&fields.embed_dtype, &["float32"]),
            "numbers always have 32 bits",
        ),
        (
            "endianness",
            is_unset_or_among(&fields.endianness, &["native", "little"]),
            "numbers are always little-endian",
        ),
        ("messages", fields.messages.is_none(), "send `input`"),
    ];
    match checks.iter().find(|(_, supported, _)| !supported) {
        None => Ok(()),
        Some((field, _, detail)) => Err(Error::Unsupported {
            field: (*field).to_owned(),
            detail: (*detail).to_owned(),
        }),
    }
}

/// What the fields mean, for `/openapi.json`.
const EMBEDDING_FIELD_DOCS: &[FieldDoc] = &[
    field_doc("model", "The name of a model for embeddings.")
        .constrained(&[OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc(
        "input",
        "A text, an array of texts, an array of the model's tokens, or an array of such arrays.",
    )
    .constrained(&[
        OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT),
        OpenApiFieldConstraint::ItemCount(1, MAX_EMBEDDING_INPUTS),
    ])
    .required(),
    field_doc(
        "trust_token_ids",
        "True: the token ids in `input` are those of this model's tokenizer.",
    ),
    field_doc("encoding_format", "How vectors are written.")
        .constrained(&[OpenApiFieldConstraint::OneOf(&["float", "base64"])]),
    field_doc(
        "prompt_name",
        "Which of the model's prompts precedes each text, such as `query` or `document`.",
    ),
    field_doc("input_type", "The same as `prompt_name`."),
    field_doc("dimensions", "Keep only this many numbers of each vector.").constrained(&[
        OpenApiFieldConstraint::Range(1.0, MAX_EMBEDDING_DIMENSIONS as f64),
    ]),
    field_doc(
        "truncate_prompt_tokens",
        "Cut longer inputs to this many tokens, or with -1 to as many as the model reads.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(-1.0, u32::MAX as f64)]),
];

/// Describes the route for `/openapi.json`.
pub fn route_doc(write_error: fn(&Error) -> Response<Body>) -> RouteDoc {
    let embedding = json!({"object": "embedding", "index": 0, "embedding": [0.25, -0.5]});
    let base64_embedding = json!({"object": "embedding", "index": 0, "embedding": "AACAPgAAAL8="});
    let list = |data| {
        let usage = json!({"prompt_tokens": 4, "total_tokens": 4});
        json!({"object": "list", "data": [data], "model": "all-minilm-l6-v2", "usage": usage})
    };
    let summary = "Turns texts into vectors";
    RouteDoc::post(
        "/v1/embeddings",
        summary,
        RouteErrorSet::Inference,
        write_error,
    )
    .request_body(
        &OpenApiFieldTypes::of_type::<Fields>(),
        EMBEDDING_FIELD_DOCS,
        json!({"model": "all-minilm-l6-v2", "input": ["a cat", "a kitten"]}),
    )
    .json_response(vec![list(embedding), list(base64_embedding)], &[])
}

pub fn require_model(model: Option<String>) -> Result<String, Error> {
    model
        .filter(|name| !name.is_empty())
        .ok_or_else(|| Error::invalid("model", "`model` is required"))
}

/// Returns a function that gives the path in the body of each of `count` texts that a client has sent in `field`.
pub fn input_paths(
    field: &'static str,
    count: usize,
) -> Box<dyn Fn(usize) -> String + Send + Sync> {
    Box::new(move |at| match count {
        1 => field.to_owned(),
        _ => format!("{field}[{at}]"),
    })
}

/// Reads `truncate_prompt_tokens`.
pub fn read_truncation(
    max_tokens: Option<JsonInteger>,
) -> Result<Option<EmbeddingInputTruncation>, Error> {
    max_tokens
        .map(|JsonInteger(max_tokens)| EmbeddingInputTruncation::parse(max_tokens))
        .transpose()
}

pub fn read_dimensions(requested: Option<JsonInteger>) -> Result<Option<u32>, Error> {
    let Some(JsonInteger(requested)) = requested else {
        return Ok(None);
    };
    match u32::try_from(requested) {
        Ok(requested) if requested > 0 => Ok(Some(requested)),
        _ => {
            let message = format!("`dimensions` is {requested}; it must be at least 1");
            Err(Error::invalid("dimensions", message))
        }
    }
}

#[derive(Serialize)]
struct EmbeddingListOut<'a> {
    object: &'static str,
    data: Vec<EmbeddingOut>,
    model: &'a str,
    usage: EmbeddingUsageOut,
}

#[derive(Serialize)]
struct EmbeddingOut {
    object: &'static str,
    index: usize,
    embedding: EncodedVector,
}

#[derive(Serialize)]
#[serde(untagged)]
enum EncodedVector {
    Float(Vec<f32>),
    Base64(String),
}

/// The tokens of all inputs. Nothing is generated, so the total is the same.
#[derive(Serialize)]
pub struct EmbeddingUsageOut {
    prompt_tokens: u32,
    total_tokens: u32,
}

impl EmbeddingUsageOut {
    pub fn from_metadata(metadata: &AnswerMetadata) -> Self {
        Self {
            prompt_tokens: metadata.prompt_tokens,
            total_tokens: metadata.prompt_tokens,
        }
    }
}

fn write_embeddings(
    metadata: &AnswerMetadata,
    vectors: Vec<Vec<f32>>,
    format: EmbeddingEncoding,
) -> Vec<u8> {
    let embedding = |(index, vector): (usize, Vec<f32>)| EmbeddingOut {
        object: "embedding",
        index,
        embedding: match format {
            EmbeddingEncoding::Float => EncodedVector::Float(vector),
            EmbeddingEncoding::Base64 => {
                let bytes: Vec<u8> = vector.iter().flat_map(|x| x.to_le_bytes()).collect();
                EncodedVector::Base64(BASE64_STANDARD.encode(bytes))
            }
        },
    };
    let list = EmbeddingListOut {
        object: "list",
        data: vectors.into_iter().enumerate().map(embedding).collect(),
        model: metadata.model.as_str(),
        usage: EmbeddingUsageOut::from_metadata(metadata),
    };
    serde_json::to_vec(&list).expect("strings and numbers are JSON")
}

#[cfg(test)]
pub mod tests {
    use izar_inference::input::Prompt;
    use serde_json::Value;

    use super::*;

    fn read(more: Value) -> Result<ParsedEmbedOrRerankBody, Error> {
        let mut body = json!({"model": "m", "input": "hi"});
        let fields = body.as_object_mut().unwrap();
        fields.extend(more.as_object().unwrap().clone());
        parse_request(body.to_string().as_bytes())
    }

    fn refused(more: Value) -> Error {
        read(more.clone()).err().unwrap_or_else(|| panic!("{more}"))
    }

    pub fn head() -> AnswerMetadata {
        AnswerMetadata {
            prompt_tokens: 3,
            ..AnswerMetadata::example()
        }
    }

    #[test]
    fn inputs_are_texts_or_tokens_and_errors_name_them() {
        let one = read(json!({"user": "u", "dimensions": 8.0}))
            .unwrap()
            .inputs;
        assert_eq!(one.texts, [Prompt::Text("hi".into())]);
        assert_eq!(
            ((one.field_of)(0), one.dimensions),
            ("input".into(), Some(8))
        );
        let two = read(json!({"input": [[1, 2], [3]]})).unwrap().inputs;
        assert_eq!(two.texts[1], Prompt::Tokens(vec![3]));
        assert_eq!((two.field_of)(1), "input[1]");
    }

    #[test]
    fn what_cannot_be_embedded_is_refused_by_name() {
        for (more, field, words) in [
            (json!({"input": null}), "input", "required"),
            (json!({"input": ""}), "input", "empty"),
            (json!({"input": ["a", ""]}), "input[1]", "empty"),
            (
                json!({"input": vec!["a"; MAX_EMBEDDING_INPUTS + 1]}),
                "input",
                "at most 2048",
            ),
            (json!({"model": ""}), "model", "required"),
            (
                json!({"encoding_format": "bytes"}),
                "encoding_format",
                "base64",
            ),
            (json!({"dimensions": 0}), "dimensions", "at least 1"),
            (
                json!({"truncate_prompt_tokens": 0}),
                "truncate_prompt_tokens",
                "-1",
            ),
            (json!({"normalize": false}), "normalize", "length 1"),
            (json!({"truncation_side": "left"}), "truncation_side", "end"),
            (json!({"embed_dtype": "float16"}), "embed_dtype", "32 bits"),
            (json!({"messages": []}), "messages", "`input`"),
        ] {
            let error = refused(more);
            assert_eq!(error.field(), Some(field), "{error}");
            assert!(error.to_string().contains(words), "{error}");
        }
    }

    #[test]
    fn the_cut_is_vllms() {
        let truncation = |most: i64| {
            read(json!({"truncate_prompt_tokens": most}))
                .unwrap()
                .inputs
                .truncation
        };
        assert_eq!(
            (truncation(-1), truncation(7)),
            (
                Some(EmbeddingInputTruncation::MaxContext),
                Some(EmbeddingInputTruncation::Tokens(7))
            )
        );
    }

    #[test]
    fn vectors_are_written_as_numbers_or_as_little_endian_bytes() {
        let written = |format: &str| {
            let request = read(json!({"encoding_format": format})).unwrap();
            let json = (request.write_response)(&head(), vec![vec![0.5, -2.0], vec![0.1]]);
            serde_json::from_slice::<Value>(&json).unwrap()
        };
        let float = written("float");
        assert_eq!(float["data"][0]["embedding"], json!([0.5, -2.0]));
        assert_eq!(float["data"][1]["index"], 1);
        assert_eq!(
            float["usage"],
            json!({"prompt_tokens": 3, "total_tokens": 3})
        );
        assert_eq!(written("base64")["data"][0]["embedding"], "AAAAPwAAAMA=");
    }
}
