//! Tells a token quota that is used up from one that is only reserved, so that a request knows whether to wait.
//!
//! It only reads. `quota` decides whether a turn opens, and nothing here changes that.

use izar_common::wire::computed_tokens::TURN_ACTIVE_AFTER_LAST_JOB_PERIOD;

use super::TurnRecord;
use super::quota::QuotaExceeded;
use super::usage::CalendarDay;
use crate::ReplicatedState;
use crate::base::names::{QuotaAccountId, QuotaUnit};

/// How long the leader may need to release a lost turn's tokens. A turn that has computed them all keeps them.
const MAX_RELEASE_DELAY_MS: u64 = 3 * TURN_ACTIVE_AFTER_LAST_JOB_PERIOD.as_millis() as u64;

/// A quota has enough unused tokens for a turn, but they are reserved, or belong to the other site's share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenShortage {
    pub account: QuotaAccountId,
    /// How many tokens the turn lacks; `u64::MAX` if that is unknown.
    pub missing: u64,
    /// A turn of this site may still return a part of its reservation.
    pub is_held_here: bool,
    /// None of this site may, but one of the other site.
    pub is_held_by_partner: bool,
}

impl ReplicatedState {
    /// The shortage behind a rejection; `None` if the tokens are really used, or another quota is exceeded.
    pub fn token_shortage(
        &self,
        exceeded: &QuotaExceeded,
        day: CalendarDay,
        now_ms: u64,
    ) -> Option<TokenShortage> {
        let (account, unit, missing) = match exceeded {
            QuotaExceeded::Reserved { account } => (account, QuotaUnit::Tokens, None),
            QuotaExceeded::Tokens {
                account,
                left,
                needed,
            }
            | QuotaExceeded::MonthlyTokens {
                account,
                left,
                needed,
            } => {
                let unit = exceeded.exhausted_unit()?;
                if *needed > self.quota_balance(account, unit, day)?.unused_tokens() {
                    return None;
                }
                (account, unit, Some(needed.saturating_sub(*left)))
            }
            QuotaExceeded::Share(request) if request.received.grant.unit.counts_tokens() => {
                let grant = &request.received.grant;
                // 0 asks for the whole share back.
                let missing = Some(request.missing).filter(|missing| *missing > 0);
                (&grant.account, grant.unit, missing)
            }
            _ => return None,
        };

        let is_charged = |turn: &TurnRecord| {
            let opening = &turn.opening;
            unit.period_of(opening.admission_terms.day) == unit.period_of(day)
                && match account {
                    QuotaAccountId::Key(key) => opening.key == *key,
                    QuotaAccountId::Project(project, tenant) => {
                        opening.project == *project && opening.tenant == *tenant
                    }
                    QuotaAccountId::Tenant(tenant) => opening.tenant == *tenant,
                }
        };
        let awaits_release = |turn: &TurnRecord| {
            let closed = turn.closed.as_ref();
            closed.is_some_and(|(at, _)| now_ms < at.ms() + MAX_RELEASE_DELAY_MS)
        };
        let mut lost_turns = self.unsettled_turns();
        let is_held_here = self.meters.running_turns(account) > 0
            || lost_turns.any(|(_, turn)| is_charged(turn) && awaits_release(turn));
        // Open turns are among the newest.
        let mut partner_turns = self.partner_turns().rev();
        let is_held_by_partner =
            !is_held_here && partner_turns.any(|turn| turn.closed.is_none() && is_charged(turn));
        Some(TokenShortage {
            account: account.clone(),
            missing: missing.unwrap_or(u64::MAX),
            is_held_here,
            is_held_by_partner,
        })
    }
}

impl QuotaExceeded {
    /// The unit of the quota, if it has too little left at both sites together.
    pub fn exhausted_unit(&self) -> Option<QuotaUnit> {
        match self {
            Self::Calls { .. } => Some(QuotaUnit::Calls),
            Self::Tokens { .. } => Some(QuotaUnit::Tokens),
            Self::MonthlyTokens { .. } => Some(QuotaUnit::MonthlyTokens),
            Self::Reserved { .. }
            | Self::Rate { .. }
            | Self::Concurrent { .. }
            | Self::Share(_) => None,
        }
    }
}
