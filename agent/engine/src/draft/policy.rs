//! Decides how many tokens to propose, from measured acceptance and durations. Pure: times are arguments.
//!
//! Time has a price in tokens: the rate at which the batch has recently produced them, and at least a little
//! more than its rate without drafting. A proposal is made if the tokens that it is expected to bring
//! exceed the price of its time. So drafting stops where it would lose.
//!
//! A choice that is never made is never measured. So about 1 % of the time goes to probes: a step without
//! proposals while others have some, and one at half the price while they have none.

use super::costs::Costs;

/// The least speed-up that is worth drafting. It covers what is not measured, such as planning.
const MARGIN: f64 = 1.05;

/// The share of the time that probes may cost, and the least that one counts as, in steps.
const PROBE_SHARE: f64 = 0.01;
const PROBE_STEPS: f64 = 0.5;

/// How many more passes of a draft are considered. The first may pay only together with the next.
const LOOKAHEAD: usize = 4;

/// A step's weight in the recent rate shrinks by this factor with each later step.
const FADE: f64 = 0.95;

/// What may be proposed for one answer.
#[derive(Debug, Clone, Default)]
pub struct Chain {
    /// The probability that each proposal is accepted if those before it are.
    pub chances: Vec<f64>,
    /// The same for a proposal that is not made yet.
    pub next_chance: f64,
    /// The most proposals.
    pub room: usize,
}

/// A finished step in which all sequences were decoding.
#[derive(Debug, Clone, Copy)]
pub struct Measured {
    pub answers: usize,
    pub proposed: usize,
    /// The tokens that it has drawn.
    pub tokens: usize,
    /// The duration of the model's step, and of the draft's work before it.
    pub seconds: f64,
    pub draft_seconds: f64,
}

/// The measurements of one worker.
#[derive(Debug, Default)]
pub struct Policy {
    /// Proposes all that there is room for.
    is_eager: bool,
    /// The draft's passes that propose, and those in which it reads known tokens.
    pub passes: Costs,
    pub reading: Costs,
    steps: Costs,
    /// Those of the last step.
    answers: usize,
    /// Recent tokens for each answer, and their time in steps without drafting.
    recent: (f64, f64),
    /// The seconds of probes that later steps have not paid for yet.
    debt: f64,
    probe: Option<Probe>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    Plain,
    Bold,
}

/// How many proposals of each chain to check, and the tokens that this gains beyond its price.
struct Choice {
    counts: Vec<usize>,
    gain: f64,
}

impl Policy {
    pub fn new(is_eager: bool) -> Self {
        Self {
            is_eager,
            ..Self::default()
        }
    }

    /// Returns how many proposals of each chain the model should check, at most `total` in all.
    pub fn choose(&self, chains: &[Chain], total: usize) -> Vec<usize> {
        self.best(chains, total, |_| 0).counts
    }

    /// Returns the chains for which the draft should make one more proposal, after `depth` passes.
    pub fn extend(&self, chains: &[Chain], total: usize, depth: usize) -> Vec<usize> {
        let counts = self.look_ahead(chains, total, depth).counts;
        (0..chains.len()).filter(|at| counts[*at] > depth).collect()
    }

    /// Returns whether a draft model should read `lag` tokens of an answer that will have about `left`
    /// more. `chains` are those of all answers, as if it had read them.
    pub fn should_read(&self, chains: &[Chain], total: usize, lag: usize, left: usize) -> bool {
        let gain_each = self.look_ahead(chains, total, 0).gain / chains.len() as f64;
        let steps = left as f64 / self.speed_up();
        self.is_eager || gain_each * steps > self.price_of(self.reading.seconds(lag), chains.len())
    }

    /// Whether the next step tries what has seemed too expensive.
    pub fn is_bold(&self) -> bool {
        self.probe == Some(Probe::Bold)
    }

