//! Decides how many draft tokens to propose, from measured acceptance and durations. Pure: times are arguments.
//!
//! Time has a price in tokens: the rate at which the batch has recently produced them, and at least a little more than
//! its rate without drafting. A draft token is proposed if the tokens that it is expected to bring exceed the price of
//! its time. So drafting stops where it would lose.
//!
//! A choice that is never made is never measured. So about 1 % of the time goes to exploration: a step without draft
//! tokens while others have some, and one at half the price while they have none.

use super::costs::ForwardCostModel;

/// The least speed-up that is worth drafting. It covers what is not measured, such as scheduling.
const MIN_DRAFT_SPEEDUP: f64 = 1.05;

/// The share of the time that exploration may cost, and the least that one exploration counts as, in steps.
const DRAFT_EXPLORATION_TIME_SHARE: f64 = 0.01;
const MIN_DRAFT_EXPLORATION_COST_STEPS: f64 = 0.5;

/// How many more forward passes of the draft are considered. The first may pay only together with the next.
const DRAFT_PLANNING_HORIZON_PASSES: usize = 4;

/// A step's weight in the recent rate shrinks by this factor with each later step.
const DRAFT_SPEEDUP_DECAY: f64 = 0.95;

/// The draft tokens that may be proposed for one sequence.
#[derive(Debug, Clone, Default)]
pub struct DraftChain {
    /// The probability that each draft token is accepted if those before it are.
    pub probabilities: Vec<f64>,
    /// The same for a draft token that is not computed yet.
    pub next_probability: f64,
    /// The most draft tokens.
    pub capacity: usize,
}

/// A finished step in which all sequences were decoding.
#[derive(Debug, Clone, Copy)]
pub struct DecodeStepMeasurement {
    pub sequence_count: usize,
    pub proposed_tokens: usize,
    pub sampled_tokens: usize,
    /// The duration of the target model's step, and of the draft's work before it.
    pub target_seconds: f64,
    pub draft_seconds: f64,
}

/// Chooses the number of draft tokens for each sequence, from the measurements of one worker.
#[derive(Debug, Default)]
pub struct DraftLengthPolicy {
    /// Proposes as many tokens as there is capacity for.
    is_eager: bool,
    /// The costs of the draft's passes that propose, of the draft model's prefill, and of the target model's steps.
    pub draft_pass_costs: ForwardCostModel,
    pub draft_prefill_costs: ForwardCostModel,
    target_step_costs: ForwardCostModel,
    /// The number of sequences in the last step.
    last_sequence_count: usize,
    recent_rate: RecentDraftSpeedup,
    /// The seconds of exploration that later steps have not paid for yet.
    exploration_debt: f64,
    exploration: Option<DraftExplorationMode>,
}

/// Sums over recent steps, which decay by [`DRAFT_SPEEDUP_DECAY`].
#[derive(Debug, Default)]
struct RecentDraftSpeedup {
    tokens_per_sequence: f64,
    /// The time that these tokens took, counted in steps without drafting.
    baseline_steps: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DraftExplorationMode {
    WithoutDraft,
    HalfPrice,
}

/// How many draft tokens of each chain to verify, and the tokens that this gains beyond its price.
struct DraftLengthChoice {
    counts: Vec<usize>,
    gain: f64,
}

impl DraftLengthPolicy {
    pub fn new(is_eager: bool) -> Self {
        Self {
            is_eager,
            ..Self::default()
        }
    }

    /// Returns how many draft tokens of each chain the target model should verify, at most `total_capacity` in all.
    pub fn choose_lengths(&self, chains: &[DraftChain], total_capacity: usize) -> Vec<usize> {
        self.best_choice(chains, total_capacity, |_| 0).counts
    }

    /// Returns the indexes of the chains that should get one more draft token, after `depth` passes.
    pub fn chains_to_extend(
        &self,
        chains: &[DraftChain],
        total_capacity: usize,
        depth: usize,
    ) -> Vec<usize> {
        let counts = self.look_ahead(chains, total_capacity, depth).counts;
        (0..chains.len())
            .filter(|index| counts[*index] > depth)
            .collect()
    }

