//! Admission: decides whether a request may run, with every check that needs no worker and leaves no record.
//!
//! [`Inference::admit`] is a list of steps. Each one refuses the request with an error that names the field, or adds
//! its part to the [`AdmittedRequest`]. To add a limit or a permission for single requests, add a step there.
//! Everything that a request has to wait for comes later, in `answer::wait`.

mod adapt;
mod admitted_request;
mod assemble;
pub mod files;
mod grammars;
pub mod history;
pub(crate) mod hosted;
pub mod images;
mod quota_limit;
mod references;
mod tokenize;
mod trim;
mod word_tokens;

use std::collections::BTreeSet;
use std::sync::Arc;

use izar_common::chat::{JobTask, OutputGrammar, SamplingOptions, TokenId};
use izar_common::id::{Hash, ItemId, NumericsId, TurnId};
use izar_common::seal::HmacPepper;
use izar_state::turns::{IdempotencyHashes, TurnOutcome, TurnRecord};

use crate::audit_content::AuditedBody;
use crate::auth::ApiCaller;
use crate::cacheable::{self, CacheableRequest, CachedRequestIdentity};
use crate::cursor::{self, StreamCursor, StreamMac};
use crate::error::Error;
use crate::generation::EchoPrompt;
use crate::input::{
    InferenceRequest, Prompt, PromptOverflowPolicy, ReasoningPlacement, RequestOptions,
};
use crate::memory::{self, MemoryReservation};
use crate::models::{self, ModelTask, ResolvedModel};
use crate::request_context::RequestContext;
use crate::word_lists::WordListCheck;
use crate::{InferenceService, template_variables};
pub use admitted_request::{
    AdmittedRequest, DeliveryOptions, RequestResources, TurnRecordInputs, WorkerJobSpec,
};
pub(crate) use tokenize::message_bytes;
pub use tokenize::prompt_bytes;
use tokenize::{tokenize, truncate};

pub mod embedding_inputs;

/// One prompt that a client wants answered, before admission.
pub struct AdmissionRequest {
    pub ctx: RequestContext,
    pub caller: ApiCaller,
    /// The model's name as the client wrote it.
    pub model_name: String,
    pub prompt: Prompt,
    /// The field that held the prompt, for errors.
    pub prompt_field: &'static str,
    pub options: RequestOptions,
    pub claim: TurnClaim,
    pub audited_body: AuditedBody,
}

/// Which turn a request belongs to: a new one, or one that it resumes or repeats.
#[derive(Debug, Clone)]
pub enum TurnClaim {
    /// A new turn. `idempotency` is set if the client may repeat the request and wants only one answer.
    New {
        idempotency: Option<IdempotencyHashes>,
    },
    /// The turn whose stream the client resumes. It may have begun on another controller.
    Resume(StreamCursor),
    /// The turn that an earlier request with the same `Idempotency-Key` began.
    Repeat(Box<TurnRecord>),
}

impl TurnClaim {
    /// The turn, if it exists already.
    pub fn existing_turn(&self) -> Option<TurnId> {
        match self {
            TurnClaim::New { .. } => None,
            TurnClaim::Resume(cursor) => Some(cursor.turn),
            TurnClaim::Repeat(first_turn) => Some(first_turn.opening.turn),
        }
    }

