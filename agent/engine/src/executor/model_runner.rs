//! The model runner computes one step of a language model on the executor's thread: draft tokens, the forward pass,
//! sampling, prompt log-probabilities, and a part of an image's encoding.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use izar_common::chat::{TokenId, TokenLogprobs};
use izar_kernels::Logits;
use izar_kernels::cpu::pool;
use izar_kernels::cuda::PendingTokens;
use izar_kernels::gpu_counters::{self, GpuCounters};
use izar_models::{CausalLm, Error, LoadedModel};

use super::{LanguageModelProperties, StepOutput, StepQueue};
use crate::draft::{DraftSetup, SpeculativeDrafter};
use crate::images::ImageEncoder;
use crate::sampler::{self, Sampler, SamplingFailure};
use crate::sequence::SequenceId;
use crate::step::{
    PromptLogprobsRequest, PromptLogprobsResult, SamplersBySequence, SamplingResult, ScheduledStep,
};

const MISSING_SAMPLER_MESSAGE: &str = "a sequence has a sampler before it samples";

/// While a GPU computes a decode step, the executor waits this long for the next one, to launch it too. The main thread
/// schedules it far sooner if it can at all, and a real model's step takes longer.
const NEXT_STEP_TIMEOUT: Duration = Duration::from_micros(700);

/// A language model, and the state that lasts from one step to the next.
pub struct ModelRunner {
    model: Box<dyn CausalLm>,
    image_encoder: Option<ImageEncoder>,
    drafter: Option<SpeculativeDrafter>,
    samplers: SamplersBySequence,
    /// The tokens that the last step has sampled, which are the input of a step that was scheduled ahead.
    last_tokens: HashMap<SequenceId, TokenId>,
    launched_step: Option<LaunchedStep>,
}

/// The forward pass of the next step, which was launched before its tokens were known. So the GPU never waits for the host.
struct LaunchedStep {
    logits: Logits,
    /// They count when it is this step's turn.
    counters: GpuCounters,
}

/// One token to sample, from a row of logits.
struct SampleRequest<'a> {
    sequence_id: SequenceId,
    row: usize,
    /// The draft tokens, which are the inputs of the next rows.
    draft_tokens: &'a [TokenId],
}

impl ModelRunner {
    /// Computes a few steps of different sizes, so that no request pays for what is set up at first use.
    pub fn warm_up(
        mut loaded: LoadedModel,
        draft_setup: Option<DraftSetup>,
    ) -> Result<(Self, LanguageModelProperties), Error> {
        loaded
            .warm_up
            .run(loaded.model.as_mut(), loaded.vocab_size)?;
        let drafter = draft_setup.map(|draft_setup| SpeculativeDrafter::new(draft_setup, &loaded));
        let drafter = drafter.transpose()?;
        gpu_counters::update(|total| *total = GpuCounters::default());
        let tower_bytes = loaded
            .vision_tower
            .as_ref()
            .map_or(0, |tower| tower.weight_bytes());
        let properties = LanguageModelProperties {
            max_context: loaded.max_context,
            vocab_size: loaded.vocab_size,
            eos_tokens: loaded.eos_tokens,
            kv_blocks: loaded.kv_blocks,
            max_state_checkpoints: loaded.max_state_checkpoints,
            checkpoint_cost_tokens: loaded.checkpoint_cost_tokens,
            weight_bytes: loaded.model.weight_bytes() + tower_bytes,
            can_schedule_ahead: loaded.can_schedule_ahead,
            reads_images: loaded.vision_tower.is_some(),
            has_drafter: drafter.is_some(),
            is_recurrent: loaded.is_recurrent,
        };
        let runner = Self {
            model: loaded.model,
            image_encoder: loaded.vision_tower.map(ImageEncoder::new),
            drafter,
            samplers: SamplersBySequence::new(),
            last_tokens: HashMap::new(),
            launched_step: None,
        };
        Ok((runner, properties))
    }

