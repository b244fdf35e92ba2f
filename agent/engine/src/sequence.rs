//! A sequence is a prompt and its answer while they are computed: its tokens, its block table, what comes next, and
//! when it ends. Pure.
//!
//! A resumed answer starts with tokens that the client already has. They are prefilled like a prompt but counted as
//! part of the answer, and are never sent again.

use izar_common::chat::{
    FinishReason, JobEvent, MAX_TOP_LOGPROBS, PriorityClass, SamplingOptions, TokenId,
    TokenLogprobs, TokenUsage, WorkerJob,
};
use izar_common::image::is_placeholder;
use izar_common::prefix::{PrefixBlockHash, PrefixBlockHasher};
use izar_kernels::BLOCK_TOKENS;
use izar_models::LogitsSelection;
use izar_models::adapter::LoadedLora;
use izar_models::draft::MAX_DRAFT_TOKENS;
use izar_models::images::ChunkImages;
use izar_models::state::ChunkSequenceStatePlan;

use super::block_pool::{KvBlockId, KvBlockPool, PrefixCacheEntry};
use super::checkpoints::StateCheckpointCache;
use super::images::SequenceImages;

/// A prompt ends with up to this many tokens that the conversation's next prompt does not repeat: chat templates open
/// the answer's thinking, and drop it from the history.
const MAX_GENERATION_PROMPT_SUFFIX_TOKENS: usize = 5;

/// Identifies a sequence between the batch scheduler and the executor; never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SequenceId(pub u64);

/// The limits for every sequence of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SequenceLimits {
    /// Maximum number of tokens in prompt and answer together.
    pub max_context: usize,
    pub vocab_size: usize,
    /// Tokens that end an answer.
    pub eos_tokens: Vec<TokenId>,
}

/// What the drafter must know about a sequence that joins the batch for the first time.
#[derive(Debug)]
pub struct NewDraftSequence {
    pub sequence_id: SequenceId,
    pub tokens: Vec<TokenId>,
    /// The most tokens that the sequence can have in the end.
    pub max_len: usize,
}

/// A prompt and the answer that is being computed for it.
#[derive(Debug)]
pub struct Sequence {
    /// The id that the agent gave the job.
    pub job_id: u64,
    pub id: SequenceId,
    pub class: PriorityClass,
    /// Whether another worker has begun the answer.
    pub is_resumed: bool,
    pub adapter: Option<LoadedLora>,
    pub images: SequenceImages,
    /// The prompt, followed by the answer.
    tokens: Vec<TokenId>,
    prompt_len: usize,
    /// How many prompt tokens were in the prefix cache when the sequence first joined the batch.
    cached_tokens: Option<usize>,
    /// Whether this worker has sampled a token for it.
    has_sampled: bool,
    /// How many tokens are in the KV cache, including those of the current step.
    computed_tokens: usize,
    block_hasher: PrefixBlockHasher,
    /// The hashes of the full blocks in `tokens`, as far as they have been computed.
    block_hashes: Vec<PrefixBlockHash>,
    /// The KV-cache blocks that hold the sequence, in order.
    block_table: Vec<KvBlockId>,
    /// The prompt positions at which a model with state saves checkpoints.
    checkpoint_positions: [usize; 3],
    /// Like `checkpoint_positions`, for checkpoints that are kept only until a later one is saved.
    rolling_positions: Vec<usize>,
    max_tokens: usize,
    ignore_eos: bool,
    /// More tokens that end the answer, and whether they are sent.
    stop_tokens: Vec<TokenId>,
    include_stop: bool,
    /// Whether the client wants the prompt back with log-probabilities, and with how many
    /// alternatives to each token.
    echo: bool,
    pub top_logprobs: u8,
    /// How many prompt tokens, after the first, are returned in front of the answer, and how many
    /// of them have been sent.
    echo_len: usize,
    echo_sent: usize,
}

/// The part of a step that one sequence computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScheduledChunk {
    pub token_count: usize,
    pub logits_selection: LogitsSelection,
    /// How many rows of logits, from the first, give the log-probability of the next prompt token.
    pub logprob_rows: usize,
    /// Whether a token is sampled from the last row.
    pub samples_token: bool,
}

/// The events that follow from a new token, or from prompt log-probabilities.
#[derive(Debug, Clone, PartialEq)]
pub struct SequenceOutputEvents {
    /// At most one event with tokens, then at most one that ends the job.
    pub events: Vec<JobEvent>,
    pub is_finished: bool,
}

