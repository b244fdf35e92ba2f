//! Limits an answer to what a daily quota can still reserve, if the client has set no limit.
//!
//! Such a request would reserve the rest of the context, which a small quota never has. It gets half of what
//! remains instead, so that another request can run beside it.

use super::Claim;
use crate::Inference;
use crate::auth::Caller;
use crate::input::Options;

/// What a request would reserve.
pub struct Wanted<'a> {
    pub prompt: usize,
    pub max_tokens: u32,
    pub options: &'a Options,
}

/// Returns a lower limit for each choice, if the request needs one. A turn that is repeated or resumed keeps
/// what its record says.
pub async fn limit(
    inference: &Inference,
    caller: &Caller,
    claim: &Claim,
    wanted: Wanted<'_>,
) -> Option<u32> {
    if wanted.options.max_tokens.is_some() {
        return None;
    }
    let left = inference.quotas.tokens_left(caller);
    if let Some(id) = claim.turn() {
        let recorded = || inference.turns.find(id).map(|turn| turn.opening.max_tokens);
        if left.is_some() && recorded().is_none() {
            // Another controller may have opened it a moment ago. Without a quorum, it is refused later.
            let _ = inference.raft.read_index().await;
        }
        if let Some(recorded) = recorded() {
            return (recorded < wanted.max_tokens).then_some(recorded);
        }
    }
    share(left?, &wanted)
}

fn share(left: u64, wanted: &Wanted<'_>) -> Option<u32> {
    let (prompt, choices) = (wanted.prompt as u64, u64::from(wanted.options.choices));
    if prompt + choices * u64::from(wanted.max_tokens) <= left {
        return None;
    }
    // A long prompt may take more than the half, and still leave room for an answer.
    let answers = match prompt <= left / 4 {
        true => left / 2 - prompt,
        false => left.saturating_sub(prompt) / 2,
    };
    let each = (answers / choices).min(wanted.max_tokens.into()) as u32;
    Some(
        each.max(wanted.options.min_tokens)
            .clamp(1, wanted.max_tokens.max(1)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_that_does_not_fit_gets_half_of_what_remains() {
        let limit = |left, prompt, choices| {
            let options = &Options {
                choices,
                ..Options::default()
            };
            share(
                left,
                &Wanted {
                    prompt,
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
