//! Divides a step's prefill budget among the prompts in the batch. Pure.
//!
//! A more urgent class takes all that it can use. Within a class, half of the budget goes to the oldest prompts, so
//! that a long one never starves, and the rest to those with the fewest tokens left, so that a short question does not
//! wait for a document. Resumed answers count as the oldest, because their readers wait in the middle of a text.
//!
//! The budget is not a number of tokens, because a token costs more the later it stands in its prompt. Instead, each
//! chunk grows for as long as the [`TokenBudgetPolicy`] allows the step.

use std::ops::Range;

use izar_common::chat::PriorityClass;

use crate::token_budget::{StepWorkload, TokenBudgetPolicy};

/// A prompt of more tokens than this is long: it can take minutes on a CPU.
const LONG_PROMPT_TOKENS: usize = 2048;

/// A running sequence that has more than one token to compute.
#[derive(Debug)]
pub(super) struct PendingPrefill {
    pub class: PriorityClass,
    pub is_resumed: bool,
    pub tokens_left: usize,
    /// The positions that the step could compute. Empty while the sequence waits for an image or for rows of logits.
    pub positions: Range<usize>,
}

/// The prefill chunks of one step, while they grow.
struct PrefillPlan<'a> {
    policy: &'a TokenBudgetPolicy,
    prefills: &'a [PendingPrefill],
    max_tokens: usize,
    /// One for each of `prefills`.
    chunk_lengths: Vec<usize>,
    /// The step with its decodes and these chunks.
    step: StepWorkload,
}

/// Returns how many tokens of each of `prefills` a step computes beside its `decodes`, at most `max_tokens` in all.
/// `prefills` must be ordered by class, and within a class with resumed answers first, then by age.
pub(super) fn chunk_lengths(
    policy: &TokenBudgetPolicy,
    decodes: StepWorkload,
    prefills: &[PendingPrefill],
    max_tokens: usize,
) -> Vec<usize> {
    let max_tokens = max_tokens.min(policy.max_prefill_tokens(decodes));
    let plan = PrefillPlan::new(policy, decodes, prefills, max_tokens);

    let planned_tokens = plan.step.prefill_tokens;
    let waiting_tokens: usize = prefills.iter().map(|prefill| prefill.positions.len()).sum();
    let aligned_tokens = policy.aligned_prefill_tokens(plan.step);
    if planned_tokens < waiting_tokens && aligned_tokens < planned_tokens {
        return PrefillPlan::new(policy, decodes, prefills, aligned_tokens).chunk_lengths;
    }
    plan.chunk_lengths
}

impl<'a> PrefillPlan<'a> {
    fn new(
        policy: &'a TokenBudgetPolicy,
        decodes: StepWorkload,
        prefills: &'a [PendingPrefill],
        max_tokens: usize,
    ) -> Self {
        let mut plan = Self {
            policy,
            prefills,
            max_tokens,
            chunk_lengths: vec![0; prefills.len()],
            step: decodes,
        };
        if prefills.len() == 1 {
            plan.grow_chunk(0, Self::fits_budget);
            return plan;
        }

        let mut class_start = 0;
        for class_prefills in prefills.chunk_by(|a, b| a.class == b.class) {
            let class_end = class_start + class_prefills.len();
            if !plan.share_within_class(class_start..class_end) {
                break;
            }
            class_start = class_end;
        }
        plan.top_up_oldest();
        plan
    }

    /// Divides what is left of the budget among the prefills of one class. Returns whether they got all they can use.
    fn share_within_class(&mut self, indices: Range<usize>) -> bool {
        // Chunks take at most half of the budget if the step has room for them twice.
        let before = self.step;
        let fits_twice = |plan: &Self, step: StepWorkload| {
            plan.fits_budget(StepWorkload {
                prefill_tokens: 2 * step.prefill_tokens - before.prefill_tokens,
                query_key_pairs: 2 * step.query_key_pairs - before.query_key_pairs,
                ..step
            })
        };
        for index in indices.clone() {
            if !self.grow_chunk(index, fits_twice) {
                break;
            }
        }

        let mut shortest_first: Vec<usize> = indices.collect();
        shortest_first.sort_by_key(|index| self.prefills[*index].shortest_first_key());
        for index in shortest_first {
            if !self.grow_chunk(index, Self::fits_budget) {
                return false;
            }
        }
        true
    }

    /// Gives the oldest prompt the budget that the others could not use. A long one that has had to share may also
    /// catch up beyond the budget: see [`TokenBudgetPolicy::allows_catch_up`].
    fn top_up_oldest(&mut self) {
        let prefills = self.prefills;
        let Some(oldest) = prefills.iter().position(|p| !p.positions.is_empty()) else {
            return;
        };
        let mut others = self.step.without_prefill();
        for (prefill, length) in prefills.iter().zip(&self.chunk_lengths).skip(oldest + 1) {
            let start = prefill.positions.start;
            others.add_prefill(start..start + length);
        }

        let is_long = prefills[oldest].positions.end > LONG_PROMPT_TOKENS;
        let may_catch_up = is_long && others.prefill_tokens > 0;
        self.grow_chunk(oldest, |plan, step| {
            plan.fits_budget(step) || (may_catch_up && plan.policy.allows_catch_up(others, step))
        });
    }

    /// Adds as many tokens to a chunk as the step `fits`. Returns whether the chunk has all of its prefill's positions.
    fn grow_chunk(&mut self, index: usize, fits: impl Fn(&Self, StepWorkload) -> bool) -> bool {
        let positions = &self.prefills[index].positions;
        let start = positions.start + self.chunk_lengths[index];
        let wanted_tokens = positions.end - start;
        let most_tokens = wanted_tokens.min(self.max_tokens - self.step.prefill_tokens);

        // The step's first token always fits, so that prefill advances whatever a token costs.
        let mut fitting = most_tokens.min(usize::from(self.step.prefill_tokens == 0));
        let mut too_many = most_tokens + 1;
        while fitting + 1 < too_many {
            let middle = fitting.midpoint(too_many);
            let mut step = self.step;
            step.add_prefill(start..start + middle);
            if fits(self, step) {
                fitting = middle;
            } else {
                too_many = middle;
            }
        }

        self.chunk_lengths[index] += fitting;
        self.step.add_prefill(start..start + fitting);
        fitting == wanted_tokens
    }

    fn fits_budget(&self, step: StepWorkload) -> bool {
        step.prefill_tokens <= self.max_tokens && self.policy.allows(step, self.prefills.len())
    }
}

impl PendingPrefill {
    /// Orders the prefills for the second half of the budget. A resumed answer comes first here too. Only a long one
    /// lets short prompts pass, which it would otherwise stop for minutes.
    fn shortest_first_key(&self) -> (usize, usize) {
        let rank = if !self.is_resumed {
            self.tokens_left
        } else if self.tokens_left > LONG_PROMPT_TOKENS {
            LONG_PROMPT_TOKENS
        } else {
            0
        };
        (rank, self.tokens_left)
    }
}

#[cfg(test)]
mod tests;
