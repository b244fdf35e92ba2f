//! Everything that is done with the audit trail: signing, searching, exporting, verifying and forwarding.
//!
//! The replicated state writes the records and hashes them as they are committed (`state/audit`). So the
//! leader signs what was decided, and never what it finds on a disk.

mod calls;
pub mod estimates;
pub mod export;
pub mod fetch;
mod history;
pub mod index;
mod matcher;
pub mod missing;
pub mod proof;
mod refusals;
pub mod rows;
pub mod search;
mod search_fields;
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
use izar_config::audit::AuditSettings;
use izar_consensus::raft::{RaftHandle, RaftUnavailableError};
use izar_history::TrafficHistory;
use izar_state::audit::refusals::RefusalGroup;
use izar_state::audit::{AuditCheckpoint, AuditCommand, AuditedApiCall};
use izar_state::command::Command;
use izar_state::turns::facts::RequestRoutingFacts;
use tokio::sync::watch;

use crate::kms::Keyring;
use crate::problems::ProblemRegistry;

/// How often checkpoints, indexes and free space are checked.
const AUDIT_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// A record is signed after this time, or when this many are unsigned. A checkpoint is as large as two
/// records, and a proof reads all records between two of them.
const MAX_UNSIGNED_AUDIT_RECORD_AGE: Duration = Duration::from_secs(30);
const MAX_UNSIGNED_AUDIT_RECORDS: u64 = 10_000;
/// The free space that is reserved by default. On a small disk, it is at most the disk's size over the divisor.
const DEFAULT_DISK_RESERVE_MIB: u64 = 256;
const DISK_RESERVE_DIVISOR: u64 = 20;

/// A handle to the audit trail. Cheap to clone.
#[derive(Clone)]
pub struct AuditTrail(Arc<AuditTrailShared>);

struct AuditTrailShared {
    raft: RaftHandle,
    key: AuditKey,
    master_key: MasterKey,
    keyring: Keyring,
    data_dir: PathBuf,
    calls: calls::AuditedCallQueue,
    refusals: refusals::RefusedRequestCounter,
    /// `None` until it is first needed.
    history: Mutex<Option<TrafficHistory>>,
    is_full: watch::Sender<bool>,
}

impl AuditTrail {
    pub fn new(raft: RaftHandle, master: &MasterKey, keyring: Keyring, data_dir: &Path) -> Self {
        Self(Arc::new(AuditTrailShared {
            raft,
            key: AuditKey::new(master),
            master_key: master.clone(),
            keyring,
            data_dir: data_dir.to_owned(),
            calls: calls::AuditedCallQueue::default(),
            refusals: refusals::RefusedRequestCounter::default(),
            history: Mutex::default(),
            is_full: watch::Sender::new(false),
        }))
    }

    pub fn key(&self) -> &AuditKey {
        &self.0.key
    }

    pub fn indexes(&self) -> index::AuditIndexStore {
        index::AuditIndexStore::new(&self.0.data_dir)
    }

    /// Queues an API call for the trail, without waiting until it is recorded.
    pub fn queue_call(
        &self,
        tenant: Option<TenantId>,
        call: AuditedApiCall,
        facts: RequestRoutingFacts,
    ) {
        self.0.calls.push(tenant, call, facts);
    }

    /// Counts a refusal for the history of traffic.
    pub fn count_refusal(&self, refusal: RefusalGroup) {
        self.0.refusals.add(refusal);
    }

    /// Whether the disk has reached its reserve.
    pub fn is_full(&self) -> bool {
        *self.0.is_full.borrow()
    }

    /// Follows [`AuditTrail::is_full`].
    pub fn subscribe_is_full(&self) -> watch::Receiver<bool> {
        self.0.is_full.subscribe()
    }