/// Refuses a job that no worker of this model could run. The client sees the message.
pub fn validate_job(job: &WorkerJob, limits: &SequenceLimits) -> Result<(), String> {
    let sampling = &job.sampling;
    if !job.task.is_answer() {
        return Err("the model writes text; it makes no embeddings".into());
    }
    if job.prompt.is_empty() {
        return Err("the prompt is empty".into());
    }
    if job.prompt.len() >= limits.max_context {
        return Err(format!(
            "the prompt has {} tokens, the context holds {}",
            job.prompt.len(),
            limits.max_context
        ));
    }
    if let Some(token) = job
        .prompt
        .iter()
        .filter(|t| !is_placeholder(**t) || job.task.images().is_empty())
        .chain(&job.delivered)
        .find(|t| **t as usize >= limits.vocab_size)
    {
        return Err(format!(
            "token {token} is not in the vocabulary of {}",
            limits.vocab_size
        ));
    }
    validate_sampling(sampling)
}

/// Checks the ranges of all options. Controllers have done so before, but wrong values must never
/// reach the sampler.
fn validate_sampling(sampling: &SamplingOptions) -> Result<(), String> {
    let check_range = |name: &str, value: f32, low: f32, high: f32| {
        if (low..=high).contains(&value) {
            Ok(())
        } else {
            Err(format!("{name} is {value}, not within {low} and {high}"))
        }
    };
    check_range("temperature", sampling.temperature, 0.0, f32::MAX)?;
    check_range("top_p", sampling.top_p, f32::MIN_POSITIVE, 1.0)?;
    check_range("min_p", sampling.min_p, 0.0, 1.0)?;
    check_range(
        "repetition_penalty",
        sampling.repetition_penalty,
        f32::MIN_POSITIVE,
        2.0,
    )?;
    check_range("frequency_penalty", sampling.frequency_penalty, -2.0, 2.0)?;
    check_range("presence_penalty", sampling.presence_penalty, -2.0, 2.0)?;
    sampling
        .logit_bias
        .iter()
        .try_for_each(|(_, bias)| check_range("logit_bias", *bias, -100.0, 100.0))?;
    if sampling
        .logprobs
        .is_some_and(|count| count > MAX_TOP_LOGPROBS)
    {
        return Err(format!(
            "logprobs has more than {MAX_TOP_LOGPROBS} alternatives"
        ));
    }
    if sampling.echo && sampling.logprobs.is_none() {
        return Err("echo needs logprobs".into());
    }
    if sampling.grammar.is_some() && sampling.ignore_eos {
        return Err(
            "ignore_eos cannot be used with a grammar, which decides where the answer ends".into(),
        );
    }
    Ok(())
}

impl Sequence {
    /// Starts or resumes an answer. The job must have passed [`validate_job`].
    pub fn new(job_id: u64, id: SequenceId, job: WorkerJob) -> Self {
        let prompt_len = job.prompt.len();
        let echo_len = job.echoed_len();
        let echo_sent = job.delivered.len().min(echo_len);
        let mut tokens = job.prompt;
        tokens.extend_from_slice(&job.delivered[echo_sent..]);
        let SamplingOptions {
            max_tokens,
            ignore_eos,
            echo,
            logprobs,
            stop_tokens,
            include_stop,
            ..
        } = job.sampling;
        let mut sequence = Self {
            job_id,
            id,
            class: job.class,
            is_resumed: !job.delivered.is_empty(),
            adapter: None,
            images: SequenceImages::default(),
            tokens,
            prompt_len,
            cached_tokens: None,
            has_sampled: false,
            computed_tokens: 0,
            block_hasher: PrefixBlockHasher::new(job.cache_salt),
            block_hashes: Vec::new(),
            block_table: Vec::new(),
            checkpoint_positions: [0; 3],
            rolling_positions: Vec::new(),
            max_tokens: max_tokens as usize,
            ignore_eos,
            stop_tokens,
            include_stop,
            echo,
            top_logprobs: logprobs.unwrap_or(0),
            echo_len,
            echo_sent,
        };
        sequence.update_block_hashes();
        sequence
    }

    /// Returns the last event if the sequence needs no more computation, because the delivered tokens already complete
    /// it.
    pub fn final_event(&self, limits: &SequenceLimits) -> Option<JobEvent> {
        if self.echo_sent < self.echo_len {
            return None;
        }
        let ends_with_stop_token = self
            .answer_tokens()
            .last()
            .is_some_and(|t| self.is_stop_token(*t, limits));
        if ends_with_stop_token {
            return Some(self.done_event(FinishReason::Stop));
        }
        self.is_at_length_limit(limits)
            .then(|| self.done_event(FinishReason::Length))
    }

