//! Speculative decoding: proposes the next tokens of sequences, so that one step of the target model verifies several.
//!
//! The target model samples from each row as it would have anyway, and goes on to the next row only if it has sampled
//! the draft token. Its results do not depend on the batch, so no draft token can change an answer.
//!
//! The batch scheduler only reserves [`StepDraftTokenBudget`] in a step, when a [`DraftSchedulerFeedback`] has asked for it. The
//! executor's [`SpeculativeDrafter`] fills as much of it as the `policy` finds worthwhile. See also
//! `izar_models::draft`.

mod acceptance;
mod costs;
mod model;
mod ngram;
mod policy;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use izar_common::chat::TokenId;
use izar_kernels::{BLOCK_TOKENS, Logits};
use izar_models::draft::{MAX_DRAFT_TOKENS, MAX_SPECULATIVE_STEP_ROWS};
use izar_models::{CausalLm, ForwardBatch, LoadedModel, LogitsSelection, SequenceChunk};

use crate::sampler::DraftToken;
pub use crate::sequence::NewDraftSequence;
use crate::sequence::SequenceId;
pub use crate::step::StepDraftTokenBudget;
use crate::step::{SamplersBySequence, SamplingResult, ScheduledStep};
use acceptance::AcceptanceEstimator;
use model::DraftModelRunner;
use ngram::NgramProposer;
use policy::{DecodeStepMeasurement, DraftChain, DraftLengthPolicy};

/// The most tokens that a draft model prefills in one step to catch up. Running answers wait for that.
const MAX_DRAFT_PREFILL_TOKENS: usize = 256;

/// An answer is expected to go on for as long as it has, and for at least this many tokens.
const MIN_EXPECTED_REMAINING_ANSWER_TOKENS: usize = 128;

/// How an engine drafts.
pub struct DraftSetup {
    pub proposer: DraftProposer,
    /// For tests: the drafter proposes all the tokens that it can, whatever that costs.
    pub is_eager: bool,
}

/// What proposes draft tokens.
pub enum DraftProposer {
    Ngram,
    /// The target model's own draft layers, such as those for multi-token prediction.
    DraftLayers,
    /// A draft model whose KV cache has at least as many blocks as the target model's.
    Model(Box<LoadedModel>),
}

/// What the batch scheduler must know about the drafting in a step.
#[derive(Debug, Clone, PartialEq)]
pub struct DraftSchedulerFeedback {
    /// The number of draft tokens in each chunk, if the step had draft capacity.
    pub proposed_counts: Vec<usize>,
    /// The share of the step's time that it would have taken without drafting.
    pub time_share_without_drafts: f64,
    /// Whether the next step should have draft capacity. Such a step cannot be scheduled ahead on a GPU.
    pub wants_capacity: bool,
}

/// Proposes draft tokens, and learns how often they are accepted. Owned by the executor.
pub struct SpeculativeDrafter {
    proposer: ActiveDraftProposer,
    /// The most draft tokens of a sequence in one step.
    max_draft_tokens: usize,
    /// The target model's. A draft model may have more tokens.
    vocab_size: usize,
    sequences: HashMap<SequenceId, SequenceDraftState>,
    /// The acceptance over all sequences of the worker.
    acceptance: AcceptanceEstimator,
    policy: DraftLengthPolicy,
    /// The time of the draft's forward passes in the current step.
    draft_seconds: f64,
}

/// A [`DraftProposer`] that is ready to run.
enum ActiveDraftProposer {
    Ngram,
    DraftLayers,
    Model(DraftModelRunner),
}

/// The drafter's state for one unfinished sequence.
struct SequenceDraftState {
    tokens: Vec<TokenId>,
    /// How many tokens the sequence began with, and the most that it can have.
    initial_len: usize,
    max_len: usize,
    ngram_proposer: Option<NgramProposer>,
    /// The tokens that may follow `tokens`, whether or not the target model verifies them.
    draft_tokens: Vec<DraftToken>,
    acceptance: AcceptanceEstimator,
    /// The sequence has a token that the draft model does not support.
    has_unsupported_token: bool,
    /// The draft model is too far behind in this sequence to be worth catching up.
    is_abandoned: bool,
}

