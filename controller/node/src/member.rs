//! This controller as a member of its Raft group: its data, and the loops that keep that data whole.

use std::sync::Arc;
use std::time::Duration;

use izar_admin_types::alerts::Alarm;
use izar_cluster::audit;
use izar_cluster::problems::Problems;
use izar_cluster::rotation::rules;
use izar_common::clock::Clock;
use izar_common::{blob, quic};
use izar_config::Config;
use izar_consensus::mend::Mender;
use izar_consensus::raft::{self, Options, Raft, reports};
use izar_consensus::{members, rejoin, scrub};
use izar_state::command::Command;
use tokio::sync::watch;

use super::background::Background;
use super::damage::Damage;
use super::keys::Keys;
use super::{expiry, leadership};

/// A running member.
pub struct Member {
    pub options: raft::Options,
    pub keys: Keys,
    pub endpoint: Arc<quic::Endpoint>,
    pub raft: Raft,
    pub driver: Arc<raft::Driver>,
    /// The files of models.
    pub models: blob::Store,
}

impl Member {
    /// Opens the data directory, or fills it from another controller, and joins the group.
    pub(crate) async fn start(
        config: &Config,
        keys: Keys,
        endpoint: Arc<quic::Endpoint>,
    ) -> anyhow::Result<Self> {
        let options = Options::new(config);
        if let Err(refusal) =
            rejoin::remember(&options, &endpoint, &keys.master, izar_backup::copy::CODEC).await
        {
            reports::report_failed_start(&options, &endpoint, keys.names()).await;
            return Err(refusal);
        }
        let reserve_mib = config.audit.reserve_mib.unwrap_or(0);
        let models =
            blob::Store::for_models(config.models_folder(), config.raft.log_mib, reserve_mib)?;

        let held_logs = rejoin::hold_logs(&options, &endpoint)?;
        let clock = Arc::new(Clock::default());
        let (raft, driver) = Raft::start(options.clone(), endpoint.clone(), clock)?;
        // A controller without data can have any keys.
        let checked = raft.state().read(|state| {
            (state.applied() > 0).then(|| rules::check(&keys.held, state.master_keys()))
        });
        if let Some(Err(refusal)) = checked {
            driver.shutdown().await;
            reports::report_failed_start(&options, &endpoint, keys.names()).await;
            return Err(refusal);
        }
        drop(held_logs);

        raft.set_disks(models.clone(), reserve_mib);
        Ok(Self {
            options,
            keys,
            endpoint,
            raft,
            driver: Arc::new(driver),
            models,
        })
    }

    /// Starts the loops that follow who belongs to the group.
    pub(crate) fn follow_group(&self, background: &Background) {
        let raft = &self.raft;
        background.vital(
            "revoked-certificates",
            refuse_revoked(raft.config(), self.endpoint.clone()),
        );
        background.restarting(
            "pepper",
            (raft.clone(), self.keys.pepper.clone()),
            |(raft, pepper)| izar_migration::name_pepper(raft, pepper),
        );
        background.restarting("member-changes", raft.clone(), members::complete_changes);
        background.restarting(
            "member-news",
            (
                raft.clone(),
                self.options.clone(),
                self.endpoint.clone(),
                self.keys.master.clone(),
            ),
            |(raft, options, endpoint, master_key)| {
                members::news::run(raft, options, endpoint, master_key)
            },
        );
    }

    /// Starts the loops that find and mend damaged data.
    pub(crate) fn watch_data(&self, config: &Config, background: &Background, problems: &Problems) {
        let mender = Mender {
            codec: izar_backup::copy::CODEC,
            raft: self.raft.clone(),
            endpoint: self.endpoint.clone(),
            key: self.keys.master.clone(),
        };
        background.restarting("mender", mender, Mender::run);

        let raft = self.raft.clone();
        let pace = config.scrub;
        let pass = move || scrub::pass(raft.clone(), pace);
        background.restarting(
            "scrub",
            (config.data_dir.clone(), self.models.clone(), pass),
            move |(folder, models, pass)| pace.run(folder, models, pass),
        );

        let damage = Damage {
            raft: self.raft.clone(),
            data_dir: config.data_dir.clone(),
            models: self.models.clone(),
            found: watch::Sender::default(),
        };
        background.restarting("damage", damage.clone(), Damage::run);
        problems.watch(Alarm::Damage, move || damage.findings());
    }

    /// Starts the loops that wait until the controller serves.
    pub(crate) fn start_upkeep(&self, background: &Background) {
        let raft = &self.raft;
        background.restarting("orphans", raft.clone(), close_orphans);
        background.restarting("expiry", raft.clone(), expiry::run);
        background.restarting(
            "audit-fetch",
            (raft.clone(), self.endpoint.clone()),
            |(raft, endpoint)| audit::fetch::run(raft, endpoint),
        );
        background.restarting("status", raft.leadership(), leadership::report);
    }
}

/// Refuses nodes with revoked certificates, from the first connection on.
fn refuse_revoked(
    mut config: watch::Receiver<Arc<izar_state::Config>>,
    endpoint: Arc<quic::Endpoint>,
) -> impl Future<Output = ()> {
    endpoint.revoke(config.borrow_and_update().revoked.iter());
    async move {
        while config.changed().await.is_ok() {
            let revoked = config.borrow_and_update().revoked.clone();
            endpoint.revoke(revoked.iter());
        }
    }
}

/// Closes, as abandoned, the turns that earlier runs of this controller left open.
async fn close_orphans(raft: Raft) {
    let origin = raft.origin().clone();
    let command = Command::CloseOrphans {
        node: origin.node,
        before_incarnation: origin.incarnation,
    };

    while let Err(unavailable) = raft.propose(command.clone()).await {
        log::debug!(reason = unavailable.reason; "cannot close orphaned turns without a leader; retrying");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