    /// Computes a step. Returns `None` if it is aborted.
    pub fn execute_step(
        &mut self,
        mut step: ScheduledStep,
        abort_flag: &AtomicBool,
        queue: &mut StepQueue<ScheduledStep>,
    ) -> Option<StepOutput> {
        if step.is_scheduled_ahead && self.launched_step.is_none() {
            step.fill_input_tokens(&self.last_tokens);
        }
        for id in &step.finished_ids {
            self.samplers.remove(id);
        }
        self.samplers.extend(std::mem::take(&mut step.new_samplers));
        let image_request = step.image_to_encode.take();
        let has_tokens = !step.batch.chunks.is_empty();
        let started_at = Instant::now();
        let chunks = step.batch.chunks.iter();
        let mut output = match chunks.map(|chunk| chunk.start + chunk.token_count).sum() {
            0 => self.forward_and_sample(step, abort_flag, queue),
            positions => gpu_counters::measure_step(positions, || {
                self.forward_and_sample(step, abort_flag, queue)
            }),
        }?;
        let token_of = |(id, sampled): &SamplingResult| Some((*id, sampled.as_ref().ok()?.token));
        self.last_tokens.clear();
        self.last_tokens
            .extend(output.sampled.iter().filter_map(token_of));
        output.encoded_image =
            image_request
                .zip(self.image_encoder.as_mut())
                .and_then(|(image_request, encoder)| {
                    encoder.encode_slice(
                        image_request,
                        has_tokens.then(|| started_at.elapsed()),
                        abort_flag,
                    )
                });
        Some(output)
    }

    fn forward_and_sample(
        &mut self,
        mut step: ScheduledStep,
        abort_flag: &AtomicBool,
        queue: &mut StepQueue<ScheduledStep>,
    ) -> Option<StepOutput> {
        let draft_tokens = self.drafter.as_mut().map_or_else(Vec::new, |drafter| {
            drafter.propose(self.model.as_mut(), &self.samplers, &mut step, abort_flag)
        });
        if step.batch.chunks.is_empty() {
            self.model.release_adapters();
            return Some(StepOutput::default());
        }
        let started_at = Instant::now();
        let mut requests = sample_requests(&step, &draft_tokens);
        let logits = match self.launched_step.take() {
            Some(LaunchedStep { logits, counters }) => {
                gpu_counters::update(|total| *total += counters);
                // The step also has a row for a sequence whose sampling has failed since.
                requests.retain(|request| self.last_tokens.contains_key(&request.sequence_id));
                logits
            }
            None => self.model.forward_abortable(&step.batch, abort_flag)?,
        };
        let sampled_ids: Vec<_> = requests.iter().map(|request| request.sequence_id).collect();
        let only_decodes = self.drafter.is_none()
            && step.logprob_requests.is_empty()
            && step.batch.tokens.len() == step.sampling_ids.len();
        let mut launch_next_step = |tokens| {
            if only_decodes && let Some(next) = queue.peek(NEXT_STEP_TIMEOUT) {
                self.launched_step = launch_ahead(self.model.as_mut(), next, &sampled_ids, &tokens);
            }
        };
        let sampled =
            sample_and_verify(&logits, &mut self.samplers, requests, &mut launch_next_step);
        let prompt_logprobs = compute_prompt_logprobs(&step.logprob_requests, &logits);
        let seconds = started_at.elapsed().as_secs_f64();
        let record_step = |drafter: &mut SpeculativeDrafter| {
            drafter.record_step(&step, &draft_tokens, &sampled, seconds)
        };
        Some(StepOutput {
            draft_report: self.drafter.as_mut().map(record_step),
            prompt_logprobs,
            sampled,
            encoded_image: None,
        })
    }
}

/// Launches the forward pass of a step that was scheduled ahead. The `tokens` are those of the `sampled_ids`.
fn launch_ahead(
    model: &mut dyn CausalLm,
    step: &ScheduledStep,
    sampled_ids: &[SequenceId],
    tokens: &PendingTokens,
) -> Option<LaunchedStep> {
    if !step.is_scheduled_ahead {
        return None;
    }
    let index_of: HashMap<_, _> = sampled_ids.iter().zip(0..).collect();
    let indexes = step.sampling_ids.iter().map(|id| index_of.get(id).copied());
    let indexes: Vec<usize> = indexes.collect::<Option<_>>()?;
    let before = gpu_counters::total();
    let logits = model.forward_ahead(&step.batch, tokens.select(&indexes))?;
    let counters = gpu_counters::total() - before;
    gpu_counters::update(|total| *total = before);
    Some(LaunchedStep { logits, counters })
}

/// The first token to sample for each of a step's `sampling_ids`.
fn sample_requests<'a>(
    step: &ScheduledStep,
    draft_tokens: &'a [Vec<TokenId>],
) -> Vec<SampleRequest<'a>> {
    let is_prompt_logprob_row = |row: &usize| {
        let has_row = |request: &PromptLogprobsRequest| {
            (request.first_row..request.first_row + request.tokens.len()).contains(row)
        };
        step.logprob_requests.iter().any(has_row)
    };
    let mut sample_rows =
        (0..step.batch.logit_rows().len()).filter(|row| !is_prompt_logprob_row(row));
    let mut round = Vec::new();
    for (index, id) in step.sampling_ids.iter().enumerate() {
        let draft_tokens = draft_tokens.get(index).map_or(&[][..], Vec::as_slice);
        let last_row = sample_rows
            .nth(draft_tokens.len())
            .expect("a sequence that samples has its rows");
        round.push(SampleRequest {
            sequence_id: *id,
            row: last_row - draft_tokens.len(),
            draft_tokens,
        });
    }
    assert_eq!(
        sample_rows.next(),
        None,
        "a step requests only the rows that it uses"
    );
    round
}

