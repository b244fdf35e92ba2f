//! Decides whether a request may run: every check that needs no worker and leaves no record.
//!
//! [`Inference::admit`] is a list of steps. Each one refuses the request with an error that names
//! the field, or adds its part to the [`Admitted`] request. To add a limit or a permission for single
//! requests, add a step there. Everything that a request has to wait for comes later, in
//! `answer::wait`.

mod adapt;
mod admitted;
mod allowance;
mod assemble;
pub mod files;
mod grammars;
pub mod history;
pub(crate) mod hosted;
pub mod images;
mod references;
mod tokenize;
mod trim;
mod words;

use std::collections::BTreeSet;
use std::sync::Arc;

use izar_common::chat::{Grammar, Sampling, Task, Token};
use izar_common::id::{Hash, ItemId, NumericsId, TurnId};
use izar_common::seal::Pepper;
use izar_state::turns::{Once, Outcome, Turn};

use crate::auth::Caller;
use crate::cursor::{self, Cursor, Seal};
use crate::error::Error;
use crate::evidence::Asked;
use crate::generation::Echo;
use crate::input::{Options, Overflow, Prompt, Reasoning, Request};
use crate::memory::{self, Charge};
use crate::models::{self, Served, Wanted};
use crate::request_context::RequestContext;
use crate::reuse::{self, Identity, Reuse};
use crate::screening::Screening;
use crate::{Inference, variables};
pub use admitted::{Admitted, Delivery, Held, Record, Work};
pub(crate) use tokenize::message_bytes;
pub use tokenize::prompt_bytes;
use tokenize::{tokenize, truncate};

pub mod inputs;

/// One prompt that a client wants answered.
pub struct Query {
    pub ctx: RequestContext,
    pub caller: Caller,
    /// The model's name as the client wrote it.
    pub model: String,
    pub prompt: Prompt,
    /// The field that held the prompt, for errors.
    pub prompt_field: &'static str,
    pub options: Options,
    pub claim: Claim,
    pub asked: Asked,
}

/// Which turn a request belongs to.
#[derive(Debug, Clone)]
pub enum Claim {
    /// A new one. `once`: the client may repeat the request and wants one answer.
    Begin { once: Option<Once> },
    /// The turn whose stream the client resumes. It may have begun on another controller.
    Resume(Cursor),
    /// The turn that the same request began earlier.
    Repeat(Box<Turn>),
}

impl Claim {
    /// The turn, if it exists already.
    pub fn turn(&self) -> Option<TurnId> {
        match self {
            Claim::Begin { .. } => None,
            Claim::Resume(cursor) => Some(cursor.turn),
            Claim::Repeat(first) => Some(first.opening.turn),
        }
    }

