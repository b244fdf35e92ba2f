//! Read-only calls of the admin API.
//!
//! A listing contains every change that was committed before the call, which needs a quorum
//! (ReadIndex). With `?stale=true`, it shows what this node knows. The status never needs a quorum,
//! because operators look at it when the quorum is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use izar_admin_types::access::RevokedCertificates;
use izar_admin_types::{
    AgentList, ApiKeyList, ApiKeyView, ControllerStatus, DeploymentList, DeploymentSummary,
    ModelList, ModelView, PeerControllerList, ProjectList, RaftMemberView, RunningTurnList,
    SnapshotTransferProgress, TenantList, UnreachableMember,
};
use izar_cluster::peers::query_all;
use izar_common::id::NodeId;
use izar_state::ReplicatedConfig;
use izar_state::partner::leaves::SiteAdmission;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::{ControlApi, ControlApiState};
use crate::describe;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StaleReadQuery {
    #[serde(default)]
    pub stale: bool,
}

/// A URL's query string as a `T`, or why it cannot be parsed. `parse_query` turns that into an [`Error`].
pub(super) type QueryParams<T> = Result<Query<T>, QueryRejection>;

pub(super) fn parse_query<T>(params: QueryParams<T>) -> Result<T, Error> {
    params
        .map(|Query(query)| query)
        .map_err(|e| Error::Invalid(e.body_text()))
}

impl ControlApi {
    pub(super) fn key_view(&self, key: &izar_state::ApiKey) -> ApiKeyView {
        let last_use = self.deps.raft.state().read(|state| state.last_use(&key.id));
        ApiKeyView::new(key, &self.deps.pepper, last_use)
    }

    /// The configuration. Unless `stale` is set, this waits until the node has caught up.
    pub(super) async fn read_config(&self, stale: bool) -> Result<Arc<ReplicatedConfig>, Error> {
        self.catch_up_unless_stale(stale).await?;
        Ok(self.deps.raft.config().borrow().clone())
    }

    pub(super) async fn catch_up_unless_stale(&self, stale: bool) -> Result<(), Error> {
        if !stale {
            self.deps.raft.read_index().await?;
        }
        Ok(())
    }
}

fn unreachable_member((node, duration): (NodeId, Duration)) -> UnreachableMember {
    UnreachableMember {
        node,
        for_ms: duration.as_millis() as u64,
    }
}

pub async fn status(State(control): ControlApiState) -> Json<ControllerStatus> {
    Json(control.status())
}

impl ControlApi {
    pub(super) fn status(&self) -> ControllerStatus {
        let deps = &self.deps;
        let leadership = deps.raft.leadership().borrow().clone();
        let config = deps.raft.config().borrow().clone();
        let fleet = deps.agents.fleet();
        let summary = |deployment| {
            let described = describe::deployment(deployment, &config, &fleet);
            DeploymentSummary {
                serving_outdated: described.serving_outdated(),
                name: described.name,
                revision: described.revision,
                wanted: config.desired_replicas(deployment),
                ready: described.ready,
            }
        };
        let (level, programs) = deps
            .raft
            .state()
            .read(|state| (state.level(), state.programs().clone()));
        let member = |m: &izar_state::cluster::members::RaftMember| RaftMemberView {
            program: programs.get(&m.node).cloned(),
            node: m.node.clone(),
            address: m.address.to_string(),
        };
        let refused = BTreeMap::from([
            ("peers".to_owned(), deps.quic_endpoint.refused_count()),
            ("admin".to_owned(), self.refused_callers.load(Relaxed)),
        ]);
        let snapshot_progress = deps.snapshot_progress.borrow().clone();
        ControllerStatus {
            node: deps.raft.origin().node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: describe::raft_role(&leadership).to_owned(),
            leader: leadership.leader,
            term: leadership.term,
            applied: deps.raft.state().applied(),
            life_number: config.life_number,
            drill: self.is_drill(),
            level,
            upgrade: self.level_status(),
            members: deps.raft.membership().iter().map(member).collect(),
            api: deps.api_endpoints.clone(),
            agents: fleet
                .agents
                .iter()
                .map(|(id, agent)| describe::agent_summary(id, agent))
                .collect(),
            deployments: config.deployments.values().map(summary).collect(),
            running: deps.turns.list_running().len(),
            draining: *deps.health.watch_draining().borrow(),
            rejoined: deps.raft.has_caught_up() && !deps.raft.rollback_recovery().is_recovering(),
            away: deps
                .raft
                .unreachable_peers()
                .into_iter()
                .map(unreachable_member)
                .collect(),
            latest_ms: deps.dates.clamp_to_latest_clock(
                deps.raft
                    .state()
                    .read(|state| state.latest_change_time().ms()),
            ),
            last_backup: deps.raft.state().read(|state| state.last_backup().cloned()),
            sending_state: snapshot_progress
                .map(|(to, bytes)| SnapshotTransferProgress { to, bytes }),
            refused,
            cache: deps.health.answer_cache_stats(),
            alarms: deps.monitor.alarms(),
            ready: deps.health.readiness().ready,
            warming_up: deps.raft.state().read(|state| state.is_warming_up()),
            is_leaving: !matches!(
                config.admission,
                SiteAdmission::Open | SiteAdmission::Retired
            ),
            is_retired: config.admission == SiteAdmission::Retired,
            retired_site_answers: deps.partner_link.does_retired_site_answer(),
            encrypted_without_backup: deps.raft.state().read(|state| {
                let revisions = state.encrypted_models_without_backup();
                let models = revisions.filter_map(|revision| config.models.get(revision));
                models.map(|model| model.short_name()).collect()
            }),
        }
    }
}

