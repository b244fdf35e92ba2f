//! The guard services of projects.

use izar_common::id::ProjectId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `GET /v1/guards`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct GuardListing {
    /// The services in this controller's settings.
    pub services: Vec<String>,
    pub guards: Vec<ProjectGuard>,
}

/// The guard of one project.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ProjectGuard {
    pub project: ProjectId,
    pub service: String,
    pub checks_answers: bool,
    pub fails_open: bool,
}

/// `PUT /v1/guards/{project}`. Missing options stay unchanged, or are off for a new guard.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutGuard {
    /// A name from `[guards.NAME]` in the controllers' settings.
    pub service: String,
    /// Answers are held until the guard has judged them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checks_answers: Option<bool>,
    /// Requests pass while the guard gives no verdict.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fails_open: Option<bool>,
}

/// `POST /v1/guard-test`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TestGuard {
    pub service: String,
    pub text: String,
}

/// What a guard makes of a text.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct GuardTestResult {
    /// `passed`, `flagged` (it intervened without a change), `changed` or `blocked`.
    pub verdict: String,
    /// What passes.
    pub text: String,
    /// Why it is blocked.
    pub reason: String,
}
