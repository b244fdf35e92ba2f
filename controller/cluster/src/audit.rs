//! Everything that is done with the audit trail: signing, searching, exporting, verifying and forwarding.
//!
//! The replicated state writes the records and hashes them as they are committed (`state/audit`). So the
//! leader signs what was decided, and never what it finds on a disk.

mod brief;
mod calls;
pub mod estimates;
pub mod export;
pub mod fetch;
mod history;
pub mod index;
pub mod proof;
mod refusals;
pub mod search;
pub mod signers;
pub mod syslog;
#[cfg(test)]
mod tests;
pub mod texts;
pub mod turns;
pub mod users;
pub mod verify;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use izar_common::disk;
use izar_common::id::TenantId;
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_common::tasks::spawn_blocking;
use izar_config::audit::Settings;
use izar_consensus::raft::{Raft, Unavailable};
use izar_history::History;
use izar_state::audit::refusals::Refusal;
use izar_state::audit::{Call, Checkpoint, Order};
use izar_state::command::Command;
use izar_state::turns::facts::RequestFacts;
use tokio::sync::watch;

use crate::kms::Keyring;
use crate::problems::Problems;

/// How often checkpoints, indexes and free space are looked at.
const TICK: Duration = Duration::from_secs(1);
/// A record is signed after this time, or when this many are unsigned. A checkpoint is as large as two
/// records, and a proof reads all records between two of them.
const SIGN_AFTER: Duration = Duration::from_secs(30);
const SIGN_RECORDS: u64 = 10_000;
/// The default reserve, and the largest share of a small disk that it takes.
const RESERVE_MIB: u64 = 256;
const RESERVE_PART: u64 = 20;

/// A handle to the audit trail. Cheap to clone.
#[derive(Clone)]
pub struct Audit(Arc<Inner>);

struct Inner {
    raft: Raft,
    key: AuditKey,
    master: MasterKey,
    keyring: Keyring,
    data_dir: PathBuf,
    calls: calls::Queue,
    refusals: refusals::Counter,
    /// `None` until it is first needed.
    history: Mutex<Option<History>>,
    is_full: watch::Sender<bool>,
}

impl Audit {
    pub fn new(raft: Raft, master: &MasterKey, keyring: Keyring, data_dir: &Path) -> Self {
        Self(Arc::new(Inner {
            raft,
            key: AuditKey::new(master),
            master: master.clone(),
            keyring,
            data_dir: data_dir.to_owned(),
            calls: calls::Queue::default(),
            refusals: refusals::Counter::default(),
            history: Mutex::default(),
            is_full: watch::Sender::new(false),
        }))
    }

    pub fn key(&self) -> &AuditKey {
        &self.0.key
    }

    pub fn indexes(&self) -> index::Indexes {
        index::Indexes::new(&self.0.data_dir)
    }

    /// Records a call soon, without waiting for that.
    pub fn note(&self, tenant: Option<TenantId>, call: Call, facts: RequestFacts) {
        self.0.calls.push(tenant, call, facts);
    }

    /// Counts a refusal for the history of traffic.
    pub fn count_refusal(&self, refusal: Refusal) {
        self.0.refusals.add(refusal);
    }

    /// Whether the disk has reached its reserve.
    pub fn is_full(&self) -> bool {
        *self.0.is_full.borrow()
    }

    /// Follows [`Audit::is_full`].
    pub fn fullness(&self) -> watch::Receiver<bool> {
        self.0.is_full.subscribe()
    }

    /// Does the trail's background work for ever. Cancellation-safe.
    pub async fn run(self, settings: Settings, problems: Problems) {
        let forward = async {
            if let Some(syslog) = &settings.syslog {
                syslog::forward(syslog, &self.0.raft, &self.indexes(), &problems).await;
            }
        };
        let record_calls = async {
            loop {
                tokio::time::sleep(calls::EVERY).await;
                if self.may_record() {
                    self.0.calls.record(&self.0.raft).await;
                }
            }
        };
        let record_refusals = async {
            loop {
                tokio::time::sleep(refusals::EVERY).await;
                if self.may_record() {
                    self.0.refusals.record(&self.0.raft).await;
                }
            }
        };
        tokio::join!(
            self.keep_signed(),
            self.keep_indexed(),
            self.watch_disk(settings.reserve_mib, &problems),
            record_calls,
            record_refusals,
            forward,
        );
    }

    /// Records the calls and the counts of refusals that are waiting, if that is possible now.
    pub async fn record_calls(&self) {
        if self.may_record() {
            self.0.calls.record(&self.0.raft).await;
            self.0.refusals.record(&self.0.raft).await;
        }
    }

    fn may_record(&self) -> bool {
        let has_leader = self.0.raft.leadership().borrow().leader.is_some();
        has_leader && !self.is_full()
    }

    /// Returns once every record that was committed before the call is signed.
    pub async fn sign(&self) -> Result<(), Unavailable> {
        let raft = &self.0.raft;
        raft.read_index().await?;
        let wanted = raft.state().read(|state| state.audit_seq());
        loop {
            let (site, progress) = raft
                .state()
                .read(|state| (state.site().clone(), state.audit_progress().clone()));
            if progress.signed.size >= wanted {
                return Ok(());
            }
            let tree = progress.written;
            let checkpoint = Checkpoint::new(&site, progress.signed, &tree, self.key());
            raft.propose(Command::Audit(Order::Checkpoint { checkpoint, tree }))
                .await?;
        }
    }

    async fn keep_signed(&self) {
        let (raft, mut unsigned_since) = (&self.0.raft, None);
        loop {
            tokio::time::sleep(TICK).await;
            let (written, signed) = raft
                .state()
                .read(|state| (state.audit_seq(), state.audit_progress().signed.size));
            // The record of the last checkpoint needs no checkpoint of its own.
            if written - signed <= u64::from(signed > 0) {
                unsigned_since = None;
                continue;
            }
            let since = unsigned_since.get_or_insert_with(Instant::now);
            let is_due = since.elapsed() >= SIGN_AFTER || written - signed >= SIGN_RECORDS;
            let leads = raft.leadership().borrow().here;
            if is_due && leads && self.sign().await.is_ok() {
                unsigned_since = None;
            }
        }
    }

    async fn keep_indexed(&self) {
        loop {
            tokio::time::sleep(10 * TICK).await;
            let (indexes, disk) = (self.indexes(), self.0.raft.on_disk());
            let made = spawn_blocking(move || indexes.complete(&disk));
            // A search makes the indexes that it lacks, and reports what is wrong.
            if let Ok(Err(error)) = made.await {
                log::debug!(error = format!("{error:#}"); "cannot index the audit trail");
            }
        }
    }

    async fn watch_disk(&self, reserve_mib: Option<u64>, problems: &Problems) {
        loop {
            let folder = self.0.data_dir.clone();
            let room = spawn_blocking(move || disk::room(&folder)).await;
            if let Ok(Some((free_mib, total_mib))) = room {
                let reserve_mib = reserve_mib.unwrap_or(RESERVE_MIB.min(total_mib / RESERVE_PART));
                let is_full = free_mib < reserve_mib;
                let describe = || {
                    format!(
                        "the audit trail's disk has less than {reserve_mib} MiB free, so new requests are not recorded; make room"
                    )
                };
                problems.note("audit disk", is_full.then(describe));
                self.0
                    .is_full
                    .send_if_modified(|was| std::mem::replace(was, is_full) != is_full);
            }
            tokio::time::sleep(TICK).await;
        }
    }
}