    /// Identifies what computed the answer that must be repeated.
    fn numerics(&self) -> Option<NumericsId> {
        match self {
            Claim::Repeat(first) => match first.closed {
                Some((_, Outcome::Finished { numerics, .. })) => numerics,
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether the client may repeat the request to get the same answer.
    pub fn repeatable(&self) -> bool {
        matches!(self, Claim::Begin { once: Some(_) } | Claim::Repeat(_))
    }
}

impl Inference {
    /// Checks a request, step by step.
    pub async fn admit(&self, mut query: Query) -> Result<Box<Admitted>, Error> {
        let routed = query.options.routed.as_ref();
        let served = self
            .models
            .find_routed(&query.caller, &query.model, routed)?;
        if let Some(model) = served.hosted.clone() {
            return Box::pin(hosted::admit(self, served, model, query)).await;
        }
        if !served.text.has_answers() {
            return Err(models::unsuited(
                &self.models.config(),
                &query.caller,
                &query.model,
                Wanted::Text,
            ));
        }
        let mut memory = self.budget.open(&query.caller.tenant, &query.caller.key.id);
        if !query.options.references.is_empty() {
            Box::pin(references::resolve(self, &mut query, &mut memory)).await?;
        }
        let mut uploads = self
            .read_files(
                &served,
                &query.caller,
                &mut query.prompt,
                &mut query.options,
                &mut memory,
            )
            .await?;
        let images = images::Reader {
            inference: self,
            served: &served,
            caller: &query.caller,
            pixels: query.options.pixels,
        };
        let seen = images
            .read(&mut query.prompt, &mut query.options, &mut memory)
            .await?;
        let (passed, pending) = assemble::assemble(self, &served, &mut query, &mut memory).await?;
        let (screening, guarding) = (passed.screening, passed.guarding);
        variables::imply(&query.model, &mut query.options);
        fit_to_model(&served, &mut query.prompt, &mut query.options)?;
        if query.options.overflow == Overflow::TrimAll {
            Box::pin(trim::trim(self, &served, &mut query, &memory)).await?;
        }

        let Query {
            ctx,
            caller,
            prompt,
            prompt_field,
            mut options,
            claim,
            asked,
            ..
        } = query;
        let key = &caller.key.id;
        let is_chat = matches!(prompt, Prompt::Chat(_));
        let continues = match &prompt {
            Prompt::Chat(chat) => chat.continues,
            Prompt::Text(_) | Prompt::Tokens(_) => true,
        };
        let written = match &prompt {
            // What is left of a truncated prompt is known only as tokens.
            Prompt::Text(text) if options.echo && options.truncation.is_none() => {
                Some(text.clone())
            }
            _ => None,
        };
        memory.grow(written.as_ref().map_or(0, String::len))?;
        // Models that never learned to call tools repeat a call until their limit ends it.
        options.parallel_calls &= served.text.learned_tools();
        let images = match &prompt {
            Prompt::Chat(chat) => chat.images.clone(),
            Prompt::Text(_) | Prompt::Tokens(_) => Vec::new(),
        };
        let given = Arc::new(prompt);
        let longest = match options.truncation {
            Some(_) => usize::MAX,
            None => served.context as usize,
        };
        let prompt = tokenize(self, &served, &given, prompt_field, longest, key, &memory).await?;
        let whole = prompt.len();
        let prompt = truncate(prompt, options.truncation, served.context);
        if prompt.len() < whole && !images.is_empty() {
            let detail = "it would cut a prompt that has images";
            return Err(Error::unsupported("truncate_prompt_tokens", detail));
        }

        let max_tokens = max_tokens(served.context, prompt.len(), options.max_tokens)?;
        let max_tokens = max_tokens.min(served.max_answer_tokens.unwrap_or(u32::MAX));
        let wanted = allowance::Wanted {
            prompt: prompt.len(),
            max_tokens,
            options: &options,
        };
        let allowed = allowance::limit(self, &caller, &claim, wanted).await;
        memory.grow(answer_bytes(prompt.len(), max_tokens, &options))?;

        let biased = options.logit_bias.last().map(|(token, _)| *token);
        check_token(&served, "logit_bias", biased)?;
        for (field, tokens) in [
            ("stop_token_ids", &options.stop_tokens),
            ("allowed_token_ids", &options.allowed_tokens),
        ] {
            check_token(&served, field, tokens.last().copied())?;
        }
        let bad_words = words::sequences(&served.text, &options.bad_words)?;
        let reader = match !is_chat || options.reasoning == Reasoning::Inline {
            true => None,
            false => grammars::reader(&served, &given, &prompt, &options),
        };
        let answer = grammars::Answer {
            inference: self,
            served: &served,
            key,
            given: &given,
            prompt: &prompt,
            max_tokens,
        };
        let grammar = answer.grammar(&mut options).await?;
        let mut sampling = Sampling {
            bad_words,
            ..sampling(&served, &options, grammar, max_tokens)
        };
        check_engine(&served, &sampling)?;
        let filter = screening.as_ref().map(|screening| screening.version);
        let is_stopped = screening.as_ref().and_then(Screening::stop).is_some();
        let uses_cache = ctx.may_reuse
            && !is_stopped
            && allowed.is_none()
            && !options.shows_special
            && reuse::applies(caller.project.cache, &options, &sampling);
        let reuse = uses_cache.then(|| {
            let identity = Identity {
                tenant: &caller.tenant,
                revision: served.weights(),
                engine: &served.engine,
                filter,
                prompt: &prompt,
                sampling: &sampling,
                seed: options.seed.filter(|_| sampling.temperature > 0.0),
                stops: &options.stops,
                echo: options.echo,
                continues,
                is_parsed: reader.is_some(),
                hides_reasoning: options.reasoning == Reasoning::Hidden,
                single_call: !options.parallel_calls,
            };
            Reuse::new(&self.pepper, &identity)
        });
        let cache_seed =
            cache_seed(self, &claim, reuse.as_ref()).filter(|_| options.seed.is_none());
        // The last is derived from the turn, so that a repeated request draws the same tokens.
        sampling.seed = options.seed.or(cache_seed).unwrap_or(ctx.turn.seed());

        let sealed = cursor::Request {
            turn: ctx.turn,
            key,
            revision: served.weights(),
            prompt: &prompt,
            sampling: &sampling,
            stops: &options.stops,
            echo: options.echo,
            choices: options.choices,
            inline_reasoning: options.reasoning == Reasoning::Inline,
            hides_reasoning: options.reasoning == Reasoning::Hidden,
            single_call: !options.parallel_calls,
            is_held: guarding
                .as_ref()
                .is_some_and(|one| one.guard.checks_answers),
            filter,
        };
        let cursor = position(&self.pepper, &sealed, options.stream, &claim)?;
        // After the seal, so that the other site can resume the stream without knowing this limit.
        if let Some(allowed) = allowed {
            sampling.max_tokens = allowed;
            options.omitted.add("max_tokens", "quota");
        }
        check_repeated(&claim, &served, filter, prompt.len(), sampling.max_tokens)?;

        let echo = options.echo.then(|| Echo {
            tokens: prompt.clone(),
            text: written,
        });
        let work = Work {
            task: Task::answer(served.adapter_id(), images),
            prompt,
            sampling,
            choices: options.choices,
            capsule: Vec::new(),
            outgoing: None,
        };
        let delivery = Delivery {
            stream: options.stream,
            cursor,
            special: words::special(&served.text, &options),
            stops: options.stops,
            continues,
            echo,
            reader,
            hides_reasoning: options.reasoning == Reasoning::Hidden,
            single_call: !options.parallel_calls,
            screening,
            guarding,
            reuse: reuse.filter(|_| claim.turn().is_none()),
            omitted: options.omitted,
        };
        uploads.extend(seen.uploads);
        let record = Record {
            asked,
            sources: uploads,
            image_digests: seen.digests,
            cache_seed,
            pending,
        };
        Ok(Box::new(Admitted {
            ctx,
            caller,
            served,
            claim,
            work,
            held: Held::new(memory),
            delivery,
            record,
            _checked: passed.checked,
        }))
    }

    /// Counts the tokens of a request's prompt, which may be longer than the context.
    pub async fn count(&self, caller: &Caller, request: Request) -> Result<usize, Error> {
        let field = request.prompt_field;
        let (mut served, prompt, memory) = self.preview(caller, request).await?;
        served.context = u32::MAX;
        let (prompt, longest) = (Arc::new(prompt), served.context as usize);
        let tokens = tokenize(
            self,
            &served,
            &prompt,
            field,
            longest,
            &caller.key.id,
            &memory,
        )
        .await?;
        Ok(tokens.len())
    }

    /// Builds a request's prompt as `admit` does, but without the word list and stored turns. The charge is
    /// for its files and images.
    pub async fn preview(
        &self,
        caller: &Caller,
        request: Request,
    ) -> Result<(Served, Prompt, Charge), Error> {
        let Request {
            model,
            mut prompts,
            mut options,
            ..
        } = request;
        let served = self.models.find(caller, &model)?;
        let mut prompt = prompts.remove(0);
        let mut memory = self.budget.open(&caller.tenant, &caller.key.id);
        self.read_files(&served, caller, &mut prompt, &mut options, &mut memory)
            .await?;
        let images = images::Reader {
            inference: self,
            served: &served,
            caller,
            pixels: options.pixels,
        };
        images.read(&mut prompt, &mut options, &mut memory).await?;
        variables::imply(&model, &mut options);
        fit_to_model(&served, &mut prompt, &mut options)?;
        Ok((served, prompt, memory))
    }

    async fn read_files(
        &self,
        served: &Served,
        caller: &Caller,
        prompt: &mut Prompt,
        options: &mut Options,
        memory: &mut Charge,
    ) -> Result<BTreeSet<ItemId>, Error> {
        let Prompt::Chat(chat) = prompt else {
            return Ok(BTreeSet::new());
        };
        let files = files::Reader {
            inference: self,
            caller,
            separator: served.text.part_separator(),
            reads_images: served.text.vision().is_some(),
        };
        files.read(&mut chat.messages, options, memory).await
    }
}

/// Gives a prompt the form that its model needs, and sets the variables of the chat template.
fn fit_to_model(served: &Served, prompt: &mut Prompt, options: &mut Options) -> Result<(), Error> {
    let Prompt::Chat(chat) = prompt else {
        return adapt::infill(&served.text, prompt, options);
    };
    chat.format = options.grammar.clone();
    if !served.exact_prompt {
        adapt::chat(&served.text, chat, options);
    }
    adapt::alternate(&served.text, chat);
    let knows = |name: &str| served.text.knows_variable(name);
    let thinks = served.text.thinks();
    for hint in std::mem::take(&mut options.hints) {
        let field = hint.field.clone();
        let is_off = hint.value == false;
        match variables::settle(vec![hint], knows, thinks) {
            Ok(settled) => chat.variables.extend(settled),
            // The thinking is hidden instead, which is all that the client sees of it.
            Err(_) if is_off => {}
            Err(_) => options.omitted.add(&field, "unsupported"),
        }
    }
    let set = std::mem::take(&mut options.variables);
    chat.variables
        .extend(variables::settle(set, knows, thinks)?);
    Ok(())
}

/// Shortens a prompt of tokens if the client wants that, and refuses one that is still too long.
pub(crate) fn fit_tokens(
    tokens: &mut Vec<Token>,
    options: &Options,
    served: &Served,
) -> Result<(), Error> {
    *tokens = truncate(std::mem::take(tokens), options.truncation, served.context);
    max_tokens(served.context, tokens.len(), None).map(drop)
}

/// The most memory that a turn can need for its prompt and all its choices.
fn answer_bytes(prompt: usize, max_tokens: u32, options: &Options) -> usize {
    let each = if options.logprobs.is_some() {
        memory::SCORED_TOKEN_BYTES
    } else {
        memory::ANSWER_TOKEN_BYTES
    };
    // A prompt that is repeated before the answer counts as a part of it.
    let echoed = if options.echo { prompt } else { 0 };
    let given = (echoed + max_tokens as usize) * options.choices as usize;
    memory::TURN_BYTES + memory::PROMPT_TOKEN_BYTES * prompt + each * given
}

/// Fills in what the client left open: the deployment's defaults first, then ours.
fn sampling(
    served: &Served,
    options: &Options,
    grammar: Option<Grammar>,
    max_tokens: u32,
) -> Sampling {
    let (ours, defaults) = (Sampling::default(), served.defaults);
    Sampling {
        temperature: options
            .temperature
            .or(defaults.temperature)
            .unwrap_or(ours.temperature),
        top_p: options.top_p.or(defaults.top_p).unwrap_or(ours.top_p),
        top_k: options.top_k.or(defaults.top_k).unwrap_or(ours.top_k),
        min_p: options.min_p.or(defaults.min_p).unwrap_or(ours.min_p),
        repetition_penalty: options
            .repetition_penalty
            .or(defaults.repetition_penalty)
            .unwrap_or(ours.repetition_penalty),
        frequency_penalty: options.frequency_penalty,
        presence_penalty: options.presence_penalty,
        logit_bias: options.logit_bias.clone(),
        logprobs: options.logprobs,
        // Without log-probabilities, the controller can repeat the prompt by itself.
        echo: options.echo && options.logprobs.is_some(),
        grammar,
        // It may depend on all the rest: see `cache_seed`.
        seed: 0,
        max_tokens,
        ignore_eos: options.ignore_eos,
        min_tokens: options.min_tokens,
        stop_tokens: options.stop_tokens.clone(),
        include_stop: options.include_stop,
        // They need the tokenizer: see `words`.
        bad_words: Vec::new(),
        allowed_tokens: options.allowed_tokens.clone(),
    }
}

/// The seed that the cache chooses. A turn that is resumed or repeated keeps what its record says,
/// whatever the headers and the project's settings say now.
fn cache_seed(inference: &Inference, claim: &Claim, reuse: Option<&Reuse>) -> Option<u64> {
    let recorded = claim.turn().and_then(|id| {
        let state = inference.raft.state();
        state.read(|state| Some(state.turn(&id)?.opening.details.cache_seed))
    });
    recorded.unwrap_or(reuse.map(Reuse::seed))
}

/// Finds where the client is in its stream. Refuses to resume one that another request began.
fn position(
    pepper: &Pepper,
    request: &cursor::Request<'_>,
    stream: bool,
    claim: &Claim,
) -> Result<Cursor, Error> {
    let Claim::Resume(cursor) = claim else {
        // Only streams can be resumed, so a whole answer needs no seal.
        let seal = if stream {
            Seal::of(pepper, request)
        } else {
            Seal::default()
        };
        return Ok(Cursor {
            numerics: claim.numerics(),
            ..Cursor::begin(request.turn, seal, request.choices)
        });
    };
    // The stream may have begun under another pepper that is still accepted.
    let same_request = cursor.seal == Seal::of(pepper, request)
        || pepper
            .others()
            .any(|other| cursor.seal == Seal::of(other, request));
    if same_request && cursor.events.len() == request.choices as usize {
        Ok(cursor.clone())
    } else {
        Err(Error::UnknownStream)
    }
}

/// Checks that a repeated request would still get the same answer.
fn check_repeated(
    claim: &Claim,
    served: &Served,
    filter: Option<Hash>,
    prompt_tokens: usize,
    max_tokens: u32,
) -> Result<(), Error> {
    let Claim::Repeat(first) = claim else {
        return Ok(());
    };
    let opening = &first.opening;
    let lost = |reason: &str| {
        Err(Error::AnswerLost {
            reason: reason.to_owned(),
        })
    };
    if (&opening.deployment, opening.revision) != (&served.deployment, served.revision) {
        return lost("the deployment has changed to another revision of the model");
    }
    // A turn that broke off has no answer to repeat, so it runs again under the current list.
    if opening.details.filter != filter && (first.closed.is_none() || first.is_finished()) {
        return lost("the project's word list has changed");
    }
    if opening.max_tokens != max_tokens || opening.prompt_tokens as usize != prompt_tokens {
        return lost("the deployment's context length has changed");
    }
    Ok(())
}

/// Refuses what an external engine cannot honour.
fn check_engine(served: &Served, sampling: &Sampling) -> Result<(), Error> {
    let Some(external) = &served.engine.external else {
        return Ok(());
    };
    let (field, what) = match external.kind.unsupported(sampling) {
        _ if served.adapter.is_some() => ("model", "adapters".to_owned()),
        Some("echo") if sampling.grammar.is_none() => {
            ("echo", "`echo` together with `logprobs`".to_owned())
        }
        Some(field) => (field, format!("`{field}` in such a request")),
        None => return Ok(()),
    };
    let message = format!(
        "{} runs on {}, where Izar does not support {what}",
        served.deployment, external.kind
    );
    Err(Error::invalid(field, message))
}

/// Checks that the model has a token that the client sent in `field`: the largest of a list.
fn check_token(served: &Served, field: &str, token: Option<Token>) -> Result<(), Error> {
    match token {
        Some(token) if token >= served.vocabulary => {
            let message = format!(
                "`{field}` has token {token}; the vocabulary ends at {}",
                served.vocabulary
            );
            Err(Error::invalid(field, message))
        }
        _ => Ok(()),
    }
}

/// Decides how long an answer may be: as long as requested, but at most until the context is full.
///
/// Agents send the same large limit with every request, whatever the context of the model is.
fn max_tokens(context: u32, prompt: usize, requested: Option<u64>) -> Result<u32, Error> {
    let prompt = u32::try_from(prompt).unwrap_or(u32::MAX);
    let room = context.saturating_sub(prompt);
    let requested_or_room = requested.unwrap_or(room.into());
    // A worker needs room for one token even if none is requested.
    if room == 0 {
        return Err(Error::ContextTooShort {
            context,
            prompt,
            max_tokens: requested_or_room.max(1),
        });
    }
    Ok(u32::try_from(requested_or_room).map_or(room, |tokens| tokens.min(room)))
}

#[cfg(test)]
mod tests {
    use izar_common::chat::{Message, Role};

    use super::*;
    use crate::admit::tokenize::INLINE_BYTES;
    use crate::input::Truncation;

    #[test]
    fn many_empty_messages_are_a_long_prompt() {
        let message = Message::new(Role::User, "");
        let bytes = |count| prompt_bytes(&Prompt::Chat(vec![message.clone(); count].into()));
        assert!(bytes(1000) > INLINE_BYTES && bytes(10) <= INLINE_BYTES);
    }

    #[test]
    fn a_long_prompt_keeps_its_end_or_its_beginning() {
        let kept = |tokens, keeps_beginning| {
            let truncation = Truncation {
                tokens,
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
        assert_eq!(max_tokens(100, 60, None), Ok(40));
        assert_eq!(max_tokens(100, 60, Some(40)), Ok(40));
        assert_eq!(max_tokens(100, 60, Some(5)), Ok(5));
        assert_eq!(max_tokens(100, 99, Some(0)), Ok(0));
        let too_long = |prompt, max_tokens| {
            Err(Error::ContextTooShort {
                context: 100,
                prompt,
                max_tokens,
            })
        };
        assert_eq!(max_tokens(100, 60, Some(41)), Ok(40), "the rest is cut");
        assert_eq!(max_tokens(100, 60, Some(100)), Ok(40));
        assert_eq!(max_tokens(100, 60, Some(u64::MAX)), Ok(40));
        assert_eq!(max_tokens(100, 100, None), too_long(100, 1));
        assert_eq!(max_tokens(100, 100, Some(0)), too_long(100, 1));
    }
}
