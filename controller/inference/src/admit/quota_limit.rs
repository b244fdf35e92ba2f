//! Limits an answer to what a daily quota can still reserve, if the client has set no limit.
//!
//! Such a request would reserve the rest of the context, which a small quota never has. It gets half of what
//! remains instead, so that another request can run beside it.

use super::NewOrExistingTurn;
use crate::InferenceService;
use crate::auth::ApiCaller;
use crate::input::GenerationOptions;

/// The tokens that a request would reserve from a daily quota.
pub struct QuotaTokenDemand<'a> {
    pub prompt_tokens: usize,
    pub max_tokens: u32,
    pub options: &'a GenerationOptions,
}

/// Returns a lower `max_tokens` for each choice, if the request needs one. A repeated or resumed turn keeps the limit
/// in its record.
pub async fn lowered_max_tokens(
    inference: &InferenceService,
    caller: &ApiCaller,
    turn_kind: &NewOrExistingTurn,
    requested: QuotaTokenDemand<'_>,
) -> Option<u32> {
    if requested.options.max_tokens.is_some() {
        return None;
    }
    let tokens_left = inference.quotas.tokens_left(caller);
    if let Some(id) = turn_kind.existing_turn() {
        let recorded_limit = || inference.turns.find(id).map(|turn| turn.opening.max_tokens);
        if tokens_left.is_some() && recorded_limit().is_none() {
            // Another controller may have opened the turn a moment ago. Without a quorum, the request is refused later.
            let _ = inference.raft.read_index().await;
        }
        if let Some(recorded_limit) = recorded_limit() {
            return (recorded_limit < requested.max_tokens).then_some(recorded_limit);
        }
    }
    share_of_quota(tokens_left?, &requested)
}

fn share_of_quota(tokens_left: u64, requested: &QuotaTokenDemand<'_>) -> Option<u32> {
    let prompt_tokens = requested.prompt_tokens as u64;
    let choices = u64::from(requested.options.choice_count);
    if prompt_tokens + choices * u64::from(requested.max_tokens) <= tokens_left {
        return None;
    }
    // A long prompt may take more than the half, and still leave room for an answer.
    let answer_tokens = if prompt_tokens <= tokens_left / 4 {
        tokens_left / 2 - prompt_tokens
    } else {
        tokens_left.saturating_sub(prompt_tokens) / 2
    };
    let per_choice = (answer_tokens / choices).min(requested.max_tokens.into()) as u32;
    Some(
        per_choice
            .max(requested.options.min_tokens)
            .clamp(1, requested.max_tokens.max(1)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_that_does_not_fit_gets_half_of_what_remains() {
        let limit = |tokens_left, prompt_tokens, choice_count| {
            let options = &GenerationOptions {
                choice_count,
                ..GenerationOptions::default()
            };
            share_of_quota(
                tokens_left,
                &QuotaTokenDemand {
                    prompt_tokens,
                    max_tokens: 8_000,
                    options,
                },
            )
        };
        assert_eq!(limit(8_030, 30, 1), None);
        assert_eq!(limit(5_000, 30, 1), Some(2_470));
        assert_eq!(limit(5_000, 30, 2), Some(1_235));
        assert_eq!(limit(5_000, 4_000, 1), Some(500));
        assert_eq!(
            limit(20, 30, 1),
            Some(1),
            "the refusal names the least need"
        );
    }
}