impl SpeculativeDrafter {
    /// Creates a drafter for the `target` model, and warms up the draft model if there is one.
    pub fn new(draft_setup: DraftSetup, target: &LoadedModel) -> Result<Self, izar_models::Error> {
        let (proposer, max_draft_tokens) = match draft_setup.proposer {
            DraftProposer::Ngram => (ActiveDraftProposer::Ngram, MAX_DRAFT_TOKENS),
            DraftProposer::DraftLayers => (
                ActiveDraftProposer::DraftLayers,
                target.max_draft_tokens.min(MAX_DRAFT_TOKENS),
            ),
            DraftProposer::Model(mut draft_model) => {
                assert!(
                    draft_model.kv_blocks >= target.kv_blocks,
                    "they use the same blocks"
                );
                draft_model
                    .warm_up
                    .run(draft_model.model.as_mut(), draft_model.vocab_size)?;
                (
                    ActiveDraftProposer::Model(DraftModelRunner::new(*draft_model)),
                    MAX_DRAFT_TOKENS,
                )
            }
        };
        Ok(Self {
            proposer,
            max_draft_tokens,
            vocab_size: target.vocab_size,
            sequences: HashMap::new(),
            acceptance: AcceptanceEstimator::default(),
            policy: DraftLengthPolicy::new(draft_setup.is_eager),
            draft_seconds: 0.0,
        })
    }

    /// Adds draft tokens to the chunks of a step that has draft capacity, and returns them for each chunk. Every step
    /// must pass through here.
    pub fn propose(
        &mut self,
        target: &mut dyn CausalLm,
        samplers: &SamplersBySequence,
        step: &mut ScheduledStep,
        abort_flag: &AtomicBool,
    ) -> Vec<Vec<TokenId>> {
        self.draft_seconds = 0.0;
        for id in &step.finished_ids {
            self.sequences.remove(id);
        }
        for new_sequence in std::mem::take(&mut step.new_draft_sequences) {
            self.add_sequence(new_sequence);
        }
        if let ActiveDraftProposer::Model(draft_model) = &mut self.proposer {
            draft_model.mirror_step(&step.batch);
        }
        let Some(capacity) = step.draft_capacity.take() else {
            return Vec::new();
        };
        if !matches!(self.proposer, ActiveDraftProposer::Ngram) {
            for id in &step.sampling_ids {
                sequence_mut(&mut self.sequences, id).draft_tokens.clear();
            }
        }
        let mut chains = self.build_chains(&step.sampling_ids, |index| capacity.per_chunk[index]);
        self.catch_up_draft_model(step, &mut chains, capacity.total);
        for depth in 0.. {
            let to_extend = self.chains_to_extend(&chains, capacity.total, depth);
            if to_extend.is_empty() || abort_flag.load(Relaxed) {
                break;
            }
            let started_at = Instant::now();
            let (rows, logits) = self.forward_draft(target, step, &to_extend, depth);
            for (index, row) in to_extend.into_iter().zip(logits.rows()) {
                let id = &step.sampling_ids[index];
                let row = &row[..row.len().min(self.vocab_size)];
                if let Some(draft_token) = samplers[id].pick_draft_token(row, depth as u32) {
                    let sequence = sequence_mut(&mut self.sequences, id);
                    chains[index].probabilities.push(
                        sequence.acceptance_probability(&self.acceptance, Some(&draft_token)),
                    );
                    sequence.draft_tokens.push(draft_token);
                }
            }
            let seconds = started_at.elapsed().as_secs_f64();
            self.policy.draft_pass_costs.record(rows, seconds);
            self.draft_seconds += seconds;
        }

        let counts = self.policy.choose_lengths(&chains, capacity.total);
        let chosen_tokens = |(id, count): (&SequenceId, usize)| {
            let candidates = &self.sequences[id].draft_tokens[..count];
            candidates
                .iter()
                .map(|draft_token| draft_token.token)
                .collect()
        };
        let draft_tokens: Vec<_> = step
            .sampling_ids
            .iter()
            .zip(counts)
            .map(chosen_tokens)
            .collect();
        append_draft_tokens(&mut step.batch, &draft_tokens);
        draft_tokens
    }

