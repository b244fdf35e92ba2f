//! Reseals this controller's texts and indexes, one batch at a time.
//!
//! During the first pass, texts under the old key can still arrive from controllers that are not as
//! far. So once all have finished it, passes are repeated until one finds nothing.
//!
//! The position is kept in a file. Without that file, the work starts over, which only costs time.

use std::time::Instant;

use anyhow::{Context, ensure};
use izar_admin_types::master_key::{Pass, Resealing};
use izar_common::durable;
use izar_common::planted::Bug;
use izar_state::State;
use izar_state::base::text::{Text, TextId};
use serde::{Deserialize, Serialize};

use super::{Parts, RETRY_AFTER, Rotation};

const FILE: &str = "resealing.json";
/// A batch ends at either limit. They bound the memory, and how long other writes wait for it.
const BATCH_TEXTS: usize = 8_192;
const BATCH_BYTES: usize = 8 << 20;

/// The content of [`FILE`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Position {
    /// The cluster's life, the round and the key that it belongs to.
    change: (u64, u64, String),
    /// The last text that this pass has finished.
    after: Option<[u8; 17]>,
    /// Whether this pass has found anything under another key.
    has_found: bool,
    progress: Resealing,
}

/// Consecutive texts.
#[derive(Default)]
pub(super) struct Batch {
    pub checked: u64,
    pub unreadable: u64,
    total: u64,
    resealed: Vec<Text>,
    /// `None` if no text was left.
    last: Option<TextId>,
}

impl Rotation {
    /// Returns once nothing on this controller is under another key. Cancellation-safe.
    pub(super) async fn reseal(&self, round: u64) {
        let parts = &self.parts;
        let life = parts.raft.state().read(State::incarnation);
        let change = (life, round, parts.held.current.clone());
        let stored = tokio::fs::read(parts.data_dir.join(FILE))
            .await
            .unwrap_or_default();
        let mut position = match serde_json::from_slice::<Position>(&stored) {
            Ok(position) if position.change == change => position,
            _ => Position {
                change,
                ..Position::default()
            },
        };
        log::info!(pass:? = position.progress.pass, checked = position.progress.checked; "resealing stored data under the new master key");

        loop {
            self.own
                .send_modify(|own| own.resealing = Some(position.progress.clone()));
            if position.progress.pass == Pass::Done {
                return;
            }
            match self.step(position.clone()).await {
                Ok(next) => position = next,
                Err(error) => {
                    position.progress.problem = Some(format!("{error:#}"));
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        }
    }

    async fn step(&self, mut position: Position) -> anyhow::Result<Position> {
        self.check_storage()?;
        position.progress.problem = None;
        if position.progress.pass == Pass::Waiting {
            while !self.status().await.have_reached(Pass::Waiting) {
                tokio::time::sleep(RETRY_AFTER).await;
            }
            position.begin_check();
        } else if !self.reseal_batch(&mut position).await? {
            let indexes = (self.parts.reseal_indexes)()
                .await
                .context("reseal the search indexes")?;
            match position.progress.pass {
                Pass::First => position.progress.pass = Pass::Waiting,
                _ if position.has_found || indexes > 0 => position.begin_check(),
                _ => position.progress.pass = Pass::Done,
            }
        }

        self.check_storage()?;
        let path = self.parts.data_dir.join(FILE);
        let saved = durable::save_json(&path, &position).await;
        saved.with_context(|| format!("write {}", path.display()))?;
        Ok(position)
    }

    /// Bytes under the old key stay wherever erased ones would, and could be read again later.
    fn check_storage(&self) -> anyhow::Result<()> {
        ensure!(
            !self.parts.raft.texts().may_hold_erased(),
            "a tenant's storage is unusable, or a file is damaged; see izar doctor"
        );
        Ok(())
    }

    /// Returns whether there was another batch.
    async fn reseal_batch(&self, position: &mut Position) -> anyhow::Result<bool> {
        if position.after.is_none() {
            self.parts.raft.durable().await?;
        }
        let after = position.after.map(TextId);
        let begun = Instant::now();
        let batch = self
            .blocking(move |parts| Batch::read(parts, after))
            .await?;
        // Leaves at least half of one core's and the disk's time to requests.
        tokio::time::sleep(begun.elapsed()).await;

        let Some(last) = batch.last else {
            return Ok(false);
        };
        position.after = Some(last.0);
        position.progress.total = batch.total;
        position.progress.checked += batch.checked;
        position.progress.unreadable += batch.unreadable;
        position.progress.resealed += batch.resealed.len() as u64;
        if !batch.resealed.is_empty() && !Bug::SkipsResealing.is_planted() {
            position.has_found = true;
            self.blocking(move |parts| parts.raft.texts().replace(batch.resealed))
                .await?;
        }
        Ok(true)
    }
}

impl Position {
    fn begin_check(&mut self) {
        self.after = None;
        self.has_found = false;
        self.progress = Resealing {
            pass: Pass::Checking,
            resealed: self.progress.resealed,
            total: self.progress.total,
            ..Resealing::default()
        };
    }
}

impl Batch {
    /// Reads the texts after one, and seals them again in memory. Blocks.
    pub fn read(parts: &Parts, after: Option<TextId>) -> anyhow::Result<Self> {
        let texts = parts.raft.texts();
        let mut batch = Self {
            total: texts.count(),
            ..Self::default()
        };
        let mut bytes = 0;
        for (id, tenant) in texts.page(after, BATCH_TEXTS)? {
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
            match parts.keyring.reseal(&tenant, &id.0, &sealed) {
                Ok(Some(sealed)) => batch.resealed.push(Text {
                    tenant,
                    id,
                    sealed: sealed.into(),
                }),
                Ok(None) => {}
                Err(_) => batch.unreadable += 1,
            }
            bytes += sealed.len();
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        Ok(batch)
    }
}
