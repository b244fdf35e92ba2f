//! `/v1/alerts`: lists alerts and rules, sets and removes silences, and tests receivers.

use axum::extract::State as Extract;
use axum::{Extension, Json};
use izar_admin_types::access::Administrator;
use izar_admin_types::alerts::{Listing, RuleView, Tested};
use izar_state::cluster::alerts::{Name, Order, Silence};
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::error::Error;
use super::orders::{JsonBody, in_range, read};
use crate::alerts::rules::RULES;

/// The longest silence: 30 days. To switch a rule off for good, disable it.
const LONGEST_S: u32 = 30 * 86_400;
/// The longest subject or reason.
const TEXT_BYTES: usize = 256;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.alerts.SetSilence")]
pub(super) struct SetSilence {
    rule: String,
    /// Default: all subjects.
    #[serde(default)]
    subject: String,
    seconds: u32,
    #[serde(default)]
    reason: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.alerts.EndSilence")]
pub(super) struct EndSilence {
    rule: String,
    #[serde(default)]
    subject: String,
}

pub(super) async fn list(Extract(control): Shared) -> Json<Listing> {
    Json(control.parts.alerts.listing())
}

pub(super) async fn rules(Extract(control): Shared) -> Json<Vec<RuleView>> {
    Json(control.parts.alerts.rules())
}

pub(super) async fn silence(
    Extract(control): Shared,
    Extension(caller): Extension<Administrator>,
    body: JsonBody<SetSilence>,
) -> Result<Json<Silence>, Error> {
    let order = read(body).await?;
    let seconds = in_range("seconds", order.seconds, 1, LONGEST_S)?;
    let silence = Silence {
        name: name(order.rule, order.subject)?,
        until_ms: control.parts.raft.clock().now().ms() + u64::from(seconds) * 1000,
        reason: line("reason", order.reason)?,
        author: caller.name,
    };
    let command = Command::Alerts(Order::Silence(silence.clone()));
    control.order(command).await?;
    Ok(Json(silence))
}

pub(super) async fn unsilence(
    Extract(control): Shared,
    body: JsonBody<EndSilence>,
) -> Result<Json<Name>, Error> {
    let EndSilence { rule, subject } = read(body).await?;
    let name = name(rule, subject)?;
    let command = Command::Alerts(Order::Unsilence(name.clone()));
    control.order(command).await?;
    Ok(Json(name))
}

pub(super) async fn test(Extract(control): Shared) -> Result<Json<Vec<Tested>>, Error> {
    let tested = control.parts.alerts.test().await;
    if tested.is_empty() {
        return Err(Error::Conflict(
            "this controller has no receivers; add [alerts.mail.NAME] or [alerts.webhooks.NAME] to its configuration".into(),
        ));
    }
    control.note_local("", "test notification").await;
    Ok(Json(tested))
}

fn name(rule: String, subject: String) -> Result<Name, Error> {
    if !RULES.iter().any(|known| known.name == rule) {
        return Err(Error::NotFound(format!(
            "there is no rule {rule:.100}; see izar alerts rules"
        )));
    }
    let subject = line("subject", subject)?;
    Ok(Name { rule, subject })
}

fn line(field: &str, text: String) -> Result<String, Error> {
    if text.len() > TEXT_BYTES || text.contains(char::is_control) {
        return Err(Error::Invalid(format!(
            "{field}: use one line of at most {TEXT_BYTES} bytes"
        )));
    }
    Ok(text)
}