    /// Returns the share of the step's time that it would have taken without drafting.
    pub fn learn(&mut self, step: Measured) -> f64 {
        let rows = step.answers + step.proposed;
        let is_first = self.answers == 0;
        match std::mem::replace(&mut self.answers, step.answers) == step.answers {
            true => self.steps.learn(rows, step.seconds),
            false => self.steps.restart(rows, step.seconds),
        }
        let whole = step.seconds + step.draft_seconds;
        let plain = step.seconds * self.steps.seconds(step.answers) / self.steps.seconds(rows);
        let length = (whole / plain).max(1.0);
        let (tokens, time) = self.recent;
        let each = step.tokens as f64 / step.answers as f64;
        self.recent = (tokens * FADE + each, time * FADE + length);

        let has_drafted = step.proposed > 0 || step.draft_seconds > 0.0;
        let has_probed = self.probe == Some(Probe::Plain) || self.is_bold() && has_drafted;
        if has_probed || is_first {
            self.debt = (whole - plain).max(PROBE_STEPS * plain);
        }
        self.debt -= PROBE_SHARE * whole;
        self.probe = match has_drafted {
            _ if self.debt > 0.0 => None,
            true => Some(Probe::Plain),
            false => Some(Probe::Bold),
        };
        1.0 / length
    }

    /// The best choice after any number of further passes, less their price.
    fn look_ahead(&self, chains: &[Chain], total: usize, depth: usize) -> Choice {
        let is_open = |chain: &Chain| chain.chances.len() == depth && depth < chain.room;
        let mut best = self.best(chains, total, |_| 0);
        let open = chains.iter().filter(|chain| is_open(chain)).count();
        if open == 0 {
            return best;
        }
        let price = self.price_of(self.passes.seconds(open), chains.len());
        for passes in 1..=LOOKAHEAD {
            let mut choice = self.best(chains, total, |chain| usize::from(is_open(chain)) * passes);
            choice.gain -= passes as f64 * price;
            if choice.gain > best.gain || self.is_eager {
                best = choice;
            }
        }
        best
    }

    /// The best choice if each chain had `more` proposals.
    fn best(&self, chains: &[Chain], total: usize, more: impl Fn(&Chain) -> usize) -> Choice {
        let mut best = Choice {
            counts: vec![0; chains.len()],
            gain: 0.0,
        };
        let is_measuring = self.answers == 0 || self.probe == Some(Probe::Plain);
        if total == 0 || is_measuring && !self.is_eager {
            return best;
        }
        // A proposal brings a token if it and all before it are accepted.
        let mut offers = Vec::new();
        for (at, chain) in chains.iter().enumerate() {
            let expected = std::iter::repeat_n(&chain.next_chance, more(chain));
            let mut worth = 1.0;
            for chance in chain.chances.iter().chain(expected).take(chain.room) {
                worth *= chance;
                offers.push((worth, at));
            }
        }
        offers.sort_by(|a, b| b.0.total_cmp(&a.0));
        offers.truncate(total);

        // Rows cost unevenly, so a loss does not end the search.
        let (answers, mut tokens, mut length, mut taken) = (chains.len(), 0.0, 1.0, 0);
        for (before, (worth, _)) in offers.iter().enumerate() {
            tokens += worth;
            length *= self.steps.growth(answers + before);
            let gain = tokens - (length - 1.0) * self.step_price(answers);
            if gain > best.gain || self.is_eager {
                (best.gain, taken) = (gain, before + 1);
            }
        }
        for (_, at) in &offers[..taken] {
            best.counts[*at] += 1;
        }
        best
    }

    fn speed_up(&self) -> f64 {
        let (tokens, time) = self.recent;
        (tokens / time).max(MARGIN)
    }

    /// The tokens that the time of a step without drafting is worth.
    fn step_price(&self, answers: usize) -> f64 {
        let discount = if self.is_bold() { 0.5 } else { 1.0 };
        discount * self.speed_up() * answers as f64
    }

    fn price_of(&self, seconds: f64, answers: usize) -> f64 {
        self.step_price(answers) * seconds / self.steps.seconds(answers).max(f64::MIN_POSITIVE)
    }
}

#[cfg(test)]
mod tests {
    use super::super::acceptance::Acceptance;
    use super::*;
    use crate::sampler::mix;

    /// A worker whose steps take `step(rows)` seconds, with 10 % of noise and rare stalls.
    struct Simulation {
        policy: Policy,
        acceptance: Acceptance,
        step: fn(f64) -> f64,
        /// A pass of the draft, as a share of such a step.
        pass: f64,
        draws: u64,
    }

