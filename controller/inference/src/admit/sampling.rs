//! Resolves how an answer is generated: its length, its sampling options and its grammar.

use izar_common::chat::{OutputGrammar, SamplingOptions, TokenId};
use izar_text::answer_parser::AnswerParser;

use super::prompt::TokenizedPrompt;
use super::quota_limit::{QuotaLimit, QuotaTokenDemand};
use super::tokenize::truncate;
use super::{PromptAwaitingAdmission, grammars, trim, word_tokens};
use crate::InferenceService;
use crate::error::Error;
use crate::input::{GenerationOptions, Prompt, ReasoningPlacement};
use crate::memory::{self, MemoryReservation};
use crate::models::ResolvedModel;

/// How workers generate an answer, and how the controller parses it.
pub struct SamplingAndParsingPlan {
    /// `identity` adds the seed, and applies `quota_limit`.
    pub sampling: SamplingOptions,
    /// Set if a quota may allow fewer tokens than `sampling.max_tokens`.
    pub quota_limit: Option<QuotaLimit>,
    pub answer_parser: Option<AnswerParser>,
}

/// Checks the request's options against its model and quotas, and reserves `memory` for its prompt.
pub async fn plan_generation(
    inference: &InferenceService,
    model: &ResolvedModel,
    request: &mut PromptAwaitingAdmission,
    prompt: &TokenizedPrompt,
    memory: &mut MemoryReservation,
) -> Result<SamplingAndParsingPlan, Error> {
    let PromptAwaitingAdmission {
        caller,
        turn_kind,
        options,
        ..
    } = request;
    // Models that never learned to call tools repeat a call until their limit ends it.
    options.parallel_tool_calls &= model.tokenizer.is_trained_for_tools();

    let prompt_tokens = prompt.token_ids.len();
    let max_tokens = resolve_max_tokens(model.context_len, prompt_tokens, options.max_tokens)?;
    let max_tokens = max_tokens.min(model.max_answer_tokens.unwrap_or(u32::MAX));
    let demand = QuotaTokenDemand {
        prompt_tokens: prompt_tokens as u64,
        choice_count: options.choice_count,
        min_tokens: options.min_tokens,
        max_tokens,
    };
    let quota_limit = QuotaLimit::for_turn(inference, caller, turn_kind, options, demand).await;
    reserve_for_turn(memory, prompt_tokens, max_tokens, options)?;

    let max_biased_token = options.logit_bias.last().map(|(token, _)| *token);
    check_in_vocabulary(model, "logit_bias", max_biased_token)?;
    for (field, tokens) in [
        ("stop_token_ids", &options.stop_tokens),
        ("allowed_token_ids", &options.allowed_tokens),
    ] {
        check_in_vocabulary(model, field, tokens.last().copied())?;
    }
    let bad_words = word_tokens::bad_word_sequences(&model.tokenizer, &options.bad_words)?;

    let is_chat = matches!(*prompt.source, Prompt::Chat(_));
    let answer_parser = if is_chat && options.reasoning != ReasoningPlacement::Inline {
        grammars::answer_parser(model, &prompt.source, &prompt.token_ids, options)
    } else {
        None
    };
    let grammar_builder = grammars::GrammarBuilder {
        inference,
        model,
        key_id: &caller.key.id,
        source_prompt: &prompt.source,
        prompt_token_ids: &prompt.token_ids,
        max_tokens,
    };
    let grammar = grammar_builder.build(options).await?;
    let sampling = SamplingOptions {
        bad_words,
        ..resolve_sampling(model, options, grammar, max_tokens)
    };
    check_external_engine(model, &sampling)?;
    Ok(SamplingAndParsingPlan {
        sampling,
        quota_limit,
        answer_parser,
    })
}

/// Truncates a prompt of tokens if the client wants that, and refuses one that is still too long.
pub(crate) fn fit_tokens_to_context(
    tokens: &mut Vec<TokenId>,
    options: &GenerationOptions,
    model: &ResolvedModel,
) -> Result<(), Error> {
    *tokens = truncate(
        std::mem::take(tokens),
        options.truncation,
        trim::prompt_token_limit(model, options),
    );
    resolve_max_tokens(model.context_len, tokens.len(), None).map(drop)
}

/// Decides how long an answer may be: as long as requested, but at most until the context is full.
///
/// Coding agents send the same large limit with every request, whatever the model's context length is.
fn resolve_max_tokens(
    max_context: u32,
    prompt_tokens: usize,
    requested: Option<u64>,
) -> Result<u32, Error> {
    let prompt_tokens = u32::try_from(prompt_tokens).unwrap_or(u32::MAX);
    let remaining = max_context.saturating_sub(prompt_tokens);
    let requested_or_remaining = requested.unwrap_or(remaining.into());
    // A worker needs room for one token even if none is requested.
    if remaining == 0 {
        return Err(Error::ContextLengthExceeded {
            max_context,
            prompt: prompt_tokens,
            max_tokens: requested_or_remaining.max(1),
        });
    }
    Ok(u32::try_from(requested_or_remaining).map_or(remaining, |tokens| tokens.min(remaining)))
}

