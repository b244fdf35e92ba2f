//! Decides how many prompt tokens a step may compute, from measured step times. Pure: times are
//! arguments.
//!
//! Large chunks finish a prompt sooner, but running answers pause for as long as a step takes. CPUs and
//! cards need different rules for that. The size of a chunk never changes a result.

mod card;
mod cpu;

use std::ops::Range;

/// Fewest prompt tokens in a step, so that a prompt is finished even on the slowest machine.
pub const LEAST: usize = 4;

/// With more prompts than this in the batch, steps may be longer in proportion. Then all steps are
/// long, so readers see no difference between them, and larger chunks are computed faster.
const CALM: f64 = 4.0;

/// The rule for a device, with what it has measured.
#[derive(Debug, Clone)]
pub enum Pace {
    Cpu(cpu::Pace),
    Card(Box<card::Pace>),
}

/// What a step computes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// Answers, each with one token, and the sum of their lengths.
    pub answers: usize,
    pub keys: usize,
    /// Prompt tokens, and the sum of the tokens that each of them attends to.
    pub tokens: usize,
    pub pairs: usize,
    /// The length of the longest sequence after the step.
    pub longest: usize,
    /// Whether the step computes only urgent sequences, or also encodes an image. Then it says nothing
    /// about the usual time between two tokens.
    pub is_unusual: bool,
    /// Whether any of its sequences has an adapter.
    pub has_adapters: bool,
}

impl Pace {
    pub fn cpu() -> Self {
        Self::Cpu(cpu::Pace::default())
    }

    pub fn card() -> Self {
        Self::Card(Box::default())
    }

    /// Returns how many prompt tokens may join a step that has only its answers so far. `prompts` are
    /// the positions that each prompt could compute, in the order in which they get their turn.
    pub fn budget(&self, answers: Work, prompts: &[Range<usize>]) -> usize {
        let is_paced = answers.answers > 0 && !answers.is_unusual;
        match self {
            Self::Cpu(pace) if is_paced => pace.beside(answers.answers, prompts.len()),
            Self::Cpu(_) => cpu::MOST,
            Self::Card(pace) if is_paced => pace.beside(answers, prompts),
            Self::Card(pace) => pace.alone(answers, prompts),
        }
    }

    /// Returns the most prompt tokens in a step that an urgent job is likely to abort.
    pub fn abortable(&self) -> usize {
        match self {
            Self::Cpu(_) => cpu::ABORTABLE,
            // A card finishes every step.
            Self::Card(_) => usize::MAX,
        }
    }

    /// Records the duration of a step.
    pub fn learn(&mut self, work: Work, seconds: f64) {
        match self {
            Self::Cpu(_) if work.is_unusual => {}
            Self::Cpu(pace) => pace.learn(work.answers, work.tokens, seconds),
            Self::Card(pace) => pace.learn(work, seconds),
        }
    }
}

impl Work {
    /// Adds the next token of an answer, which has `computed` tokens in the cache.
    pub fn add_answer(&mut self, computed: usize) {
        self.answers += 1;
        self.keys += computed + 1;
        self.longest = self.longest.max(computed + 1);
    }

    /// Adds some positions of a prompt.
    pub fn add_chunk(&mut self, positions: Range<usize>) {
        if positions.is_empty() {
            return;
        }
        self.tokens += positions.len();
        self.pairs += positions.len() * (positions.start + positions.end + 1) / 2;
        self.longest = self.longest.max(positions.end);
    }
}
