//! A week of a site's traffic, and the changes of its deployments and routes.

use std::collections::BTreeMap;

use izar_common::id::SiteId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::audit::differences::AuditedFieldChange;
use crate::overview::TableRowsWithTotal;

/// The name under which quiet projects or models are counted together when the history is full.
pub const OTHER_TRAFFIC_GROUP_NAME: &str = "(others)";

/// `GET /v1/history`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TrafficReport {
    /// The period, widened to whole five minutes and cut to the last week.
    pub since_ms: u64,
    pub until_ms: u64,
    pub step_ms: u64,
    pub total: TrafficStats,
    /// Oldest first. The first and the last one may be shorter than `step_ms`.
    pub steps: Vec<TrafficIntervalStats>,
    /// The 100 busiest of each.
    pub models: TableRowsWithTotal<TrafficBreakdownRow>,
    pub projects: TableRowsWithTotal<TrafficBreakdownRow>,
    /// Newest first.
    pub changes: Vec<ServingChange>,
    /// False if this controller is still reading the audit trail, or lacks a part of it.
    pub is_complete: bool,
    /// Whether some hours count their quieter projects or models together, as `(others)`.
    pub is_folded: bool,
}

/// The requests that arrived in one step.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TrafficIntervalStats {
    /// Its beginning.
    pub at_ms: u64,
    #[serde(flatten)]
    pub figures: TrafficStats,
}

/// The requests of one model or project.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TrafficBreakdownRow {
    /// `None` for requests that were refused before it was known.
    pub name: Option<String>,
    #[serde(flatten)]
    pub figures: TrafficStats,
}

/// What happened to some requests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TrafficStats {
    /// Including those that were refused or failed.
    pub requests: u64,
    /// They were accepted, and ended in a server error.
    pub failed: u64,
    pub refused: u64,
    /// The refused ones by their error code.
    pub refusals: BTreeMap<String, u64>,
    /// From arrival until the computation started.
    pub wait_p50_ms: Option<u64>,
    pub wait_p95_ms: Option<u64>,
    /// From arrival until the first token.
    pub first_token_p50_ms: Option<u64>,
    pub first_token_p95_ms: Option<u64>,
    /// Generated tokens, and their average over the whole time.
    pub tokens: u64,
    pub tokens_per_s: f64,
    /// The speed of the median answer after its first token.
    pub answer_tokens_per_s_p50: Option<f64>,
    /// Prompt tokens of finished answers that workers found in their prefix caches.
    #[serde(default)]
    pub prefix_cache_hit_tokens: u64,
    /// The other prompt tokens of those answers.
    #[serde(default)]
    pub prefix_cache_miss_tokens: u64,
    /// The hits' share of both, from 0 to 1; `None` if workers finished no answer.
    pub prefix_cache_hit_rate: Option<f64>,
}

/// `GET /v1/changes`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ServingChangeList {
    /// Newest first.
    pub changes: Vec<ServingChange>,
    /// False if this controller is still reading the audit trail, or lacks a part of it.
    pub is_complete: bool,
}

/// A change of a deployment or a route.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ServingChange {
    pub at_ms: u64,
    /// Where it was made.
    pub site: SiteId,
    pub kind: ServingChangeTargetKind,
    pub name: String,
    /// The administrator; `None` for autoscaling.
    pub actor: Option<String>,
    pub differences: Vec<AuditedFieldChange>,
}

/// What was changed. An alias counts as a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ServingChangeTargetKind {
    Deployment,
    Route,
}
