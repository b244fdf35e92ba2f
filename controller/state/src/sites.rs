//! Active-active replication between two sites: the replicated state's part of it. Pure; `izar_cluster::sites` does the
//! I/O.
//!
//! Nothing has a single owner across sites. A changed row enters a `feed`, travels to the partner in
//! a shipment, and is merged there by a rule that gives the same result in any order (`merge`).
//! `decisions` has the rules for what operators change, `turns` copies the
//! audit trail, `trail_return` that of ended lives, and `digest` finds rows that differ despite all this.

pub mod certificates;
pub mod conflicts;
mod dates;
pub mod decisions;
pub mod digest;
pub mod feed;
pub mod joining;
pub mod leave;
pub mod merge;
pub(crate) mod outbox;
pub(crate) mod resync;
mod retire;
mod rivals;
pub mod survival;
pub mod trail_return;
mod turns;
mod wipes;

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{SiteId, TurnId};
use izar_common::tls::RevocationList;
use izar_common::wire::{Extensible, level};
use izar_tables::sums;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::{self, CrossSiteRowId, DeclaredSiteOutage, QualifiedConversationId};
pub use crate::base::names::{
    DrillFault, FailureDrill, PartnerReplicationMode, SenderReceiverSiteLives, SiteLife,
};
use crate::base::rejection::CommandRejection;
pub use crate::base::rejection::CrossSiteRejection;
use crate::conversations::head_branch_first;
use crate::partner::leaves::SiteLeavePhase;
use crate::partner::standing::RecoveryPoint;
use crate::{AuditEvent, ReplicatedState};
use feed::{CrossSiteRowBatch, CrossSiteRowBatchAck};

/// How soon a healthy partner acknowledges. One that is behind has caught up when it is this prompt again.
pub const PARTNER_ACK_TIMEOUT_MS: u64 = 2_000;

/// The commands that concern the other site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PartnerSiteCommand {
    /// Names the partner, and gives this site a life if it has none.
    Pair {
        partner: SiteId,
        life: SiteLife,
    },
    /// Restarts both directions with a new life of the partner, if `was` is still the known one.
    /// `first_met` is the first life of this site that the partner has known.
    Meet {
        was: Option<SiteLife>,
        life: SiteLife,
        first_met: Option<SiteLife>,
    },
    Merge(Box<CrossSiteRowBatch>),
    Acknowledge(CrossSiteRowBatchAck),
    /// Sends whole conversations again, because the partner lacks earlier turns.
    Resend(Vec<QualifiedConversationId>),
    /// Resends the rows of buckets whose digests differ.
    Repair(BTreeSet<sums::AntiEntropyBucket>),
    /// Gives the partner a part of this site's share of a quota.
    HandOver(names::QuotaTransferRequest),
    /// A turn got no acknowledgement in time. No turn waits until the partner has caught up.
    StopWaiting(TurnId),
    DeclareLost(SiteId),
    Drill(FailureDrill),
    /// The partner has reached this feature level.
    Level(u16),
    /// This life of the partner appeared while the accepted one had a leader.
    NoteRival(SiteLife),
    /// Accepts a life of the partner again that a later one displaced.
    TakeBack(SiteLife),
    /// A step of this site's planned stop.
    Leave(leave::SiteLeaveStep),
    /// Ends a partner for good.
    Retire(SiteId),
    /// The partner has retired this site.
    NoteRetired,
    /// This site has all that the partner had committed by this time, in Unix milliseconds.
    NoteComplete(u64),
    /// Succeeds `Meet` for the first meeting.
    Join(Extensible<joining::FirstMeeting>),
    /// An operator accepts that a site lacks something to carry on alone, or takes that back.
    AcceptLack {
        lack: String,
        accepted: bool,
    },
    /// From now on, only these lacks can keep clients away from this life of the site.
    AwaitLacks {
        life: SiteLife,
        lacks: BTreeSet<String>,
    },
    Trails(trail_return::TrailReturnCommand),
}

/// What merging with the partner needs: the versions of what operators have decided, and the latest conflicts.
#[derive(Debug, Default)]
pub(crate) struct SiteMergeState {
    /// Also kept without a partner, so that a backup from that time cannot undo later changes.
    decisions: BTreeMap<names::SettingId, decisions::VersionedSetting>,
    conflicts: Vec<Extensible<conflicts::RecentCrossSiteConflict>>,
    /// The revoked certificates of the partner, and of earlier partners.
    revocations: BTreeMap<SiteId, RevocationList>,
    survival: survival::SurvivalState,
    trails: trail_return::LifeTrailTable,
}

