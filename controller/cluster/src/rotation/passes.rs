//! Reseals this controller's texts and indexes, one batch at a time.
//!
//! During the first pass, texts under the old key can still arrive from controllers that are not as
//! far. So once all have finished it, passes are repeated until one finds nothing.
//!
//! The cursor is kept in a file. Without that file, the work starts over, which only costs time.

use std::time::Instant;

use anyhow::{Context, ensure};
use izar_admin_types::master_key::{ResealingProgress, ResealingStage};
use izar_common::durable;
use izar_common::planted_bugs::PlantedBug;
use izar_state::ReplicatedState;
use izar_state::base::text::{SealedText, SealedTextId};
use serde::{Deserialize, Serialize};

use super::{KEY_ROTATION_RETRY_BACKOFF, KeyRotationDeps, MasterKeyRotation};

const RESEAL_CURSOR_FILE: &str = "resealing.json";
/// A batch ends at either limit. They bound the memory, and how long other writes wait for it.
const MAX_RESEAL_BATCH_TEXTS: usize = 8_192;
const MAX_RESEAL_BATCH_BYTES: usize = 8 << 20;

/// The content of [`RESEAL_CURSOR_FILE`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct ResealingCursor {
    /// The cluster's life, the round and the key that it belongs to.
    change: (u64, u64, String),
    /// The last text that this pass has finished.
    after: Option<[u8; 17]>,
    /// Whether this pass has found anything under another key.
    has_found: bool,
    progress: ResealingProgress,
}

/// Consecutive texts, resealed in memory.
#[derive(Default)]
pub(super) struct ResealedTextBatch {
    pub checked: u64,
    pub unreadable: u64,
    total: u64,
    resealed: Vec<SealedText>,
    /// `None` if no text was left.
    last: Option<SealedTextId>,
}

impl MasterKeyRotation {
    /// Returns once nothing on this controller is under another key. Cancellation-safe.
    pub(super) async fn reseal(&self, round: u64) {
        let deps = &self.deps;
        let life_number = deps.raft.state().read(ReplicatedState::life_number);
        let change = (life_number, round, deps.fingerprints.current.clone());
        let stored = tokio::fs::read(deps.data_dir.join(RESEAL_CURSOR_FILE))
            .await
            .unwrap_or_default();
        let mut cursor = match serde_json::from_slice::<ResealingCursor>(&stored) {
            Ok(cursor) if cursor.change == change => cursor,
            _ => ResealingCursor {
                change,
                ..ResealingCursor::default()
            },
        };
        log::info!(pass:? = cursor.progress.pass, checked = cursor.progress.checked; "resealing stored data under the new master key");

        loop {
            self.own_report
                .send_modify(|own| own.resealing = Some(cursor.progress.clone()));
            if cursor.progress.pass == ResealingStage::Done {
                return;
            }
            match self.step(cursor.clone()).await {
                Ok(next) => cursor = next,
                Err(error) => {
                    cursor.progress.problem = Some(format!("{error:#}"));
                    tokio::time::sleep(KEY_ROTATION_RETRY_BACKOFF).await;
                }
            }
        }
    }

    async fn step(&self, mut cursor: ResealingCursor) -> anyhow::Result<ResealingCursor> {
        self.check_storage()?;
        cursor.progress.problem = None;
        if cursor.progress.pass == ResealingStage::Waiting {
            while !self.status().await.have_reached(ResealingStage::Waiting) {
                tokio::time::sleep(KEY_ROTATION_RETRY_BACKOFF).await;
            }
            cursor.begin_checking_pass();
        } else if !self.reseal_batch(&mut cursor).await? {
            let resealed_indexes = (self.deps.reseal_indexes)()
                .await
                .context("reseal the search indexes")?;
            match cursor.progress.pass {
                ResealingStage::First => cursor.progress.pass = ResealingStage::Waiting,
                _ if cursor.has_found || resealed_indexes > 0 => cursor.begin_checking_pass(),
                _ => cursor.progress.pass = ResealingStage::Done,
            }
        }

        self.check_storage()?;
        let path = self.deps.data_dir.join(RESEAL_CURSOR_FILE);
        let saved = durable::save_json(&path, &cursor).await;
        saved.with_context(|| format!("write {}", path.display()))?;
        Ok(cursor)
    }

    /// Bytes under the old key stay wherever erased ones would, and could be read again later.
    fn check_storage(&self) -> anyhow::Result<()> {
        ensure!(
            !self.deps.raft.text_store().may_hold_erased(),
            "a tenant's storage is unusable, or a file is damaged; see izar doctor"
        );
        Ok(())
    }

    /// Returns whether there was another batch.
    async fn reseal_batch(&self, cursor: &mut ResealingCursor) -> anyhow::Result<bool> {
        if cursor.after.is_none() {
            self.deps.raft.wait_for_flush().await?;
        }
        let after = cursor.after.map(SealedTextId);
        let started_at = Instant::now();
        let batch = self
            .run_blocking(move |deps| ResealedTextBatch::read(deps, after))
            .await?;
        // Leaves at least half of one core's and the disk's time to requests.
        tokio::time::sleep(started_at.elapsed()).await;

        let Some(last) = batch.last else {
            return Ok(false);
        };
        cursor.after = Some(last.0);
        cursor.progress.total = batch.total;
        cursor.progress.checked += batch.checked;
        cursor.progress.unreadable += batch.unreadable;
        cursor.progress.resealed += batch.resealed.len() as u64;
        if !batch.resealed.is_empty() && !PlantedBug::SkipsResealing.is_planted() {
            cursor.has_found = true;
            self.run_blocking(move |deps| deps.raft.text_store().replace(batch.resealed))
                .await?;
        }
        Ok(true)
    }
}

impl ResealingCursor {
    fn begin_checking_pass(&mut self) {
        self.after = None;
        self.has_found = false;
        self.progress = ResealingProgress {
            pass: ResealingStage::Checking,
            resealed: self.progress.resealed,
            total: self.progress.total,
            ..ResealingProgress::default()
        };
    }
}

impl ResealedTextBatch {
    /// Reads the texts that follow `after`, and seals them again in memory. Blocks.
    pub fn read(deps: &KeyRotationDeps, after: Option<SealedTextId>) -> anyhow::Result<Self> {
        let texts = deps.raft.text_store();
        let mut batch = Self {
            total: texts.count(),
            ..Self::default()
        };
        let mut bytes = 0;
        for (id, tenant) in texts.list_with_tenants(after, MAX_RESEAL_BATCH_TEXTS)? {
            batch.last = Some(id);
            let Some(sealed) = texts.read(id)? else {
                // Otherwise it was erased, or will be fetched from a controller that reseals it too.
                ensure!(
                    !texts.is_impaired(),
                    "a tenant's storage is unusable; see izar doctor"
                );
                continue;
            };
            batch.checked += 1;
            match deps.keyring.reseal(&tenant, &id.0, &sealed) {
                Ok(Some(sealed)) => batch.resealed.push(SealedText {
                    tenant,
                    id,
                    sealed: sealed.into(),
                }),
                Ok(None) => {}
                Err(_) => batch.unreadable += 1,
            }
            bytes += sealed.len();
            if bytes >= MAX_RESEAL_BATCH_BYTES {
                break;
            }
        }
        Ok(batch)
    }
}
