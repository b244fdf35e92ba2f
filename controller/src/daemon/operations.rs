//! Builds the components for operators: the monitor, alerts, metrics and the admin API.

use std::sync::Arc;

use izar_admin::alerts::{self, AlertService};
use izar_admin::control::{self, ControlApi};
use izar_admin::monitor::{self, SiteHealthMonitor};
use izar_admin_types::alerts::ControllerAlarm;
use izar_cluster::audit::AuditTrail;
use izar_cluster::rotation::MasterKeyRotation;
use izar_common::tls::DaemonCertificates;
use izar_common::wire::handshake::StreamKind;
use izar_common::{disk, incidents};
use izar_config::Config;
use izar_node::ControllerNode;

use super::machine_metrics;
use super::requests::RequestPathServices;

/// What [`AdminAndMonitoringComponents`] is built from.
#[derive(Clone, Copy)]
pub struct AdminAndMonitoringDeps<'a> {
    pub config: &'a Config,
    pub node: &'a ControllerNode,
    pub requests: &'a RequestPathServices,
    pub certificates: &'a Arc<DaemonCertificates>,
}

/// The components for operators, while the daemon starts.
pub struct AdminAndMonitoringComponents<'a> {
    monitor: SiteHealthMonitor,
    deps: AdminAndMonitoringDeps<'a>,
    rotation: MasterKeyRotation,
    disk: Arc<disk::DiskSpaceGauge>,
}

impl<'a> AdminAndMonitoringComponents<'a> {
    pub fn start(deps: AdminAndMonitoringDeps<'a>) -> Self {
        let ControllerNode {
            member,
            cluster,
            clock_ahead_ms,
            problems,
            ..
        } = deps.node;
        let raft = &member.raft;
        let knowledge_service = deps.requests.knowledge_service.clone();
        let rotation = deps.node.start_rotation(Box::new(move || {
            let knowledge_service = knowledge_service.clone();
            Box::pin(async move { knowledge_service.reseal_manifests().await })
        }));

        let state = raft.state().clone();
        problems.add_alarm_source(ControllerAlarm::ForeignBackups, move || {
            state.read(control::backup_history::foreign_backups_alarm)
        });
        problems.add_alarm_source(ControllerAlarm::TaskFailing, || {
            incidents::RECENT_TASK_PANICS.recent()
        });

        let disk = Arc::new(disk::DiskSpaceGauge::default());
        let monitor = SiteHealthMonitor::new(monitor::SiteHealthMonitorDeps {
            upgrade: cluster.upgrade.clone(),
            rotation: rotation.clone(),
            raft: raft.clone(),
            agents: cluster.agents.clone(),
            health: deps.requests.handles.health.clone(),
            objects: cluster.objects.clone(),
            metrics: deps.requests.metrics.clone(),
            indexes_purged: deps.requests.knowledge_service.purged_erasure_index(),
            certificates: deps.certificates.clone(),
            disk: disk.clone(),
            clock_ahead_ms: clock_ahead_ms.clone(),
            problems: problems.clone(),
        });
        Self {
            monitor,
            deps,
            rotation,
            disk,
        }
    }

    /// Returns the handler for other controllers' questions about this one's requests and metrics.
    pub fn peer_handler(&self) -> izar_node::DiagnosticStreamHandler {
        let turns = self.deps.requests.handles.turns.clone();
        let monitor = self.monitor.clone();
        Arc::new(move |stream_kind, sender, receiver| {
            let turns = turns.clone();
            let monitor = monitor.clone();
            Box::pin(async move {
                match stream_kind {
                    StreamKind::Explain => {
                        control::explain::serve_peer(&turns, sender, receiver).await
                    }
                    _ => monitor.serve_peer(sender).await,
                }
            })
        })
    }

