//! The nonces of signed requests and of lines of batches, so that no controller accepts a request twice.
//!
//! A nonce usually travels in the command that opens its turn. It is remembered until its timestamp
//! is too old for every controller.

use std::collections::BTreeSet;

use izar_common::clock::Hlc;
use izar_common::wire::Wire;

use crate::State;
use crate::ageing::STOP_MS;
use crate::base::journal::Step;
use crate::base::names::Name;
pub use crate::base::names::Nonce;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};

/// How far a request's timestamp may be from the controller's clock.
pub const WINDOW_MS: u64 = 300_000;
/// How long after its timestamp a nonce is remembered. The extra minute is for controllers whose
/// clocks differ.
const KEPT_MS: u64 = WINDOW_MS + 60_000;
/// Nonces of a site: 11,000 signed requests a second, in about 200 MB.
const LIMIT: usize = 4_000_000;

/// All nonces that are remembered.
#[derive(Debug, Default)]
pub(crate) struct Nonces {
    by_time: BTreeSet<Nonce>,
    /// With their timestamps, because each site may have accepted the same nonce with a different timestamp.
    digests: BTreeSet<(u64, u64)>,
}

impl Nonces {
    /// Checks that a nonce is new.
    pub fn check(&self, nonce: Nonce, at: Hlc) -> Result<(), Rejection> {
        // The request may have waited in a queue until its twin was forgotten.
        if nonce.signed_ms + WINDOW_MS < at.ms() {
            return Err(Rejection::OldNonce { now_ms: at.ms() });
        }
        if self
            .digests
            .range((nonce.digest, 0)..=(nonce.digest, u64::MAX))
            .next()
            .is_some()
        {
            return Err(Rejection::UsedNonce);
        }
        check_room(self.digests.len(), LIMIT, "recent nonces")
    }

    pub fn remember(&mut self, step: &mut Step, nonce: Nonce) {
        step.send(Name::Nonce(nonce));
        self.merge(step, nonce);
    }

    /// Remembers a nonce without sending it to the other site.
    pub fn merge(&mut self, step: &mut Step, nonce: Nonce) {
        step.save(&nonce);
        self.insert(nonce);
    }

    pub fn iter(&self) -> impl Iterator<Item = Nonce> {
        self.by_time.iter().copied()
    }

    /// The nonces that can be forgotten, oldest first.
    pub fn expired(&self, now_ms: u64) -> impl Iterator<Item = Nonce> {
        self.iter()
            .take_while(move |nonce| nonce.signed_ms + KEPT_MS < now_ms)
    }

    /// The same if the clock may be ahead of the date. After a long stop, new nonces must not pile up until
    /// the date reaches them. Those far ahead of it came from clients that agree with the clock.
    pub fn forgettable(&self, date_ms: u64, clock_ms: u64) -> impl Iterator<Item = Nonce> {
        let far_ahead = Nonce {
            signed_ms: date_ms.saturating_add(STOP_MS),
            digest: 0,
        };
        let ahead = self.by_time.range(far_ahead..).copied();
        self.expired(date_ms)
            .chain(ahead.take_while(move |nonce| nonce.signed_ms + KEPT_MS < clock_ms))
    }

    pub fn forget(&mut self, step: &mut Step, nonce: Nonce) {
        step.delete(&nonce);
        step.unsend(Name::Nonce(nonce));
        self.by_time.remove(&nonce);
        self.digests.remove(&(nonce.digest, nonce.signed_ms));
    }

    fn insert(&mut self, nonce: Nonce) {
        self.by_time.insert(nonce);
        self.digests.insert((nonce.digest, nonce.signed_ms));
    }
}

impl State {
    /// Whether less than half of the room for nonces is used.
    pub fn has_spare_nonces(&self) -> bool {
        self.nonces.digests.len() < LIMIT / 2
    }
}

impl Wire for Nonce {
    const TYPE: u16 = rows::FIRST_TYPE + 18;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Nonce {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [self.signed_ms.to_be_bytes(), self.digest.to_be_bytes()].concat()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.nonces.by_time.iter().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.nonces.insert(self);
        Ok(())
    }
}
