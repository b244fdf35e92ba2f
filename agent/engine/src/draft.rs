//! Speculative decoding: proposes the next tokens of answers, so that one step of the model checks several.
//!
//! The model draws from each row as it would have anyway, and goes on to the next row only if it has drawn
//! the proposal. Its results do not depend on the batch, so no proposal can change an answer.
//!
//! The planner only leaves [`Room`] in a step, when a [`Report`] has asked for it. The executor's [`Drafter`]
//! fills as much of it as the `policy` finds worthwhile. See also `izar_models::draft`.

mod acceptance;
mod costs;
mod model;
mod ngram;
mod policy;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use izar_common::chat::Token;
use izar_kernels::{Logits, TOKENS};
use izar_models::draft::{MOST_ROWS, MOST_TOKENS};
use izar_models::{Batch, CausalLm, Chunk, Loaded, Wants};

use crate::sampler::Guess;
pub use crate::sequence::Opening;
use crate::sequence::SequenceId;
pub use crate::step::Room;
use crate::step::{Drawers, Drawn, Step};
use acceptance::Acceptance;
use model::Model;
use ngram::Ngrams;
use policy::{Chain, Measured, Policy};

/// The most tokens that a draft model reads in one step to catch up. Running answers wait for that.
const READ_TOKENS: usize = 256;

/// An answer is expected to go on for as long as it has, and for at least this many tokens.
const EXPECTED_TOKENS: usize = 128;

/// How an engine drafts.
pub struct Drafting {
    pub proposer: Proposer,
    /// For tests: it proposes all that it can, whatever that costs.
    pub is_eager: bool,
}

/// What proposes tokens.
pub enum Proposer {
    Ngram,
    /// The model's own draft layers.
    Layers,
    /// A model with at least as many blocks.
    Model(Box<Loaded>),
}

/// What the planner must know about the drafting in a step.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The number of proposals for each chunk, if the step had room.
    pub proposed: Vec<usize>,
    /// The share of the step's time that it would have taken without drafting.
    pub plain_share: f64,
    /// Whether the next step should have room. A card cannot plan such a step ahead.
    pub wants_room: bool,
}

/// Proposes tokens, and learns from what becomes of them. Owned by the executor.
pub struct Drafter {
    source: Source,
    /// The most proposals of an answer, and the tokens that the model has.
    most: usize,
    vocabulary: usize,
    answers: HashMap<SequenceId, Answer>,
    acceptance: Acceptance,
    policy: Policy,
    /// The time of the draft's passes in the current step.
    seconds: f64,
}

enum Source {
    Ngram,
    Layers,
    Model(Model),
}

/// An open sequence.
struct Answer {
    tokens: Vec<Token>,
    /// How many of them it began with, and the most that it can have.
    first: usize,
    limit: usize,
    ngrams: Option<Ngrams>,
    /// What may follow `tokens`, whether or not the model checks it.
    guesses: Vec<Guess>,
    acceptance: Acceptance,
    /// A draft model cannot read one of its tokens.
    is_unreadable: bool,
    /// A draft model is too far behind to be worth catching up.
    is_abandoned: bool,
}

impl Drafter {
    /// Warms up a draft model.
    pub fn new(drafting: Drafting, model: &Loaded) -> Result<Self, izar_models::Error> {
        let (source, most) = match drafting.proposer {
            Proposer::Ngram => (Source::Ngram, MOST_TOKENS),
            Proposer::Layers => (Source::Layers, model.draft_tokens.min(MOST_TOKENS)),
            Proposer::Model(mut draft) => {
                assert!(draft.blocks >= model.blocks, "they use the same blocks");
                draft.warm_up.run(draft.model.as_mut(), draft.vocabulary)?;
                (Source::Model(Model::new(*draft)), MOST_TOKENS)
            }
        };
        Ok(Self {
            source,
            most,
            vocabulary: model.vocabulary,
            answers: HashMap::new(),
            acceptance: Acceptance::default(),
            policy: Policy::new(drafting.is_eager),
            seconds: 0.0,
        })
    }

