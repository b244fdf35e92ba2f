//! The leader's work: it recognizes the partner's lives (`lives`), sends the feeds (`ship`), and compares digests
//! (anti-entropy).
//!
//! All progress is in the replicated state, so the next leader continues where this one stops, and a
//! deposed one can do no harm.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_admin_types::sites::SiteDigestComparison;
use izar_common::clock::wall_ms;
use izar_common::tasks::spawn_blocking;
use izar_state::ReplicatedState;
use izar_state::partner::{PartnerReplicationFeed, PartnerSite};
use izar_state::sites::PartnerSiteCommand;
use izar_state::sites::digest::{AntiEntropyBucket, AntiEntropyDigest, AntiEntropyExpiryCutoff};
use tokio::time::sleep;

use super::protocol::{PartnerRequest, PartnerRequestError, PartnerResponse};
use super::{PartnerLinkShared, PartnerSiteLink, propose, report};

/// Rows that expire within this time are not compared.
const SITE_COMPARISON_EXPIRY_MARGIN_MS: u64 = 600_000;

impl PartnerSiteLink {
    /// Compares the sites' rows now.
    pub async fn compare_digests(&self) -> Result<SiteDigestComparison, PartnerRequestError> {
        let [ours, theirs] = self.link()?.fetch_both_digests().await?;
        Ok(SiteDigestComparison {
            differing: ours.differences(&theirs).len(),
            unsettled: ours.incomparable_buckets() + theirs.incomparable_buckets(),
        })
    }
}

impl PartnerLinkShared {
    /// Does the leader's work whenever this controller leads. Cancellation-safe.
    pub(super) async fn run_while_leader(&self) {
        let mut leadership = self.raft.leadership();
        while leadership
            .wait_for(|current| current.is_leader)
            .await
            .is_ok()
        {
            tokio::select! {
                _ = leadership.wait_for(|current| !current.is_leader) => {}
                () = self.follow_lives() => {}
                () = self.replicate_feed(PartnerReplicationFeed::Decisions) => {}
                () = self.replicate_feed(PartnerReplicationFeed::Traffic) => {}
                () = self.replicate_feed(PartnerReplicationFeed::Texts) => {}
                () = self.return_trails() => {}
                () = self.run_anti_entropy() => {}
                () = self.follow_recovery_point() => {}
            }
        }
    }

    /// This site's digest, with everything that was committed before this call.
    pub(super) async fn local_digest(
        &self,
        cutoff: AntiEntropyExpiryCutoff,
    ) -> Result<AntiEntropyDigest, PartnerRequestError> {
        self.raft
            .read_index()
            .await
            .map_err(PartnerRequestError::other)?;
        let state = self.raft.state().clone();
        if !state.read(|state| {
            state
                .partner()
                .is_some_and(PartnerSite::is_initial_sync_done)
        }) {
            return Err(PartnerRequestError::other(
                "the sites are still exchanging their data; see: izar sites",
            ));
        }
        spawn_blocking(move || state.shared_digest(cutoff))
            .await
            .map_err(PartnerRequestError::other)
    }

    /// Resends the rows of buckets that show the same difference twice in a row. The partner's
    /// leader does the same with its rows.
    async fn run_anti_entropy(&self) {
        let mut previous_differences = BTreeSet::new();
        loop {
            sleep(Duration::from_secs(self.settings.compare_s)).await;
            let differences = self
                .fetch_both_digests()
                .await
                .map(|[ours, theirs]| ours.differences(&theirs))
                .unwrap_or_default();
            let buckets: BTreeSet<AntiEntropyBucket> = differences
                .intersection(&previous_differences)
                .map(|(bucket, _)| *bucket)
                .collect();
            previous_differences = differences;
            if !buckets.is_empty() {
                log::warn!(buckets = buckets.len(); "the sites have different rows; sending them again");
                // If this fails, the next comparison finds them again.
                let _ = propose(&self.raft, PartnerSiteCommand::Repair(buckets)).await;
            }
        }
    }

    async fn fetch_both_digests(&self) -> Result<[AntiEntropyDigest; 2], PartnerRequestError> {
        let lives = self
            .contacts
            .best()
            .ok_or(PartnerRequestError::Unreachable)?
            .status
            .lives;
        if lives.is_none()
            || lives.map(|lives| lives.reversed()) != self.raft.state().read(ReplicatedState::lives)
        {
            return Err(PartnerRequestError::other(
                "the sites are not paired yet; see: izar sites",
            ));
        }
        let cutoff = AntiEntropyExpiryCutoff {
            expires_ms: wall_ms() + SITE_COMPARISON_EXPIRY_MARGIN_MS,
            day: report::recent_day(),
        };
        let request = PartnerRequest::Digest(cutoff);
        match tokio::try_join!(self.local_digest(cutoff), self.contacts.request(&request))? {
            (ours, PartnerResponse::Digest(theirs)) => Ok([ours, theirs]),
            _ => Err(PartnerRequestError::Version),
        }
    }
}