    pub fn build_alerts(
        &self,
        receivers: Vec<Arc<alerts::AlertReceiver>>,
        manual_url: Option<String>,
    ) -> Arc<AlertService> {
        let config = self.deps.config;
        let parts = alerts::AlertServiceDeps {
            raft: self.deps.node.member.raft.clone(),
            partner_link: self.deps.node.cluster.partner_link.clone(),
            monitor: self.monitor.clone(),
            problems: self.deps.node.problems.clone(),
            cluster: config.cluster.clone(),
            site: config.site.clone(),
            manual_url,
        };
        AlertService::new(config.alerts.clone(), receivers, parts)
    }

    /// Builds the admin API.
    pub fn build_admin_api(
        &self,
        alerts: Arc<AlertService>,
        api_endpoints: izar_admin_types::ApiEndpoints,
    ) -> Arc<ControlApi> {
        let AdminAndMonitoringDeps {
            config,
            node,
            requests,
            ..
        } = self.deps;
        let ControllerNode {
            member, cluster, ..
        } = node;
        ControlApi::new(control::ControlApiDeps {
            dates: node.dates.clone(),
            upgrade: cluster.upgrade.clone(),
            monitor: self.monitor.clone(),
            alerts,
            snapshot_progress: node.snapshot_progress.clone(),
            raft: member.raft.clone(),
            partner_link: cluster.partner_link.clone(),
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
            knowledge_service: requests.knowledge_service.clone(),
            data_dir: config.data_dir.clone(),
            blob_store: member.models.clone(),
            pepper: member.keys.pepper.clone(),
            master_key: member.keys.master_key.clone(),
            keyring: cluster.keyring.clone(),
            rotation: self.rotation.clone(),
            audit: cluster.audit.clone(),
            cluster: config.cluster.clone(),
            drainer: cluster.leaving.clone(),
            quic_endpoint: member.endpoint.clone(),
            api_endpoints,
            role_groups: config.admin.roles.clone(),
        })
    }

    /// Adds the metrics, and starts the loops that monitor a serving controller.
    pub fn start_monitoring(self, alerts: Arc<AlertService>, control: Arc<ControlApi>) {
        let AdminAndMonitoringDeps {
            config,
            node,
            certificates,
            ..
        } = self.deps;
        let ControllerNode {
            cluster,
            background,
            problems,
            ..
        } = node;
        let metrics = &self.deps.requests.metrics;
        let watched = control.clone();
        problems.add_alarm_source(ControllerAlarm::SiteNotSelfSufficient, move || {
            watched.survival_alarm()
        });
        machine_metrics::register_comparison(metrics, self.monitor.snapshots());
        machine_metrics::register_alarms(metrics, problems.clone(), cluster.agents.clone());
        machine_metrics::register_external_services(metrics, problems.clone());
        alerts.register_metrics(metrics);
        machine_metrics::register_machine(metrics, certificates.clone(), self.disk.clone());
        izar_admin::monitor::quotas::register_metrics(metrics, node.member.raft.state().clone());
        machine_metrics::register_agents(metrics, &cluster.agents);
        machine_metrics::register_fallbacks(metrics, cluster.agents.clone());
        cluster.partner_link.register_metrics(metrics);
        cluster.objects.clone().register_metrics(metrics);
        machine_metrics::register_clock(metrics, node.clock_ahead_ms.clone());

        background.spawn_restarting(
            "traffic-history",
            cluster.audit.clone(),
            AuditTrail::follow_history,
        );
        background.spawn_restarting("monitor", self.monitor, SiteHealthMonitor::run);
        background.spawn_restarting("survival", control, ControlApi::watch_survival);
        background.spawn_restarting("alerts", alerts, AlertService::run);
        background.spawn_restarting("certificates", certificates.clone(), |dates| async move {
            dates.watch_expiry().await
        });
        background.spawn_restarting(
            "disk",
            (config.data_dir.clone(), self.disk),
            |(folder, disk_space)| async move { disk::watch(&folder, &disk_space).await },
        );
    }
}