    /// Returns whether a draft model should prefill the `lag` tokens that it lacks of a sequence that will have about
    /// `remaining_tokens` more. `chains` are those of all sequences, as if it had caught up.
    pub fn should_catch_up(
        &self,
        chains: &[DraftChain],
        total_capacity: usize,
        lag: usize,
        remaining_tokens: usize,
    ) -> bool {
        let gain_per_sequence =
            self.look_ahead(chains, total_capacity, 0).gain / chains.len() as f64;
        let remaining_steps = remaining_tokens as f64 / self.speedup();
        self.is_eager
            || gain_per_sequence * remaining_steps
                > self
                    .price_of_seconds(self.draft_prefill_costs.estimate_seconds(lag), chains.len())
    }

    /// Whether the next step tries what has seemed too expensive.
    pub fn is_half_price(&self) -> bool {
        self.exploration == Some(DraftExplorationMode::HalfPrice)
    }

    /// Records a step. Returns the share of its time that it would have taken without drafting.
    pub fn record_step(&mut self, step: DecodeStepMeasurement) -> f64 {
        let rows = step.sequence_count + step.proposed_tokens;
        let is_first = self.last_sequence_count == 0;
        let previous_count = std::mem::replace(&mut self.last_sequence_count, step.sequence_count);
        if previous_count == step.sequence_count {
            self.target_step_costs.record(rows, step.target_seconds)
        } else {
            self.target_step_costs
                .reset_baseline(rows, step.target_seconds)
        }
        let total_seconds = step.target_seconds + step.draft_seconds;
        let baseline_seconds = step.target_seconds
            * self.target_step_costs.estimate_seconds(step.sequence_count)
            / self.target_step_costs.estimate_seconds(rows);
        let slowdown = (total_seconds / baseline_seconds).max(1.0);
        let tokens_per_sequence = step.sampled_tokens as f64 / step.sequence_count as f64;
        let rate = &mut self.recent_rate;
        rate.tokens_per_sequence =
            rate.tokens_per_sequence * DRAFT_SPEEDUP_DECAY + tokens_per_sequence;
        rate.baseline_steps = rate.baseline_steps * DRAFT_SPEEDUP_DECAY + slowdown;

        let has_drafted = step.proposed_tokens > 0 || step.draft_seconds > 0.0;
        let has_explored = self.exploration == Some(DraftExplorationMode::WithoutDraft)
            || self.is_half_price() && has_drafted;
        if has_explored || is_first {
            self.exploration_debt = (total_seconds - baseline_seconds)
                .max(MIN_DRAFT_EXPLORATION_COST_STEPS * baseline_seconds);
        }
        self.exploration_debt -= DRAFT_EXPLORATION_TIME_SHARE * total_seconds;
        self.exploration = if self.exploration_debt > 0.0 {
            None
        } else if has_drafted {
            Some(DraftExplorationMode::WithoutDraft)
        } else {
            Some(DraftExplorationMode::HalfPrice)
        };
        1.0 / slowdown
    }

    /// The best choice after any number of further passes, less their price.
    fn look_ahead(
        &self,
        chains: &[DraftChain],
        total_capacity: usize,
        depth: usize,
    ) -> DraftLengthChoice {
        let is_extendable =
            |chain: &DraftChain| chain.probabilities.len() == depth && depth < chain.capacity;
        let mut best = self.best_choice(chains, total_capacity, |_| 0);
        let extendable_count = chains.iter().filter(|chain| is_extendable(chain)).count();
        if extendable_count == 0 {
            return best;
        }
        let pass_price = self.price_of_seconds(
            self.draft_pass_costs.estimate_seconds(extendable_count),
            chains.len(),
        );
        for passes in 1..=DRAFT_PLANNING_HORIZON_PASSES {
            let mut choice = self.best_choice(chains, total_capacity, |chain| {
                usize::from(is_extendable(chain)) * passes
            });
            choice.gain -= passes as f64 * pass_price;
            if choice.gain > best.gain || self.is_eager {
                best = choice;
            }
        }
        best
    }