    /// The tokens that are not in the KV cache yet. Empty only while a step samples the next token.
    pub fn uncomputed_tokens(&self) -> &[TokenId] {
        &self.tokens[self.computed_tokens..]
    }
    pub fn computed_tokens(&self) -> usize {
        self.computed_tokens
    }
    /// Records that the current step computes the next `token_count` tokens.
    pub fn mark_computed(&mut self, token_count: usize) {
        self.computed_tokens += token_count;
        assert!(
            self.computed_tokens <= self.tokens.len(),
            "only known tokens are computed"
        );
    }
    /// Records that the current step was aborted, so that only the first `computed_tokens` are computed.
    pub fn rewind_to(&mut self, computed_tokens: usize) {
        assert!(
            computed_tokens <= self.computed_tokens,
            "only computed tokens can be taken back"
        );
        self.computed_tokens = computed_tokens;
    }
    /// Returns whether the current step samples this sequence's next token, and computes no prompt log-probabilities.
    pub fn is_awaiting_sample(&self) -> bool {
        self.computed_tokens == self.tokens.len() && self.echo_sent == self.echo_len
    }
    /// Returns whether the answer has begun, and only its last token is not computed.
    pub fn is_decoding(&self) -> bool {
        self.uncomputed_tokens().len() == 1
            && self.echo_sent == self.echo_len
            && !self.answer_tokens().is_empty()
    }
    /// Returns whether the next sampled token must be the last one.
    pub fn has_one_token_left(&self, limits: &SequenceLimits) -> bool {
        self.answer_tokens().len() + 1 >= self.max_tokens
            || self.tokens.len() + 1 >= limits.max_context
    }
    pub fn block_table(&self) -> &[KvBlockId] {
        &self.block_table
    }

    /// The images of the chunk with the next `token_count` tokens.
    pub fn chunk_images(&self, token_count: usize) -> ChunkImages {
        let tokens_to_chunk_end = &self.tokens[..self.computed_tokens + token_count];
        self.images
            .for_chunk(tokens_to_chunk_end, self.computed_tokens)
    }

    /// Returns what the sequence computes in a step with a budget of `token_count` tokens, and of `max_logprob_rows`
    /// rows for prompt log-probabilities.
    pub fn next_chunk(
        &self,
        token_count: usize,
        max_logprob_rows: usize,
        limits: &SequenceLimits,
    ) -> ScheduledChunk {
        let uncomputed = self.uncomputed_tokens().len();
        let token_count = token_count.min(self.images.computable_tokens(self.computed_tokens));
        if self.echo_sent == self.echo_len {
            let samples_token = token_count >= uncomputed;
            return ScheduledChunk {
                token_count: token_count.min(uncomputed),
                logits_selection: if samples_token {
                    LogitsSelection::Last
                } else {
                    LogitsSelection::Nothing
                },
                logprob_rows: 0,
                samples_token,
            };
        }
        // The log-probabilities of these tokens were sent before a preemption. Recompute the tokens without their
        // logits.
        if self.computed_tokens < self.echo_sent {
            let token_count = token_count.min(self.echo_sent - self.computed_tokens);
            return ScheduledChunk {
                token_count,
                logits_selection: LogitsSelection::Nothing,
                logprob_rows: 0,
                samples_token: false,
            };
        }
        // If no answer follows, the logits of the last token are not needed.
        let needed_tokens = if self.is_at_length_limit(limits) {
            uncomputed - 1
        } else {
            uncomputed
        };
        let token_count = token_count.min(max_logprob_rows).min(needed_tokens);
        let logprob_rows = token_count.min(self.echo_len - self.echo_sent);
        ScheduledChunk {
            token_count,
            logits_selection: LogitsSelection::All,
            logprob_rows,
            samples_token: token_count > logprob_rows,
        }
    }
    /// The next prompt tokens to send. The next rows of logits give their log-probabilities.
    pub fn unsent_prompt_tokens(&self, count: usize) -> &[TokenId] {
        &self.tokens[self.echo_sent + 1..][..count]
    }
    /// How many tokens may come from the prefix cache. Never all of them: the rest must be computed for its logits.
    fn max_reusable_tokens(&self) -> usize {
        let all_but_last = self.tokens.len() - 1;
        if self.echo_sent < self.echo_len {
            all_but_last.min(self.echo_sent)
        } else {
            all_but_last
        }
    }

