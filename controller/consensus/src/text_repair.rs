//! Repairs the text store: fetches from other controllers the texts that the state references and this controller
//! lacks.
//!
//! No message requests a single text, so this reads the whole snapshot that a rejoining member would get, and keeps the
//! missing texts. That is expensive, so a member that has responded is only asked again for other texts, or much later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use izar_common::backoff::ExponentialBackoff;
use izar_common::id::TenantId;
use izar_common::quic::QuicEndpoint;
use izar_common::seal::MasterKey;
use izar_common::tasks;
use izar_state::base::text::SealedTextId;
use tokio::time::{Instant, sleep, timeout};

use crate::chunk_pipe::BlockingChannelReader;
use crate::raft::{RaftHandle, RaftPeer};
use crate::rejoin::{self, SnapshotCodec};
use crate::texts::SealedTextStore;

/// The backoff between two repair rounds. It doubles while texts stay missing.
const MIN_TEXT_REPAIR_BACKOFF: Duration = Duration::from_secs(1);
const MAX_TEXT_REPAIR_BACKOFF: Duration = Duration::from_secs(60);
/// When a member is asked again for texts that it did not have.
const TEXT_REFETCH_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// How long the state flushers, here and on other members, normally need to catch up.
const FLUSHER_CATCH_UP_DELAY: Duration = Duration::from_millis(250);
/// The text writer gets repaired texts in batches of this size.
const TEXT_REPAIR_BATCH_BYTES: usize = 16 << 20;
/// Missing texts that one round asks for. Their ids take about 100 bytes each.
const MAX_TEXTS_PER_REPAIR: u64 = 250_000;

/// Missing texts and their tenants.
type MissingTexts = BTreeMap<SealedTextId, TenantId>;

/// The task that fetches missing texts from other members.
#[derive(Clone)]
pub struct TextRepairer {
    pub raft: RaftHandle,
    pub endpoint: Arc<QuicEndpoint>,
    pub master_key: Arc<MasterKey>,
    pub codec: SnapshotCodec,
}

/// The last fetch from each member, by Raft id.
type LastTextFetchByMember = BTreeMap<u64, FinishedTextFetch>;

struct FinishedTextFetch {
    requested: MissingTexts,
    finished_at: Instant,
}

struct TextRepairRoundOutcome {
    still_missing: MissingTexts,
    /// Whether every member has responded to a request for all of these texts.
    all_responded: bool,
}

impl FinishedTextFetch {
    /// Whether it asked for all of `texts`.
    fn covers(&self, texts: &MissingTexts) -> bool {
        texts.keys().all(|id| self.requested.contains_key(id))
    }
}

/// How many texts each tenant lacks on this controller, unless they may be in unusable storage.
pub(crate) fn missing_text_counts(raft: &RaftHandle) -> BTreeMap<TenantId, u64> {
    let config = raft.config().borrow().clone();
    let has_storage = |tenant: &TenantId| {
        let tenant = config.tenants.get(tenant);
        tenant.is_some_and(|tenant| tenant.storage.is_some())
    };
    let mut counts = raft.text_store().missing_counts();
    counts.retain(|tenant, _| !(raft.text_store().is_impaired() && has_storage(tenant)));
    counts
}

/// The first `MAX_TEXTS_PER_REPAIR` of the texts that `missing_text_counts` counts.
async fn list_missing_texts(raft: &RaftHandle) -> MissingTexts {
    let raft = raft.clone();
    let search = move || {
        let counts = missing_text_counts(&raft);
        let limit = counts.values().sum::<u64>().min(MAX_TEXTS_PER_REPAIR);
        let found = raft
            .text_store()
            .list_missing(&counts.into_keys().collect(), limit as usize);
        found.unwrap_or_else(|error| {
            log::error!(error:%; "cannot read the index of texts; restart the controller");
            MissingTexts::new()
        })
    };
    tasks::blocking(search).await
}