    /// The best choice if each chain had `extra_tokens` more draft tokens.
    fn best_choice(
        &self,
        chains: &[DraftChain],
        total_capacity: usize,
        extra_tokens: impl Fn(&DraftChain) -> usize,
    ) -> DraftLengthChoice {
        let mut best = DraftLengthChoice {
            counts: vec![0; chains.len()],
            gain: 0.0,
        };
        let is_measuring = self.last_sequence_count == 0
            || self.exploration == Some(DraftExplorationMode::WithoutDraft);
        if total_capacity == 0 || is_measuring && !self.is_eager {
            return best;
        }
        // A draft token brings a token if it and all before it are accepted.
        let mut candidates = Vec::new();
        for (index, chain) in chains.iter().enumerate() {
            let future_probabilities =
                std::iter::repeat_n(&chain.next_probability, extra_tokens(chain));
            let mut expected_tokens = 1.0;
            for probability in chain
                .probabilities
                .iter()
                .chain(future_probabilities)
                .take(chain.capacity)
            {
                expected_tokens *= probability;
                candidates.push((expected_tokens, index));
            }
        }
        candidates.sort_by(|a, b| b.0.total_cmp(&a.0));
        candidates.truncate(total_capacity);

        // Rows cost unevenly, so a loss does not end the search.
        let sequence_count = chains.len();
        let mut gained_tokens = 0.0;
        let mut slowdown = 1.0;
        let mut chosen_count = 0;
        for (rank, (expected_tokens, _)) in candidates.iter().enumerate() {
            gained_tokens += expected_tokens;
            slowdown *= self.target_step_costs.growth_per_row(sequence_count + rank);
            let gain = gained_tokens - (slowdown - 1.0) * self.step_price(sequence_count);
            if gain > best.gain || self.is_eager {
                best.gain = gain;
                chosen_count = rank + 1;
            }
        }
        for (_, index) in &candidates[..chosen_count] {
            best.counts[*index] += 1;
        }
        best
    }

    fn speedup(&self) -> f64 {
        let rate = &self.recent_rate;
        (rate.tokens_per_sequence / rate.baseline_steps).max(MIN_DRAFT_SPEEDUP)
    }

    /// The tokens that the time of a step without drafting is worth.
    fn step_price(&self, sequence_count: usize) -> f64 {
        let discount = if self.is_half_price() { 0.5 } else { 1.0 };
        discount * self.speedup() * sequence_count as f64
    }

    fn price_of_seconds(&self, seconds: f64, sequence_count: usize) -> f64 {
        self.step_price(sequence_count) * seconds
            / self
                .target_step_costs
                .estimate_seconds(sequence_count)
                .max(f64::MIN_POSITIVE)
    }
}

#[cfg(test)]
mod tests {
    use super::super::acceptance::AcceptanceEstimator;
    use super::*;
    use crate::sampler::splitmix64;

    /// A worker whose steps take `step(rows)` seconds, with 10 % of noise and rare stalls.
    struct Simulation {
        policy: DraftLengthPolicy,
        acceptance: AcceptanceEstimator,
        step: fn(f64) -> f64,
        /// A pass of the draft, as a share of such a step.
        pass: f64,
        draws: u64,
    }

    /// Limited by memory up to four rows, and then by arithmetic.
    fn cpu(rows: f64) -> f64 {
        0.1 * (rows / 4.0).max(1.0)
    }

    fn gpu(rows: f64) -> f64 {
        0.01 + rows * 0.00005
    }

    fn arithmetic(rows: f64) -> f64 {
        0.01 * rows
    }

    impl Simulation {
        fn new(step: fn(f64) -> f64, pass: f64) -> Self {
            Self {
                policy: DraftLengthPolicy::default(),
                acceptance: AcceptanceEstimator::default(),
                step,
                pass,
                draws: 0,
            }
        }

        fn random(&mut self) -> f64 {
            self.draws += 1;
            splitmix64(self.draws) as f64 / u64::MAX as f64
        }