    /// Builds the block table for all known tokens. Blocks that the prefix cache has are shared, the others are new. If
    /// the first tokens of another block match, that block and its copy are added to `block_copies`. Returns false, and
    /// holds no blocks, if fewer than `reserved_blocks` would stay free.
    ///
    /// At least one token is left to compute, because the next one is sampled from its logits.
    pub fn allocate_blocks(
        &mut self,
        block_pool: &mut KvBlockPool,
        reserved_blocks: usize,
        block_copies: &mut Vec<(KvBlockId, KvBlockId)>,
    ) -> bool {
        let reusable_tokens = self.max_reusable_tokens();
        let hashes = &self.block_hashes[..reusable_tokens / BLOCK_TOKENS];
        let cached_blocks = hashes
            .iter()
            .take_while(|hash| block_pool.is_cached(**hash))
            .count();
        let shared_blocks = block_pool
            .checkpoints
            .as_ref()
            .map_or(cached_blocks, |checkpoints| {
                checkpoints.usable_blocks(&hashes[..cached_blocks])
            });
        let history_blocks = self
            .prompt_len
            .saturating_sub(MAX_GENERATION_PROMPT_SUFFIX_TOKENS)
            .min(reusable_tokens)
            / BLOCK_TOKENS;
        self.checkpoint_positions =
            [cached_blocks, history_blocks, hashes.len()].map(|blocks| blocks * BLOCK_TOKENS);
        self.checkpoint_positions.sort_unstable();
        self.block_table.extend(
            hashes[..shared_blocks]
                .iter()
                .filter_map(|hash| block_pool.acquire_cached(*hash)),
        );
        // Keep a reference to a partly matching block until it is copied, so that it is not evicted.
        let next_block_tokens = &self.tokens
            [shared_blocks * BLOCK_TOKENS..reusable_tokens.min((shared_blocks + 1) * BLOCK_TOKENS)];
        let partial_match = block_pool
            .find_partial_match(self.parent_hash(shared_blocks), next_block_tokens)
            // A block is copied only in a step that has a chunk of this sequence. If the next tokens belong to an
            // image, that chunk may have to wait until the image is encoded, so nothing is copied.
            .filter(|_| {
                block_pool.checkpoints.is_none()
                    && !next_block_tokens.iter().any(|t| is_placeholder(*t))
            });
        let partial_match = partial_match.and_then(|(hash, matching_tokens)| {
            Some((block_pool.acquire_cached(hash)?, matching_tokens))
        });
        let new_blocks = self.tokens.len().div_ceil(BLOCK_TOKENS) - shared_blocks;
        if block_pool.free_count() < new_blocks + reserved_blocks {
            self.free_blocks(block_pool);
            block_pool.free(&Vec::from_iter(partial_match.map(|(block, _)| block)));
            return false;
        }
        self.block_table.extend((0..new_blocks).map(|_| {
            block_pool
                .allocate(&self.block_hasher)
                .expect("enough are there")
        }));
        self.computed_tokens = shared_blocks * BLOCK_TOKENS;
        if let Some(checkpoints) = &block_pool.checkpoints {
            let uncached = self.computed_tokens..reusable_tokens;
            self.rolling_positions = checkpoints.rolling_positions(uncached);
            self.rolling_positions
                .retain(|position| !self.checkpoint_positions.contains(position));
        }
        if let Some(checkpoints) = &mut block_pool.checkpoints
            && shared_blocks > 0
        {
            checkpoints.restore(self.id.0, self.block_hashes[shared_blocks - 1]);
        }
        if let Some((block, matching_tokens)) = partial_match {
            block_copies.push((block, self.block_table[shared_blocks]));
            self.computed_tokens += matching_tokens;
        }
        self.cached_tokens
            .get_or_insert(self.computed_tokens.min(self.prompt_len));
        true
    }
    /// Decides which checkpoints the step with the next `token_count` tokens saves.
    pub fn plan_checkpoints(
        &mut self,
        token_count: usize,
        checkpoints: &mut StateCheckpointCache,
    ) -> ChunkSequenceStatePlan {
        self.update_block_hashes();
        let end = self.computed_tokens + token_count;
        let mut positions: Vec<usize> = self
            .checkpoint_positions
            .into_iter()
            .chain(self.rolling_positions.iter().copied())
            .filter(|position| *position > self.computed_tokens)
            .collect();
        positions.sort_unstable();
        let block_boundary =
            Some(end).filter(|end| *end == self.tokens.len() && end.is_multiple_of(BLOCK_TOKENS));
        let mut checkpoints_to_save = Vec::new();
        for at in positions
            .iter()
            .copied()
            .filter(|position| *position <= end)
            .chain(block_boundary)
        {
            let hash = self.parent_hash(at / BLOCK_TOKENS);
            if checkpoints.try_save(hash, self.replaced_checkpoint(at)) {
                checkpoints_to_save.push((at, hash));
            }
        }
        ChunkSequenceStatePlan {
            sequence: self.id.0,
            checkpoints_to_save,
            needed_from: positions
                .into_iter()
                .fold(self.max_reusable_tokens(), usize::min),
            draft_token_count: 0,
        }
    }

