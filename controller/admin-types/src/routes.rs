//! Routes, and the hosted providers that they may lead to.

use std::collections::BTreeMap;

use izar_common::id::{DeploymentId, ProjectId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The models behind a name.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SetRouteRequest {
    pub targets: Vec<RouteTarget>,
    /// If they are missing, the route keeps its fall-backs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallbacks: Option<Vec<DeploymentId>>,
    /// A hosted model, as `provider/model`. It is tried last. Targets and fall-backs may be hosted too.
    pub hosted: Option<DeploymentId>,
    /// Cut conversations and texts that are too long, instead of refusing them. If it is missing, the route keeps its setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub truncate_inputs: Option<bool>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RouteTarget {
    pub deployment: DeploymentId,
    pub weight: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetWeights {
    /// Targets that are left out keep their weights.
    pub weights: BTreeMap<DeploymentId, u32>,
}

/// A route or an alias.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RouteView {
    pub name: DeploymentId,
    pub is_alias: bool,
    pub targets: Vec<RouteTarget>,
    pub fallbacks: Vec<DeploymentId>,
    pub hosted: Option<DeploymentId>,
    /// The targets and fall-backs that are hosted models.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_hosted: Vec<DeploymentId>,
    /// Conversations and texts that are too long are cut instead of refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncate_inputs: bool,
    /// For each model. An alias has none.
    pub traffic: Vec<RouteTraffic>,
}

/// What a route has offered to a model at this site in the last ten minutes.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct RouteTraffic {
    pub model: DeploymentId,
    /// Not known of a hosted model, unless it is probed, or this controller's settings lack it.
    pub ready: Option<bool>,
    pub requests: u64,
    pub errors: u64,
    /// Requests that went on to a fall-back.
    pub passed_on: u64,
    pub first_token_p50_ms: Option<u64>,
    pub first_token_p95_ms: Option<u64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct ProviderView {
    pub name: String,
    /// Absent if this controller's settings lack the provider.
    pub url: Option<String>,
    pub models: Vec<DeploymentId>,
    /// Those that may reach it.
    pub projects: Vec<ProviderPermission>,
    /// Whether its settings allow plain HTTP to another host.
    #[serde(default)]
    pub allow_http: bool,
    /// Absent if it is not probed.
    pub probe_interval_s: Option<u32>,
    /// The models whose last probe from this controller has failed, each with the cause.
    #[serde(default)]
    pub failing: BTreeMap<DeploymentId, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TestProvider {
    /// As `provider/model`.
    pub model: DeploymentId,
}

/// What a controller has found by sending fixed questions to a hosted model.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ProviderTestResult {
    pub model: DeploymentId,
    /// Whether it answers plain chats. If not, the last check says why.
    pub works: bool,
    pub checks: Vec<ProviderCheck>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ProviderCheck {
    /// Such as `network`, `proxy`, `certificate`, `key`, `model` or `tools`.
    pub check: String,
    /// Absent if it has passed.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ProviderPermission {
    pub project: ProjectId,
    pub documents: bool,
    /// Whether the provider reads personal numbers instead of placeholders.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub real_numbers: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AllowProviderRequest {
    /// Passages of knowledge bases, stored history, images and attachments may leave too.
    pub documents: bool,
    /// The provider reads the personal numbers that the project's word list does not hide. Otherwise it gets
    /// placeholders.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub real_numbers: bool,
}