        /// Returns the speed-up over 1,000 steps in which a proposal is accepted with this `chance`.
        fn run(&mut self, sequence_count: usize, chance: f64) -> f64 {
            let mut all_tokens = 0;
            let mut all_seconds = 0.0;
            for _ in 0..1000 {
                let chain = DraftChain {
                    probabilities: Vec::new(),
                    next_probability: AcceptanceEstimator::default()
                        .probability(&self.acceptance, None),
                    capacity: 15,
                };
                let mut chains = vec![chain; sequence_count];
                let mut draft_seconds = 0.0;
                for depth in 0.. {
                    let open = self.policy.chains_to_extend(&chains, 96, depth);
                    if open.is_empty() {
                        break;
                    }
                    let seconds = self.pass * (self.step)(open.len() as f64);
                    self.policy.draft_pass_costs.record(open.len(), seconds);
                    draft_seconds += seconds;
                    for index in open {
                        let chain = &mut chains[index];
                        chain.probabilities.push(chain.next_probability);
                    }
                }
                let counts = self.policy.choose_lengths(&chains, 96);
                let mut sampled_tokens = sequence_count;
                for count in &counts {
                    for _ in 0..*count {
                        let is_accepted = self.random() < chance;
                        self.acceptance.record(0.5, is_accepted);
                        if !is_accepted {
                            break;
                        }
                        sampled_tokens += 1;
                    }
                }
                let proposed_tokens = counts.iter().sum();
                if proposed_tokens == 0 {
                    self.acceptance.decay();
                }
                let seconds = (self.step)((sequence_count + proposed_tokens) as f64);
                let stall = if self.random() < 0.01 { 5.0 } else { 1.0 };
                let noise = stall * (0.95 + self.random() / 10.0);
                self.policy.record_step(DecodeStepMeasurement {
                    sequence_count,
                    proposed_tokens,
                    sampled_tokens,
                    target_seconds: seconds * noise,
                    draft_seconds,
                });
                all_tokens += sampled_tokens;
                all_seconds += seconds + draft_seconds;
            }
            all_tokens as f64 / sequence_count as f64 * (self.step)(sequence_count as f64)
                / all_seconds
        }
    }

    #[test]
    fn drafting_hardly_loses_on_any_machine_with_any_load() {
        for (machine, step) in [cpu, gpu, arithmetic].into_iter().enumerate() {
            for pass in [0.0, 0.1, 1.0] {
                for sequence_count in [1, 2, 4, 8, 32] {
                    for chance in [0.0, 0.3, 0.6, 0.9] {
                        let speed_up = Simulation::new(step, pass).run(sequence_count, chance);
                        let case = (machine, pass, sequence_count, chance);
                        assert!(speed_up > 0.97, "{case:?}: {speed_up}");
                    }
                }
            }
        }
    }

    #[test]
    fn drafting_gains_nearly_as_much_as_the_best_fixed_length() {
        for (step, sequence_count) in [(cpu as fn(f64) -> f64, 1), (gpu, 1), (gpu, 16)] {
            let fixed = |length: i32| {
                let tokens: f64 = (0..=length).map(|index| 0.75_f64.powi(index)).sum();
                let plain = step(sequence_count as f64);
                let checking = step(sequence_count as f64 * f64::from(1 + length));
                tokens * plain / (checking + 0.1 * plain * f64::from(length))
            };
            let best = (0..7).map(fixed).fold(0.0, f64::max);
            let speed_up = Simulation::new(step, 0.1).run(sequence_count, 0.75);
            assert!(
                speed_up > 0.9 * best,
                "{sequence_count}: {speed_up} of {best}"
            );
        }
    }

    #[test]
    fn drafting_begins_again_when_the_load_falls_or_proposals_improve() {
        let mut simulation = Simulation::new(cpu, 0.1);
        simulation.run(32, 0.8);
        assert!(simulation.run(1, 0.8) > 1.8);
        simulation.run(1, 0.0);
        assert!(simulation.run(1, 0.8) > 1.5);
    }
}