    /// After a step, protects the prompt's newest checkpoint from eviction, and evicts the rolling one before it.
    ///
    /// The older one must outlive the step that saves the newer: if the job is cancelled during that step, its blocks
    /// never reach the prefix cache, and the newer checkpoint is of no use.
    pub fn roll_checkpoint(&mut self, checkpoints: &mut StateCheckpointCache) {
        if self.rolling_positions.is_empty() {
            return;
        }
        let computed_hashes = &self.block_hashes[..self.computed_tokens / BLOCK_TOKENS];
        let newest_position = checkpoints.touch_newest(computed_hashes) * BLOCK_TOKENS;
        let superseded = self
            .rolling_positions
            .partition_point(|position| *position < newest_position);
        for position in self.rolling_positions.drain(..superseded) {
            checkpoints.evict(computed_hashes[position / BLOCK_TOKENS - 1]);
        }

        let is_prefilled = self.uncomputed_tokens().is_empty();
        if is_prefilled {
            self.rolling_positions.clear();
        }
    }

    /// Saves a checkpoint if a step that was scheduled ahead fills a block. Only now is the block's hash known.
    pub fn save_checkpoint_after_step(&mut self, checkpoints: &mut StateCheckpointCache) {
        if self.computed_tokens.is_multiple_of(BLOCK_TOKENS) {
            self.update_block_hashes();
            let hash = self.parent_hash(self.computed_tokens / BLOCK_TOKENS);
            checkpoints.save_after_step(
                self.id.0,
                hash,
                self.replaced_checkpoint(self.computed_tokens),
            );
        }
    }

    /// The checkpoint that a new one replaces: an answer keeps only its newest.
    fn replaced_checkpoint(&self, position: usize) -> Option<PrefixBlockHash> {
        (position > self.prompt_len + BLOCK_TOKENS)
            .then(|| self.parent_hash(position / BLOCK_TOKENS - 1))
    }