    /// Does the trail's background work for ever. Cancellation-safe.
    pub async fn run(self, settings: AuditSettings, problems: ProblemRegistry) {
        let forward = async {
            if let Some(syslog) = &settings.syslog {
                syslog::forward(syslog, &self.0.raft, &problems).await;
            }
        };
        let record_calls = async {
            loop {
                tokio::time::sleep(calls::AUDITED_CALL_FLUSH_INTERVAL).await;
                if self.may_record() {
                    self.0.calls.flush(&self.0.raft).await;
                }
            }
        };
        let record_refusals = async {
            loop {
                tokio::time::sleep(refusals::REFUSAL_COUNT_AUDIT_FLUSH_INTERVAL).await;
                if self.may_record() {
                    self.0.refusals.flush(&self.0.raft).await;
                }
            }
        };
        tokio::join!(
            self.run_signer(),
            self.run_indexer(),
            self.watch_disk(settings.reserve_mib, &problems),
            record_calls,
            record_refusals,
            forward,
        );
    }

    /// Records the calls and the counts of refusals that are waiting, if that is possible now.
    pub async fn flush_pending(&self) {
        if self.may_record() {
            self.0.calls.flush(&self.0.raft).await;
            self.0.refusals.flush(&self.0.raft).await;
        }
    }

    fn may_record(&self) -> bool {
        let has_leader = self.0.raft.leadership().borrow().leader.is_some();
        has_leader && !self.is_full()
    }

    /// Returns once every record that was committed before the call is signed.
    pub async fn sign(&self) -> Result<(), RaftUnavailableError> {
        let raft = &self.0.raft;
        raft.read_index().await?;
        let target_seq = raft.state().read(|state| state.audit_seq());
        loop {
            let (site, progress) = raft
                .state()
                .read(|state| (state.site().clone(), state.audit_progress().clone()));
            if progress.signed.size >= target_seq {
                return Ok(());
            }
            let tree = progress.written;
            let checkpoint = AuditCheckpoint::new(&site, progress.signed, &tree, self.key());
            raft.propose(Command::Audit(AuditCommand::Checkpoint {
                checkpoint,
                tree,
            }))
            .await?;
        }
    }

    async fn run_signer(&self) {
        let raft = &self.0.raft;
        let mut unsigned_since = None;
        loop {
            tokio::time::sleep(AUDIT_MAINTENANCE_INTERVAL).await;
            let (written, signed) = raft
                .state()
                .read(|state| (state.audit_seq(), state.audit_progress().signed.size));
            // The record of the last checkpoint needs no checkpoint of its own.
            if written - signed <= u64::from(signed > 0) {
                unsigned_since = None;
                continue;
            }
            let since = unsigned_since.get_or_insert_with(Instant::now);
            let is_due = since.elapsed() >= MAX_UNSIGNED_AUDIT_RECORD_AGE
                || written - signed >= MAX_UNSIGNED_AUDIT_RECORDS;
            let is_leader = raft.leadership().borrow().is_leader;
            if is_due && is_leader && self.sign().await.is_ok() {
                unsigned_since = None;
            }
        }
    }

    async fn run_indexer(&self) {
        loop {
            tokio::time::sleep(10 * AUDIT_MAINTENANCE_INTERVAL).await;
            let indexes = self.indexes();
            let disk = self.0.raft.disk_reader();
            let built = spawn_blocking(move || indexes.build_missing(&disk));
            // A search builds the indexes that it lacks, and reports what is wrong.
            if let Ok(Err(error)) = built.await {
                log::debug!(error = format!("{error:#}"); "cannot index the audit trail");
            }
        }
    }

    async fn watch_disk(&self, reserve_mib: Option<u64>, problems: &ProblemRegistry) {
        loop {
            let folder = self.0.data_dir.clone();
            let space = spawn_blocking(move || disk::free_and_total_mib(&folder)).await;
            if let Ok(Some((free_mib, total_mib))) = space {
                let reserve_mib = reserve_mib
                    .unwrap_or(DEFAULT_DISK_RESERVE_MIB.min(total_mib / DISK_RESERVE_DIVISOR));
                let is_full = free_mib < reserve_mib;
                let describe = || {
                    format!(
                        "the audit trail's disk has less than {reserve_mib} MiB free, so new requests are not recorded; make room"
                    )
                };
                problems.set_problem("audit disk", is_full.then(describe));
                self.0
                    .is_full
                    .send_if_modified(|was| std::mem::replace(was, is_full) != is_full);
            }
            tokio::time::sleep(AUDIT_MAINTENANCE_INTERVAL).await;
        }
    }
}
