//! Identifies an answer, so that the answer cache can hold it, a stream can resume it, and a retry can repeat it.

use izar_common::id::Hash;
use izar_common::seal::HmacPepper;

use super::prompt::TokenizedPrompt;
use super::sampling::SamplingAndParsingPlan;
use super::{NewOrExistingTurn, PromptAwaitingAdmission};
use crate::InferenceService;
use crate::cacheable::{self, AnswerCacheKeyInputs, CacheableRequest};
use crate::cursor::{self, StreamCursor, StreamCursorMac};
use crate::error::Error;
use crate::gate::ContentGateResult;
use crate::input::ReasoningPlacement;
use crate::models::ResolvedModel;
use crate::word_lists::WordListWithPromptFindings;

/// What an answer is recognized by, in the answer cache and in a stream.
pub struct CacheKeyAndStreamCursor {
    /// Set if the request uses the answer cache.
    pub cacheable: Option<CacheableRequest>,
    /// The sampling seed, if the answer cache has chosen it.
    pub cache_seed: Option<u64>,
    pub cursor: StreamCursor,
}

/// Sets the seed and the final `max_tokens` in `generation_plan`, and returns the answer's identity. Refuses a resumed
/// or repeated request whose answer would differ.
pub fn resolve_seed_and_identity(
    inference: &InferenceService,
    model: &ResolvedModel,
    request: &mut PromptAwaitingAdmission,
    gate_result: &ContentGateResult,
    prompt: &TokenizedPrompt,
    generation_plan: &mut SamplingAndParsingPlan,
) -> Result<CacheKeyAndStreamCursor, Error> {
    let PromptAwaitingAdmission {
        ctx,
        caller,
        turn_kind,
        options,
        ..
    } = request;
    let sampling = &mut generation_plan.sampling;
    let word_list_check = gate_result.word_list_check.as_ref();
    let word_list_version = word_list_check.and_then(|check| check.version);
    let is_prompt_rejected = word_list_check
        .and_then(WordListWithPromptFindings::rejecting_category)
        .is_some();
    let uses_cache = ctx.may_use_cache
        && !is_prompt_rejected
        && !options.shows_special_tokens
        && cacheable::is_cacheable(caller.project.cache, options, sampling);
    let cacheable = uses_cache.then(|| {
        let identity = AnswerCacheKeyInputs {
            tenant: &caller.tenant,
            revision: model.weights_hash(),
            engine: &model.engine,
            filter: word_list_version,
            prompt: &prompt.token_ids,
            sampling,
            seed: options.seed.filter(|_| sampling.temperature > 0.0),
            stops: &options.stop_strings,
            echo: options.echo,
            continues: prompt.is_continued(),
            is_parsed: generation_plan.answer_parser.is_some(),
            hides_reasoning: options.reasoning == ReasoningPlacement::Hidden,
            single_call: !options.parallel_tool_calls,
        };
        CacheableRequest::new(&inference.pepper, &identity)
    });
    let cache_seed = choose_cache_seed(inference, turn_kind, cacheable.as_ref())
        .filter(|_| options.seed.is_none());
    // The default seed is derived from the turn id, so that a repeated request samples the same tokens.
    sampling.seed = options.seed.or(cache_seed).unwrap_or(ctx.turn_id.seed());

    let stream_identity = cursor::StreamCursorMacInputs {
        turn: ctx.turn_id,
        key: &caller.key.id,
        weights_hash: model.weights_hash(),
        prompt: &prompt.token_ids,
        sampling,
        stop_strings: &options.stop_strings,
        echo: options.echo,
        choices: options.choice_count,
        inline_reasoning: options.reasoning == ReasoningPlacement::Inline,
        hides_reasoning: options.reasoning == ReasoningPlacement::Hidden,
        single_tool_call: !options.parallel_tool_calls,
        is_held_for_guard: gate_result
            .guard_check
            .as_ref()
            .is_some_and(|check| check.settings.checks_answers),
        word_list_version,
    };
    let cursor = resolve_cursor(
        &inference.pepper,
        &stream_identity,
        options.stream,
        turn_kind,
    )?;
    // The quota's limit is applied after the cursor's MAC is computed, so that the other site can resume the stream
    // without knowing it.
    if let Some(quota_limit) = &generation_plan.quota_limit {
        sampling.max_tokens = quota_limit.max_tokens();
    }
    check_repeatable(
        turn_kind,
        model,
        word_list_version,
        prompt.token_ids.len(),
        sampling.max_tokens,
    )?;

    Ok(CacheKeyAndStreamCursor {
        cacheable: cacheable.filter(|_| turn_kind.existing_turn().is_none()),
        cache_seed,
        cursor,
    })
}

/// The seed that the answer cache chooses. A resumed or repeated turn keeps the seed in its record, whatever the
/// headers and the project's settings say now.
fn choose_cache_seed(
    inference: &InferenceService,
    turn_kind: &NewOrExistingTurn,
    cacheable: Option<&CacheableRequest>,
) -> Option<u64> {
    let recorded = turn_kind.existing_turn().and_then(|id| {
        let state = inference.raft.state();
        state.read(|state| Some(state.turn(&id)?.opening.details.cache_seed))
    });
    recorded.unwrap_or(cacheable.map(CacheableRequest::seed))
}

/// Finds where the client is in its stream. Refuses to resume a stream that another request began.
fn resolve_cursor(
    pepper: &HmacPepper,
    identity: &cursor::StreamCursorMacInputs<'_>,
    is_streaming: bool,
    turn_kind: &NewOrExistingTurn,
) -> Result<StreamCursor, Error> {
    let NewOrExistingTurn::Resume(cursor) = turn_kind else {
        // Only streams can be resumed, so a non-streaming answer needs no MAC.
        let mac = if is_streaming {
            StreamCursorMac::compute(pepper, identity)
        } else {
            StreamCursorMac::default()
        };
        return Ok(StreamCursor {
            numerics: turn_kind.required_numerics(),
            ..StreamCursor::at_start(identity.turn, mac, identity.choices)
        });
    };
    // The stream may have begun under another pepper that is still accepted.
    let is_same_request = cursor.mac == StreamCursorMac::compute(pepper, identity)
        || pepper
            .others()
            .any(|other_pepper| cursor.mac == StreamCursorMac::compute(other_pepper, identity));
    if is_same_request && cursor.received_events.len() == identity.choices as usize {
        Ok(cursor.clone())
    } else {
        Err(Error::UnknownStream)
    }
}

/// Checks that a repeated request would still get the same answer.
pub fn check_repeatable(
    turn_kind: &NewOrExistingTurn,
    model: &ResolvedModel,
    word_list_version: Option<Hash>,
    prompt_tokens: usize,
    max_tokens: u32,
) -> Result<(), Error> {
    let NewOrExistingTurn::Repeat(first_turn) = turn_kind else {
        return Ok(());
    };
    let opening = &first_turn.opening;
    let answer_lost = |reason: &str| {
        Err(Error::AnswerLost {
            reason: reason.to_owned(),
        })
    };
    if (&opening.deployment, opening.revision) != (&model.deployment, model.revision) {
        return answer_lost("the deployment has changed to another revision of the model");
    }
    // A turn that broke off has no answer to repeat, so it runs again under the current list.
    if opening.details.filter != word_list_version
        && (first_turn.closed.is_none() || first_turn.is_finished())
    {
        return answer_lost("the project's word list has changed");
    }
    if opening.max_tokens != max_tokens || opening.prompt_tokens as usize != prompt_tokens {
        return answer_lost("the deployment's context length has changed");
    }
    Ok(())
}
