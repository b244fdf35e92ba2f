//! `/v1/alerts`: lists alerts and rules, sets and removes silences, and tests receivers.

use axum::extract::State;
use axum::{Extension, Json};
use izar_admin_types::access::AdminIdentity;
use izar_admin_types::alerts::{AlertListing, AlertReceiverTestResult, AlertRuleView};
use izar_state::cluster::alerts::{AlertCommand, AlertId, AlertSilence};
use izar_state::command::Command;
use schemars::JsonSchema;
use serde::Deserialize;

use super::ControlApiState;
use super::error::Error;
use super::proposals::{UnreadJsonBody, check_range, read_json};
use crate::alerts::rules::ALERT_RULES;

/// The longest silence: 30 days. To switch a rule off for good, disable it.
const MAX_ALERT_SILENCE_DURATION_S: u32 = 30 * 86_400;
/// The longest subject or reason.
const MAX_ALERT_SILENCE_TEXT_BYTES: usize = 256;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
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
pub(super) struct EndSilence {
    rule: String,
    #[serde(default)]
    subject: String,
}

pub(super) async fn list(State(control): ControlApiState) -> Json<AlertListing> {
    Json(control.deps.alerts.listing())
}

pub(super) async fn rules(State(control): ControlApiState) -> Json<Vec<AlertRuleView>> {
    Json(control.deps.alerts.rules())
}

pub(super) async fn silence(
    State(control): ControlApiState,
    Extension(caller): Extension<AdminIdentity>,
    body: UnreadJsonBody<SetSilence>,
) -> Result<Json<AlertSilence>, Error> {
    let request = read_json(body).await?;
    let seconds = check_range("seconds", request.seconds, 1, MAX_ALERT_SILENCE_DURATION_S)?;
    let silence = AlertSilence {
        name: parse_alert_id(request.rule, request.subject)?,
        until_ms: control.deps.raft.clock().now().ms() + u64::from(seconds) * 1000,
        reason: check_single_line("reason", request.reason)?,
        author: caller.name,
    };
    let command = Command::Alerts(AlertCommand::Silence(silence.clone()));
    control.propose(command).await?;
    Ok(Json(silence))
}

pub(super) async fn unsilence(
    State(control): ControlApiState,
    body: UnreadJsonBody<EndSilence>,
) -> Result<Json<AlertId>, Error> {
    let EndSilence { rule, subject } = read_json(body).await?;
    let name = parse_alert_id(rule, subject)?;
    let command = Command::Alerts(AlertCommand::Unsilence(name.clone()));
    control.propose(command).await?;
    Ok(Json(name))
}

pub(super) async fn test(
    State(control): ControlApiState,
) -> Result<Json<Vec<AlertReceiverTestResult>>, Error> {
    let results = control.deps.alerts.test_receivers().await;
    if results.is_empty() {
        return Err(Error::Conflict(
            "this controller has no receivers; add [alerts.mail.NAME] or [alerts.webhooks.NAME] to its configuration".into(),
        ));
    }
    control.try_record_local_act("", "test notification").await;
    Ok(Json(results))
}

fn parse_alert_id(rule: String, subject: String) -> Result<AlertId, Error> {
    if !ALERT_RULES.iter().any(|known| known.name == rule) {
        return Err(Error::NotFound(format!(
            "there is no rule {rule:.100}; see izar alerts rules"
        )));
    }
    let subject = check_single_line("subject", subject)?;
    Ok(AlertId { rule, subject })
}

fn check_single_line(field: &str, text: String) -> Result<String, Error> {
    if text.len() > MAX_ALERT_SILENCE_TEXT_BYTES || text.contains(char::is_control) {
        return Err(Error::Invalid(format!(
            "{field}: use one line of at most {MAX_ALERT_SILENCE_TEXT_BYTES} bytes"
        )));
    }
    Ok(text)
}