impl PartnerSiteCommand {
    /// The feature level that the command needs.
    pub(crate) fn level(&self) -> u16 {
        match self {
            Self::Merge(shipment) => shipment
                .rows
                .iter()
                .map(merge::SiteSharedRow::level)
                .fold(level::FEATURE_LEVEL_5, u16::max),
            Self::HandOver(request) => request.received.grant.unit.level(),
            Self::Pair { .. }
            | Self::Meet { .. }
            | Self::Acknowledge(..)
            | Self::Resend(..)
            | Self::Repair(..)
            | Self::StopWaiting(..)
            | Self::DeclareLost(..)
            | Self::Drill(..)
            | Self::Level(..)
            | Self::NoteRival(_)
            | Self::TakeBack(_)
            | Self::Leave(_)
            | Self::Retire(_)
            | Self::NoteRetired
            | Self::NoteComplete(_)
            | Self::Join(_)
            | Self::AcceptLack { .. }
            | Self::AwaitLacks { .. }
            | Self::Trails(_) => level::FEATURE_LEVEL_5,
        }
    }

    /// The size of its lists, for [`Command::estimated_bytes`](crate::command::Command::weight).
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Merge(shipment) => shipment.weight(),
            Self::Acknowledge(ack) => ack.unread.len() * 110,
            Self::Trails(command) => command.weight(),
            Self::Resend(contexts) => contexts.len() * 90,
            Self::Repair(buckets) => buckets.len() * 4,
            Self::AcceptLack { lack, .. } => lack.len(),
            Self::AwaitLacks { lacks, .. } => lacks.iter().map(|lack| lack.len() + 8).sum(),
            _ => 0,
        }
    }
}

impl ReplicatedState {
    pub(crate) fn apply_site_command(
        &mut self,
        journal: &mut ApplyJournal,
        command: &PartnerSiteCommand,
    ) -> Result<(), CommandRejection> {
        let was_catching_up = self.is_catching_up();
        let admission_before = self.site_admission();
        let result = match command {
            PartnerSiteCommand::Pair { partner, life } => {
                self.pair_with_partner(journal, partner, *life)
            }
            PartnerSiteCommand::Meet {
                was,
                life,
                first_met,
            } => self.meet_partner_life(journal, *was, *life, *first_met),
            PartnerSiteCommand::Join(meeting) => self.join_partner(journal, meeting),
            PartnerSiteCommand::NoteRival(life) => self.record_rival_life(journal, *life),
            PartnerSiteCommand::TakeBack(life) => self.reaccept_life(journal, *life),
            PartnerSiteCommand::Trails(command) => self.apply_trail_return(journal, command),
            PartnerSiteCommand::Merge(shipment) => self.merge_shipment(journal, shipment),
            PartnerSiteCommand::Acknowledge(ack) => self.apply_shipment_ack(journal, ack),
            PartnerSiteCommand::Resend(contexts) => self.resend_contexts(journal, contexts),
            PartnerSiteCommand::Repair(buckets) => self.resend_buckets(journal, buckets),
            PartnerSiteCommand::HandOver(transfer_request) => {
                self.hand_over_quota(journal, transfer_request)
            }
            PartnerSiteCommand::StopWaiting(turn) => self.stop_waiting_for_partner(journal, *turn),
            PartnerSiteCommand::DeclareLost(site) => self.declare_lost(journal, site),
            PartnerSiteCommand::Leave(step) => self.apply_leave_step(journal, step),
            PartnerSiteCommand::Retire(site) => self.retire_site(journal, site),
            PartnerSiteCommand::NoteRetired => {
                self.update_standing(journal, |notes| notes.is_own_site_retired = true);
                Ok(())
            }
            PartnerSiteCommand::NoteComplete(ms) => {
                self.update_standing(journal, |notes| {
                    notes.recovery_point.complete_ms = Some(*ms)
                });
                Ok(())
            }
            PartnerSiteCommand::Drill(drill) => self.plan_drill(journal, *drill),
            PartnerSiteCommand::AcceptLack { lack, accepted } => {
                self.accept_lack(journal, lack, *accepted);
                Ok(())
            }
            PartnerSiteCommand::AwaitLacks { life, lacks } => {
                self.await_lacks(journal, *life, lacks);
                Ok(())
            }
            PartnerSiteCommand::Level(level) => {
                if self.ledger.gaps.dropped_through.is_some() {
                    journal.queue_for_partner(CrossSiteRowId::DroppedDays);
                }
                self.revocation_row_names()
                    .for_each(|name| journal.queue_for_partner(name));
                self.share_facts
                    .names()
                    .for_each(|fact| journal.queue_for_partner(fact));
                if self.partner().is_some_and(|partner| {
                    partner.level < level::FEATURE_LEVEL_6 && *level >= level::FEATURE_LEVEL_6
                }) {
                    self.resend_cached_tokens(journal);
                }
                self.partner_mut().map(|partner| partner.level = *level)
            }
        };

        self.claim_site_share(journal);
        journal.config_changed |= self.is_catching_up() != was_catching_up;
        journal.config_changed |= self.site_admission() != admission_before;
        self.begin_warm_up(journal, was_catching_up);
        journal.output.wakes_partner_link = true;
        if let Some(partner) = self.partner() {
            journal.save(partner);
        }
        Ok(result?)
    }

