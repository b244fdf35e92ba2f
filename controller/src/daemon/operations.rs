//! Builds what operators see and steer: the monitor, alerts, metrics and the admin API.

use std::sync::Arc;

use izar_admin::alerts::{self, Alerts};
use izar_admin::control::{self, Control};
use izar_admin::monitor::{self, Monitor};
use izar_admin_types::alerts::Alarm;
use izar_cluster::audit::Audit;
use izar_cluster::rotation::Rotation;
use izar_common::tls::Certificates;
use izar_common::wire::handshake::Open;
use izar_common::{disk, incidents};
use izar_config::Config;
use izar_node::Node;

use super::measured;
use super::requests::Requests;

/// What is watched and steered.
#[derive(Clone, Copy)]
pub struct Parts<'a> {
    pub config: &'a Config,
    pub node: &'a Node,
    pub requests: &'a Requests,
    pub certificates: &'a Arc<Certificates>,
}

/// The parts for operators, while the daemon starts.
pub struct Operations<'a> {
    monitor: Monitor,
    parts: Parts<'a>,
    rotation: Rotation,
    disk: Arc<disk::Seen>,
}

impl<'a> Operations<'a> {
    pub fn start(parts: Parts<'a>) -> Self {
        let Node {
            member,
            cluster,
            clock_ahead_ms,
            problems,
            ..
        } = parts.node;
        let raft = &member.raft;
        let knowledge = parts.requests.knowledge.clone();
        let rotation = parts.node.start_rotation(Box::new(move || {
            let knowledge = knowledge.clone();
            Box::pin(async move { knowledge.reseal().await })
        }));

        let state = raft.state().clone();
        problems.watch(Alarm::ForeignBackups, move || {
            state.read(control::history::foreign_backups)
        });
        problems.watch(Alarm::Task, || incidents::PANICS.recent());

        let disk = Arc::new(disk::Seen::default());
        let monitor = Monitor::new(monitor::Parts {
            upgrade: cluster.upgrade.clone(),
            rotation: rotation.clone(),
            raft: raft.clone(),
            agents: cluster.agents.clone(),
            health: parts.requests.handles.health.clone(),
            objects: cluster.objects.clone(),
            metrics: parts.requests.metrics.clone(),
            indexes_purged: parts.requests.knowledge.purged(),
            certificates: parts.certificates.clone(),
            disk: disk.clone(),
            clock_ahead_ms: clock_ahead_ms.clone(),
            problems: problems.clone(),
        });
        Self {
            monitor,
            parts,
            rotation,
            disk,
        }
    }

    /// Answers what other controllers ask about this one's requests and metrics.
    pub fn answer_peers(&self) -> izar_node::Answer {
        let turns = self.parts.requests.handles.turns.clone();
        let monitor = self.monitor.clone();
        Arc::new(move |open, sender, receiver| {
            let turns = turns.clone();
            let monitor = monitor.clone();
            Box::pin(async move {
                match open {
                    Open::Explain => control::explain::serve(&turns, sender, receiver).await,
                    _ => monitor.serve(sender).await,
                }
            })
        })
    }

    pub fn alerts(
        &self,
        receivers: Vec<Arc<alerts::Receiver>>,
        manual_url: Option<String>,
    ) -> Arc<Alerts> {
        let config = self.parts.config;
        let parts = alerts::Parts {
            raft: self.parts.node.member.raft.clone(),
            sites: self.parts.node.cluster.sites.clone(),
            monitor: self.monitor.clone(),
            problems: self.parts.node.problems.clone(),
            cluster: config.cluster.clone(),
            site: config.site.clone(),
            manual_url,
        };
        Alerts::new(config.alerts.clone(), receivers, parts)
    }

    /// The admin API.
    pub fn control(&self, alerts: Arc<Alerts>, api: izar_admin_types::Api) -> Arc<Control> {
        let Parts {
            config,
            node,
            requests,
            ..
        } = self.parts;
        let Node {
            member, cluster, ..
        } = node;
        Control::new(control::Parts {
            dates: node.dates.clone(),
            upgrade: cluster.upgrade.clone(),
            monitor: self.monitor.clone(),
            alerts,
            sending: node.sending.clone(),
            raft: member.raft.clone(),
            sites: cluster.sites.clone(),
            agents: cluster.agents.clone(),
            health: requests.handles.health.clone(),
            guards: requests.handles.guards.clone(),
            keys: requests.handles.keys.clone(),
            turns: requests.handles.turns.clone(),
            models: requests.handles.models.clone(),
            contexts: requests.handles.contexts.clone(),
            items: requests.handles.items.clone(),
            catalog: requests.catalog.clone(),
            objects: cluster.objects.clone(),
            metrics: requests.metrics.clone(),
            knowledge: requests.knowledge.clone(),
            data_dir: config.data_dir.clone(),
            store: member.models.clone(),
            pepper: member.keys.pepper.clone(),
            master_key: member.keys.master.clone(),
            keyring: cluster.keyring.clone(),
            rotation: self.rotation.clone(),
            audit: cluster.audit.clone(),
            cluster: config.cluster.clone(),
            leaving: cluster.leaving.clone(),
            peers: member.endpoint.clone(),
            api,
            roles: config.admin.roles.clone(),
        })
    }

    /// Adds the metrics, and starts the loops that watch a controller that serves.
    pub fn watch(self, alerts: Arc<Alerts>) {
        let Parts {
            config,
            node,
            certificates,
            ..
        } = self.parts;
        let Node {
            cluster,
            background,
            problems,
            ..
        } = node;
        let metrics = &self.parts.requests.metrics;
        measured::comparison(metrics, self.monitor.snapshots());
        measured::alarms(metrics, problems.clone(), cluster.agents.clone());
        measured::neighbours(metrics, problems.clone());
        alerts.measure(metrics);
        measured::machine(metrics, certificates.clone(), self.disk.clone());
        izar_admin::monitor::quotas::measure(metrics, node.member.raft.state().clone());
        measured::agents(metrics, &cluster.agents);
        measured::fall_backs(metrics, cluster.agents.clone());
        cluster.sites.measure(metrics);
        cluster.objects.clone().measure(metrics);
        measured::clock(metrics, node.clock_ahead_ms.clone());

        background.restarting(
            "traffic-history",
            cluster.audit.clone(),
            Audit::follow_history,
        );
        background.restarting("monitor", self.monitor, Monitor::run);
        background.restarting("alerts", alerts, Alerts::run);
        background.restarting("certificates", certificates.clone(), |dates| async move {
            dates.watch_dates().await
        });
        background.restarting(
            "disk",
            (config.data_dir.clone(), self.disk),
            |(folder, seen)| async move { disk::watch(&folder, &seen).await },
        );
    }
}
