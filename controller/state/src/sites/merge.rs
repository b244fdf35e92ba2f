//! Merges a shipment from the partner. Each kind of row is a CRDT: its rule is commutative, associative and idempotent.
//! Limits never apply here: they bind only the site that creates something.
//!
//! To share a new kind of row, add it to [`CrossSiteRowId`] and [`SiteSharedRow`]; the compiler finds the other places,
//! except for `shared_row_names`.

use std::ops::Bound;

use izar_common::wire::peer::raw_bytes;
use izar_common::wire::{self, Extensible, level};
use izar_tables::EncodedTableKey;
use serde::{Deserialize, Serialize};

use super::certificates::SiteRevocations;
use super::decisions::VersionedSetting;
use super::feed::CrossSiteRowBatch;
use crate::ReplicatedState;
use crate::audit::AuditTextEncryptionKey;
use crate::base::journal::ApplyJournal;
use crate::base::names::{
    CalendarDay, CrossSiteQuotaTransfer, CrossSiteRowId, DeclaredSiteOutage, QuotaShareFact,
    RequestNonce,
};
use crate::base::rejection::CrossSiteRejection;
use crate::base::text::SealedTextId;
use crate::conversations::{ConversationExchange, head_branch_first};
use crate::erasures::ErasureRecord;
use crate::items::ProjectItemPart;
use crate::partner::bugs::PlantedSiteBug;
use crate::partner::joining::JoiningMark;
use crate::partner::leaves::SiteLeave;
use crate::turns::usage::DailyUsageTally;
use crate::turns::usage::archive::MonthlyUsageSheet;
use crate::turns::usage::cached::CachedTokenSheet;

/// An upper bound for the names and numbers in any row of a fixed size.
const MAX_FIXED_ROW_BYTES: usize = 320;
/// An upper bound for one day of a usage sheet.
const MAX_USAGE_SHEET_BYTES_PER_DAY: usize = 50;
/// An upper bound for the revocation of one node's certificates.
const MAX_REVOCATION_BYTES: usize = 120;

