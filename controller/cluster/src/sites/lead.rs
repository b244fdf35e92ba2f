//! The leader's work: it recognizes the partner's lives (`lives`), sends the feeds (`ship`), and compares digests.
//!
//! All progress is in the replicated state, so the next leader continues where this one stops, and a
//! deposed one can do no harm.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_admin_types::sites::Comparison;
use izar_common::clock::wall_ms;
use izar_common::tasks::spawn_blocking;
use izar_state::State;
use izar_state::partner::{Feed, Partner};
use izar_state::sites::Order;
use izar_state::sites::digest::{Bucket, Digest, Horizon};
use tokio::time::sleep;

use super::protocol::{Answer, Failure, Request};
use super::{Link, Sites, order, report};

/// Rows that expire within this time are not compared.
const EXPIRING_MS: u64 = 600_000;

impl Sites {
    /// Compares the sites' rows now.
    pub async fn compare(&self) -> Result<Comparison, Failure> {
        let [ours, theirs] = self.link()?.digests().await?;
        Ok(Comparison {
            differing: ours.differences(&theirs).len(),
            unsettled: ours.unsettled() + theirs.unsettled(),
        })
    }
}

impl Link {
    /// Does the leader's work whenever this controller leads. Cancellation-safe.
    pub(super) async fn lead(&self) {
        let mut leadership = self.raft.leadership();
        while leadership.wait_for(|now| now.here).await.is_ok() {
            tokio::select! {
                _ = leadership.wait_for(|now| !now.here) => {}
                () = self.follow_lives() => {}
                () = self.forward(Feed::Decisions) => {}
                () = self.forward(Feed::Traffic) => {}
                () = self.forward(Feed::Texts) => {}
                () = self.repair() => {}
            }
        }
    }

    /// This site's digest, with everything that was committed before this call.
    pub(super) async fn digest(&self, horizon: Horizon) -> Result<Digest, Failure> {
        self.raft.read_index().await.map_err(Failure::other)?;
        let state = self.raft.state().clone();
        if !state.read(|state| state.partner().is_some_and(Partner::is_filled)) {
            return Err(Failure::other(
                "the sites are still exchanging their data; see: izar sites",
            ));
        }
        spawn_blocking(move || state.shared_digest(horizon))
            .await
            .map_err(Failure::other)
    }

    /// Resends the rows of buckets that show the same difference twice in a row. The partner's
    /// leader does the same with its rows.
    async fn repair(&self) {
        let mut before = BTreeSet::new();
        loop {
            sleep(Duration::from_secs(self.settings.compare_s)).await;
            let now = self
                .digests()
                .await
                .map(|[ours, theirs]| ours.differences(&theirs))
                .unwrap_or_default();
            let buckets: BTreeSet<Bucket> = now
                .intersection(&before)
                .map(|(bucket, _)| *bucket)
                .collect();
            before = now;
            if !buckets.is_empty() {
                log::warn!(buckets = buckets.len(); "the sites have different rows; sending them again");
                // If this fails, the next comparison finds them again.
                let _ = order(&self.raft, Order::Repair(buckets)).await;
            }
        }
    }

    async fn digests(&self) -> Result<[Digest; 2], Failure> {
        let lives = self
            .contacts
            .best()
            .ok_or(Failure::Unreachable)?
            .standing
            .lives;
        if lives.is_none()
            || lives.map(|lives| lives.reversed()) != self.raft.state().read(State::lives)
        {
            return Err(Failure::other(
                "the sites are not paired yet; see: izar sites",
            ));
        }
        let horizon = Horizon {
            expires_ms: wall_ms() + EXPIRING_MS,
            day: report::recent_day(),
        };
        let request = Request::Digest(horizon);
        match tokio::try_join!(self.digest(horizon), self.contacts.ask(&request))? {
            (ours, Answer::Digest(theirs)) => Ok([ours, theirs]),
            _ => Err(Failure::Version),
        }
    }
}