    /// Adds proposals to the chunks of a step that has room, and returns them. Every step must pass
    /// through here.
    pub fn propose(
        &mut self,
        model: &mut dyn CausalLm,
        drawers: &Drawers,
        step: &mut Step,
        stop: &AtomicBool,
    ) -> Vec<Vec<Token>> {
        self.seconds = 0.0;
        for sequence in &step.closed {
            self.answers.remove(sequence);
        }
        for opening in std::mem::take(&mut step.openings) {
            self.open(opening);
        }
        if let Source::Model(draft) = &mut self.source {
            draft.observe(&step.batch);
        }
        let Some(room) = step.room.take() else {
            return Vec::new();
        };
        if !matches!(self.source, Source::Ngram) {
            for id in &step.draws {
                answer(&mut self.answers, id).guesses.clear();
            }
        }
        let mut chains = self.chains(&step.draws, |at| room.each[at]);
        self.catch_up(step, &mut chains, room.total);
        for depth in 0.. {
            let open = self.extend(&chains, room.total, depth);
            if open.is_empty() || stop.load(Relaxed) {
                break;
            }
            let begun = Instant::now();
            let (rows, logits) = self.pass(model, step, &open, depth);
            for (at, row) in open.into_iter().zip(logits.rows()) {
                let (id, row) = (&step.draws[at], &row[..row.len().min(self.vocabulary)]);
                if let Some(guess) = drawers[id].guess(row, depth as u32) {
                    let answer = answer(&mut self.answers, id);
                    chains[at]
                        .chances
                        .push(answer.chance(&self.acceptance, Some(&guess)));
                    answer.guesses.push(guess);
                }
            }
            let seconds = begun.elapsed().as_secs_f64();
            self.policy.passes.learn(rows, seconds);
            self.seconds += seconds;
        }

        let counts = self.policy.choose(&chains, room.total);
        let tokens = |(id, count): (&SequenceId, usize)| {
            let guesses = &self.answers[id].guesses[..count];
            guesses.iter().map(|guess| guess.token).collect()
        };
        let proposals: Vec<_> = step.draws.iter().zip(counts).map(tokens).collect();
        append(&mut step.batch, &proposals);
        proposals
    }

    /// Takes the results of a step, and the seconds that the model took for it.
    pub fn learn(
        &mut self,
        step: &Step,
        proposals: &[Vec<Token>],
        drawn: &[Drawn],
        seconds: f64,
    ) -> Report {
        if self
            .answers
            .values()
            .all(|answer| answer.guesses.is_empty())
        {
            self.acceptance.age();
        }
        for (id, drawn) in drawn {
            if let Ok(drawn) = drawn {
                let answer = answer(&mut self.answers, id);
                answer.push(drawn.token, &mut self.acceptance);
                answer.is_unreadable |= !self.source.can_read(drawn.token);
            }
        }
        for id in &step.draws {
            let answer = answer(&mut self.answers, id);
            answer.guesses = match &mut answer.ngrams {
                Some(ngrams) => ngrams.propose(&answer.tokens, self.most),
                None => Vec::new(),
            };
        }

        let proposed: Vec<_> = proposals.iter().map(Vec::len).collect();
        let measured = Measured {
            answers: step.draws.len(),
            proposed: proposed.iter().sum(),
            tokens: drawn.len(),
            seconds,
            draft_seconds: self.seconds,
        };
        let rows = measured.answers + measured.proposed;
        let plain_share = match rows > 0 && rows == step.batch.tokens.len() {
            true => self.policy.learn(measured),
            false => 1.0,
        };
        let chains = self.chains(&step.draws, |_| self.most);
        let total = MOST_ROWS.saturating_sub(chains.len());
        let wants_room = !self.extend(&chains, total, 0).is_empty()
            || self
                .policy
                .choose(&chains, total)
                .iter()
                .any(|count| *count > 0);
        Report {
            proposed,
            plain_share,
            wants_room,
        }
    }

    fn open(&mut self, opening: Opening) {
        let Opening {
            sequence,
            tokens,
            limit,
        } = opening;
        let answer = Answer {
            first: tokens.len(),
            limit,
            ngrams: matches!(self.source, Source::Ngram).then(|| Ngrams::new(tokens.len())),
            guesses: Vec::new(),
            acceptance: Acceptance::default(),
            is_unreadable: !tokens.iter().all(|token| self.source.can_read(*token)),
            is_abandoned: false,
            tokens,
        };
        self.answers.insert(sequence, answer);
    }

    /// The guesses so far for these answers, as the policy sees them.
    fn chains(&self, ids: &[SequenceId], room: impl Fn(usize) -> usize) -> Vec<Chain> {
        let chain = |(at, id)| {
            let answer: &Answer = &self.answers[id];
            let most = match &self.source {
                _ if answer.is_unreadable || answer.is_abandoned && !self.policy.is_bold() => 0,
                Source::Model(draft) => draft.context.saturating_sub(answer.tokens.len()),
                Source::Ngram | Source::Layers => self.most,
            };
            let chance = |guess| answer.chance(&self.acceptance, guess);
            Chain {
                chances: answer.guesses.iter().map(Some).map(chance).collect(),
                next_chance: chance(None),
                room: room(at).min(most),
            }
        };
        ids.iter().enumerate().map(chain).collect()
    }

    /// The chains for the next pass. N-grams are complete without any.
    fn extend(&self, chains: &[Chain], total: usize, depth: usize) -> Vec<usize> {
        match self.source {
            Source::Ngram => Vec::new(),
            Source::Layers | Source::Model(_) => self.policy.extend(chains, total, depth),
        }
    }

