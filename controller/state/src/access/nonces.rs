//! Replay protection: the nonces of signed requests and of lines of batches, so that no controller accepts a request
//! twice.
//!
//! A nonce usually travels in the command that opens its turn. It is remembered until its timestamp
//! is too old for every controller.

use std::collections::BTreeSet;

use izar_common::clock::Hlc;
use izar_common::wire::WireMessage;

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::CrossSiteRowId;
pub use crate::base::names::RequestNonce;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::site_date::DAILY_DOWNTIME_ALLOWANCE_MS;

/// How far a request's timestamp may be from the controller's clock.
pub const MAX_SIGNATURE_SKEW_MS: u64 = 300_000;
/// How long after its timestamp a nonce is remembered. The extra minute is for controllers whose
/// clocks differ.
const NONCE_RETENTION_MS: u64 = MAX_SIGNATURE_SKEW_MS + 60_000;
/// Nonces per site: 11,000 signed requests a second, in about 200 MB.
const MAX_NONCES: usize = 4_000_000;

/// All nonces that are remembered.
#[derive(Debug, Default)]
pub(crate) struct RecentNonces {
    by_time: BTreeSet<RequestNonce>,
    /// Each digest with its timestamp, because each site may have accepted the same nonce with a different timestamp.
    by_digest: BTreeSet<DigestOrderedRequestNonce>,
}

/// A nonce that is ordered by its digest first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DigestOrderedRequestNonce {
    digest: u64,
    signed_ms: u64,
}

impl From<RequestNonce> for DigestOrderedRequestNonce {
    fn from(nonce: RequestNonce) -> Self {
        Self {
            digest: nonce.digest,
            signed_ms: nonce.signed_ms,
        }
    }
}

impl RecentNonces {
    /// Checks that a nonce is new.
    pub fn check(&self, nonce: RequestNonce, at: Hlc) -> Result<(), CommandRejection> {
        // A replayed request may have waited in a queue until the original's nonce was forgotten.
        if nonce.signed_ms + MAX_SIGNATURE_SKEW_MS < at.ms() {
            return Err(CommandRejection::OldNonce { now_ms: at.ms() });
        }
        let signed_at = |signed_ms| DigestOrderedRequestNonce {
            digest: nonce.digest,
            signed_ms,
        };
        if self
            .by_digest
            .range(signed_at(0)..=signed_at(u64::MAX))
            .next()
            .is_some()
        {
            return Err(CommandRejection::UsedNonce);
        }
        check_capacity(self.by_digest.len(), MAX_NONCES, "recent nonces")
    }

    pub fn remember(&mut self, journal: &mut ApplyJournal, nonce: RequestNonce) {
        journal.queue_for_partner(CrossSiteRowId::Nonce(nonce));
        self.merge(journal, nonce);
    }

    /// Remembers a nonce without sending it to the other site.
    pub fn merge(&mut self, journal: &mut ApplyJournal, nonce: RequestNonce) {
        journal.save(&nonce);
        self.insert(nonce);
    }

    pub fn iter(&self) -> impl Iterator<Item = RequestNonce> {
        self.by_time.iter().copied()
    }

    /// The nonces that can be forgotten, oldest first.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = RequestNonce> {
        self.iter()
            .take_while(move |nonce| nonce.signed_ms + NONCE_RETENTION_MS < now_ms)
    }

    /// Like `expired`, for a clock that may be ahead of the site's date. After a long downtime, new nonces must not
    /// pile up until the date reaches them. Nonces far ahead of the date came from clients that agree with the clock.
    pub fn expired_by_date_or_clock(
        &self,
        date_ms: u64,
        clock_ms: u64,
    ) -> impl Iterator<Item = RequestNonce> {
        let far_ahead = RequestNonce {
            signed_ms: date_ms.saturating_add(DAILY_DOWNTIME_ALLOWANCE_MS),
            digest: 0,
        };
        let ahead = self.by_time.range(far_ahead..).copied();
        self.expired(date_ms)
            .chain(ahead.take_while(move |nonce| nonce.signed_ms + NONCE_RETENTION_MS < clock_ms))
    }

    pub fn forget(&mut self, journal: &mut ApplyJournal, nonce: RequestNonce) {
        journal.delete(&nonce);
        journal.unqueue_for_partner(CrossSiteRowId::Nonce(nonce));
        self.by_time.remove(&nonce);
        self.by_digest
            .remove(&DigestOrderedRequestNonce::from(nonce));
    }

    fn insert(&mut self, nonce: RequestNonce) {
        self.by_time.insert(nonce);
        self.by_digest
            .insert(DigestOrderedRequestNonce::from(nonce));
    }
}

impl ReplicatedState {
    /// Whether less than half of the capacity for nonces is used.
    pub fn has_spare_nonce_capacity(&self) -> bool {
        self.nonces.by_digest.len() < MAX_NONCES / 2
    }
}

impl WireMessage for RequestNonce {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 18;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for RequestNonce {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [self.signed_ms.to_be_bytes(), self.digest.to_be_bytes()].concat()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.nonces.by_time.iter().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.nonces.insert(self);
        Ok(())
    }
}