    /// Learns from the results of a step, for which the target model took `seconds`.
    pub fn record_step(
        &mut self,
        step: &ScheduledStep,
        draft_tokens: &[Vec<TokenId>],
        sampled: &[SamplingResult],
        target_seconds: f64,
    ) -> DraftSchedulerFeedback {
        if self
            .sequences
            .values()
            .all(|sequence| sequence.draft_tokens.is_empty())
        {
            self.acceptance.decay();
        }
        for (id, sampled) in sampled {
            if let Ok(sampled) = sampled {
                let sequence = sequence_mut(&mut self.sequences, id);
                sequence.append_token(sampled.token, &mut self.acceptance);
                sequence.has_unsupported_token |= !self.proposer.supports_token(sampled.token);
            }
        }
        for id in &step.sampling_ids {
            let sequence = sequence_mut(&mut self.sequences, id);
            sequence.draft_tokens = match &mut sequence.ngram_proposer {
                Some(ngram_proposer) => {
                    ngram_proposer.propose(&sequence.tokens, self.max_draft_tokens)
                }
                None => Vec::new(),
            };
        }

        let proposed_counts: Vec<_> = draft_tokens.iter().map(Vec::len).collect();
        let measurement = DecodeStepMeasurement {
            sequence_count: step.sampling_ids.len(),
            proposed_tokens: proposed_counts.iter().sum(),
            sampled_tokens: sampled.len(),
            target_seconds,
            draft_seconds: self.draft_seconds,
        };
        let rows = measurement.sequence_count + measurement.proposed_tokens;
        let time_share_without_drafts = if rows > 0 && rows == step.batch.tokens.len() {
            self.policy.record_step(measurement)
        } else {
            1.0
        };
        let chains = self.build_chains(&step.sampling_ids, |_| self.max_draft_tokens);
        let total_capacity = MAX_SPECULATIVE_STEP_ROWS.saturating_sub(chains.len());
        let wants_capacity = !self.chains_to_extend(&chains, total_capacity, 0).is_empty()
            || self
                .policy
                .choose_lengths(&chains, total_capacity)
                .iter()
                .any(|count| *count > 0);
        DraftSchedulerFeedback {
            proposed_counts,
            time_share_without_drafts,
            wants_capacity,
        }
    }

    fn add_sequence(&mut self, new_sequence: NewDraftSequence) {
        let NewDraftSequence {
            sequence_id: id,
            tokens,
            max_len,
        } = new_sequence;
        let sequence = SequenceDraftState {
            initial_len: tokens.len(),
            max_len,
            ngram_proposer: matches!(self.proposer, ActiveDraftProposer::Ngram)
                .then(|| NgramProposer::new(tokens.len())),
            draft_tokens: Vec::new(),
            acceptance: AcceptanceEstimator::default(),
            has_unsupported_token: !tokens
                .iter()
                .all(|token| self.proposer.supports_token(*token)),
            is_abandoned: false,
            tokens,
        };
        self.sequences.insert(id, sequence);
    }

    /// The draft tokens of these sequences so far, as the policy sees them. `capacity_at` limits each by its index.
    fn build_chains(
        &self,
        ids: &[SequenceId],
        capacity_at: impl Fn(usize) -> usize,
    ) -> Vec<DraftChain> {
        let chain = |(index, id)| {
            let sequence: &SequenceDraftState = &self.sequences[id];
            let max_tokens = match &self.proposer {
                _ if sequence.has_unsupported_token
                    || sequence.is_abandoned && !self.policy.is_half_price() =>
                {
                    0
                }
                ActiveDraftProposer::Model(draft_model) => draft_model
                    .max_context
                    .saturating_sub(sequence.tokens.len()),
                ActiveDraftProposer::Ngram | ActiveDraftProposer::DraftLayers => {
                    self.max_draft_tokens
                }
            };
            let probability =
                |draft_token| sequence.acceptance_probability(&self.acceptance, draft_token);
            DraftChain {
                probabilities: sequence
                    .draft_tokens
                    .iter()
                    .map(Some)
                    .map(probability)
                    .collect(),
                next_probability: probability(None),
                capacity: capacity_at(index).min(max_tokens),
            }
        };
        ids.iter().enumerate().map(chain).collect()
    }