impl TextRepairer {
    /// Repairs after the start, and whenever a read finds a text missing. Cancellation-safe.
    pub async fn run(self) {
        let mut fetch_history = LastTextFetchByMember::new();
        let mut backoff = ExponentialBackoff::new(MIN_TEXT_REPAIR_BACKOFF, MAX_TEXT_REPAIR_BACKOFF);
        let mut delay = backoff.next_delay();
        let mut reported_count = 0;
        loop {
            // After a crash, the state references erased texts until the log has been replayed.
            while self.raft.wait_for_flush().await.is_err() {
                sleep(MIN_TEXT_REPAIR_BACKOFF).await;
            }
            let TextRepairRoundOutcome {
                still_missing,
                all_responded,
            } = self.repair_round(&mut fetch_history).await;
            if still_missing.is_empty() {
                fetch_history.clear();
                reported_count = 0;
                backoff.reset();
                delay = backoff.next_delay();
            } else if still_missing.len() > reported_count
                && (all_responded || delay == MAX_TEXT_REPAIR_BACKOFF)
            {
                reported_count = still_missing.len();
                let tenants: BTreeSet<_> = still_missing.values().map(TenantId::as_str).collect();
                log::error!(texts = still_missing.len(), tenants:?; "stored texts are missing, and no other controller provides them; see docs/operating.md#damage");
            }

            sleep(delay).await;
            let text_missing = self.raft.text_store().repair_signal.notified();
            if still_missing.is_empty() {
                text_missing.await;
                continue;
            }
            delay = backoff.next_delay();
            if all_responded {
                let _ = timeout(TEXT_REFETCH_INTERVAL, text_missing).await;
            }
        }
    }

    /// Fetches from one member after the other.
    async fn repair_round(
        &self,
        fetch_history: &mut LastTextFetchByMember,
    ) -> TextRepairRoundOutcome {
        let mut still_missing = list_missing_texts(&self.raft).await;
        let mut all_responded = true;
        for member in &self.raft.peers() {
            let was_asked = fetch_history.get(&member.id).is_some_and(|fetch| {
                fetch.finished_at.elapsed() < TEXT_REFETCH_INTERVAL && fetch.covers(&still_missing)
            });
            if still_missing.is_empty() || was_asked {
                continue;
            }
            match self.fetch_from(member, still_missing.clone()).await {
                Ok(fetched_count) => {
                    log::info!(from:% = member.node, texts = fetched_count, missing = still_missing.len(); "fetched missing texts");
                    let fetch = FinishedTextFetch {
                        requested: still_missing,
                        finished_at: Instant::now(),
                    };
                    fetch_history.insert(member.id, fetch);
                }
                Err(error) => {
                    log::debug!(from:% = member.node, error = format!("{error:#}"); "cannot fetch missing texts");
                    all_responded = false;
                }
            }
            still_missing = list_missing_texts(&self.raft).await;
            // With more texts than one round takes, this member has not been asked for all.
            all_responded &= fetch_history
                .get(&member.id)
                .is_some_and(|fetch| fetch.covers(&still_missing));
        }
        TextRepairRoundOutcome {
            still_missing,
            all_responded,
        }
    }

    /// Reads a member's snapshot, and passes the missing texts in it to the text writer. Returns their number.
    async fn fetch_from(
        &self,
        member: &RaftPeer,
        missing_texts: MissingTexts,
    ) -> anyhow::Result<u64> {
        let applied_index = self.raft.state().applied();
        sleep(FLUSHER_CATCH_UP_DELAY).await;

        let text_store = self.raft.text_store().clone();
        let key = self.master_key.clone();
        let codec = self.codec;
        rejoin::read_peer_snapshot(
            &self.endpoint,
            member,
            applied_index,
            move |snapshot_stream| {
                store_missing_texts(snapshot_stream, &key, codec, &missing_texts, &text_store)
            },
        )
        .await
    }
}

/// Stores the missing texts of a snapshot in batches, and counts them. Blocks.
fn store_missing_texts(
    snapshot_stream: BlockingChannelReader,
    key: &MasterKey,
    codec: SnapshotCodec,
    missing_texts: &MissingTexts,
    text_store: &SealedTextStore,
) -> anyhow::Result<u64> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    (codec.read_texts)(snapshot_stream, key, &mut |text| {
        if missing_texts.get(&text.id) == Some(&text.tenant) {
            count += 1;
            bytes += text.sealed.len();
            batch.push(text);
        }
        if bytes >= TEXT_REPAIR_BATCH_BYTES {
            text_store.replace(std::mem::take(&mut batch))?;
            bytes = 0;
        }
        Ok(())
    })?;
    text_store.replace(batch)?;
    Ok(count)
}
