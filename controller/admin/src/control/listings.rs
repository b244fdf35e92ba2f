//! Read-only calls of the admin socket.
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
use axum::extract::{Query, State as Extract};
use izar_admin_types::access::Revocations;
use izar_admin_types::{self as view, DeploymentSummary, Peers};
use izar_cluster::peers::ask_all;
use izar_common::id::NodeId;
use izar_state::Config;
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::{Control, Shared};
use crate::describe;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Reading {
    #[serde(default)]
    pub stale: bool,
}

pub(super) type Asked<T> = Result<Query<T>, QueryRejection>;

pub(super) fn query<T>(asked: Asked<T>) -> Result<T, Error> {
    asked
        .map(|Query(query)| query)
        .map_err(|e| Error::Invalid(e.body_text()))
}

impl Control {
    pub(super) fn key_view(&self, key: &izar_state::Key) -> view::KeyView {
        let last_use = self
            .parts
            .raft
            .state()
            .read(|state| state.last_use(&key.id));
        view::KeyView::new(key, &self.parts.pepper, last_use)
    }

    /// The configuration. Unless it may be stale, this waits until the node has caught up.
    pub(super) async fn config(&self, stale: bool) -> Result<Arc<Config>, Error> {
        self.caught_up(stale).await?;
        Ok(self.parts.raft.config().borrow().clone())
    }

    pub(super) async fn caught_up(&self, stale: bool) -> Result<(), Error> {
        if !stale {
            self.parts.raft.read_index().await?;
        }
        Ok(())
    }
}

fn away((node, time): (NodeId, Duration)) -> view::Away {
    view::Away {
        node,
        for_ms: time.as_millis() as u64,
    }
}

pub async fn status(Extract(control): Shared) -> Json<view::Status> {
    Json(control.status())
}

impl Control {
    pub(super) fn status(&self) -> view::Status {
        let parts = &self.parts;
        let leadership = parts.raft.leadership().borrow().clone();
        let (config, fleet) = (parts.raft.config().borrow().clone(), parts.agents.fleet());
        let summary = |d| {
            let seen = describe::deployment(d, &config, &fleet);
            DeploymentSummary {
                name: seen.name,
                revision: seen.revision,
                wanted: config.replicas(d),
                ready: seen.ready,
            }
        };
        let (level, programs) = parts
            .raft
            .state()
            .read(|state| (state.level(), state.programs().clone()));
        let member = |m: &izar_state::cluster::members::Controller| view::Member {
            program: programs.get(&m.node).cloned(),
            node: m.node.clone(),
            address: m.address.to_string(),
        };
        let refused = BTreeMap::from([
            ("peers".to_owned(), parts.peers.refused()),
            ("admin".to_owned(), self.refused.load(Relaxed)),
        ]);
        let sending = parts.sending.borrow().clone();
        view::Status {
            node: parts.raft.origin().node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: describe::role(&leadership).to_owned(),
            leader: leadership.leader,
            term: leadership.term,
            applied: parts.raft.state().applied(),
            incarnation: config.incarnation,
            drill: self.is_drill(),
            level,
            upgrade: Some(self.level()),
            members: parts.raft.members().iter().map(member).collect(),
            api: parts.api.clone(),
            agents: fleet
                .agents
                .iter()
                .map(|(id, agent)| describe::agent_summary(id, agent))
                .collect(),
            deployments: config.deployments.values().map(summary).collect(),
            running: parts.turns.running().len(),
            draining: *parts.health.draining().borrow(),
            rejoined: parts.raft.has_caught_up() && !parts.raft.old_copy().is_recovering(),
            away: parts.raft.away().into_iter().map(away).collect(),
            latest_ms: parts
                .dates
                .reached_ms(parts.raft.state().read(|state| state.latest().ms())),
            last_backup: parts
                .raft
                .state()
                .read(|state| state.last_backup().cloned()),
            sending_state: sending.map(|(to, bytes)| view::SendingState { to, bytes }),
            refused,
            cache: parts.health.cache_use(),
            alarms: parts.monitor.alarms(),
        }
    }
}

pub async fn keys(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<view::Keys>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    let view = |key| control.key_view(key);
    let previous_pepper = control.parts.pepper.has_previous();
    Ok(Json(view::Keys {
        keys: config.keys.values().map(view).collect(),
        previous_pepper,
    }))
}

pub async fn revocations(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<Revocations>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    Ok(Json(Revocations {
        revocations: config.revoked.iter().collect(),
    }))
}

pub async fn models(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<view::Models>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    let store = &control.parts.store;
    let mut models: Vec<view::ModelView> = config
        .models
        .values()
        .map(|m| describe::model(m, &config, |hash| store.available(hash)))
        .collect();
    models.sort_by(|a, b| (&a.name, a.registered_ms).cmp(&(&b.name, b.registered_ms)));
    Ok(Json(view::Models { models }))
}

pub async fn deployments(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<view::Deployments>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    let fleet = control.parts.agents.fleet();
    let deployments = config
        .deployments
        .values()
        .chain(config.elsewhere.values())
        .map(|d| describe::deployment(d, &config, &fleet))
        .collect();
    Ok(Json(view::Deployments { deployments }))
}

/// Agents report to each controller separately, so this needs no quorum.
pub async fn agents(Extract(control): Shared) -> Json<view::WithOldNames<view::Agents>> {
    let (config, fleet) = (
        control.parts.raft.config().borrow().clone(),
        control.parts.agents.fleet(),
    );
    Json(view::WithOldNames(view::Agents {
        agents: fleet
            .agents
            .iter()
            .map(|(id, agent)| describe::agent(id, agent, &config))
            .collect(),
    }))
}

pub async fn tenants(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<view::Tenants>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    Ok(Json(view::Tenants {
        tenants: config
            .tenants
            .values()
            .filter(|tenant| !config.is_tenant_removed(&tenant.id))
            .map(|tenant| control.tenant_view(tenant))
            .collect(),
    }))
}

pub async fn projects(
    Extract(control): Shared,
    asked: Asked<Reading>,
) -> Result<Json<view::Projects>, Error> {
    let config = control.config(query(asked)?.stale).await?;
    Ok(Json(view::Projects {
        projects: config
            .projects
            .values()
            .filter(|project| !config.is_project_removed(&project.id))
            .map(|project| control.project_view(project))
            .collect(),
    }))
}

pub async fn requests(Extract(control): Shared) -> Json<view::Requests> {
    Json(view::Requests {
        requests: control.parts.turns.running(),
    })
}

pub async fn peers(Extract(control): Shared) -> Json<Peers> {
    Json(Peers {
        peers: ask_all(&control.parts.peers, &control.parts.raft.others()).await,
    })
}