pub async fn keys(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<ApiKeyList>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    let view = |key| control.key_view(key);
    let previous_pepper = control.deps.pepper.has_previous();
    Ok(Json(ApiKeyList {
        keys: config.keys.values().map(view).collect(),
        previous_pepper,
    }))
}

pub async fn revocations(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<RevokedCertificates>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    Ok(Json(RevokedCertificates {
        revocations: config.revoked.iter().collect(),
    }))
}

pub async fn models(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<ModelList>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    let store = &control.deps.blob_store;
    let mut models: Vec<ModelView> = config
        .models
        .values()
        .map(|m| describe::model(m, &config, |hash| store.available_bytes(hash)))
        .collect();
    models.sort_by(|a, b| (&a.name, a.registered_ms).cmp(&(&b.name, b.registered_ms)));
    Ok(Json(ModelList { models }))
}

pub async fn deployments(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<DeploymentList>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    let fleet = control.deps.agents.fleet();
    let deployments = config
        .deployments
        .values()
        .chain(config.unserved_deployments.values())
        .map(|d| describe::deployment(d, &config, &fleet))
        .collect();
    Ok(Json(DeploymentList { deployments }))
}

/// Agents report to each controller separately, so this needs no quorum.
pub async fn agents(State(control): ControlApiState) -> Json<AgentList> {
    let config = control.deps.raft.config().borrow().clone();
    let fleet = control.deps.agents.fleet();
    Json(AgentList {
        agents: fleet
            .agents
            .iter()
            .map(|(id, agent)| describe::agent(id, agent, &config))
            .collect(),
    })
}

pub async fn tenants(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<TenantList>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    Ok(Json(TenantList {
        tenants: config
            .tenants
            .values()
            .filter(|tenant| !config.is_tenant_removed(&tenant.id))
            .map(|tenant| control.tenant_view(tenant))
            .collect(),
    }))
}

pub async fn projects(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<ProjectList>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    Ok(Json(ProjectList {
        projects: config
            .projects
            .values()
            .filter(|project| !config.is_project_removed(&project.id))
            .map(|project| control.project_view(project))
            .collect(),
    }))
}

pub async fn requests(State(control): ControlApiState) -> Json<RunningTurnList> {
    Json(RunningTurnList {
        requests: control.deps.turns.list_running(),
    })
}

pub async fn peers(State(control): ControlApiState) -> Json<PeerControllerList> {
    Json(PeerControllerList {
        peers: query_all(
            &control.deps.quic_endpoint,
            &control.deps.raft.peer_addresses(),
        )
        .await,
    })
}
