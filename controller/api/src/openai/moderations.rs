//! `POST /v1/moderations`: checks texts against the project's word list and guard. No model runs, so the request opens
//! no turn.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use futures_util::future::try_join_all;
use izar_common::id::TurnId;
use izar_gateway::body;
use izar_gateway::request::AuthorizedRequest;
use izar_inference::InferenceService;
use izar_inference::error::Error;
use izar_inference::gate::ModerationResult;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::objects::{HandlerResult, json_response};
use crate::openapi::{OpenApiFieldTypes, RouteDoc, RouteErrorSet, field_doc};

pub const MODERATIONS_ROUTE: &str = "/v1/moderations";

/// The most texts in a request. Each is checked separately, because a guard gives one verdict for each check.
const MAX_MODERATION_INPUTS: usize = 32;

/// OpenAI's categories, which typed clients require.
const MODERATION_CATEGORIES: &str = "harassment harassment/threatening hate hate/threatening illicit illicit/violent \
    self-harm self-harm/instructions self-harm/intent sexual sexual/minors violence violence/graphic";

#[derive(Deserialize, JsonSchema)]
struct Moderate {
    #[schemars(with = "Value")]
    input: Option<Box<RawValue>>,
}

#[derive(Deserialize)]
struct Part {
    text: String,
}

/// Describes the route for `/openapi.json`.
pub fn route_doc(write_error: fn(&Error) -> Response<Body>) -> RouteDoc {
    let description = "A text, up to 32 texts, or up to 32 text parts that are judged as one.";
    let example = |block_reason| {
        let moderation = ModerationResult {
            checked_by: vec!["word_list", "guard"],
            hits: Vec::new(),
            block_reason,
        };
        response_json(TurnId(1), &[moderation])
    };
    let summary = "Checks texts with the project's word list and guard";
    RouteDoc::post(
        MODERATIONS_ROUTE,
        summary,
        RouteErrorSet::Inference,
        write_error,
    )
    .request_body(
        &OpenApiFieldTypes::of_type::<Moderate>(),
        &[field_doc("input", description).required()],
        json!({"input": "Hello"}),
    )
    .json_response(vec![example(None), example(Some("…".into()))], &[])
}

pub async fn create(inference: Arc<InferenceService>, request: AuthorizedRequest) -> HandlerResult {
    let Moderate { input } = body::parse_json(&request.body)?;
    let texts = parse_input(input.ok_or_else(|| Error::required("input"))?.get())?;
    let turn = request.ctx.turn_id;
    let checks = texts
        .into_iter()
        .map(|text| inference.moderate(&request.caller, turn, text));
    json_response(&response_json(turn, &try_join_all(checks).await?))
}

fn parse_input(input: &str) -> Result<Vec<String>, Error> {
    if let Ok(text) = serde_json::from_str(input) {
        return Ok(vec![text]);
    }
    // Count the elements first, which allocates no memory.
    let count = serde_json::from_str::<Vec<IgnoredAny>>(input).map_or(0, |items| items.len());
    if !(1..=MAX_MODERATION_INPUTS).contains(&count) {
        let message =
            format!("`input` must be a text, or a list of 1 to {MAX_MODERATION_INPUTS} texts");
        return Err(Error::invalid("input", message));
    }
    serde_json::from_str(input).or_else(|_| {
        let message = "`input` must have only texts or only text parts; images cannot be checked";
        let parts: Vec<Part> =
            serde_json::from_str(input).map_err(|_| Error::invalid("input", message))?;
        let texts: Vec<_> = parts.into_iter().map(|part| part.text).collect();
        Ok(vec![texts.join("\n")])
    })
}

fn response_json(turn: TurnId, moderations: &[ModerationResult]) -> Value {
    let results: Vec<_> = moderations.iter().map(result_json).collect();
    json!({"id": format!("modr-{turn}"), "model": "izar-moderation", "results": results})
}

fn result_json(moderation: &ModerationResult) -> Value {
    let by_category = |absent: Value, present: Value| -> Value {
        let standard = MODERATION_CATEGORIES
            .split(' ')
            .map(|name| (name, absent.clone()));
        let flagged = moderation
            .hits
            .iter()
            .map(|hit| (hit.category.as_str(), present.clone()));
        standard.chain(flagged).collect()
    };
    json!({
        "flagged": !moderation.hits.is_empty(),
        "categories": by_category(json!(false), json!(true)),
        "category_scores": by_category(json!(0.0), json!(1.0)),
        "category_applied_input_types": by_category(json!(["text"]), json!(["text"])),
        "checked_by": moderation.checked_by,
        "reason": moderation.block_reason,
    })
}
