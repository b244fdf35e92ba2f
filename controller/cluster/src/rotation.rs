//! Replaces the master key while the cluster serves (docs/master-key.md).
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
use izar_admin_types::master_key::{Holder, KeyReport, Replacement};
use izar_common::id::NodeId;
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_common::wire::{Tagged, level};
use izar_config::secrets::Held;
use izar_consensus::raft::Raft;
use izar_state::State;
use izar_state::cluster::master_keys::MasterKeys;
use izar_state::command::{Command, Reply};
use tokio::sync::watch;

use crate::kms::Keyring;
use crate::problems::Problems;
use crate::sites::Sites;
use crate::sites::protocol::Question;

/// The pause before something that failed or had to wait is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Secrets in one command; each takes a few hundred bytes.
const SECRETS_AT_ONCE: usize = 200;

/// Reseals this controller's search indexes, and counts those that needed it.
pub type ResealIndexes = Box<dyn Fn() -> BoxFuture<'static, anyhow::Result<u64>> + Send + Sync>;

/// What replacing the key needs.
pub struct Parts {
    pub raft: Raft,
    pub sites: Sites,
    pub master_key: Arc<MasterKey>,
    pub held: Held,
    pub keyring: Keyring,
    pub problems: Problems,
    pub data_dir: PathBuf,
    pub reseal_indexes: ResealIndexes,
}

/// A handle to this controller's part in replacing the key. Cheap to clone.
#[derive(Clone)]
pub struct Rotation {
    parts: Arc<Parts>,
    own: watch::Sender<KeyReport>,
    /// Every member of this site; `None` if it did not answer.
    members: watch::Sender<BTreeMap<NodeId, Option<KeyReport>>>,
}

impl Rotation {
    pub fn new(parts: Parts) -> Self {
        let own = KeyReport {
            held: parts.held.clone(),
            ..KeyReport::default()
        };
        Self {
            parts: Arc::new(parts),
            own: watch::Sender::new(own),
            members: watch::Sender::default(),
        }
    }

    /// What this controller tells the others.
    pub fn report(&self) -> KeyReport {
        self.own.borrow().clone()
    }

    /// Takes the latest reports of this site's members.
    pub fn observe(&self, members: BTreeMap<NodeId, Option<KeyReport>>) {
        self.members.send_replace(members);
    }

    /// The controllers of this site. Empty until they have been asked once.
    pub fn site(&self) -> Vec<Holder> {
        let site = self.parts.raft.state().read(|state| state.site().clone());
        let mut members = self.members.borrow().clone();
        if let Some(own) = members.get_mut(&self.parts.raft.origin().node) {
            *own = Some(self.report());
        }
        let holder = |(node, report)| Holder {
            site: site.clone(),
            node,
            report,
        };
        members.into_iter().map(holder).collect()
    }

    /// How far both sites are.
    pub async fn status(&self) -> Replacement {
        let (usable, partner) = self.parts.raft.state().read(|state| {
            let partner = state.partner().filter(|_| !state.is_partner_lost());
            (state.usable_level(), partner.map(|it| it.site.clone()))
        });
        let mut controllers = self.site();
        let mut obstacle = None;
        if controllers.is_empty() {
            obstacle = Some("this controller is still asking the others".to_owned());
        } else if usable < level::SECOND {
            obstacle = Some("both sites need feature level 2; see izar level".to_owned());
        } else if let Some(partner) = partner {
            let answers = self
                .parts
                .sites
                .inquire::<Vec<Holder>>(Question::MasterKey)
                .await;
            let answered = |all: &Vec<Holder>| all.iter().flat_map(|it| &it.report).count();
            match answers.into_iter().map(|(_, all)| all).max_by_key(answered) {
                Some(theirs) if !theirs.is_empty() => controllers.extend(theirs),
                _ => obstacle = Some(format!("site {partner} does not answer; see izar sites")),
            }
        }
        rules::replacement(&self.report(), controllers, obstacle)
    }

