//! Limits an answer to the unused tokens of a quota, if the client has set no limit.
//!
//! Such a request would reserve the rest of the context, which a small quota never has. Reservations never lower the
//! limit: `answer::quota_wait` waits for them, and then asks again, because they may have been used meanwhile.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use izar_common::chat::TokenUsage;
use izar_state::turns::balances::QuotaUnit;

use super::{AdmittedRequest, NewOrExistingTurn};
use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::input::GenerationOptions;
use crate::omissions::OmittedRequestFields;

/// The `max_tokens` of an answer that a quota may shorten. Its clones show what the turn's task has decided.
#[derive(Debug, Clone)]
pub struct QuotaLimit {
    /// The limit without a quota.
    full: u32,
    current: Arc<AtomicU32>,
}

/// The tokens that a request would reserve from a quota.
pub struct QuotaTokenDemand {
    pub prompt_tokens: u64,
    pub choice_count: u32,
    pub min_tokens: u32,
    pub max_tokens: u32,
}

impl QuotaLimit {
    /// `None` if the client has set a limit, or has no token quota.
    pub(crate) fn for_new_turn(
        caller: &ApiCaller,
        options: &GenerationOptions,
        max_tokens: u32,
    ) -> Option<Self> {
        (options.max_tokens.is_none() && caller.has_token_quota())
            .then(|| Self::new(max_tokens, max_tokens))
    }

    /// Like [`Self::for_new_turn`]. A repeated or resumed turn keeps the limit in its record.
    pub(crate) async fn for_turn(
        inference: &InferenceService,
        caller: &ApiCaller,
        turn_kind: &NewOrExistingTurn,
        options: &GenerationOptions,
        demand: QuotaTokenDemand,
    ) -> Option<Self> {
        let full = demand.max_tokens;
        let existing_turn = turn_kind.existing_turn();
        let Some(id) = existing_turn.filter(|_| options.max_tokens.is_none()) else {
            return Self::for_new_turn(caller, options, full);
        };
        let recorded_limit = || inference.turns.find(id).map(|turn| turn.opening.max_tokens);
        if caller.has_token_quota() && recorded_limit().is_none() {
            // Another controller may have opened the turn a moment ago. Without a quorum, the request is refused later.
            let _ = inference.raft.read_index().await;
        }
        let limit = match recorded_limit() {
            Some(recorded_limit) => recorded_limit.min(full),
            None => demand.limit_within(inference.quotas.tokens_left(caller)?),
        };
        Some(Self::new(full, limit))
    }

    fn new(full: u32, current: u32) -> Self {
        let current = Arc::new(AtomicU32::new(current));
        Self { full, current }
    }

    /// The limit of each choice.
    pub(crate) fn max_tokens(&self) -> u32 {
        self.current.load(Relaxed)
    }

    pub(crate) fn is_lowered(&self) -> bool {
        self.max_tokens() < self.full
    }

    /// Names the limit among a request's omissions, if it is lowered.
    pub fn add_omission(&self, omissions: &mut OmittedRequestFields) {
        if self.is_lowered() {
            omissions.add("max_tokens", "quota");
        }
    }
}

impl QuotaTokenDemand {
    /// The longest choices that fit into `tokens`, or else the shortest that the request allows.
    fn limit_within(&self, tokens: u64) -> u32 {
        let per_choice = tokens.saturating_sub(self.prompt_tokens) / u64::from(self.choice_count);
        let least = u64::from(self.min_tokens.max(1));
        per_choice.max(least).min(self.max_tokens.into()) as u32
    }
}

impl AdmittedRequest {
    /// The tokens that the turn reserves.
    pub(crate) fn reserved_tokens(&self) -> u64 {
        let max_tokens = u64::from(self.job_spec.sampling.max_tokens);
        u64::from(self.prompt_tokens()) + max_tokens * u64::from(self.job_spec.choice_count)
    }