    /// Makes sure that there is a block for the next token. Returns false if the KV cache is full.
    pub fn ensure_decode_block(&mut self, block_pool: &mut KvBlockPool) -> bool {
        self.ensure_block_for(self.tokens.len(), block_pool)
    }
    /// Like [`Sequence::ensure_decode_block`], for the token that the current step samples.
    pub fn ensure_block_ahead(&mut self, block_pool: &mut KvBlockPool) -> bool {
        self.ensure_block_for(self.tokens.len() + 1, block_pool)
    }
    /// Returns how many draft tokens may follow the sequence. Allocates a block for them only if `reserved_blocks` stay
    /// free.
    pub fn reserve_draft_capacity(
        &mut self,
        block_pool: &mut KvBlockPool,
        reserved_blocks: usize,
        limits: &SequenceLimits,
    ) -> usize {
        // The token after the last draft token must fit too.
        let end = (self.tokens.len() + MAX_DRAFT_TOKENS).min(self.max_len(limits) - 1);
        if block_pool.free_count() > reserved_blocks {
            self.ensure_block_for(end, block_pool);
        }
        end.min(self.block_table.len() * BLOCK_TOKENS) - self.tokens.len()
    }
    /// Ends a draft step that began at position `start`, once its accepted draft tokens count as computed.
    pub fn commit_accepted_drafts(
        &mut self,
        block_pool: &mut KvBlockPool,
        start: usize,
        had_draft_tokens: bool,
    ) {
        self.cache_full_blocks(block_pool, start);
        let Some(checkpoints) = &mut block_pool.checkpoints else {
            return;
        };
        let full_blocks_end = self.computed_tokens / BLOCK_TOKENS * BLOCK_TOKENS;
        if full_blocks_end > start {
            let hash = self.parent_hash(full_blocks_end / BLOCK_TOKENS);
            checkpoints.save_at(
                self.id.0,
                full_blocks_end,
                hash,
                self.replaced_checkpoint(full_blocks_end),
            );
        }
        if had_draft_tokens {
            checkpoints.truncate(self.id.0, self.computed_tokens);
        }
    }
    pub fn to_draft_sequence(&self, limits: &SequenceLimits) -> NewDraftSequence {
        NewDraftSequence {
            sequence_id: self.id,
            tokens: self.tokens.clone(),
            max_len: self.max_len(limits),
        }
    }
    /// The most tokens that the sequence can have.
    fn max_len(&self, limits: &SequenceLimits) -> usize {
        (self.prompt_len + self.max_tokens).min(limits.max_context)
    }
    fn ensure_block_for(&mut self, token_count: usize, block_pool: &mut KvBlockPool) -> bool {
        if token_count.div_ceil(BLOCK_TOKENS) > self.block_table.len() {
            let Some(block) = block_pool.allocate(&self.block_hasher) else {
                return false;
            };
            self.block_table.push(block);
        }
        true
    }
    /// Adds the blocks that a step has filled to the prefix cache, so that other sequences can share them.
    pub fn cache_full_blocks(&mut self, block_pool: &mut KvBlockPool, computed_before: usize) {
        self.update_block_hashes();
        for index in computed_before / BLOCK_TOKENS..self.computed_tokens / BLOCK_TOKENS {
            let tokens = *self.tokens[index * BLOCK_TOKENS..]
                .first_chunk()
                .expect("computed tokens are known");
            let hash = self.block_hashes[index];
            let parent_hash = self.parent_hash(index);
            block_pool.cache_block(
                self.block_table[index],
                PrefixCacheEntry {
                    hash,
                    parent_hash,
                    tokens,
                },
            );
        }
    }
    /// Frees all blocks. The tokens must be recomputed, or found in the prefix cache.
    pub fn free_blocks(&mut self, block_pool: &mut KvBlockPool) {
        if let Some(checkpoints) = &mut block_pool.checkpoints
            && self.computed_tokens > 0
        {
            checkpoints.end_sequence(self.id.0);
        }
        if self.class == PriorityClass::Urgent {
            block_pool.mark_urgent(&self.block_table);
        }
        block_pool.free(&self.block_table);
        self.block_table.clear();
        self.computed_tokens = 0;
    }
    /// Returns whether it is better to wait until `other` has computed their common prefix.
    pub fn should_wait_for_prefix(&self, other: &Self, block_pool: &KvBlockPool) -> bool {
        let reusable_blocks = self.max_reusable_tokens() / BLOCK_TOKENS;
        let first_uncached = self.block_hashes[..reusable_blocks]
            .iter()
            .position(|hash| !block_pool.is_cached(*hash));
        // With state outside of the KV cache, cached blocks only help once their checkpoint is saved.
        let saves_soon = |checkpoints: &StateCheckpointCache| {
            let mut checkpoint_blocks = other
                .checkpoint_positions
                .iter()
                .filter(|position| **position > other.computed_tokens)
                .map(|position| position / BLOCK_TOKENS);
            checkpoint_blocks.any(|block_count| {
                block_count <= reusable_blocks
                    && self.parent_hash(block_count) == other.parent_hash(block_count)
                    && checkpoints.usable_blocks(&self.block_hashes[..reusable_blocks])
                        < block_count
            })
        };
        block_pool.checkpoints.as_ref().is_some_and(saves_soon)
            || first_uncached.is_some_and(|i| {
                other.block_hashes.get(i) == Some(&self.block_hashes[i])
                    && other.tokens.len() > other.computed_tokens
            })
    }
    /// The hash of the block before the one at `index`.
    fn parent_hash(&self, index: usize) -> PrefixBlockHash {
        index
            .checked_sub(1)
            .map_or(self.block_hasher.root(), |parent| self.block_hashes[parent])
    }
    fn update_block_hashes(&mut self) {
        for index in self.block_hashes.len()..self.tokens.len() / BLOCK_TOKENS {
            let hash = self.block_hasher.hash_block(
                self.parent_hash(index),
                &self.tokens[index * BLOCK_TOKENS..][..BLOCK_TOKENS],
            );
            self.block_hashes.push(hash);
        }
    }

    /// Records the log-probabilities of the next prompt tokens.
    pub fn append_prompt_logprobs(
        &mut self,
        logprobs: Vec<TokenLogprobs>,
        limits: &SequenceLimits,
    ) -> SequenceOutputEvents {
        let position = self.echo_sent as u32;
        let tokens = self.unsent_prompt_tokens(logprobs.len()).to_vec();
        self.echo_sent += tokens.len();
        let mut events = vec![JobEvent::Tokens {
            position,
            tokens,
            logprobs,
        }];
        let final_event = self.final_event(limits);
        events.extend(final_event.clone());
        SequenceOutputEvents {
            events,
            is_finished: final_event.is_some(),
        }
    }

