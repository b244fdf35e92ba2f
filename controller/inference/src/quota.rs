//! Counts requests that have no turn, uses up nonces, and shows clients their quotas and usage.
//! `state/turns/quota` enforces them.

use izar_common::chat::PriorityClass;
use izar_consensus::raft::RaftHandle;
use izar_state::calendar::{ZonedDay, ZonedDayCache};
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::reports::{self, UsageReport, UsageReportRange};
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
    /// The caller's current day, and the seconds until it ends.
    pub fn today(&self, caller: &ApiCaller) -> (ZonedDay, u32) {
        let now_ms = self.raft.clock().now().ms();
        let today = self.calendar.today(&caller.time_zone, now_ms);
        let left_s = today.span_ms.end.saturating_sub(now_ms).div_ceil(1000);
        (today, left_s as u32)
    }

    /// The error for a rejected request. It is made here, because only this handle knows when the caller's day ends.
    pub(crate) fn rejection_error(&self, caller: &ApiCaller, rejection: CommandRejection) -> Error {
        let CommandRejection::Quota(
            daily @ (QuotaExceeded::Calls { .. } | QuotaExceeded::Tokens { .. }),
        ) = rejection
        else {
            return rejection.into();
        };
        let (today, retry_after_s) = self.today(caller);
        let now_ms = self.raft.clock().now().ms();
        let state = self.raft.state();
        match state.read(|state| state.token_shortage(&daily, today.day, now_ms)) {
            Some(shortage) if shortage.is_held_here || shortage.is_held_by_partner => {
                let account = shortage.account;
                CommandRejection::Quota(QuotaExceeded::Reserved { account }).into()
            }
            _ => Error::QuotaExhausted {
                reason: daily.to_string(),
                retry_after_s,
            },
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
        tokio::task::block_in_place(report)
            .map_err(|error| Error::invalid(error.0, error.to_string()))
    }

    /// What the caller's key and its project have used on a day.
    pub fn usage_on_day(&self, caller: &ApiCaller, day: CalendarDay) -> [UsageCounts; 2] {
        let accounts =
            QuotaAccountId::key_and_project(&caller.key.id, &caller.project.id, &caller.tenant);
        self.raft
            .state()
            .read(|state| accounts.map(|account| state.account_usage(&account, day)))
    }

    /// The tokens that the caller has not used today, whatever is reserved; `None` without such a quota.
    pub fn tokens_left(&self, caller: &ApiCaller) -> Option<u64> {
        let (today, _) = self.today(caller);
        self.raft
            .state()
            .read(|state| state.unused_tokens(&caller.key.id, today.day))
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