/// Samples a token for each request, and another for each sequence that has sampled its draft token. This takes rounds,
/// because a token depends on those before it, through penalties and grammars.
fn sample_and_verify(
    logits: &Logits,
    samplers: &mut SamplersBySequence,
    mut round: Vec<SampleRequest<'_>>,
    launch_next_step: &mut dyn FnMut(PendingTokens),
) -> Vec<SamplingResult> {
    let mut all_results = Vec::new();
    while !round.is_empty() {
        let results = sample_round(logits, samplers, &round, launch_next_step);
        for (request, result) in std::mem::take(&mut round).into_iter().zip(results) {
            if let (Ok(sampled), [draft_token, rest @ ..]) = (&result, request.draft_tokens)
                && sampled.token == *draft_token
            {
                round.push(SampleRequest {
                    sequence_id: request.sequence_id,
                    row: request.row + 1,
                    draft_tokens: rest,
                });
            }
            all_results.push((request.sequence_id, result));
        }
    }
    all_results
}

fn sample_round(
    logits: &Logits,
    samplers: &mut SamplersBySequence,
    round: &[SampleRequest<'_>],
    launch_next_step: &mut dyn FnMut(PendingTokens),
) -> Vec<Result<sampler::SampledToken, SamplingFailure>> {
    let take_sampler = |request: &SampleRequest<'_>| {
        (
            samplers
                .remove(&request.sequence_id)
                .expect(MISSING_SAMPLER_MESSAGE),
            request.row,
        )
    };
    let mut sampler_rows: Vec<_> = round.iter().map(take_sampler).collect();
    let sampled = if logits.is_on_gpu() {
        sampler::sample_on_gpu(logits, &mut sampler_rows, launch_next_step)
    } else {
        sample_on_host(logits, &mut sampler_rows)
    };
    let mut results = Vec::new();
    for ((request, (sampler, _)), sampled) in round.iter().zip(sampler_rows).zip(sampled) {
        results.push(sampled.ok_or_else(|| failure_of(&sampler)));
        samplers.insert(request.sequence_id, sampler);
    }
    results
}

/// Samples a token with each sampler, from its row.
fn sample_on_host(
    logits: &Logits,
    sampler_rows: &mut [(Sampler, usize)],
) -> Vec<Option<sampler::SampledToken>> {
    let rows: Vec<&[f32]> = logits.rows().collect();
    let mut tasks: Vec<_> = sampler_rows
        .iter_mut()
        .map(|sampler_row| (sampler_row, None))
        .collect();
    pool::for_each(&mut tasks, |_, (sampler_row, sampled)| {
        *sampled = sampler_row.0.sample(rows[sampler_row.1])
    });
    tasks.into_iter().map(|(_, sampled)| sampled).collect()
}

/// Computes the log-probabilities of prompt tokens.
fn compute_prompt_logprobs(
    requests: &[PromptLogprobsRequest],
    logits: &Logits,
) -> Vec<PromptLogprobsResult> {
    let rows_of = |request: &PromptLogprobsRequest| {
        request.first_row..request.first_row + request.tokens.len()
    };
    let rows: Vec<_> = requests.iter().flat_map(rows_of).collect();
    let mut host_buffer = Vec::new();
    let mut rows = logits.rows_at(&rows, &mut host_buffer).into_iter();
    let mut tasks = Vec::new();
    for request in requests {
        let token_rows = request.tokens.iter().zip(rows.by_ref());
        tasks.extend(token_rows.map(|(token, row)| (row, *token, request.top_logprobs, None)));
    }
    pool::for_each(&mut tasks, |_, (row, token, top_logprobs, computed)| {
        *computed = sampler::token_logprobs(row, *token, *top_logprobs)
    });
    let mut computed: Vec<Option<TokenLogprobs>> =
        tasks.into_iter().map(|(.., computed)| computed).collect();
    let take_result = |request: &PromptLogprobsRequest| {
        let logprobs: Option<_> = computed.drain(..request.tokens.len()).collect();
        (
            request.sequence_id,
            logprobs.ok_or_else(SamplingFailure::invalid_logits),
        )
    };
    requests.iter().map(take_result).collect()
}

fn failure_of(sampler: &Sampler) -> SamplingFailure {
    let failure = sampler.failure();
    failure.expect("a failed sampler has a reason").clone()
}