    /// Appends a sampled token, and checks whether it ends the sequence.
    pub fn append_token(
        &mut self,
        token: TokenId,
        logprobs: Option<TokenLogprobs>,
        limits: &SequenceLimits,
    ) -> SequenceOutputEvents {
        let position = (self.echo_len + self.answer_tokens().len()) as u32;
        let mut events = vec![JobEvent::Tokens {
            position,
            tokens: vec![token],
            logprobs: Vec::from_iter(logprobs),
        }];
        let is_first = !std::mem::replace(&mut self.has_sampled, true);
        if self.is_stop_token(token, limits) {
            // Clients that score a prompt expect an entry for every computed token, even the stop token.
            let is_sent = self.echo || self.include_stop && self.stop_tokens.contains(&token);
            events.truncate(usize::from(is_sent));
            events.push(self.done_event(FinishReason::Stop));
            return SequenceOutputEvents {
                events,
                is_finished: true,
            };
        }
        if is_first && let Some(hit) = JobEvent::cache_hit(self.cached_tokens.unwrap_or(0) as u32) {
            events.insert(0, hit);
        }
        self.tokens.push(token);
        let is_finished = self.is_at_length_limit(limits);
        if is_finished {
            events.push(self.done_event(FinishReason::Length));
        }
        SequenceOutputEvents {
            events,
            is_finished,
        }
    }

    fn answer_tokens(&self) -> &[TokenId] {
        &self.tokens[self.prompt_len..]
    }
    fn is_stop_token(&self, token: TokenId, limits: &SequenceLimits) -> bool {
        !self.ignore_eos && limits.eos_tokens.contains(&token) || self.stop_tokens.contains(&token)
    }
    fn is_at_length_limit(&self, limits: &SequenceLimits) -> bool {
        self.answer_tokens().len() >= self.max_tokens || self.tokens.len() >= limits.max_context
    }
    fn done_event(&self, finish: FinishReason) -> JobEvent {
        let prompt_tokens = self.prompt_len as u32;
        let completion_tokens = self.answer_tokens().len() as u32;
        let cached_tokens = self.cached_tokens.unwrap_or(0) as u32;
        JobEvent::Done {
            finish,
            usage: TokenUsage {
                prompt_tokens,
                cached_tokens,
                completion_tokens,
                ..TokenUsage::default()
            },
        }
    }
}

#[cfg(test)]
pub mod tests {
    use izar_common::id::{DeploymentId, Hash, TurnId};

    use super::*;

    /// A greedy job with this prompt and length.
    pub fn job(prompt: &[TokenId], delivered: &[TokenId], max_tokens: u32) -> WorkerJob {
        WorkerJob {
            turn: TurnId(1),
            choice: 0,
            attempt: 0,
            deployment: DeploymentId::new("d").unwrap(),
            revision: Hash([0; 32]),
            task: izar_common::chat::JobTask::Answer,
            prompt: prompt.to_vec(),
            delivered: delivered.to_vec(),
            sampling: SamplingOptions {
                temperature: 0.0,
                seed: 9,
                max_tokens,
                ..SamplingOptions::default()
            },
            cache_salt: [0; 16],
            numerics: None,
            class: PriorityClass::default(),
            sealed_request: Vec::new(),
        }
    }
    fn limits() -> SequenceLimits {
        SequenceLimits {
            max_context: 8,
            vocab_size: 100,
            eos_tokens: vec![2, 7],
        }
    }
    fn sequence(job: WorkerJob) -> Sequence {
        Sequence::new(5, SequenceId(0), job)
    }
    fn done(finish: FinishReason, prompt_tokens: u32, completion_tokens: u32) -> JobEvent {
        JobEvent::Done {
            finish,
            usage: TokenUsage {
                prompt_tokens,
                cached_tokens: 0,
                completion_tokens,
                ..TokenUsage::default()
            },
        }
    }
    fn tokens(position: u32, token: TokenId) -> JobEvent {
        JobEvent::Tokens {
            position,
            tokens: vec![token],
            logprobs: Vec::new(),
        }
    }

    #[test]
    fn an_answer_ends_at_an_end_token_which_is_not_sent() {
        for eos in [2, 7] {
            let mut s = sequence(job(&[1, 3], &[], 5));
            assert_eq!(
                s.append_token(9, None, &limits()),
                SequenceOutputEvents {
                    events: vec![tokens(0, 9)],
                    is_finished: false
                }
            );
            assert_eq!(
                s.append_token(eos, None, &limits()),
                SequenceOutputEvents {
                    events: vec![done(FinishReason::Stop, 2, 1)],
                    is_finished: true
                }
            );
        }
    }

    #[test]
    fn ignored_end_tokens_are_sent() {
        let mut job = job(&[1], &[], 2);
        job.sampling.ignore_eos = true;
        let mut s = sequence(job);
        assert_eq!(s.append_token(2, None, &limits()).events, [tokens(0, 2)]);
        assert_eq!(
            s.append_token(2, None, &limits()).events,
            [tokens(1, 2), done(FinishReason::Length, 1, 2)]
        );
    }