/// Reserves what a turn needs before its first token; its answer reserves the rest as it grows. Refuses a length that the
/// client has asked for, and for which there could never be memory.
fn reserve_for_turn(
    memory: &mut MemoryReservation,
    prompt_tokens: usize,
    max_tokens: u32,
    options: &GenerationOptions,
) -> Result<(), Error> {
    let bytes_per_position = |is_kept| {
        memory::answer_bytes_per_token(is_kept, options.logprobs.is_some())
            * options.choice_count as usize
    };
    let echoed_tokens = if options.echo { prompt_tokens } else { 0 };
    memory.grow(
        memory::TURN_OVERHEAD_BYTES
            + memory::MEMORY_BYTES_PER_PROMPT_TOKEN * prompt_tokens
            + bytes_per_position(true) * echoed_tokens,
    )?;
    let requested_tokens = match options.max_tokens {
        Some(_) => max_tokens,
        None => options.min_tokens,
    };
    let answer_bytes = bytes_per_position(!options.stream) * requested_tokens as usize;
    Ok(memory.new_for_same_key().check_could_grow(answer_bytes)?)
}

/// Fills in the sampling options that the client left open: the deployment's defaults first, then Izar's.
pub fn resolve_sampling(
    model: &ResolvedModel,
    options: &GenerationOptions,
    grammar: Option<OutputGrammar>,
    max_tokens: u32,
) -> SamplingOptions {
    let built_in = SamplingOptions::default();
    let defaults = model.sampling_defaults;
    SamplingOptions {
        temperature: options
            .temperature
            .or(defaults.temperature)
            .unwrap_or(built_in.temperature),
        top_p: options.top_p.or(defaults.top_p).unwrap_or(built_in.top_p),
        top_k: options.top_k.or(defaults.top_k).unwrap_or(built_in.top_k),
        min_p: options.min_p.or(defaults.min_p).unwrap_or(built_in.min_p),
        repetition_penalty: options
            .repetition_penalty
            .or(defaults.repetition_penalty)
            .unwrap_or(built_in.repetition_penalty),
        frequency_penalty: options.frequency_penalty,
        presence_penalty: options.presence_penalty,
        logit_bias: options.logit_bias.clone(),
        logprobs: options.logprobs,
        // Without log-probabilities, the controller can repeat the prompt by itself.
        echo: options.echo && options.logprobs.is_some(),
        grammar,
        // The seed may depend on all other options: see `identity`.
        seed: 0,
        max_tokens,
        ignore_eos: options.ignore_eos,
        min_tokens: options.min_tokens,
        stop_tokens: options.stop_tokens.clone(),
        include_stop: options.include_stop,
        // `plan_generation` sets the bad words, because they need the tokenizer.
        bad_words: Vec::new(),
        allowed_tokens: options.allowed_tokens.clone(),
    }
}

/// Refuses what an external engine cannot honour.
fn check_external_engine(model: &ResolvedModel, sampling: &SamplingOptions) -> Result<(), Error> {
    let Some(external) = &model.engine.external else {
        return Ok(());
    };
    let (field, feature) = match external.kind.unsupported_field(sampling) {
        _ if model.adapter.is_some() => ("model", "adapters".to_owned()),
        Some("echo") if sampling.grammar.is_none() => {
            ("echo", "`echo` together with `logprobs`".to_owned())
        }
        Some(field) => (field, format!("`{field}` in such a request")),
        None => return Ok(()),
    };
    let message = format!(
        "{} runs on {}, where Izar does not support {feature}",
        model.deployment, external.kind
    );
    Err(Error::invalid(field, message))
}

/// Checks that a token is in the model's vocabulary. It is the largest one of the list that the client sent in `field`.
fn check_in_vocabulary(
    model: &ResolvedModel,
    field: &str,
    token: Option<TokenId>,
) -> Result<(), Error> {
    match token {
        Some(token) if token >= model.vocab_size => {
            let message = format!(
                "`{field}` has token {token}; the vocabulary ends at {}",
                model.vocab_size
            );
            Err(Error::invalid(field, message))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_gets_the_requested_length_or_the_rest_of_the_context() {
        assert_eq!(resolve_max_tokens(100, 60, None), Ok(40));
        assert_eq!(resolve_max_tokens(100, 60, Some(40)), Ok(40));
        assert_eq!(resolve_max_tokens(100, 60, Some(5)), Ok(5));
        assert_eq!(resolve_max_tokens(100, 99, Some(0)), Ok(0));
        let too_long = |prompt, max_tokens| {
            Err(Error::ContextLengthExceeded {
                max_context: 100,
                prompt,
                max_tokens,
            })
        };
        assert_eq!(
            resolve_max_tokens(100, 60, Some(41)),
            Ok(40),
            "the rest is cut"
        );
        assert_eq!(resolve_max_tokens(100, 60, Some(100)), Ok(40));
        assert_eq!(resolve_max_tokens(100, 60, Some(u64::MAX)), Ok(40));
        assert_eq!(resolve_max_tokens(100, 100, None), too_long(100, 1));
        assert_eq!(resolve_max_tokens(100, 100, Some(0)), too_long(100, 1));
    }
}