    fn pair_with_partner(
        &mut self,
        journal: &mut ApplyJournal,
        site: &SiteId,
        life: SiteLife,
    ) -> Result<(), CrossSiteRejection> {
        if self.is_site_retired(site) {
            return Err(CrossSiteRejection::Retired(site.clone()));
        }
        if let Some(known) = self.partner()
            && known.site != *site
            && !known.met.is_empty()
            && !self.is_partner_lost()
        {
            return Err(CrossSiteRejection::OtherPartner(known.site.clone()));
        }
        if self.partner().is_none_or(|known| known.site != *site) {
            self.update_standing(journal, |notes| {
                notes.recovery_point = RecoveryPoint::default()
            });
        }
        self.expect_partner(site);
        let partner = self.partner_mut()?;
        if partner.own_life.is_none() {
            partner.own_life = Some(life);
            // Nobody knows how much of today's share an earlier life has spent.
            partner.share_from_ms = partner.share_from_ms.min(journal.proposed_at.ms());
            self.restart_feeds(journal)?;
        }
        Ok(())
    }

    fn meet_partner_life(
        &mut self,
        journal: &mut ApplyJournal,
        previous_life: Option<SiteLife>,
        life: SiteLife,
        first_met: Option<SiteLife>,
    ) -> Result<(), CrossSiteRejection> {
        let has_no_keys = self.config.keys.is_empty();
        let partner = self.partner_mut()?;
        if partner.met.last() != previous_life.as_ref() || partner.own_life.is_none() {
            return Err(CrossSiteRejection::OtherLife);
        }
        if partner.met.contains(&life) {
            return Err(CrossSiteRejection::Outdated);
        }

        if previous_life.is_none() {
            // A site that already serves clients must not stop because another one joins.
            partner.is_catching_up |= has_no_keys;
            if first_met.is_some() && first_met != partner.own_life {
                // This site is a fresh installation that replaces an earlier one.
                partner.share_from_ms = journal.proposed_at.ms();
            }
        }
        self.accept_life(journal, life)
    }

    fn accept_life(
        &mut self,
        journal: &mut ApplyJournal,
        life: SiteLife,
    ) -> Result<(), CrossSiteRejection> {
        self.record_displaced_life(journal);
        let partner = self.partner_mut()?;
        partner.met.push(life);
        partner.trail_acknowledged = 0;
        partner.trail_received = 0;
        let site = partner.site.clone();

        self.skip_returned_records();
        self.abandon_partner_turns(journal);
        self.audit(journal, AuditEvent::PartnerMet { site, life });
        self.restart_feeds(journal)
    }

    fn resend_contexts(
        &mut self,
        journal: &mut ApplyJournal,
        contexts: &[QualifiedConversationId],
    ) -> Result<(), CrossSiteRejection> {
        for (project, id) in contexts {
            for exchange in head_branch_first(&self.chain(project, *id)) {
                journal.queue_for_partner(CrossSiteRowId::from(exchange));
            }
            for part in self.attachments(project, id.0).flatten() {
                journal.queue_for_partner(&part);
            }
        }
        Ok(())
    }

    fn plan_drill(
        &mut self,
        journal: &mut ApplyJournal,
        drill: FailureDrill,
    ) -> Result<(), CrossSiteRejection> {
        match drill.fault {
            DrillFault::Row => self.withhold_row(journal),
            _ => self.partner_mut()?.drill = Some(drill),
        }
        self.audit(journal, AuditEvent::DrillPlanned { drill });
        Ok(())
    }

    fn declare_lost(
        &mut self,
        journal: &mut ApplyJournal,
        site: &SiteId,
    ) -> Result<(), CrossSiteRejection> {
        let partner = self.partner_mut()?;
        if partner.site != *site {
            return Err(CrossSiteRejection::OtherPartner(partner.site.clone()));
        }
        partner.is_catching_up = false;
        partner.is_behind = true;
        // This site is now the only one.
        self.set_leave_phase(journal, SiteLeavePhase::Over);
        self.update_standing(journal, |notes| notes.is_own_site_retired = false);
        let planned = self
            .ongoing_partner_loss()
            .filter(|loss| self.is_planned_outage(loss));
        if let Some(loss) = planned.cloned() {
            self.update_standing(journal, |notes| {
                notes.declared_outage_ms = Some(loss.from_ms)
            });
            self.audit_loss(journal, &loss);
        }
        if !self.is_partner_lost() || self.has_partner_share_lapsed() {
            let loss = DeclaredSiteOutage {
                site: site.clone(),
                from_ms: self.next_outage_start(journal.proposed_at.ms()),
                until_ms: None,
            };
            journal.queue_for_partner(&loss);
            self.merge_loss(journal, &loss);
            self.abandon_partner_turns(journal);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