    /// Makes the turn reserve at most `tokens`, as far as its client has left that open.
    pub(crate) fn fit_to_quota(&mut self, tokens: u64) {
        let Some(quota_limit) = &self.delivery.quota_limit else {
            return;
        };
        let demand = QuotaTokenDemand {
            prompt_tokens: self.prompt_tokens().into(),
            choice_count: self.job_spec.choice_count,
            min_tokens: self.job_spec.sampling.min_tokens,
            max_tokens: quota_limit.full,
        };
        let max_tokens = demand.limit_within(tokens);
        if max_tokens == self.job_spec.sampling.max_tokens {
            return;
        }
        quota_limit.current.store(max_tokens, Relaxed);
        self.job_spec.sampling.max_tokens = max_tokens;
        // Its key in the answer cache names the full limit.
        self.delivery.cacheable = None;
        if let Some(hosted_request) = &mut self.job_spec.hosted_request {
            hosted_request.body = replace_max_tokens(&hosted_request.body, max_tokens);
        }
    }

    /// Checks that an answer which has reached its limit may be delivered. If a quota has lowered that limit, the quota
    /// must be used up by the turn's real `usage`, and a client must be there to see that the answer is short.
    pub(crate) fn check_shortened(
        &self,
        inference: &InferenceService,
        usage: TokenUsage,
    ) -> Result<(), Error> {
        let quota_limit = self.delivery.quota_limit.as_ref();
        if !quota_limit.is_some_and(QuotaLimit::is_lowered) || self.must_repeat_exactly() {
            return Ok(());
        }
        let today = inference.quotas.today(&self.caller);
        let tightest = inference.raft.state().read(|state| {
            let turn = state.turn(&self.ctx.turn_id);
            let day = turn.map_or(today.day, |turn| turn.opening.admission_terms.day);
            state.tightest_token_quota(&self.caller.key.id, day)
        });
        let used_tokens = u64::from(usage.prompt_tokens) + u64::from(usage.completion_tokens);
        let one_token_more = used_tokens + u64::from(self.job_spec.choice_count);
        let is_used_up = tightest.is_none_or(|quota| quota.unused_tokens() < one_token_more);
        if self.ctx.accepts_short_answer && is_used_up {
            return Ok(());
        }
        let mut reason = format!(
            "the answer needs more than the {} tokens that its quota could reserve for it",
            self.job_spec.sampling.max_tokens
        );
        if usage.prompt_tokens < self.prompt_tokens() {
            reason += &format!(
                ", because the prompt for a provider reserves {} by its bytes, although it had {}",
                self.prompt_tokens(),
                usage.prompt_tokens
            );
        }
        let unit = tightest.map_or(QuotaUnit::Tokens, |quota| quota.unit);
        Err(inference.quotas.exhausted_error(&self.caller, unit, reason))
    }
}

/// Changes the limit in a provider's request body, where it is the last field.
fn replace_max_tokens(body: &[u8], max_tokens: u32) -> Bytes {
    let colon = body.iter().rposition(|byte| *byte == b':');
    let start = &body[..=colon.expect("`with_max_tokens` has added the field")];
    [start, format!("{max_tokens}}}").as_bytes()]
        .concat()
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_gets_all_that_its_prompt_leaves() {
        let limit = |tokens, choice_count, min_tokens| {
            let demand = QuotaTokenDemand {
                prompt_tokens: 30,
                choice_count,
                min_tokens,
                max_tokens: 8_000,
            };
            demand.limit_within(tokens)
        };
        assert_eq!(limit(u64::MAX, 1, 0), 8_000);
        assert_eq!(limit(8_030, 1, 0), 8_000);
        assert_eq!(limit(5_000, 1, 0), 4_970);
        assert_eq!(limit(5_001, 2, 0), 2_485);
        assert_eq!(limit(20, 1, 0), 1, "the refusal names the least need");
        assert_eq!(limit(40, 1, 50), 50);
    }

    #[test]
    fn only_the_limit_of_a_body_is_replaced() {
        let body = br#"{"messages":[{"content":"a: 7}"}],"max_tokens":8000}"#;
        let expected = r#"{"messages":[{"content":"a: 7}"}],"max_tokens":12}"#;
        assert_eq!(replace_max_tokens(body, 12), expected);
    }
}