/// A row on its way to the partner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SiteSharedRow {
    Decision(Box<VersionedSetting>),
    Erasure(ErasureRecord),
    Rights(CrossSiteQuotaTransfer),
    Loss(DeclaredSiteOutage),
    Tally(DailyUsageTally),
    Nonce(RequestNonce),
    /// With its sealed text, which is empty if the sender cannot read it.
    Exchange(ConversationExchange, #[serde(with = "raw_bytes")] Vec<u8>),
    /// With its sealed text, like an exchange.
    Part(ProjectItemPart, #[serde(with = "raw_bytes")] Vec<u8>),
    /// The sender's time, from which the deadlines of the following exchanges count (`dates`).
    Date(Option<u64>),
    Sheet(MonthlyUsageSheet),
    /// The last day whose usage may have been dropped.
    DroppedDays(CalendarDay),
    Leave(Extensible<SiteLeave>),
    Revocations(Extensible<SiteRevocations>),
    ShareFact(QuotaShareFact),
    CachedTokens(Extensible<CachedTokenSheet>),
}

/// The content of a row that an erasure must also remove from the Raft log.
pub(crate) enum ErasableContent<'a> {
    Text(&'a [u8]),
    Key(&'a AuditTextEncryptionKey),
}

impl SiteSharedRow {
    pub(crate) fn erasable_content(&self) -> Option<ErasableContent<'_>> {
        match self {
            Self::Exchange(_, sealed) | Self::Part(_, sealed) => {
                Some(ErasableContent::Text(sealed))
            }
            Self::Decision(decision) => decision.text_key().map(ErasableContent::Key),
            Self::Erasure(_)
            | Self::Rights(_)
            | Self::Loss(_)
            | Self::Tally(_)
            | Self::Nonce(_)
            | Self::Date(_)
            | Self::Sheet(_)
            | Self::Leave(_)
            | Self::CachedTokens(_)
            | Self::ShareFact(_)
            | Self::DroppedDays(_)
            | Self::Revocations(_) => None,
        }
    }

    /// The feature level that a site must have before it merges this row.
    pub fn level(&self) -> u16 {
        match self {
            Self::Decision(decision) => decision.level(),
            Self::Erasure(erasure) => erasure.level(),
            Self::Part(part, _) => part.item.kind.level(),
            Self::Rights(rights) => rights.grant.unit.level(),
            Self::CachedTokens(_) => level::FEATURE_LEVEL_6,
            Self::Loss(_)
            | Self::Tally(_)
            | Self::Nonce(_)
            | Self::Exchange(..)
            | Self::Date(_)
            | Self::Sheet(_)
            | Self::DroppedDays(_)
            | Self::Leave(_)
            | Self::Revocations(_)
            | Self::ShareFact(_) => level::FEATURE_LEVEL_5,
        }
    }

    /// An upper bound of its size in bytes, including its text.
    pub fn weight(&self) -> usize {
        match self {
            Self::Decision(decision) => wire::to_bytes(&**decision).len(),
            Self::Exchange(exchange, sealed) => {
                MAX_FIXED_ROW_BYTES + sealed.len().max(exchange.bytes as usize)
            }
            Self::Part(part, _) => 3 * MAX_FIXED_ROW_BYTES + part.bytes as usize,
            Self::Sheet(sheet) => {
                MAX_FIXED_ROW_BYTES + sheet.days.len() * MAX_USAGE_SHEET_BYTES_PER_DAY
            }
            Self::CachedTokens(sheet) => {
                2 * MAX_FIXED_ROW_BYTES + sheet.days.len() * MAX_USAGE_SHEET_BYTES_PER_DAY
            }
            Self::Revocations(list) => {
                MAX_FIXED_ROW_BYTES + list.revocations.len() * MAX_REVOCATION_BYTES
            }
            _ => MAX_FIXED_ROW_BYTES,
        }
    }
}

impl ReplicatedState {
    /// Every shared row. An exchange follows its parent.
    pub fn shared_row_names(&self) -> impl Iterator<Item = CrossSiteRowId> {
        let exchanges = self.chains(Bound::Unbounded).flat_map(|chain| {
            head_branch_first(&chain)
                .map(CrossSiteRowId::from)
                .collect::<Vec<_>>()
        });
        let sheets = self
            .bulk
            .rows(EncodedTableKey::row::<MonthlyUsageSheet>().prefix_range());
        self.row_names_without_exchanges()
            .chain(exchanges)
            .chain(sheets.map(|sheet: MonthlyUsageSheet| CrossSiteRowId::Sheet(sheet.name)))
            .chain(self.cached_token_row_names())
    }

    pub(super) fn row_names_without_exchanges(&self) -> impl Iterator<Item = CrossSiteRowId> {
        self.resident_row_names_with(self.erasures()).chain(
            self.exported_parts()
                .map(|part| CrossSiteRowId::from(&part)),
        )
    }

    /// The shared rows that are in memory.
    pub(super) fn resident_row_names(&self) -> impl Iterator<Item = CrossSiteRowId> {
        self.resident_row_names_with(std::iter::empty())
    }

    /// The shared rows in memory, with `erasures` after the decisions.
    fn resident_row_names_with(
        &self,
        erasures: impl Iterator<Item = ErasureRecord>,
    ) -> impl Iterator<Item = CrossSiteRowId> {
        let decisions = self
            .sites
            .decisions
            .keys()
            .cloned()
            .map(CrossSiteRowId::Decision);
        // First, so that a rebuilt site refuses a stolen certificate before it has anything to give away.
        self.revocation_row_names()
            .chain(decisions)
            .chain(erasures.map(|erasure| CrossSiteRowId::from(&erasure)))
            .chain(
                self.quota_grants
                    .all()
                    .keys()
                    .cloned()
                    .map(CrossSiteRowId::Rights),
            )
            .chain(self.leaves.keys().cloned().map(CrossSiteRowId::Leave))
            .chain(self.share_facts.names())
            .chain(self.losses().map(CrossSiteRowId::from))
            .chain(
                self.tallies(CalendarDay(0)..=CalendarDay(u32::MAX))
                    .map(CrossSiteRowId::from),
            )
            .chain(self.nonces.iter().map(CrossSiteRowId::Nonce))
            .chain(
                self.ledger
                    .gaps
                    .dropped_through
                    .map(|_| CrossSiteRowId::DroppedDays),
            )
    }

    /// The current value of a shared row, without its text.
    pub fn shared_row(&self, name: &CrossSiteRowId) -> Option<SiteSharedRow> {
        Some(match name {
            CrossSiteRowId::Decision(setting_id) => {
                if self.joining.has(&JoiningMark::Withheld(setting_id.clone())) {
                    return None;
                }
                SiteSharedRow::Decision(self.sites.decisions.get(setting_id)?.clone().into())
            }
            CrossSiteRowId::Erasure(name) => SiteSharedRow::Erasure(self.erasure(name)?),
            CrossSiteRowId::Rights(grant) => {
                SiteSharedRow::Rights(self.quota_grants.all().get(grant)?.clone())
            }
            CrossSiteRowId::Loss(site, from_ms) => {
                SiteSharedRow::Loss(self.losses.get(site, *from_ms)?.clone())
            }
            CrossSiteRowId::Leave(site) => {
                SiteSharedRow::Leave(Extensible(self.leaves.get(site)?.clone()))
            }
            // It is sent again when the partner's level rises.
            CrossSiteRowId::ShareFact(_) if !self.partner_reads_share_facts() => return None,
            CrossSiteRowId::ShareFact(fact) => SiteSharedRow::ShareFact(fact.clone()),
            CrossSiteRowId::Tally(day, line) => {
                SiteSharedRow::Tally(self.ledger.get(*day, line)?.clone())
            }
            CrossSiteRowId::Sheet(name) => SiteSharedRow::Sheet(self.usage_sheet(name)?),
            // It is sent again when the partner's level rises.
            CrossSiteRowId::CachedTokens(_) if self.partner()?.level < level::FEATURE_LEVEL_6 => {
                return None;
            }
            CrossSiteRowId::CachedTokens(name) => {
                SiteSharedRow::CachedTokens(Extensible(self.cached_token_sheet(name)?))
            }
            // It is sent again when the partner's level rises.
            CrossSiteRowId::DroppedDays if self.shared_feature_level() < level::FEATURE_LEVEL_3 => {
                return None;
            }
            CrossSiteRowId::DroppedDays => {
                SiteSharedRow::DroppedDays(self.usage_dropped_through()?)
            }
            CrossSiteRowId::Revocations(site) => {
                SiteSharedRow::Revocations(self.shared_revocations(site)?)
            }
            CrossSiteRowId::Nonce(nonce) => SiteSharedRow::Nonce(*nonce),
            CrossSiteRowId::Part(project, id, index) => {
                let part = self.part(project, *id, *index)?;
                if self.is_hidden(&part.item) {
                    return None;
                }
                SiteSharedRow::Part(ProjectItemPart { at_ms: 0, ..part }, Vec::new())
            }
            CrossSiteRowId::Exchange(project, id, turn)
            | CrossSiteRowId::Text(project, id, turn) => {
                let chain = self.visible_chain(self.chain(project, *id))?;
                let exchange = ConversationExchange {
                    // An old turn lives as long as its conversation.
                    expires_ms: chain.last()?.expires_ms,
                    place: 0,
                    ..chain
                        .iter()
                        .rfind(|exchange| exchange.turn == *turn)?
                        .clone()
                };
                SiteSharedRow::Exchange(exchange, Vec::new())
            }
        })
    }

    pub(super) fn merge_shipment(
        &mut self,
        journal: &mut ApplyJournal,
        shipment: &CrossSiteRowBatch,
    ) -> Result<(), CrossSiteRejection> {
        let partner = self.partner_for_lives(shipment.lives.reversed())?;
        let received = partner.feed(shipment.feed).received;
        let resumes = received == 0 && partner.is_reaccepted();
        if shipment.after > received && !resumes {
            return Err(CrossSiteRejection::Outdated);
        }
        if !shipment.rows.is_empty() || !shipment.trail.is_empty() {
            let now_ms = journal.proposed_at.ms();
            self.update_standing(journal, |notes| {
                notes.recovery_point.last_data_ms = Some(now_ms)
            });
        }
        let shipment = self.apply_wipes_and_filter(journal, shipment);
        if shipment.through > received {
            self.merge_rows(journal, &shipment.rows)?;
        } else {
            // A repeated shipment can have texts that the first one lacked.
            let mut from_ms = None;
            for row in &shipment.rows {
                match row {
                    SiteSharedRow::Date(ms) => {
                        from_ms = *ms;
                        continue;
                    }
                    SiteSharedRow::Exchange(exchange, sealed) => {
                        self.merge_exchange(journal, exchange, sealed, from_ms)
                    }
                    SiteSharedRow::Part(part, sealed) => self.merge_part(journal, part, sealed),
                    _ => continue,
                };
            }
        }
        self.copy_partner_trail(journal, shipment.lives.from, &shipment.trail)?;

        let partner = self.partner_mut()?;
        let progress = &mut partner.feeds[shipment.feed as usize];
        progress.received = received.max(shipment.through);
        progress.has_reached_head |= shipment.reaches_head;
        if partner
            .feeds
            .iter()
            .all(|progress| progress.has_reached_head)
        {
            partner.is_catching_up = false;
        }
        self.end_yielding(journal);
        Ok(())
    }

    /// Merges all rows that it can, even if it fails.
    fn merge_rows(
        &mut self,
        journal: &mut ApplyJournal,
        rows: &[SiteSharedRow],
    ) -> Result<(), CrossSiteRejection> {
        let contradictions = self.contradictions_before(rows);
        let mut incomplete = Vec::new();
        let mut from_ms = None;
        for row in rows {
            match row {
                SiteSharedRow::Date(ms) => from_ms = *ms,
                SiteSharedRow::Decision(decision) => self.merge_decision(journal, decision),
                SiteSharedRow::Erasure(erasure) => self.merge_erasure(journal, erasure),
                SiteSharedRow::Rights(rights) => self.merge_rights(journal, rights),
                SiteSharedRow::Loss(loss) => self.merge_loss(journal, loss),
                SiteSharedRow::Leave(leave) => self.merge_leave(journal, leave),
                SiteSharedRow::ShareFact(fact) => self.merge_share_fact(journal, fact),
                SiteSharedRow::Tally(tally) => self.merge_tally(journal, tally),
                SiteSharedRow::Sheet(sheet) => self.merge_sheet(journal, sheet),
                SiteSharedRow::CachedTokens(sheet) => self.merge_cached_tokens(journal, sheet),
                SiteSharedRow::DroppedDays(day) => self.record_dropped_through(journal, *day),
                SiteSharedRow::Revocations(list) => self.merge_revocations(journal, list),
                SiteSharedRow::Nonce(nonce) => self.nonces.merge(journal, *nonce),
                SiteSharedRow::Part(part, sealed) => {
                    self.merge_part(journal, part, sealed);
                }
                SiteSharedRow::Exchange(exchange, sealed) => {
                    if !self.merge_exchange(journal, exchange, sealed, from_ms)
                        && !PlantedSiteBug::OrphanDropped.is_planted()
                    {
                        incomplete.push(exchange.qualified_context_id());
                    }
                }
            }
        }
        if let Some(known) = contradictions {
            self.resolve_contradictions(journal, &known);
        }
        incomplete.sort_unstable();
        incomplete.dedup();
        if incomplete.is_empty() {
            Ok(())
        } else {
            Err(CrossSiteRejection::MissingTurns(incomplete))
        }
    }

    /// Exchanges never change, so merging is a union. Returns false if the parent is missing: the
    /// conversation expired here during a partition, and was continued at the partner.
    fn merge_exchange(
        &mut self,
        journal: &mut ApplyJournal,
        exchange: &ConversationExchange,
        sealed: &[u8],
        from_ms: Option<u64>,
    ) -> bool {
        let localized = self.localize_deadline(journal, exchange, from_ms);
        let exchange = &localized.exchange;
        let is_erased =
            self.is_exchange_erased(exchange) && !PlantedSiteBug::ErasedTurnAccepted.is_planted();

        self.sweep_before_append(journal, exchange);
        let chain = self.chain(&exchange.project, exchange.link.context);
        if is_erased || (chain.is_empty() && localized.has_expired) {
            return true;
        }
        let has_turn = |turn| chain.iter().rev().any(|known| known.turn == turn);
        let is_new = !has_turn(exchange.turn);
        if is_new && !exchange.link.parent.is_none_or(has_turn) {
            return false;
        }

        // A known exchange may lack its text: it came without one, or from a backup.
        if !sealed.is_empty() {
            journal.put_text(
                &exchange.tenant,
                SealedTextId::exchange(exchange.turn),
                sealed,
            );
        } else {
            journal.expect_text(&exchange.tenant, SealedTextId::exchange(exchange.turn));
        }
        if is_new {
            self.remove_background_request(journal, (exchange.project.clone(), exchange.turn));
            self.add_partner_exchange(journal, &chain, exchange.clone());
            self.claim_attachments(&exchange.project, exchange.turn);
        } else {
            self.extend_context_expiry(journal, &chain, exchange.expires_ms);
        }
        true
    }
}
