//! Rotates the master key while the cluster serves (docs/encryption.md).
//!
//! Operators only change key files and restart. Each controller reports the keys that it has, and each
//! site's leader follows the reports of both sites (`rules`): it admits a key that all have, starts
//! resealing once all use it, and retires the old key once all are done. Controllers reseal their own
//! copies (`passes`), so no text crosses the log or the link again. The leader reseals the few
//! `secrets` in the state.

mod passes;
pub mod rules;
mod secrets;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::BoxFuture;
use izar_admin_types::master_key::{
    ControllerMasterKeyStatus, MasterKeyReport, MasterKeyRotationStatus,
};
use izar_common::id::NodeId;
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_common::wire::Extensible;
use izar_config::secrets::HeldMasterKeyIds;
use izar_consensus::raft::RaftHandle;
use izar_state::cluster::master_keys::MasterKeyFingerprints;
use izar_state::command::{Command, CommandReply};
use tokio::sync::watch;

use crate::kms::Keyring;
use crate::problems::ProblemRegistry;
use crate::sites::PartnerSiteLink;
use crate::sites::protocol::PartnerStatusQuery;

/// The backoff before something that failed or had to wait is tried again.
const KEY_ROTATION_RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Secrets in one command; each takes a few hundred bytes.
const MAX_RESEALED_SECRETS_PER_COMMAND: usize = 200;

/// Reseals this controller's search indexes, and counts those that needed it.
pub type ResealSearchIndexesFn =
    Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<u64>> + Send + Sync>;

/// What key rotation needs from the rest of the controller.
pub struct KeyRotationDeps {
    pub raft: RaftHandle,
    pub partner_link: PartnerSiteLink,
    pub master_key: Arc<MasterKey>,
    pub fingerprints: HeldMasterKeyIds,
    pub keyring: Keyring,
    pub problems: ProblemRegistry,
    pub data_dir: PathBuf,
    pub reseal_indexes: ResealSearchIndexesFn,
}

/// A handle to this controller's part in rotating the master key. Cheap to clone.
#[derive(Clone)]
pub struct MasterKeyRotation {
    deps: Arc<KeyRotationDeps>,
    own_report: watch::Sender<MasterKeyReport>,
    /// The report of every member of this site; `None` if it did not respond.
    member_reports: watch::Sender<BTreeMap<NodeId, Option<MasterKeyReport>>>,
}

impl MasterKeyRotation {
    pub fn new(deps: KeyRotationDeps) -> Self {
        let own = MasterKeyReport {
            held: deps.fingerprints.clone(),
            ..MasterKeyReport::default()
        };
        Self {
            deps: Arc::new(deps),
            own_report: watch::Sender::new(own),
            member_reports: watch::Sender::default(),
        }
    }

    /// What this controller tells the others.
    pub fn report(&self) -> MasterKeyReport {
        self.own_report.borrow().clone()
    }

    /// Takes the latest reports of this site's members.
    pub fn update_member_reports(&self, members: BTreeMap<NodeId, Option<MasterKeyReport>>) {
        self.member_reports.send_replace(members);
    }

    /// The controllers of this site. Empty until they have been asked once.
    pub fn site_key_holders(&self) -> Vec<ControllerMasterKeyStatus> {
        let site = self.deps.raft.state().read(|state| state.site().clone());
        let mut members = self.member_reports.borrow().clone();
        if let Some(own) = members.get_mut(&self.deps.raft.origin().node) {
            *own = Some(self.report());
        }
        let holder = |(node, report)| ControllerMasterKeyStatus {
            site: site.clone(),
            node,
            report,
        };
        members.into_iter().map(holder).collect()
    }

    /// The progress of the rotation at both sites.
    pub async fn status(&self) -> MasterKeyRotationStatus {
        let partner = self.deps.raft.state().read(|state| {
            let partner = state
                .partner()
                .filter(|_| !state.is_partner_lost() && !state.is_partner_expected());
            partner.map(|partner| partner.site.clone())
        });
        let mut controllers = self.site_key_holders();
        let mut obstacle = None;
        if controllers.is_empty() {
            obstacle = Some("this controller is still asking the others".to_owned());
        } else if let Some(partner) = partner {
            let responses = self
                .deps
                .partner_link
                .query_all::<Vec<ControllerMasterKeyStatus>>(PartnerStatusQuery::MasterKey)
                .await;
            let count_reports = |holders: &Vec<ControllerMasterKeyStatus>| {
                holders.iter().flat_map(|holder| &holder.report).count()
            };
            match responses
                .into_iter()
                .map(|(_, holders)| holders)
                .max_by_key(count_reports)
            {
                Some(theirs) if !theirs.is_empty() => controllers.extend(theirs),
                _ => obstacle = Some(format!("site {partner} does not answer; see izar sites")),
            }
        }
        rules::rotation_status(&self.report(), controllers, obstacle)
    }