    /// Does the background work for ever. Cancellation-safe.
    pub async fn run(self) {
        tokio::join!(self.follow(), self.lead());
    }

    /// Does what the site's row asks of this controller.
    async fn follow(&self) {
        let Parts {
            raft,
            held,
            problems,
            ..
        } = &*self.parts;
        let mut config = raft.config();
        loop {
            // Operators restart a controller because of its report, and the start checks the row on
            // its disk.
            let keys = config.borrow().master_keys.clone();
            while keys.round > 0 && raft.durable().await.is_err() {
                tokio::time::sleep(RETRY_AFTER).await;
            }
            self.own.send_replace(KeyReport {
                held: held.clone(),
                round: keys.round,
                in_use: keys.in_use.clone(),
                resealing: None,
            });

            let work = async {
                // Otherwise this controller is replaying an earlier round.
                if keys.round > 0 && keys == self.keys() {
                    problems.note(
                        "master key",
                        rules::check(held, &keys).err().map(|it| it.to_string()),
                    );
                    if keys.target.as_ref() == Some(&held.current) {
                        self.reseal(keys.round).await;
                    }
                }
                std::future::pending::<()>().await;
            };
            let changed = async { config.wait_for(|now| now.master_keys != keys).await.is_ok() };
            tokio::select! {
                () = work => {}
                is_running = changed => if !is_running { return },
            }
        }
    }

    /// Takes the next step whenever this controller leads.
    async fn lead(&self) {
        let mut members = self.members.subscribe();
        while members.changed().await.is_ok() {
            let leads = self.parts.raft.leadership().borrow().here;
            let is_idle = self.keys().in_use.len() == 1 && self.report().is_idle();
            if leads
                && !is_idle
                && let Err(error) = self.advance().await
            {
                log::debug!(error = format!("{error:#}"); "cannot update the master keys in use yet");
            }
        }
    }

    async fn advance(&self) -> anyhow::Result<()> {
        let Parts { raft, held, .. } = &*self.parts;
        let keys = self.keys();
        if raft.state().read(State::usable_level) < level::SECOND {
            return Ok(());
        }
        let status = self.status().await;
        let site = raft.state().read(|state| state.site().clone());
        let update = rules::update(&status, &site, &keys);

        if keys.target.as_ref() == Some(&held.current) {
            raft.read_index().await?;
            let stale = self
                .blocking(|parts| Ok(secrets::reseal(parts).stale))
                .await?;
            for some in stale.chunks(SECRETS_AT_ONCE) {
                let some = some.iter().cloned().map(Tagged).collect();
                self.order(Command::ResealSecrets(some)).await?;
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
            let fits = self.blocking(opens_stored_data).await?;
            let problem = "secrets.master_key does not open the stored data; use the key that the cluster had";
            self.parts
                .problems
                .note("master key", (!fits).then(|| problem.to_owned()));
            ensure!(fits, problem);
        }
        self.order(Command::UpdateMasterKeys(Tagged(update))).await
    }

    fn keys(&self) -> MasterKeys {
        self.parts
            .raft
            .state()
            .read(|state| state.master_keys().clone())
    }

    async fn order(&self, command: Command) -> anyhow::Result<()> {
        match self.parts.raft.propose(command).await? {
            Reply::Done => Ok(()),
            Reply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Parts) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let parts = self.parts.clone();
        spawn_blocking(move || work(&parts)).await?
    }
}

/// Whether the key opens any of the secrets and the first texts, if there are some. Blocks.
fn opens_stored_data(parts: &Parts) -> anyhow::Result<bool> {
    let secrets = secrets::reseal(parts);
    let texts = passes::Batch::read(parts, None)?;
    let unreadable = secrets.unreadable + texts.unreadable;
    Ok(unreadable == 0 || unreadable < secrets.checked + texts.checked)
}