    /// The numerics id of the finished answer that must be repeated.
    fn required_numerics(&self) -> Option<NumericsId> {
        match self {
            TurnClaim::Repeat(first_turn) => match first_turn.closed {
                Some((_, TurnOutcome::Finished { numerics, .. })) => numerics,
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether the client may repeat the request to get the same answer.
    pub fn is_idempotent(&self) -> bool {
        matches!(
            self,
            TurnClaim::New {
                idempotency: Some(_)
            } | TurnClaim::Repeat(_)
        )
    }
}

impl InferenceService {
    /// Checks a request, tokenizes its prompt, and resolves its sampling options.
    pub async fn admit(
        &self,
        mut request: AdmissionRequest,
    ) -> Result<Box<AdmittedRequest>, Error> {
        let route_choice = request.options.route_choice.as_ref();
        let model =
            self.models
                .resolve_routed(&request.caller, &request.model_name, route_choice)?;
        if let Some(hosted_model) = model.hosted.clone() {
            return Box::pin(hosted::admit(self, model, hosted_model, request)).await;
        }
        if !model.tokenizer.generates_text() {
            return Err(models::unsuitable_model_error(
                &self.models.config(),
                &request.caller,
                &request.model_name,
                ModelTask::Text,
            ));
        }
        let mut memory = self
            .budget
            .new_reservation(&request.caller.tenant, &request.caller.key.id);
        if !request.options.references.is_empty() {
            Box::pin(references::resolve(self, &mut request, &mut memory)).await?;
        }
        let mut uploads = self
            .read_files(
                &model,
                &request.caller,
                &mut request.prompt,
                &mut request.options,
                &mut memory,
            )
            .await?;
        let images = images::ImageAttachmentReader {
            inference: self,
            model: &model,
            caller: &request.caller,
            pixel_bounds: request.options.pixel_limits,
        };
        let image_sources = images
            .read(&mut request.prompt, &mut request.options, &mut memory)
            .await?;
        let (gate_result, pending_exchange) =
            assemble::assemble_prompt(self, &model, &mut request, &mut memory).await?;
        let word_list_check = gate_result.word_list_check;
        let guard_check = gate_result.guard_check;
        template_variables::infer_thinking_from_name(&request.model_name, &mut request.options);
        adapt_to_model(&model, &mut request.prompt, &mut request.options)?;
        if request.options.overflow == PromptOverflowPolicy::TrimAll {
            Box::pin(trim::trim_to_fit(self, &model, &mut request, &memory)).await?;
        }

        let AdmissionRequest {
            ctx,
            caller,
            prompt,
            prompt_field,
            mut options,
            claim,
            audited_body,
            ..
        } = request;
        let key_id = &caller.key.id;
        let is_chat = matches!(prompt, Prompt::Chat(_));
        let continues_prompt = match &prompt {
            Prompt::Chat(chat) => chat.continues_last_message,
            Prompt::Text(_) | Prompt::Tokens(_) => true,
        };
        let echo_text = match &prompt {
            // What is left of a truncated prompt is known only as tokens.
            Prompt::Text(text) if options.echo && options.truncation.is_none() => {
                Some(text.clone())
            }
            _ => None,
        };
        memory.grow(echo_text.as_ref().map_or(0, String::len))?;
        // Models that never learned to call tools repeat a call until their limit ends it.
        options.parallel_tool_calls &= model.tokenizer.is_trained_for_tools();
        let images = match &prompt {
            Prompt::Chat(chat) => chat.images.clone(),
            Prompt::Text(_) | Prompt::Tokens(_) => Vec::new(),
        };
        let source_prompt = Arc::new(prompt);
        let max_prompt_tokens = match options.truncation {
            Some(_) => usize::MAX,
            None => model.context_len as usize,
        };
        let prompt = tokenize(
            self,
            &model,
            &source_prompt,
            prompt_field,
            max_prompt_tokens,
            key_id,
            &memory,
        )
        .await?;
        let untruncated_len = prompt.len();
        let prompt = truncate(prompt, options.truncation, model.context_len);
        if prompt.len() < untruncated_len && !images.is_empty() {
            let detail = "it would cut a prompt that has images";
            return Err(Error::unsupported("truncate_prompt_tokens", detail));
        }

        let max_tokens = resolve_max_tokens(model.context_len, prompt.len(), options.max_tokens)?;
        let max_tokens = max_tokens.min(model.max_answer_tokens.unwrap_or(u32::MAX));
        let requested_tokens = quota_limit::RequestedTokens {
            prompt_tokens: prompt.len(),
            max_tokens,
            options: &options,
        };
        let quota_max_tokens =
            quota_limit::lowered_max_tokens(self, &caller, &claim, requested_tokens).await;
        memory.grow(max_turn_bytes(prompt.len(), max_tokens, &options))?;

        let max_biased_token = options.logit_bias.last().map(|(token, _)| *token);
        check_in_vocabulary(&model, "logit_bias", max_biased_token)?;
        for (field, tokens) in [
            ("stop_token_ids", &options.stop_tokens),
            ("allowed_token_ids", &options.allowed_tokens),
        ] {
            check_in_vocabulary(&model, field, tokens.last().copied())?;
        }
        let bad_words = word_tokens::bad_word_sequences(&model.tokenizer, &options.bad_words)?;
        let answer_parser = if !is_chat || options.reasoning == ReasoningPlacement::Inline {
            None
        } else {
            grammars::answer_parser(&model, &source_prompt, &prompt, &options)
        };
        let grammar_builder = grammars::GrammarBuilder {
            inference: self,
            model: &model,
            key_id,
            source_prompt: &source_prompt,
            prompt_token_ids: &prompt,
            max_tokens,
        };
        let grammar = grammar_builder.build(&mut options).await?;
        let mut sampling = SamplingOptions {
            bad_words,
            ..resolve_sampling(&model, &options, grammar, max_tokens)
        };
        check_external_engine(&model, &sampling)?;
        let word_list_version = word_list_check
            .as_ref()
            .map(|word_list_check| word_list_check.version);
        let is_prompt_stopped = word_list_check
            .as_ref()
            .and_then(WordListCheck::stopping_category)
            .is_some();
        let uses_cache = ctx.may_use_cache
            && !is_prompt_stopped
            && quota_max_tokens.is_none()
            && !options.shows_special_tokens
            && cacheable::is_cacheable(caller.project.cache, &options, &sampling);
        let cacheable = uses_cache.then(|| {
            let identity = CachedRequestIdentity {
                tenant: &caller.tenant,
                revision: model.weights_hash(),
                engine: &model.engine,
                filter: word_list_version,
                prompt: &prompt,
                sampling: &sampling,
                seed: options.seed.filter(|_| sampling.temperature > 0.0),
                stops: &options.stop_strings,
                echo: options.echo,
                continues: continues_prompt,
                is_parsed: answer_parser.is_some(),
                hides_reasoning: options.reasoning == ReasoningPlacement::Hidden,
                single_call: !options.parallel_tool_calls,
            };
            CacheableRequest::new(&self.pepper, &identity)
        });
        let cache_seed =
            choose_cache_seed(self, &claim, cacheable.as_ref()).filter(|_| options.seed.is_none());
        // The default seed is derived from the turn id, so that a repeated request samples the same tokens.
        sampling.seed = options.seed.or(cache_seed).unwrap_or(ctx.turn.seed());

        let stream_identity = cursor::StreamIdentity {
            turn: ctx.turn,
            key: key_id,
            revision: model.weights_hash(),
            prompt: &prompt,
            sampling: &sampling,
            stops: &options.stop_strings,
            echo: options.echo,
            choices: options.choice_count,
            inline_reasoning: options.reasoning == ReasoningPlacement::Inline,
            hides_reasoning: options.reasoning == ReasoningPlacement::Hidden,
            single_call: !options.parallel_tool_calls,
            is_held: guard_check
                .as_ref()
                .is_some_and(|check| check.settings.checks_answers),
            filter: word_list_version,
        };
        let cursor = resolve_cursor(&self.pepper, &stream_identity, options.stream, &claim)?;
        // The quota's limit is applied after the cursor's MAC is computed, so that the other site can resume the stream
        // without knowing it.
        if let Some(quota_max_tokens) = quota_max_tokens {
            sampling.max_tokens = quota_max_tokens;
            options.omissions.add("max_tokens", "quota");
        }
        check_repeatable(
            &claim,
            &model,
            word_list_version,
            prompt.len(),
            sampling.max_tokens,
        )?;

        let echo = options.echo.then(|| EchoPrompt {
            tokens: prompt.clone(),
            text: echo_text,
        });
        let job_spec = WorkerJobSpec {
            task: JobTask::answer(model.adapter_id(), images),
            prompt,
            sampling,
            choices: options.choice_count,
            sealed_request: Vec::new(),
            hosted_request: None,
        };
        let delivery = DeliveryOptions {
            stream: options.stream,
            cursor,
            shown_special_tokens: word_tokens::shown_special_tokens(&model.tokenizer, &options),
            stop_strings: options.stop_strings,
            continues_prompt,
            echo,
            answer_parser,
            hides_reasoning: options.reasoning == ReasoningPlacement::Hidden,
            single_tool_call: !options.parallel_tool_calls,
            word_list_check,
            guard_check,
            cacheable: cacheable.filter(|_| claim.existing_turn().is_none()),
            omissions: options.omissions,
        };
        uploads.extend(image_sources.uploads);
        let record = TurnRecordInputs {
            audited_body,
            source_items: uploads,
            image_digests: image_sources.digests,
            cache_seed,
            pending_exchange,
        };
        Ok(Box::new(AdmittedRequest {
            ctx,
            caller,
            model,
            claim,
            job_spec,
            resources: RequestResources::new(memory),
            delivery,
            record,
            _checked: gate_result.proof,
        }))
    }

    /// Counts the tokens of a request's prompt, which may be longer than the context.
    pub async fn count_prompt_tokens(
        &self,
        caller: &ApiCaller,
        request: InferenceRequest,
    ) -> Result<usize, Error> {
        let field = request.prompt_field;
        let (mut model, prompt, memory) = self.preview_prompt(caller, request).await?;
        model.context_len = u32::MAX;
        let prompt = Arc::new(prompt);
        let max_prompt_tokens = model.context_len as usize;
        let tokens = tokenize(
            self,
            &model,
            &prompt,
            field,
            max_prompt_tokens,
            &caller.key.id,
            &memory,
        )
        .await?;
        Ok(tokens.len())
    }

    /// Builds a request's prompt as `admit` does, but without the word list and stored turns. The memory reservation
    /// covers its files and images.
    pub async fn preview_prompt(
        &self,
        caller: &ApiCaller,
        request: InferenceRequest,
    ) -> Result<(ResolvedModel, Prompt, MemoryReservation), Error> {
        let InferenceRequest {
            model: model_name,
            mut prompts,
            mut options,
            ..
        } = request;
        let model = self.models.resolve(caller, &model_name)?;
        let mut prompt = prompts.remove(0);
        let mut memory = self.budget.new_reservation(&caller.tenant, &caller.key.id);
        self.read_files(&model, caller, &mut prompt, &mut options, &mut memory)
            .await?;
        let image_reader = images::ImageAttachmentReader {
            inference: self,
            model: &model,
            caller,
            pixel_bounds: options.pixel_limits,
        };
        image_reader
            .read(&mut prompt, &mut options, &mut memory)
            .await?;
        template_variables::infer_thinking_from_name(&model_name, &mut options);
        adapt_to_model(&model, &mut prompt, &mut options)?;
        Ok((model, prompt, memory))
    }

    async fn read_files(
        &self,
        model: &ResolvedModel,
        caller: &ApiCaller,
        prompt: &mut Prompt,
        options: &mut RequestOptions,
        memory: &mut MemoryReservation,
    ) -> Result<BTreeSet<ItemId>, Error> {
        let Prompt::Chat(chat) = prompt else {
            return Ok(BTreeSet::new());
        };
        let file_reader = files::FileAttachmentReader {
            inference: self,
            caller,
            separator: model.tokenizer.part_separator(),
            supports_images: model.tokenizer.image_processor().is_some(),
        };
        file_reader.read(&mut chat.messages, options, memory).await
    }
}

/// Gives a prompt the form that its model needs, and sets the variables of the chat template.
fn adapt_to_model(
    model: &ResolvedModel,
    prompt: &mut Prompt,
    options: &mut RequestOptions,
) -> Result<(), Error> {
    let Prompt::Chat(chat) = prompt else {
        return adapt::apply_infill(&model.tokenizer, prompt, options);
    };
    chat.format = options.grammar.clone();
    if !model.exact_prompt {
        adapt::adapt_chat(&model.tokenizer, chat, options);
    }
    adapt::merge_user_messages(&model.tokenizer, chat);
    let reads_variable = |name: &str| model.tokenizer.reads_variable(name);
    let thinks = model.tokenizer.thinks();
    for hint in std::mem::take(&mut options.template_hints) {
        let field = hint.field.clone();
        let is_off = hint.value == false;
        match template_variables::translate(vec![hint], reads_variable, thinks) {
            Ok(settled) => chat.template_variables.extend(settled),
            // The thinking is hidden instead, which is all that the client sees of it.
            Err(_) if is_off => {}
            Err(_) => options.omissions.add(&field, "unsupported"),
        }
    }
    let explicit_variables = std::mem::take(&mut options.template_variables);
    chat.template_variables
        .extend(template_variables::translate(
            explicit_variables,
            reads_variable,
            thinks,
        )?);
    Ok(())
}

/// Truncates a prompt of tokens if the client wants that, and refuses one that is still too long.
pub(crate) fn fit_tokens_to_context(
    tokens: &mut Vec<TokenId>,
    options: &RequestOptions,
    model: &ResolvedModel,
) -> Result<(), Error> {
    *tokens = truncate(
        std::mem::take(tokens),
        options.truncation,
        model.context_len,
    );
    resolve_max_tokens(model.context_len, tokens.len(), None).map(drop)
}

/// An upper bound on the memory that a turn needs for its prompt and all its choices.
fn max_turn_bytes(prompt_tokens: usize, max_tokens: u32, options: &RequestOptions) -> usize {
    let bytes_per_token = if options.logprobs.is_some() {
        memory::BYTES_PER_LOGPROBS_TOKEN
    } else {
        memory::BYTES_PER_ANSWER_TOKEN
    };
    // An echoed prompt counts as a part of the answer.
    let echoed_tokens = if options.echo { prompt_tokens } else { 0 };
    let output_tokens = (echoed_tokens + max_tokens as usize) * options.choice_count as usize;
    memory::TURN_OVERHEAD_BYTES
        + memory::BYTES_PER_PROMPT_TOKEN * prompt_tokens
        + bytes_per_token * output_tokens
}

/// Fills in the sampling options that the client left open: the deployment's defaults first, then Izar's.
fn resolve_sampling(
    model: &ResolvedModel,
    options: &RequestOptions,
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
        // The seed may depend on all other options: see `choose_cache_seed`.
        seed: 0,
        max_tokens,
        ignore_eos: options.ignore_eos,
        min_tokens: options.min_tokens,
        stop_tokens: options.stop_tokens.clone(),
        include_stop: options.include_stop,
        // `admit` sets the bad words, because they need the tokenizer.
        bad_words: Vec::new(),
        allowed_tokens: options.allowed_tokens.clone(),
    }
}

/// The seed that the answer cache chooses. A resumed or repeated turn keeps the seed in its record, whatever the
/// headers and the project's settings say now.
fn choose_cache_seed(
    inference: &InferenceService,
    claim: &TurnClaim,
    cacheable: Option<&CacheableRequest>,
) -> Option<u64> {
    let recorded = claim.existing_turn().and_then(|id| {
        let state = inference.raft.state();
        state.read(|state| Some(state.turn(&id)?.opening.details.cache_seed))
    });
    recorded.unwrap_or(cacheable.map(CacheableRequest::seed))
}

/// Finds where the client is in its stream. Refuses to resume a stream that another request began.
fn resolve_cursor(
    pepper: &HmacPepper,
    identity: &cursor::StreamIdentity<'_>,
    is_streaming: bool,
    claim: &TurnClaim,
) -> Result<StreamCursor, Error> {
    let TurnClaim::Resume(cursor) = claim else {
        // Only streams can be resumed, so a non-streaming answer needs no MAC.
        let mac = if is_streaming {
            StreamMac::compute(pepper, identity)
        } else {
            StreamMac::default()
        };
        return Ok(StreamCursor {
            numerics: claim.required_numerics(),
            ..StreamCursor::at_start(identity.turn, mac, identity.choices)
        });
    };
    // The stream may have begun under another pepper that is still accepted.
    let is_same_request = cursor.mac == StreamMac::compute(pepper, identity)
        || pepper
            .others()
            .any(|other_pepper| cursor.mac == StreamMac::compute(other_pepper, identity));
    if is_same_request && cursor.received_events.len() == identity.choices as usize {
        Ok(cursor.clone())
    } else {
        Err(Error::UnknownStream)
    }
}

/// Checks that a repeated request would still get the same answer.
fn check_repeatable(
    claim: &TurnClaim,
    model: &ResolvedModel,
    word_list_version: Option<Hash>,
    prompt_tokens: usize,
    max_tokens: u32,
) -> Result<(), Error> {
    let TurnClaim::Repeat(first_turn) = claim else {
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

#[cfg(test)]
mod tests {
    use izar_common::chat::{ChatMessage, MessageRole};

    use super::*;
    use crate::admit::tokenize::MAX_INLINE_TOKENIZE_BYTES;
    use crate::input::PromptTruncation;

    #[test]
    fn many_empty_messages_are_a_long_prompt() {
        let message = ChatMessage::new(MessageRole::User, "");
        let bytes = |count| prompt_bytes(&Prompt::Chat(vec![message.clone(); count].into()));
        assert!(bytes(1000) > MAX_INLINE_TOKENIZE_BYTES && bytes(10) <= MAX_INLINE_TOKENIZE_BYTES);
    }

    #[test]
    fn a_long_prompt_keeps_its_end_or_its_beginning() {
        let kept = |max_tokens, keeps_beginning| {
            let truncation = PromptTruncation {
                max_tokens,
                keeps_beginning,
            };
            truncate(vec![1, 2, 3, 4, 5], Some(truncation), 4)
        };
        assert_eq!(kept(Some(2), false), [4, 5]);
        assert_eq!(kept(Some(2), true), [1, 2]);
        assert_eq!(kept(Some(9), false), [1, 2, 3, 4, 5]);
        assert_eq!(kept(None, false), [3, 4, 5], "the answer has room");
        assert_eq!(truncate(vec![1, 2], None, 1), [1, 2]);
    }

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