    /// Lets a draft model read a part of one sequence that it is far behind in. Those that remain so lose
    /// their room.
    fn catch_up(&mut self, step: &Step, chains: &mut [Chain], total: usize) {
        let Source::Model(draft) = &mut self.source else {
            return;
        };
        draft.retain(&step.batch.chunks);
        let mut behind = Vec::new();
        for (at, (id, chunk)) in step.draws.iter().zip(&step.batch.chunks).enumerate() {
            let answer = answer(&mut self.answers, id);
            let mut known = draft.known(chunk);
            let is_behind = |known| is_behind(&step.batch.chunks, at, known);
            if chains[at].room > 0 && is_behind(known) && self.seconds == 0.0 {
                let lag = chunk.start - known;
                answer.is_abandoned = !self.policy.should_read(chains, total, lag, answer.left());
                if !answer.is_abandoned {
                    let begun = Instant::now();
                    let tokens = &answer.tokens[known..][..lag.min(READ_TOKENS)];
                    let mut batch = Batch::default();
                    batch.push_like(chunk, known, tokens, Wants::Nothing);
                    draft.read(batch);
                    known += tokens.len();
                    self.seconds = begun.elapsed().as_secs_f64();
                    self.policy.reading.learn(tokens.len(), self.seconds);
                }
            }
            behind.extend(is_behind(known).then_some(at));
        }
        for at in behind {
            chains[at].room = 0;
        }
    }

    /// Returns the rows that it has computed, and logits for the next proposal of each `open` chunk.
    fn pass(
        &mut self,
        model: &mut dyn CausalLm,
        step: &mut Step,
        open: &[usize],
        depth: usize,
    ) -> (usize, Logits) {
        let mut batch = Batch::default();
        for &at in open {
            let (chunk, answer) = (&step.batch.chunks[at], &self.answers[&step.draws[at]]);
            let (start, tokens) = match (answer.guesses.last(), &self.source) {
                (Some(last), _) => (chunk.start + depth, std::slice::from_ref(&last.token)),
                (None, Source::Model(draft)) => {
                    let known = draft.known(chunk);
                    (known, &answer.tokens[known..])
                }
                (None, _) => (chunk.start, &answer.tokens[chunk.start..]),
            };
            batch.push_like(chunk, start, tokens, Wants::Last);
        }
        let rows = batch.tokens.len();
        let logits = match &mut self.source {
            Source::Model(draft) if depth == 0 => draft.read(batch),
            Source::Model(draft) => draft.forward(batch),
            _ => {
                apply_changes(model, &mut step.batch);
                batch.draft = Some(depth);
                model.forward(&batch)
            }
        };
        (rows, logits)
    }
}

impl Source {
    fn can_read(&self, token: Token) -> bool {
        match self {
            Self::Model(draft) => draft.can_read(token),
            Self::Ngram | Self::Layers => true,
        }
    }
}

impl Answer {
    /// Takes a drawn token, which shows whether the first guess was right.
    fn push(&mut self, token: Token, worker: &mut Acceptance) {
        self.tokens.push(token);
        if self.guesses.is_empty() {
            return self.acceptance.age();
        }
        let guess = self.guesses.remove(0);
        for acceptance in [&mut self.acceptance, worker] {
            acceptance.learn(guess.confidence, guess.token == token);
        }
    }

    fn chance(&self, worker: &Acceptance, guess: Option<&Guess>) -> f64 {
        self.acceptance
            .chance(worker, guess.map(|guess| guess.confidence))
    }

    /// Estimates how many more tokens it will have.
    fn left(&self) -> usize {
        let expected = (self.tokens.len() - self.first).max(EXPECTED_TOKENS);
        expected.min(self.limit.saturating_sub(self.tokens.len()))
    }
}

fn answer<'a>(answers: &'a mut HashMap<SequenceId, Answer>, id: &SequenceId) -> &'a mut Answer {
    answers
        .get_mut(id)
        .expect("a sequence was opened before it draws")
}

/// Whether a draft model that has read `known` tokens lacks more than the first pass of a round can read on
/// the way: a few, in blocks that no other chunk uses.
fn is_behind(chunks: &[Chunk], at: usize, known: usize) -> bool {
    let block = |at: usize| chunks[at].blocks.get(known / TOKENS);
    let mut others = (0..chunks.len()).filter(|other| *other != at);
    chunks[at].start - known > TOKENS || others.any(|other| block(other) == block(at))
}

/// Makes the model apply a step's changes to blocks and states, which its draft layers depend on.
fn apply_changes(model: &mut dyn CausalLm, batch: &mut Batch) {
    let changes = Batch {
        cleared: std::mem::take(&mut batch.cleared),
        copied: std::mem::take(&mut batch.copied),
        states: std::mem::take(&mut batch.states),
        ..Batch::default()
    };
    if changes != Batch::default() {
        model.forward(&changes);
    }
}

/// Appends its proposals to each chunk, and drops the blocks that they leave unused.
fn append(batch: &mut Batch, proposals: &[Vec<Token>]) {
    let tokens = std::mem::take(&mut batch.tokens);
    for ((chunk, token), proposals) in batch.chunks.iter_mut().zip(tokens).zip(proposals) {
        batch.tokens.push(token);
        batch.tokens.extend(proposals);
        chunk.tokens += proposals.len();
        chunk.wants = Wants::All;
        chunk.state.tentative = proposals.len();
        chunk
            .blocks
            .truncate((chunk.start + chunk.tokens).div_ceil(TOKENS));
    }
}