    /// The indexes of the chains that the next forward pass extends. N-gram drafts are complete without any pass.
    fn chains_to_extend(
        &self,
        chains: &[DraftChain],
        total_capacity: usize,
        depth: usize,
    ) -> Vec<usize> {
        match self.proposer {
            ActiveDraftProposer::Ngram => Vec::new(),
            ActiveDraftProposer::DraftLayers | ActiveDraftProposer::Model(_) => {
                self.policy.chains_to_extend(chains, total_capacity, depth)
            }
        }
    }

    /// Lets the draft model prefill a part of one sequence in which it is far behind. Sequences in which it stays
    /// behind lose their draft capacity.
    fn catch_up_draft_model(
        &mut self,
        step: &ScheduledStep,
        chains: &mut [DraftChain],
        total_capacity: usize,
    ) {
        let ActiveDraftProposer::Model(draft_model) = &mut self.proposer else {
            return;
        };
        draft_model.retain_states(&step.batch.chunks);
        let mut behind = Vec::new();
        for (index, (id, chunk)) in step.sampling_ids.iter().zip(&step.batch.chunks).enumerate() {
            let sequence = sequence_mut(&mut self.sequences, id);
            let mut prefilled = draft_model.prefilled_tokens(chunk);
            let is_behind = |prefilled| is_behind(&step.batch.chunks, index, prefilled);
            if chains[index].capacity > 0 && is_behind(prefilled) && self.draft_seconds == 0.0 {
                let lag = chunk.start - prefilled;
                sequence.is_abandoned = !self.policy.should_catch_up(
                    chains,
                    total_capacity,
                    lag,
                    sequence.expected_remaining_tokens(),
                );
                if !sequence.is_abandoned {
                    let started_at = Instant::now();
                    let tokens = &sequence.tokens[prefilled..][..lag.min(MAX_DRAFT_PREFILL_TOKENS)];
                    let mut batch = ForwardBatch::default();
                    batch.push_for_sequence(chunk, prefilled, tokens, LogitsSelection::Nothing);
                    draft_model.prefill(batch);
                    prefilled += tokens.len();
                    self.draft_seconds = started_at.elapsed().as_secs_f64();
                    self.policy
                        .draft_prefill_costs
                        .record(tokens.len(), self.draft_seconds);
                }
            }
            behind.extend(is_behind(prefilled).then_some(index));
        }
        for index in behind {
            chains[index].capacity = 0;
        }
    }

    /// Runs one forward pass of the draft. Returns the number of rows that it has computed, and the logits for the next
    /// draft token of each chunk in `to_extend`.
    fn forward_draft(
        &mut self,
        target: &mut dyn CausalLm,
        step: &mut ScheduledStep,
        to_extend: &[usize],
        depth: usize,
    ) -> (usize, Logits) {
        let mut batch = ForwardBatch::default();
        for &index in to_extend {
            let chunk = &step.batch.chunks[index];
            let sequence = &self.sequences[&step.sampling_ids[index]];
            let (start, tokens) = match (sequence.draft_tokens.last(), &self.proposer) {
                (Some(last), _) => (chunk.start + depth, std::slice::from_ref(&last.token)),
                (None, ActiveDraftProposer::Model(draft_model)) => {
                    let prefilled = draft_model.prefilled_tokens(chunk);
                    (prefilled, &sequence.tokens[prefilled..])
                }
                (None, _) => (chunk.start, &sequence.tokens[chunk.start..]),
            };
            batch.push_for_sequence(chunk, start, tokens, LogitsSelection::Last);
        }
        let rows = batch.tokens.len();
        let logits = match &mut self.proposer {
            ActiveDraftProposer::Model(draft_model) if depth == 0 => draft_model.prefill(batch),
            ActiveDraftProposer::Model(draft_model) => draft_model.forward(batch),
            _ => {
                apply_cache_changes(target, &mut step.batch);
                batch.draft_depth = Some(depth);
                target.forward(&batch)
            }
        };
        (rows, logits)
    }
}