    /// Does the background work for ever. Cancellation-safe.
    pub async fn run(self) {
        tokio::join!(self.follow_key_changes(), self.advance_while_leader());
    }

    /// Does what the site's master key row asks of this controller.
    async fn follow_key_changes(&self) {
        let KeyRotationDeps {
            raft,
            fingerprints,
            problems,
            ..
        } = &*self.deps;
        let mut config = raft.config();
        loop {
            // Operators restart a controller because of its report, and the start checks the row on
            // its disk.
            let keys = config.borrow().master_keys.clone();
            while keys.round > 0 && raft.wait_for_flush().await.is_err() {
                tokio::time::sleep(KEY_ROTATION_RETRY_BACKOFF).await;
            }
            self.own_report.send_replace(MasterKeyReport {
                held: fingerprints.clone(),
                round: keys.round,
                in_use: keys.in_use.clone(),
                resealing: None,
            });

            let work = async {
                // Otherwise this controller is replaying an earlier round.
                if keys.round > 0 && keys == self.master_keys() {
                    problems.set_problem(
                        "master key",
                        rules::check_configured_keys(fingerprints, &keys)
                            .err()
                            .map(|error| error.to_string()),
                    );
                    if keys.target.as_ref() == Some(&fingerprints.current) {
                        self.reseal(keys.round).await;
                    }
                }
                std::future::pending::<()>().await;
            };
            let changed = async {
                config
                    .wait_for(|current| current.master_keys != keys)
                    .await
                    .is_ok()
            };
            tokio::select! {
                () = work => {}
                is_running = changed => if !is_running { return },
            }
        }
    }

    /// Takes the next step whenever this controller leads.
    async fn advance_while_leader(&self) {
        let mut members = self.member_reports.subscribe();
        while members.changed().await.is_ok() {
            let is_leader = self.deps.raft.leadership().borrow().is_leader;
            let is_idle = self.master_keys().in_use.len() == 1 && self.report().is_idle();
            if is_leader
                && !is_idle
                && let Err(error) = self.advance().await
            {
                log::debug!(error = format!("{error:#}"); "cannot update the master keys in use yet");
            }
        }
    }

    async fn advance(&self) -> anyhow::Result<()> {
        let KeyRotationDeps {
            raft, fingerprints, ..
        } = &*self.deps;
        let keys = self.master_keys();
        let status = self.status().await;
        let site = raft.state().read(|state| state.site().clone());
        let update = rules::next_update(&status, &site, &keys);

        if keys.target.as_ref() == Some(&fingerprints.current) {
            raft.read_index().await?;
            let stale = self
                .run_blocking(|deps| Ok(secrets::reseal(deps).stale))
                .await?;
            for batch in stale.chunks(MAX_RESEALED_SECRETS_PER_COMMAND) {
                let batch = batch.iter().cloned().map(Extensible).collect();
                self.propose(Command::ResealSecrets(batch)).await?;
            }
            if !stale.is_empty() {
                return Ok(());
            }
        }
        let Some(update) = update else {
            return Ok(());
        };
        if keys.in_use.is_empty() {
            // Recording a wrong key would lock the right one out.
            let opens_data = self.run_blocking(opens_stored_data).await?;
            let problem = "secrets.master_key does not open the stored data; use the key that the cluster had";
            self.deps
                .problems
                .set_problem("master key", (!opens_data).then(|| problem.to_owned()));
            ensure!(opens_data, problem);
        }
        self.propose(Command::UpdateMasterKeys(Extensible(update)))
            .await
    }

    fn master_keys(&self) -> MasterKeyFingerprints {
        self.deps
            .raft
            .state()
            .read(|state| state.master_keys().clone())
    }

    async fn propose(&self, command: Command) -> anyhow::Result<()> {
        match self.deps.raft.propose(command).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&KeyRotationDeps) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let deps = self.deps.clone();
        spawn_blocking(move || work(&deps)).await?
    }
}

/// Whether the key opens any of the secrets and the first texts, if there are some. Blocks.
fn opens_stored_data(deps: &KeyRotationDeps) -> anyhow::Result<bool> {
    let secrets = secrets::reseal(deps);
    let texts = passes::ResealedTextBatch::read(deps, None)?;
    let unreadable = secrets.unreadable + texts.unreadable;
    Ok(unreadable == 0 || unreadable < secrets.checked + texts.checked)
}
