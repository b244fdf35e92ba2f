//! Finds the KMS keys that still wrap stored data, because a tenant's earlier keys are in no setting.
//!
//! Only the texts themselves name their keys, so they are read in the background, slowly.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_common::tasks::spawn_blocking;
use izar_common::wire;
use izar_consensus::raft::RaftHandle;
use izar_consensus::texts::SealedTextStore;
use izar_state::base::text::SealedTextId;
use tokio::time::{Instant, sleep};

use super::{KMS_ENVELOPE_MARKER, Keyring, KmsEnvelopeHeader};

/// A batch ends after this many texts or bytes, and a pause follows it, so that requests keep the disk.
const MAX_LABEL_SCAN_BATCH_TEXTS: usize = 250;
const MAX_LABEL_SCAN_BATCH_BYTES: usize = 2 << 20;
const LABEL_SCAN_BATCH_PAUSE: Duration = Duration::from_millis(250);
/// The pause between two scans is this many times as long as a scan, and at least [`MIN_LABEL_SCAN_PAUSE`].
const LABEL_SCAN_PAUSE_FACTOR: u32 = 20;
const MIN_LABEL_SCAN_PAUSE: Duration = Duration::from_secs(10);

/// What some consecutive texts name.
#[derive(Default)]
struct LabelScanBatch {
    labels: BTreeSet<String>,
    /// `None` if no text was left.
    last: Option<SealedTextId>,
}

impl Keyring {
    /// The labels of the keys that wrap stored data, as far as they were found.
    pub fn stored_labels(&self) -> BTreeSet<String> {
        self.cache().stored_labels.clone()
    }

    /// Keeps [`Keyring::stored_labels`] current while there are a KMS and a partner. Cancellation-safe.
    pub async fn follow_stored_labels(&self, raft: &RaftHandle) {
        loop {
            let began = Instant::now();
            if self.0.kms.is_some()
                && raft.state().read(|state| state.partner().is_some())
                && let Err(error) = self.scan_labels(raft).await
            {
                log::warn!(error:%; "cannot look for the KMS keys of stored texts");
            }
            sleep(MIN_LABEL_SCAN_PAUSE.max(began.elapsed() * LABEL_SCAN_PAUSE_FACTOR)).await;
        }
    }

    /// Adds labels as it finds them, and drops those that a whole scan has not found.
    async fn scan_labels(&self, raft: &RaftHandle) -> anyhow::Result<()> {
        let config = raft.config().borrow().clone();
        let text_keys = config.text_keys.values();
        let mut found = BTreeSet::from_iter(text_keys.filter_map(|key| label_of(&key.sealed)));
        drop(config);

        let mut after = None;
        loop {
            let texts = raft.text_store().clone();
            let batch = spawn_blocking(move || scan_batch(&texts, after)).await??;
            found.extend(batch.labels);
            if batch.last.is_none() {
                self.cache().stored_labels = found;
                return Ok(());
            }
            self.cache().stored_labels.extend(found.iter().cloned());
            after = batch.last;
            sleep(LABEL_SCAN_BATCH_PAUSE).await;
        }
    }
}

/// Blocks on the disk. Texts that cannot be read are skipped; `text_repair` deals with them.
fn scan_batch(
    texts: &SealedTextStore,
    after: Option<SealedTextId>,
) -> anyhow::Result<LabelScanBatch> {
    let mut batch = LabelScanBatch::default();
    let mut bytes = 0;
    for id in texts.list_ids(after, MAX_LABEL_SCAN_BATCH_TEXTS)? {
        batch.last = Some(id);
        if let Ok(Some(sealed)) = texts.read(id) {
            batch.labels.extend(label_of(&sealed));
            bytes += sealed.len();
        }
        if bytes >= MAX_LABEL_SCAN_BATCH_BYTES {
            break;
        }
    }
    Ok(batch)
}

/// The label of the key that wraps what [`Keyring::seal`] returned, unless the master key protects it.
fn label_of(sealed: &[u8]) -> Option<String> {
    let envelope = sealed.strip_prefix(&[KMS_ENVELOPE_MARKER])?;
    let (KmsEnvelopeHeader(wrapped), _) = wire::decode(envelope).ok()?;
    wrapped.kms_key
}