    #[test]
    fn an_answer_also_ends_at_a_stop_token_which_is_sent_on_request() {
        let mut job = job(&[1, 3], &[], 5);
        job.sampling.stop_tokens = vec![9];
        job.sampling.ignore_eos = true;
        let end = || done(FinishReason::Stop, 2, 0);
        let mut s = sequence(job.clone());
        assert_eq!(s.append_token(9, None, &limits()).events, [end()]);
        job.sampling.include_stop = true;
        let mut s = sequence(job.clone());
        assert_eq!(
            s.append_token(9, None, &limits()).events,
            [tokens(0, 9), end()]
        );
        job.delivered = vec![9];
        assert_eq!(
            sequence(job).final_event(&limits()),
            Some(done(FinishReason::Stop, 2, 1))
        );
    }

    #[test]
    fn an_answer_ends_at_max_tokens_and_at_the_end_of_the_context() {
        let mut s = sequence(job(&[1], &[], 1));
        assert_eq!(
            s.append_token(9, None, &limits()).events,
            [tokens(0, 9), done(FinishReason::Length, 1, 1)]
        );
        let mut s = sequence(job(&[1; 6], &[], 50));
        assert!(!s.append_token(9, None, &limits()).is_finished);
        assert_eq!(
            s.append_token(9, None, &limits()).events,
            [tokens(1, 9), done(FinishReason::Length, 6, 2)]
        );
    }

    #[test]
    fn delivered_tokens_are_computed_and_counted_but_not_sent_again() {
        let mut s = sequence(job(&[1, 3], &[8, 9], 3));
        assert_eq!(s.uncomputed_tokens(), [1, 3, 8, 9]);
        assert_eq!(s.final_event(&limits()), None);
        assert_eq!(
            s.append_token(4, None, &limits()).events,
            [tokens(2, 4), done(FinishReason::Length, 2, 3)]
        );
    }

    #[test]
    fn a_resumed_answer_that_is_already_complete_ends_at_once() {
        let ended = |delivered: &[TokenId], max| {
            sequence(job(&[1, 3], delivered, max)).final_event(&limits())
        };
        assert_eq!(ended(&[8, 9], 2), Some(done(FinishReason::Length, 2, 2)));
        assert_eq!(ended(&[8; 6], 50), Some(done(FinishReason::Length, 2, 6)));
        assert_eq!(ended(&[8, 2], 9), Some(done(FinishReason::Stop, 2, 2)));
        assert_eq!(ended(&[], 0), Some(done(FinishReason::Length, 2, 0)));
    }

    #[test]
    fn computed_tokens_are_no_longer_pending() {
        let mut s = sequence(job(&[1, 3, 4], &[], 3));
        s.mark_computed(2);
        assert_eq!((s.computed_tokens(), s.uncomputed_tokens()), (2, &[4][..]));
        s.mark_computed(1);
        s.rewind_to(2);
        assert_eq!((s.computed_tokens(), s.uncomputed_tokens()), (2, &[4][..]));
        s.mark_computed(1);
        s.append_token(9, None, &limits());
        assert_eq!(s.uncomputed_tokens(), [9]);
    }

    #[test]
    fn impossible_jobs_are_refused_with_the_numbers() {
        let refused = |job: WorkerJob| validate_job(&job, &limits()).unwrap_err();
        assert_eq!(refused(job(&[], &[], 1)), "the prompt is empty");
        assert_eq!(
            refused(job(&[1; 8], &[], 1)),
            "the prompt has 8 tokens, the context holds 8"
        );
        assert_eq!(
            refused(job(&[1], &[100], 1)),
            "token 100 is not in the vocabulary of 100"
        );
        type Change = (&'static str, fn(&mut SamplingOptions));
        let changes: [Change; 9] = [
            ("temperature", |s| s.temperature = f32::NAN),
            ("temperature", |s| s.temperature = -1.0),
            ("top_p", |s| s.top_p = 0.0),
            ("top_p", |s| s.top_p = f32::NAN),
            ("min_p", |s| s.min_p = 1.5),
            ("repetition_penalty", |s| s.repetition_penalty = 0.0),
            ("presence_penalty", |s| s.presence_penalty = f32::INFINITY),
            ("logit_bias", |s| {
                s.logit_bias = vec![(1, 0.0), (2, f32::NAN)]
            }),
            ("logprobs", |s| s.logprobs = Some(21)),
        ];
        for (name, change) in changes {
            let mut job = job(&[1], &[], 1);
            change(&mut job.sampling);
            assert!(refused(job).contains(name), "{name}");
        }
        assert!(validate_job(&job(&[1; 7], &[], 1), &limits()).is_ok());
    }
}