    /// Limited by memory up to four rows, and then by arithmetic.
    fn cpu(rows: f64) -> f64 {
        0.1 * (rows / 4.0).max(1.0)
    }

    fn card(rows: f64) -> f64 {
        0.01 + rows * 0.00005
    }

    fn arithmetic(rows: f64) -> f64 {
        0.01 * rows
    }

    impl Simulation {
        fn new(step: fn(f64) -> f64, pass: f64) -> Self {
            Self {
                policy: Policy::default(),
                acceptance: Acceptance::default(),
                step,
                pass,
                draws: 0,
            }
        }

        fn random(&mut self) -> f64 {
            self.draws += 1;
            mix(self.draws) as f64 / u64::MAX as f64
        }

        /// Returns the speed-up over 1,000 steps in which a proposal is accepted with this `chance`.
        fn run(&mut self, answers: usize, chance: f64) -> f64 {
            let (mut all_tokens, mut all_seconds) = (0, 0.0);
            for _ in 0..1000 {
                let chain = Chain {
                    chances: Vec::new(),
                    next_chance: Acceptance::default().chance(&self.acceptance, None),
                    room: 15,
                };
                let (mut chains, mut draft_seconds) = (vec![chain; answers], 0.0);
                for depth in 0.. {
                    let open = self.policy.extend(&chains, 96, depth);
                    if open.is_empty() {
                        break;
                    }
                    let seconds = self.pass * (self.step)(open.len() as f64);
                    self.policy.passes.learn(open.len(), seconds);
                    draft_seconds += seconds;
                    for at in open {
                        let chain = &mut chains[at];
                        chain.chances.push(chain.next_chance);
                    }
                }
                let counts = self.policy.choose(&chains, 96);
                let mut tokens = answers;
                for count in &counts {
                    for _ in 0..*count {
                        let is_accepted = self.random() < chance;
                        self.acceptance.learn(0.5, is_accepted);
                        if !is_accepted {
                            break;
                        }
                        tokens += 1;
                    }
                }
                let proposed = counts.iter().sum();
                if proposed == 0 {
                    self.acceptance.age();
                }
                let seconds = (self.step)((answers + proposed) as f64);
                let stall = if self.random() < 0.01 { 5.0 } else { 1.0 };
                let noise = stall * (0.95 + self.random() / 10.0);
                self.policy.learn(Measured {
                    answers,
                    proposed,
                    tokens,
                    seconds: seconds * noise,
                    draft_seconds,
                });
                all_tokens += tokens;
                all_seconds += seconds + draft_seconds;
            }
            all_tokens as f64 / answers as f64 * (self.step)(answers as f64) / all_seconds
        }
    }

    #[test]
    fn drafting_hardly_loses_on_any_machine_with_any_load() {
        for (machine, step) in [cpu, card, arithmetic].into_iter().enumerate() {
            for pass in [0.0, 0.1, 1.0] {
                for answers in [1, 2, 4, 8, 32] {
                    for chance in [0.0, 0.3, 0.6, 0.9] {
                        let speed_up = Simulation::new(step, pass).run(answers, chance);
                        let case = (machine, pass, answers, chance);
                        assert!(speed_up > 0.97, "{case:?}: {speed_up}");
                    }
                }
            }
        }
    }

    #[test]
    fn drafting_gains_nearly_as_much_as_the_best_fixed_length() {
        for (step, answers) in [(cpu as fn(f64) -> f64, 1), (card, 1), (card, 16)] {
            let fixed = |length: i32| {
                let tokens: f64 = (0..=length).map(|at| 0.75_f64.powi(at)).sum();
                let plain = step(answers as f64);
                let checking = step(answers as f64 * f64::from(1 + length));
                tokens * plain / (checking + 0.1 * plain * f64::from(length))
            };
            let best = (0..7).map(fixed).fold(0.0, f64::max);
            let speed_up = Simulation::new(step, 0.1).run(answers, 0.75);
            assert!(speed_up > 0.9 * best, "{answers}: {speed_up} of {best}");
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
