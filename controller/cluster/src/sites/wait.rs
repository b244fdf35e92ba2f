//! The few things that wait for the partner: a start, a revocation, a withdrawal, a replicated turn, and a request
//! whose site has used its share of a quota. Every wait has a timeout.

use std::time::Duration;

use izar_common::id::{ApiKeyId, SiteId, TurnId};
use izar_common::service;
use izar_consensus::raft::RaftHandle;
use izar_state::ReplicatedState;
use izar_state::items::ProjectItem;
use izar_state::sites::decisions::SettingId;
use izar_state::sites::feed::CrossSiteRowId;
use izar_state::sites::{
    CrossSiteRejection, PARTNER_ACK_TIMEOUT_MS, PartnerReplicationMode, PartnerSiteCommand,
};
use izar_state::turns::quota_shares::QuotaTransferRequest;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{PartnerControllerStatus, PartnerRequest};
use super::{PartnerLinkShared, PartnerSiteLink, propose};

pub(super) const PARTNER_ACK_TIMEOUT: Duration = Duration::from_millis(PARTNER_ACK_TIMEOUT_MS);
/// How long a change waits for a partner that answers heartbeats. Its record may queue behind another shipment, and each
/// shipment needs a commit at both sites, which takes seconds on a busy server.
const SLOW_PARTNER_ACK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a turn waits without a heartbeat from the partner: as long as a silent connection lasts.
const PARTNER_SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a waiting turn looks for a new heartbeat.
const PARTNER_SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a starting controller looks for the partner: longer than a connection attempt.
const PARTNER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a starting controller then waits for the changes that its site has missed.
const PARTNER_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a starting controller checks whether it has found the partner's leader.
const PARTNER_DISCOVERY_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl PartnerSiteLink {
    /// Waits until a starting controller has what its site missed, if the partner can be reached.
    pub async fn catch_up(&self) {
        let Some(link) = &self.link else { return };
        if link.is_partner_retired() {
            return;
        }
        service::set_status("catching up with the other site");
        link.wait_for_site_drill_end().await;
        let Some(status) = link.find_leader().await else {
            return;
        };

        let has_all = |state: &ReplicatedState| match state.partner() {
            // A restored site refuses requests by itself, and a new partner has nothing to send.
            Some(partner)
                if !partner.is_catching_up
                    && partner.lives().map(|lives| lives.reversed()) == status.lives =>
            {
                partner
                    .feeds
                    .iter()
                    .zip(status.heads)
                    .all(|(feed, head)| feed.received >= head)
            }
            _ => true,
        };
        if timeout(PARTNER_CATCH_UP_TIMEOUT, wait_until(&self.raft, has_all))
            .await
            .is_err()
        {
            log::warn!("serving before all changes from the other site have arrived");
        }
    }

    /// Waits until the partner has a key's row. Returns whether it is still pending there.
    pub async fn confirm_key(&self, key: &ApiKeyId) -> bool {
        self.confirm_row(CrossSiteRowId::Decision(SettingId::Key(key.clone())))
            .await
    }

    /// Waits until the partner has this site's revoked certificates. Returns whether they are still pending there.
    pub async fn confirm_revocations(&self) -> bool {
        let site = self.raft.state().read(|state| state.site().clone());
        self.confirm_row(CrossSiteRowId::Revocations(site)).await
    }

    /// Waits until the partner has an item without content. Returns the partner if it is still pending there.
    pub async fn confirm_item(&self, item: &ProjectItem) -> Option<SiteId> {
        let row_id = CrossSiteRowId::Part(item.project.clone(), item.id, 0);
        let is_pending = self.confirm_row(row_id).await;
        let partner = |state: &ReplicatedState| state.partner().map(|partner| partner.site.clone());
        self.raft.state().read(partner).filter(|_| is_pending)
    }

    async fn confirm_row(&self, row_id: CrossSiteRowId) -> bool {
        if self.raft.state().read(ReplicatedState::is_partner_expected) {
            return false;
        }
        let is_over =
            |state: &ReplicatedState| !state.is_unacknowledged(&row_id) || state.is_partner_lost();
        let deadline = Instant::now() + SLOW_PARTNER_ACK_TIMEOUT;
        loop {
            let waited = timeout(PARTNER_ACK_TIMEOUT, wait_until(&self.raft, is_over)).await;
            if waited.is_ok() || !self.can_reach_partner() || Instant::now() >= deadline {
                break;
            }
        }
        self.raft
            .state()
            .read(|state| state.is_unacknowledged(&row_id))
    }

    /// Waits until the partner has what this controller has applied of a turn, if `replication` asks for that.
    /// A slow partner gets more time than a silent one.
    pub async fn confirm_turn(
        &self,
        turn: TurnId,
        replication: PartnerReplicationMode,
    ) -> Result<(), CrossSiteRejection> {
        let state = self.raft.state();
        // The partner may have fallen behind or caught up since the record was applied.
        let (must_wait, record, is_unmarked) = state.read(|state| {
            (
                state.check_partner_wait(replication),
                state.awaited_record(),
                state.is_turn_unmarked(turn),
            )
        });
        let is_exempt = must_wait == Ok(false);
        let needs_mark = is_unmarked || must_wait == Ok(true);
        match must_wait {
            Ok(false) if !is_unmarked => return Ok(()),
            Err(rejection) if !self.can_reach_partner() => return Err(rejection),
            // A partner that is behind gets no new strict turns, but it may still acknowledge those that have begun.
            Ok(_) | Err(_) => {}
        }
        let is_acknowledged = |state: &ReplicatedState| {
            state
                .partner()
                .is_some_and(|partner| partner.trail_acknowledged >= record)
                && !state.is_text_unsent(turn)
        };
        let is_over = |state: &ReplicatedState| {
            is_acknowledged(state) || state.check_partner_wait(replication) == Ok(false)
        };
        tokio::select! {
            biased;
            _ = timeout(SLOW_PARTNER_ACK_TIMEOUT, wait_until(&self.raft, is_over)) => {}
            () = self.wait_for_partner_silence() => {}
        }
        if state.read(is_acknowledged) {
            return Ok(());
        }

        // The partner may have left or been declared lost during the wait.
        let is_excused = is_exempt || state.read(ReplicatedState::is_only_site_in_service);
        if needs_mark {
            // Without a quorum, the next turn tries again.
            let _ = propose(&self.raft, PartnerSiteCommand::StopWaiting(turn)).await;
        }
        match replication {
            PartnerReplicationMode::Strict if !is_excused => {
                Err(CrossSiteRejection::Unacknowledged)
            }
            _ => Ok(()),
        }
    }

    /// Waits until the partner has answered no heartbeat for [`PARTNER_SILENCE_TIMEOUT`]. Cancellation-safe.
    async fn wait_for_partner_silence(&self) {
        let last_heartbeat = || self.link.as_ref()?.contacts.last_heartbeat();
        let mut known = last_heartbeat();
        // Polls are counted, so that a pause of this process is not taken for the partner's silence.
        let mut silence = Duration::ZERO;
        while silence < PARTNER_SILENCE_TIMEOUT {
            sleep(PARTNER_SILENCE_POLL_INTERVAL).await;
            let latest = last_heartbeat();
            if latest > known {
                known = latest;
                silence = Duration::ZERO;
            } else {
                silence += PARTNER_SILENCE_POLL_INTERVAL;
            }
        }
    }

    /// Asks the partner for a part of its share of a quota, or for this site's own after an outage. Returns whether any
    /// has arrived.
    pub async fn request_quota_transfer(&self, transfer: &QuotaTransferRequest) -> bool {
        let has_more = |state: &ReplicatedState| {
            state.granted_amount(&transfer.received.grant) > transfer.received.amount
                || (transfer.missing == 0 && !state.is_share_lent())
        };
        let round_trip = async {
            self.link()
                .ok()?
                .contacts
                .request(&PartnerRequest::HandOver(transfer.clone()))
                .await
                .ok()?;
            wait_until(&self.raft, has_more).await;
            Some(())
        };
        matches!(timeout(PARTNER_ACK_TIMEOUT, round_trip).await, Ok(Some(())))
    }
}

impl PartnerLinkShared {
    async fn find_leader(&self) -> Option<std::sync::Arc<PartnerControllerStatus>> {
        let started_at = Instant::now();
        while started_at.elapsed() < PARTNER_DISCOVERY_TIMEOUT {
            match self.contacts.best() {
                Some(contact) if contact.status.leads => break,
                _ => sleep(PARTNER_DISCOVERY_POLL_INTERVAL).await,
            }
        }
        Some(self.contacts.best()?.status)
    }
}

/// Waits until the link's part of the state meets a condition. Cancellation-safe.
pub(super) async fn wait_until(raft: &RaftHandle, is_met: impl Fn(&ReplicatedState) -> bool) {
    let mut wakes = raft.audit_tail().partner_link_wakeup.subscribe();
    while !raft.state().read(&is_met) && wakes.changed().await.is_ok() {}
}
