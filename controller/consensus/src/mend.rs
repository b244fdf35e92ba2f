//! Fetches the texts that the state names and this controller lacks from the other controllers.
//!
//! No message asks for a single text, so this reads the copy of the state that a rejoining member would
//! get, and keeps what is missing. That is expensive, so a member that has answered is only asked again
//! for other texts, or much later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use izar_common::id::TenantId;
use izar_common::quic::Endpoint;
use izar_common::seal::MasterKey;
use izar_common::tasks;
use izar_state::base::text::TextId;
use tokio::time::{Instant, sleep, timeout};

use crate::pieces::Given;
use crate::raft::{Member, Raft};
use crate::rejoin::{self, Codec};
use crate::texts::Texts;

/// The pause between two searches. It doubles while texts stay missing.
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// When a member is asked again for texts that it did not have.
const ASK_AGAIN: Duration = Duration::from_secs(6 * 3600);
/// How long the keepers, here and on other members, normally need to catch up.
const KEEPER_DELAY: Duration = Duration::from_millis(250);
/// The writer gets texts in batches of this size.
const BATCH_BYTES: usize = 16 << 20;
/// Missing texts that one round asks for. Their ids take about 100 bytes each.
const MISSING_AT_ONCE: u64 = 250_000;

/// Missing texts and their tenants.
type Missing = BTreeMap<TextId, TenantId>;

/// What mending needs.
#[derive(Clone)]
pub struct Mender {
    pub raft: Raft,
    pub endpoint: Arc<Endpoint>,
    pub key: Arc<MasterKey>,
    pub codec: Codec,
}

/// The texts that each member was last asked for, and when, by its number.
type Asked = BTreeMap<u64, (Missing, Instant)>;

/// How many texts each tenant lacks on this controller, unless they may be in unusable storage.
pub(crate) fn missing_counts(raft: &Raft) -> BTreeMap<TenantId, u64> {
    let config = raft.config().borrow().clone();
    let has_storage = |tenant: &TenantId| {
        let tenant = config.tenants.get(tenant);
        tenant.is_some_and(|tenant| tenant.storage.is_some())
    };
    let mut counts = raft.texts().missing_counts();
    counts.retain(|tenant, _| !(raft.texts().is_impaired() && has_storage(tenant)));
    counts
}

/// The first of those texts.
async fn missing(raft: &Raft) -> Missing {
    let raft = raft.clone();
    let search = move || {
        let counts = missing_counts(&raft);
        let limit = counts.values().sum::<u64>().min(MISSING_AT_ONCE);
        let found = raft
            .texts()
            .missing(&counts.into_keys().collect(), limit as usize);
        found.unwrap_or_else(|error| {
            log::error!(error:%; "cannot read the index of texts; restart the controller");
            Missing::new()
        })
    };
    tasks::blocking(search).await
}

impl Mender {
    /// Mends after the start, and whenever a text is missed. Cancellation-safe.
    pub async fn run(self) {
        let mut asked = Asked::new();
        let mut pause = SHORTEST_PAUSE;
        let mut reported = 0;
        loop {
            // After a crash, the state names erased texts until the log has been replayed.
            while self.raft.durable().await.is_err() {
                sleep(SHORTEST_PAUSE).await;
            }
            let (left, all_answered) = self.mend(&mut asked).await;
            if left.is_empty() {
                asked.clear();
                reported = 0;
                pause = SHORTEST_PAUSE;
            } else if left.len() > reported && (all_answered || pause == LONGEST_PAUSE) {
                reported = left.len();
                let tenants: BTreeSet<_> = left.values().map(TenantId::as_str).collect();
                log::error!(texts = left.len(), tenants:?; "stored texts are missing, and no other controller provides them; see docs/damage.md");
            }

            sleep(pause).await;
            let missed = self.raft.texts().missed.notified();
            if left.is_empty() {
                missed.await;
                continue;
            }
            pause = (2 * pause).min(LONGEST_PAUSE);
            if all_answered {
                let _ = timeout(ASK_AGAIN, missed).await;
            }
        }
    }

    /// Asks one member after the other. Returns what is still missing, and whether all have answered.
    async fn mend(&self, asked: &mut Asked) -> (Missing, bool) {
        let mut left = missing(&self.raft).await;
        let mut all_answered = true;
        for member in &self.raft.peers() {
            let was_asked = asked.get(&member.id).is_some_and(|(texts, at)| {
                at.elapsed() < ASK_AGAIN && left.keys().all(|id| texts.contains_key(id))
            });
            if left.is_empty() || was_asked {
                continue;
            }
            match self.fetch(member, left.clone()).await {
                Ok(texts) => {
                    log::info!(from:% = member.node, texts, missing = left.len(); "fetched missing texts");
                    asked.insert(member.id, (left, Instant::now()));
                }
                Err(error) => {
                    log::debug!(from:% = member.node, error = format!("{error:#}"); "cannot fetch missing texts");
                    all_answered = false;
                }
            }
            left = missing(&self.raft).await;
            // With more texts than one round takes, this member has not been asked for all.
            all_answered &= asked
                .get(&member.id)
                .is_some_and(|(texts, _)| left.keys().all(|id| texts.contains_key(id)));
        }
        (left, all_answered)
    }

    /// Passes a member's copies of these texts to the writer. Returns their number.
    async fn fetch(&self, member: &Member, wanted: Missing) -> anyhow::Result<u64> {
        let applied = self.raft.state().applied();
        sleep(KEEPER_DELAY).await;

        let texts = self.raft.texts().clone();
        let key = self.key.clone();
        let codec = self.codec;
        rejoin::read_state(&self.endpoint, member, applied, move |copy| {
            select(copy, &key, codec, &wanted, &texts)
        })
        .await
    }
}

/// Stores the wanted texts of a copy in batches, and counts them. Blocks.
fn select(
    copy: Given,
    key: &MasterKey,
    codec: Codec,
    wanted: &Missing,
    texts: &Texts,
) -> anyhow::Result<u64> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut count = 0;
    (codec.read_texts)(copy, key, &mut |text| {
        if wanted.get(&text.id) == Some(&text.tenant) {
            count += 1;
            bytes += text.sealed.len();
            batch.push(text);
        }
        if bytes >= BATCH_BYTES {
            texts.replace(std::mem::take(&mut batch))?;
            bytes = 0;
        }
        Ok(())
    })?;
    texts.replace(batch)?;
    Ok(count)
}
