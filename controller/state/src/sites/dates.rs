//! Converts the deadlines of conversations between two sites whose dates differ.
//!
//! A shipment says what time it was for its sender. If the receiver's date is far from that, it keeps each
//! conversation for the time that was left, so one site's wrong date changes no retention at the other.

use izar_common::wire::level;

use super::feed::Shipment;
use super::merge::SharedRow;
use crate::State;
use crate::ageing::TOLERANCE_MS;
use crate::base::journal::Step;
use crate::conversations::Exchange;

impl State {
    /// Puts the deadlines of a shipment into Unix milliseconds, and says what they count from.
    pub fn date_shipment(&self, shipment: &mut Shipment, clock_ms: u64) {
        let Some(date) = &self.ageing.date else {
            return;
        };
        let now_ms = date.calendar(date.now_ms(clock_ms));
        let mut announced = None;
        for mut row in std::mem::take(&mut shipment.rows) {
            if let SharedRow::Exchange(exchange, _) = &mut row {
                let provisional = self.provisional_ms(&exchange.project, exchange.link.context.0);
                let deadline_ms = exchange.expires_ms.max(provisional.unwrap_or(0));
                exchange.expires_ms = date.calendar(deadline_ms);

                // After a stop or a restore, older conversations have less time left than it seems.
                let from_ms = (date.accepts(clock_ms) || provisional.is_some()).then_some(now_ms);
                if self.usable_level() < level::THIRD {
                    exchange.expires_ms += from_ms.map_or(0, |ms| clock_ms.saturating_sub(ms));
                } else if from_ms != announced {
                    announced = from_ms;
                    shipment.rows.push(SharedRow::Date(from_ms));
                }
            }
            shipment.rows.push(row);
        }
    }

    /// Gives a received exchange its deadline at this site. Also returns whether that has passed.
    pub(super) fn redate(
        &mut self,
        step: &mut Step,
        theirs: &Exchange,
        from_ms: Option<u64>,
    ) -> (Exchange, bool) {
        let mut ours = theirs.clone();
        let Some(date) = &self.ageing.date else {
            return (ours, theirs.expires_ms <= step.at.ms());
        };
        let now_ms = date.now_ms(step.at.ms());
        ours.expires_ms = match from_ms {
            Some(from_ms) if date.skewed(from_ms).abs_diff(now_ms) > TOLERANCE_MS => {
                let sum = theirs.expires_ms.saturating_add(self.ageing.stamp_ms(step));
                sum.saturating_sub(from_ms)
            }
            _ => date.skewed(theirs.expires_ms),
        };
        if from_ms.is_some() {
            self.note_deadline(step, &ours.project, ours.link.context.0, ours.expires_ms);
        }
        let has_expired = ours.expires_ms <= now_ms;
        (ours, has_expired)
    }
}
