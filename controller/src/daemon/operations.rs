//! Builds what operators see and steer: the monitor, alerts, metrics, the site's date, the replacement
//! of the master key, and the admin API.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use izar_admin::alerts::{self, Alerts};
use izar_admin::control::{self, Control};
use izar_admin::monitor::{self, Monitor};
use izar_admin_types::alerts::Alarm;
use izar_cluster::dates::Dates;
use izar_cluster::problems::Problems;
use izar_cluster::rotation::{self, Rotation};
use izar_common::tls::Certificates;
use izar_common::{disk, incidents};
use izar_config::Config;
use izar_consensus::rejoin;

use super::background::Background;
use super::cluster::Cluster;
use super::measured;
use super::member::Member;
use super::requests::Requests;

/// What is watched and steered.
#[derive(Clone, Copy)]
pub struct Parts<'a> {
    pub config: &'a Config,
    pub member: &'a Member,
    pub cluster: &'a Cluster,
    pub requests: &'a Requests,
    pub certificates: &'a Arc<Certificates>,
    pub problems: &'a Problems,
}

/// The parts for operators, while the daemon starts.
pub struct Operations<'a> {
    pub monitor: Monitor,
    /// The copies of the state that are on their way to other controllers.
    pub sending: rejoin::Sending,
    parts: Parts<'a>,
    rotation: Rotation,
    dates: Dates,
    disk: Arc<disk::Seen>,
    clock_ahead_ms: Arc<AtomicU64>,
}

impl<'a> Operations<'a> {
    pub fn start(parts: Parts<'a>, background: &Background) -> Self {
        let Parts {
            member,
            cluster,
            problems,
            ..
        } = parts;
        let raft = &member.raft;
        let rotation = rotation(parts);
        background.restarting("rotation", rotation.clone(), Rotation::run);

        let clock_ahead_ms = Arc::new(AtomicU64::new(0));
        let dates = Dates::new(
            raft.clone(),
            member.options.audit_ms,
            clock_ahead_ms.clone(),
        );
        background.restarting("clocks", dates.clone(), Dates::run);
        let watched_dates = dates.clone();
        problems.watch(Alarm::DateUnconfirmed, move || watched_dates.trouble());
        let watched_dates = dates.clone();
        problems.watch(Alarm::WrongClock, move || watched_dates.own_trouble());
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
            sending: rejoin::Sending::default(),
            parts,
            rotation,
            dates,
            disk,
            clock_ahead_ms,
        }
    }

    pub fn alerts(&self, receivers: Vec<Arc<alerts::Receiver>>) -> Arc<Alerts> {
        let config = self.parts.config;
        let parts = alerts::Parts {
            raft: self.parts.member.raft.clone(),
            sites: self.parts.cluster.sites.clone(),
            monitor: self.monitor.clone(),
            problems: self.parts.problems.clone(),
            cluster: config.cluster.clone(),
            site: config.site.clone(),
        };
        Alerts::new(config.alerts.clone(), receivers, parts)
    }

    /// The admin API.
    pub fn control(&self, alerts: Arc<Alerts>, api: izar_admin_types::Api) -> Arc<Control> {
        let Parts {
            config,
            member,
            cluster,
            requests,
            ..
        } = self.parts;
        Control::new(control::Parts {
            dates: self.dates.clone(),
            upgrade: cluster.upgrade.clone(),
            monitor: self.monitor.clone(),
            alerts,
            sending: self.sending.clone(),
            raft: member.raft.clone(),
            sites: cluster.sites.clone(),
            agents: cluster.agents.clone(),
            health: requests.handles.health.clone(),
            keys: requests.handles.keys.clone(),
            turns: requests.handles.turns.clone(),
            catalog: cluster.catalog.clone(),
            objects: cluster.objects.clone(),
            metrics: requests.metrics.clone(),
            indexes_purged: requests.knowledge.purged(),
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
    pub fn watch(self, alerts: Arc<Alerts>, background: &Background) {
        let Parts {
            config,
            cluster,
            certificates,
            problems,
            ..
        } = self.parts;
        let metrics = &self.parts.requests.metrics;
        measured::comparison(metrics, self.monitor.snapshots());
        measured::alarms(metrics, problems.clone(), cluster.agents.clone());
        measured::machine(metrics, certificates.clone(), self.disk.clone());
        measured::agents(metrics, &cluster.agents);
        measured::fall_backs(metrics, cluster.agents.clone());
        cluster.sites.measure(metrics);
        cluster.objects.clone().measure(metrics);
        measured::clock(metrics, self.clock_ahead_ms);

        background.restarting("monitor", self.monitor, Monitor::run);
        background.restarting("alerts", alerts, Alerts::run);
        background.restarting("leaving", cluster.leaving.clone(), |leaving| async move {
            leaving.watch().await
        });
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

fn rotation(parts: Parts<'_>) -> Rotation {
    let knowledge = parts.requests.knowledge.clone();
    Rotation::new(rotation::Parts {
        raft: parts.member.raft.clone(),
        sites: parts.cluster.sites.clone(),
        master_key: parts.member.keys.master.clone(),
        held: parts.member.keys.held.clone(),
        keyring: parts.cluster.keyring.clone(),
        problems: parts.problems.clone(),
        data_dir: parts.config.data_dir.clone(),
        reseal_indexes: Box::new(move || {
            let knowledge = knowledge.clone();
            Box::pin(async move { knowledge.reseal().await })
        }),
    })
}
