//! Converts the deadlines of conversations between two sites whose dates differ.
//!
//! A shipment says what time it was for its sender. If the receiver's date is far from that, it keeps each
//! conversation for the time that was left, so one site's wrong date changes no retention at the other.

use izar_common::wire::level;

use super::feed::CrossSiteRowBatch;
use super::merge::SiteSharedRow;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::conversations::ConversationExchange;
use crate::site_date::CLOCK_TOLERANCE_MS;

/// A received exchange with its deadline at this site.
pub(super) struct PartnerExchangeWithLocalExpiry {
    pub exchange: ConversationExchange,
    pub has_expired: bool,
}

impl ReplicatedState {
    /// Puts the deadlines of a shipment into Unix milliseconds, and says what they count from.
    pub fn convert_shipment_deadlines(&self, shipment: &mut CrossSiteRowBatch, clock_ms: u64) {
        let Some(date) = &self.site_date.date else {
            return;
        };
        let now_ms = date.to_unix_ms(date.now_ms(clock_ms));
        let mut announced_from_ms = None;
        for mut row in std::mem::take(&mut shipment.rows) {
            if let SiteSharedRow::Exchange(exchange, _) = &mut row {
                let provisional =
                    self.provisional_deadline_ms(&exchange.project, exchange.link.context.0);
                let deadline_ms = exchange.expires_ms.max(provisional.unwrap_or(0));
                exchange.expires_ms = date.to_unix_ms(deadline_ms);

                // After a stop or a restore, older conversations have less time left than it seems.
                let from_ms =
                    (date.agrees_with_clock(clock_ms) || provisional.is_some()).then_some(now_ms);
                if self.shared_feature_level() < level::FEATURE_LEVEL_3 {
                    exchange.expires_ms += from_ms.map_or(0, |ms| clock_ms.saturating_sub(ms));
                } else if from_ms != announced_from_ms {
                    announced_from_ms = from_ms;
                    shipment.rows.push(SiteSharedRow::Date(from_ms));
                }
            }
            shipment.rows.push(row);
        }
    }

    /// Gives a received exchange its deadline at this site.
    pub(super) fn localize_deadline(
        &mut self,
        journal: &mut ApplyJournal,
        theirs: &ConversationExchange,
        from_ms: Option<u64>,
    ) -> PartnerExchangeWithLocalExpiry {
        let mut ours = theirs.clone();
        let Some(date) = &self.site_date.date else {
            return PartnerExchangeWithLocalExpiry {
                exchange: ours,
                has_expired: theirs.expires_ms <= journal.proposed_at.ms(),
            };
        };
        let now_ms = date.now_ms(journal.proposed_at.ms());
        ours.expires_ms = match from_ms {
            Some(from_ms) if date.to_date_ms(from_ms).abs_diff(now_ms) > CLOCK_TOLERANCE_MS => {
                let sum = theirs
                    .expires_ms
                    .saturating_add(self.site_date.deadline_base_ms(journal));
                sum.saturating_sub(from_ms)
            }
            _ => date.to_date_ms(theirs.expires_ms),
        };
        if from_ms.is_some() {
            self.record_provisional_deadline(
                journal,
                &ours.project,
                ours.link.context.0,
                ours.expires_ms,
            );
        }
        let has_expired = ours.expires_ms <= now_ms;
        PartnerExchangeWithLocalExpiry {
            exchange: ours,
            has_expired,
        }
    }
}
