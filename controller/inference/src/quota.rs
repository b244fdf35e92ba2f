//! Counts requests that have no turn, uses up nonces, and shows clients their quotas and usage.
//! `state/turns/quota` enforces them.

use izar_common::chat::PriorityClass;
use izar_consensus::raft::RaftHandle;
use izar_state::calendar::{self, ZonedDay, ZonedDayCache};
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::reports::{self, UsageReport, UsageReportRange};
use izar_state::turns::balances::{QuotaBalance, QuotaUnit};
use izar_state::turns::quota::QuotaExceeded;
use izar_state::turns::usage::{CalendarDay, QuotaAccountId, UsageCounts};

use crate::auth::ApiCaller;
use crate::error::Error;
use crate::permits::KeyedSemaphore;

/// Counts requests, and reports what callers have used.
pub struct QuotaAccounting {
    pub(crate) raft: RaftHandle,
    pub(crate) calendar: ZonedDayCache,
    /// The requests that wait for reserved tokens. The first of each queue has its only permit.
    pub(crate) queues: KeyedSemaphore<(QuotaAccountId, PriorityClass)>,
}

impl QuotaAccounting {
    /// The caller's current day.
    pub fn today(&self, caller: &ApiCaller) -> ZonedDay {
        let now_ms = self.raft.clock().now().ms();
        self.calendar.today(&caller.time_zone, now_ms)
    }

    /// The seconds until the quotas of a unit reset.
    pub fn seconds_until_reset(&self, today: &ZonedDay, unit: QuotaUnit) -> u32 {
        let now_ms = self.raft.clock().now().ms();
        today.reset_ms(unit).saturating_sub(now_ms).div_ceil(1000) as u32
    }

    /// The error for a rejected request. It is made here, because only this handle knows when the caller's quotas reset.
    pub(crate) fn rejection_error(&self, caller: &ApiCaller, rejection: CommandRejection) -> Error {
        let CommandRejection::Quota(exceeded) = &rejection else {
            return rejection.into();
        };
        let Some(unit) = exceeded.exhausted_unit() else {
            return rejection.into();
        };
        let day = self.today(caller).day;
        let now_ms = self.raft.clock().now().ms();
        let state = self.raft.state();
        match state.read(|state| state.token_shortage(exceeded, day, now_ms)) {
            Some(shortage) if shortage.is_held_here || shortage.is_held_by_partner => {
                let account = shortage.account;
                CommandRejection::Quota(QuotaExceeded::Reserved { account }).into()
            }
            _ => self.exhausted_error(caller, unit, exceeded.to_string()),
        }
    }

    /// The error for a request that cannot succeed until a quota of this unit resets.
    pub(crate) fn exhausted_error(
        &self,
        caller: &ApiCaller,
        unit: QuotaUnit,
        reason: String,
    ) -> Error {
        let today = self.today(caller);
        Error::QuotaExhausted {
            reason,
            resets_at: calendar::format_zoned_time(&caller.time_zone, today.reset_ms(unit)),
            retry_after_s: self.seconds_until_reset(&today, unit),
        }
    }

    /// The usage of the caller's project on the days that it asks for.
    pub fn usage_report(
        &self,
        caller: &ApiCaller,
        period: UsageReportRange,
    ) -> Result<UsageReport, Error> {
        let now_ms = self.raft.clock().now().ms();
        let report =
            || reports::usage_report(self.raft.state(), Some(&caller.project.id), &period, now_ms);
        let report = tokio::task::block_in_place(report)
            .map_err(|error| Error::invalid(error.parameter, error.to_string()))?;
        let day = |text: &Option<String>| text.as_deref().and_then(calendar::parse_day);
        match (day(&period.from), day(&period.to)) {
            (Some(from), Some(to)) if to < from => {
                Err(Error::invalid("to", "`to` is before `from`"))
            }
            _ => Ok(report),
        }
    }

    /// What the caller's key and its project have used on a day.
    pub fn usage_on_day(&self, caller: &ApiCaller, day: CalendarDay) -> [UsageCounts; 2] {
        let accounts =
            QuotaAccountId::key_and_project(&caller.key.id, &caller.project.id, &caller.tenant);
        self.raft
            .state()
            .read(|state| accounts.map(|account| state.account_usage(&account, day)))
    }

    /// The caller's quotas on a day, the monthly ones first.
    pub fn balances(&self, caller: &ApiCaller, day: CalendarDay) -> Vec<QuotaBalance> {
        let state = self.raft.state();
        state.read(|state| state.quota_balances(&caller.key.id, day))
    }

    /// The monthly budgets of the caller's project and of its tenant.
    pub fn budgets(&self, caller: &ApiCaller, day: CalendarDay) -> [Option<QuotaBalance>; 2] {
        let accounts = QuotaAccountId::project_and_tenant(&caller.project.id, &caller.tenant);
        self.raft.state().read(|state| {
            accounts.map(|account| state.quota_balance(&account, QuotaUnit::MonthlyTokens, day))
        })
    }

    /// The tokens that the caller may still use today, whatever is reserved; `None` without such a quota.
    pub fn tokens_left(&self, caller: &ApiCaller) -> Option<u64> {
        let day = self.today(caller).day;
        let state = self.raft.state();
        let tightest = state.read(|state| state.tightest_token_quota(&caller.key.id, day))?;
        Some(tightest.unused_tokens())
    }

    /// Counts a request that opens no turn against rate limits, and uses up its nonce. After a signed
    /// request, this controller has applied everything that was acknowledged before it.
    pub async fn count_request(&self, caller: &mut ApiCaller) -> Result<(), Error> {
        let has_rate_limit = caller
            .policies()
            .iter()
            .any(|policy| policy.requests_per_second.is_some());
        if caller.nonce.is_none() && !has_rate_limit {
            return Ok(());
        }
        let raft = &self.raft;
        let now = raft.clock().now();
        let request = izar_state::turns::quota::TurnlessRateLimitCharge {
            key: caller.key.id.clone(),
            nonce: caller.nonce.take(),
            rate_ms: raft.clock().rate_time_ms(),
        };
        raft.state()
            .read(|state| state.check_request(&request, now))?;
        match raft.propose(Command::CountRequest(request)).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }
}
