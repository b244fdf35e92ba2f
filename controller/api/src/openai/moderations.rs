//! `POST /v1/moderations`: what the project's word list and guard make of some texts. No model runs, so it
//! opens no turn.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use futures_util::future::try_join_all;
use izar_common::id::TurnId;
use izar_gateway::body;
use izar_gateway::request::Taken;
use izar_inference::Inference;
use izar_inference::error::Error;
use izar_inference::gate::Moderation;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::objects::{Answered, answer};
use crate::openapi::{Errors, Route, Shape, note};

pub const ROUTE: &str = "/v1/moderations";

/// The most texts of a request. Each is a check of its own, because a guard gives one verdict for a check.
const INPUTS: usize = 32;

/// OpenAI's categories, which typed clients require.
const CATEGORIES: &str = "harassment harassment/threatening hate hate/threatening illicit illicit/violent \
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
pub fn documented(write_error: fn(&Error) -> Response<Body>) -> Route {
    let about = "A text, up to 32 texts, or up to 32 text parts that are judged as one.";
    let example = |reason| {
        let found = Moderation {
            checked_by: vec!["word_list", "guard"],
            hits: Vec::new(),
            reason,
        };
        write(TurnId(1), &[found])
    };
    let summary = "Checks texts with the project's word list and guard";
    Route::get(ROUTE, summary, Errors::Run, write_error)
        .reads(
            &Shape::read_by::<Moderate>(),
            &[note("input", about).required()],
            json!({"input": "Hello"}),
        )
        .answers(vec![example(None), example(Some("…".into()))], &[])
}

pub async fn create(inference: Arc<Inference>, taken: Taken) -> Answered {
    let Moderate { input } = body::parse(&taken.body)?;
    let texts = read(input.ok_or_else(|| Error::required("input"))?.get())?;
    let turn = taken.ctx.turn;
    let checks = texts
        .into_iter()
        .map(|text| inference.moderate(&taken.caller, turn, text));
    answer(&write(turn, &try_join_all(checks).await?))
}

fn read(input: &str) -> Result<Vec<String>, Error> {
    if let Ok(text) = serde_json::from_str(input) {
        return Ok(vec![text]);
    }
    // Counting takes no memory.
    let count = serde_json::from_str::<Vec<IgnoredAny>>(input).map_or(0, |items| items.len());
    if !(1..=INPUTS).contains(&count) {
        let message = format!("`input` must be a text, or a list of 1 to {INPUTS} texts");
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

fn write(turn: TurnId, found: &[Moderation]) -> Value {
    let results: Vec<_> = found.iter().map(result).collect();
    json!({"id": format!("modr-{turn}"), "model": "izar-moderation", "results": results})
}

fn result(found: &Moderation) -> Value {
    let by_category = |absent: Value, present: Value| -> Value {
        let usual = CATEGORIES.split(' ').map(|name| (name, absent.clone()));
        let own = found
            .hits
            .iter()
            .map(|hit| (hit.category.as_str(), present.clone()));
        usual.chain(own).collect()
    };
    json!({
        "flagged": !found.hits.is_empty(),
        "categories": by_category(json!(false), json!(true)),
        "category_scores": by_category(json!(0.0), json!(1.0)),
        "category_applied_input_types": by_category(json!(["text"]), json!(["text"])),
        "checked_by": found.checked_by,
        "reason": found.reason,
    })
}