impl ActiveDraftProposer {
    fn supports_token(&self, token: TokenId) -> bool {
        match self {
            Self::Model(draft_model) => draft_model.supports_token(token),
            Self::Ngram | Self::DraftLayers => true,
        }
    }
}

impl SequenceDraftState {
    /// Appends a sampled token, which shows whether the first draft token was right.
    fn append_token(&mut self, token: TokenId, worker_acceptance: &mut AcceptanceEstimator) {
        self.tokens.push(token);
        if self.draft_tokens.is_empty() {
            return self.acceptance.decay();
        }
        let draft_token = self.draft_tokens.remove(0);
        for acceptance in [&mut self.acceptance, worker_acceptance] {
            acceptance.record(draft_token.confidence, draft_token.token == token);
        }
    }

    fn acceptance_probability(
        &self,
        worker_acceptance: &AcceptanceEstimator,
        draft_token: Option<&DraftToken>,
    ) -> f64 {
        self.acceptance.probability(
            worker_acceptance,
            draft_token.map(|draft_token| draft_token.confidence),
        )
    }

    /// Estimates how many more tokens the sequence will have.
    fn expected_remaining_tokens(&self) -> usize {
        let expected =
            (self.tokens.len() - self.initial_len).max(MIN_EXPECTED_REMAINING_ANSWER_TOKENS);
        expected.min(self.max_len.saturating_sub(self.tokens.len()))
    }
}

fn sequence_mut<'a>(
    sequences: &'a mut HashMap<SequenceId, SequenceDraftState>,
    id: &SequenceId,
) -> &'a mut SequenceDraftState {
    sequences
        .get_mut(id)
        .expect("a sequence has a sampler before it samples")
}

/// Whether a draft model that has `prefilled` tokens of a chunk's sequence lacks more than its first forward pass of a
/// step can compute on the way: a few tokens, in blocks that no other chunk uses.
fn is_behind(chunks: &[SequenceChunk], index: usize, prefilled: usize) -> bool {
    let next_block = |index: usize| chunks[index].block_table.get(prefilled / BLOCK_TOKENS);
    let mut others = (0..chunks.len()).filter(|other| *other != index);
    chunks[index].start - prefilled > BLOCK_TOKENS
        || others.any(|other| next_block(other) == next_block(index))
}

/// Makes the target model apply a step's changes to blocks and states, which its draft layers depend on.
fn apply_cache_changes(target: &mut dyn CausalLm, batch: &mut ForwardBatch) {
    let changes = ForwardBatch {
        blocks_to_clear: std::mem::take(&mut batch.blocks_to_clear),
        block_copies: std::mem::take(&mut batch.block_copies),
        state_changes: std::mem::take(&mut batch.state_changes),
        ..ForwardBatch::default()
    };
    if changes != ForwardBatch::default() {
        target.forward(&changes);
    }
}

/// Appends each chunk's draft tokens to it, and drops the blocks that they leave unused.
fn append_draft_tokens(batch: &mut ForwardBatch, draft_tokens: &[Vec<TokenId>]) {
    let tokens = std::mem::take(&mut batch.tokens);
    for ((chunk, token), draft_tokens) in batch.chunks.iter_mut().zip(tokens).zip(draft_tokens) {
        batch.tokens.push(token);
        batch.tokens.extend(draft_tokens);
        chunk.token_count += draft_tokens.len();
        chunk.logits_selection = LogitsSelection::All;
        chunk.state.draft_token_count = draft_tokens.len();
        chunk
            .block_table
            .truncate((chunk.start + chunk.token_count).div_ceil(BLOCK_TOKENS));
    }
}
