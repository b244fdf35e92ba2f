//! The body of a request: its fields as clients write them, and the options that they become.
//!
//! Chats and completions share nearly all fields. The range of each value is checked here; `fields`
//! decides about the fields that Izar does not support. Values that mean "not set" to other
//! servers, such as a `seed` of -1, mean the same here.

mod form;
mod processor;
mod tokens;

use std::collections::BTreeMap;

use izar_common::chat::{TOP_LOGPROBS, Token, ToolChoice};
use izar_gateway::body;
use izar_inference::error::Error;
use izar_inference::input::{self, Options, Truncation, Variable, within};
use izar_inference::omitted::Omitted;
use schemars::JsonSchema;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;

use super::stores::search::FileSearch;
use super::thinking::{self, ReasoningIn, Switch};
use super::values::{Biases, Logprobs, Stop, Whole};
use super::{Kind, fields, tools};
use crate::user_field::UserField;

/// The most choices of a request. Each one is computed separately and costs as much as another
/// request.
const CHOICES: i128 = 8;
/// The most tokens with a bias. All of them are applied at every token of the answer. OpenAI allows
/// 300.
const BIASES: usize = 1024;

/// The fields of a body as the client wrote them. `M` reads `messages` and `P` reads `prompt`; each
/// dialect has only one of them.
#[derive(Debug, serde::Deserialize, JsonSchema)]
pub struct Parameters<M = IgnoredAny, P = IgnoredAny> {
    pub messages: Option<M>,
    pub prompt: Option<P>,
    /// The text after the answer, in completions.
    pub suffix: Option<String>,
    model: Option<String>,
    /// From vLLM: the answer continues the last message.
    pub continue_final_message: Option<bool>,
    pub add_generation_prompt: Option<bool>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<Whole>,
    max_tokens: Option<Whole>,
    max_completion_tokens: Option<Whole>,
    /// The name of `max_tokens` in llama.cpp.
    n_predict: Option<Whole>,
    min_tokens: Option<Whole>,
    stop_token_ids: Option<Vec<Whole>>,
    include_stop_str_in_output: Option<bool>,
    /// The name of `include_stop_str_in_output` in SGLang.
    no_stop_trim: Option<bool>,
    bad_words: Option<Vec<String>>,
    allowed_token_ids: Option<Vec<Whole>>,
    seed: Option<Whole>,
    stop: Option<Stop>,
    stream: Option<bool>,
    stream_options: Option<StreamOptions>,
    ignore_eos: Option<bool>,
    n: Option<Whole>,
    best_of: Option<Whole>,
    echo: Option<bool>,
    truncate_prompt_tokens: Option<Whole>,
    truncation_side: Option<String>,
    min_p: Option<f64>,
    repetition_penalty: Option<f64>,
    /// The name of `repetition_penalty` in llama.cpp, and how many of the last tokens it applies to.
    repeat_penalty: Option<f64>,
    repeat_last_n: Option<Whole>,
    frequency_penalty: Option<f64>,
    presence_penalty: Option<f64>,
    logit_bias: Option<Biases>,
    logprobs: Option<Logprobs>,
    top_logprobs: Option<Whole>,
    /// The name of `logprobs` in llama.cpp, for completions.
    n_probs: Option<Whole>,
    response_format: Option<form::ResponseFormat>,
    structured_outputs: Option<form::StructuredOutputs>,
    guided_json: Option<Box<RawValue>>,
    guided_json_object: Option<bool>,
    guided_regex: Option<String>,
    guided_choice: Option<Vec<String>>,
    guided_grammar: Option<String>,
    json_schema: Option<Box<RawValue>>,
    grammar: Option<String>,
    regex: Option<String>,
    ebnf: Option<String>,
    skip_special_tokens: Option<bool>,
    mm_processor_kwargs: Option<processor::Settings>,
    /// vLLM's recipe for DeepSeek-OCR sets a guard against repetition here.
    vllm_xargs: Option<processor::Extra>,
    verbosity: Option<String>,
    user: Option<UserField>,
    safety_identifier: Option<UserField>,

    // These are only for chats.
    pub tools: Option<Vec<Box<RawValue>>>,
    pub tool_choice: Option<tools::Choice>,
    parallel_tool_calls: Option<bool>,
    chat_template_kwargs: Option<Box<RawValue>>,
    enable_thinking: Option<bool>,
    thinking: Option<Switch>,
    thinking_budget: Option<Whole>,
    thinking_token_budget: Option<Whole>,
    reasoning_effort: Option<String>,
    reasoning: Option<ReasoningIn>,
    include_reasoning: Option<bool>,
    separate_reasoning: Option<bool>,
    reasoning_format: Option<String>,
    file_search: Option<FileSearch>,
}

#[derive(Debug, Default, serde::Deserialize, JsonSchema)]
struct StreamOptions {
    include_usage: Option<bool>,
}

impl<M: DeserializeOwned, P: DeserializeOwned> Parameters<M, P> {
    /// Parses a body. Refuses it if it has a field that would change the answer and is not
    /// supported.
    pub fn parse(kind: Kind, json: &[u8]) -> Result<Self, Error> {
        let mut suspect = false;
        let parameters =
            body::parse_noting(json, &mut |path| suspect |= fields::is_suspect(&path))?;
        if suspect {
            fields::check(kind, json)?;
        }
        Ok(parameters)
    }
}

impl<M, P> Parameters<M, P> {
    /// The model's name as the client wrote it.
    pub fn model(&self) -> Result<&str, Error> {
        match self.model.as_deref() {
            Some(name) if !name.is_empty() => Ok(name),
            _ => Err(Error::invalid("model", "`model` is required")),
        }
    }

    /// The fields about thinking.
    fn thinking(&mut self) -> thinking::Fields {
        thinking::Fields {
            chat_template_kwargs: self.chat_template_kwargs.take(),
            enable_thinking: self.enable_thinking,
            thinking: self.thinking.take(),
            thinking_budget: self.thinking_budget,
            thinking_token_budget: self.thinking_token_budget,
            reasoning_effort: self.reasoning_effort.take(),
            reasoning: self.reasoning.take(),
            include_reasoning: self.include_reasoning,
            separate_reasoning: self.separate_reasoning,
            reasoning_format: self.reasoning_format.take(),
        }
    }

    /// Checks every range.
    pub fn options(mut self, kind: Kind) -> Result<Options, Error> {
        let mut thinking = self.thinking();
        let variables = thinking.variables()?;
        let budget = thinking.budget()?;
        let suffix = self.suffix.unwrap_or_default();
        if kind == Kind::Chat && !suffix.is_empty() {
            return Err(Error::unsupported("suffix", "it is only for completions"));
        }
        if kind == Kind::Completion {
            if let Some(budget) = budget {
                return Err(Error::unsupported(budget.field, "it is only for chats"));
            }
            check_no_chat(self.tools.as_deref(), &variables)?;
            if self.file_search.is_some() {
                return Err(Error::unsupported("file_search", "it is only for chats"));
            }
        }
        let stream = self.stream.unwrap_or(false);
        let include_usage = self
            .stream_options
            .is_some_and(|options| stream && options.include_usage == Some(true));
        let mut omitted = Omitted::default();
        processor::note_extra(self.vllm_xargs, &mut omitted);
        verbosity("verbosity", self.verbosity.as_deref(), &mut omitted)?;
        let form = form::Fields {
            response_format: self.response_format,
            structured_outputs: self.structured_outputs,
            guided_json: self.guided_json,
            guided_json_object: self.guided_json_object,
            guided_regex: self.guided_regex,
            guided_choice: self.guided_choice,
            guided_grammar: self.guided_grammar,
            json_schema: self.json_schema,
            grammar: self.grammar,
            regex: self.regex,
            ebnf: self.ebnf,
        };
        let is_schema_loose = form.is_loose();
        let (format_field, grammar) = form.form()?.unzip();
        let echo = self.echo.unwrap_or(false);
        if echo && kind == Kind::Chat {
            let detail = "only completions can repeat their prompt".to_owned();
            return Err(Error::Unsupported {
                field: "echo".into(),
                detail,
            });
        }
        let ignore_eos = self.ignore_eos.unwrap_or(false);
        if let Some(field) = format_field.filter(|_| ignore_eos) {
            return Err(Error::invalid(
                "ignore_eos",
                format!("`ignore_eos` cannot be combined with `{field}`"),
            ));
        }
        let choices = choices(self.n, self.best_of)?;
        let stops = stops("stop", self.stop)?;
        let max_tokens = max_tokens(
            kind,
            [
                ("max_completion_tokens", self.max_completion_tokens),
                ("max_tokens", self.max_tokens),
                ("n_predict", self.n_predict),
            ],
        )?;
        let penalty = |name, value| within(name, value, -2.0..=2.0).map(Option::unwrap_or_default);
        Ok(Options {
            user: [self.user, self.safety_identifier]
                .into_iter()
                .flatten()
                .find_map(UserField::user),
            temperature: within("temperature", self.temperature, 0.0..=2.0)?,
            // 0 would keep no token. Other servers then keep only the most probable one, which the
            // smallest positive number does.
            top_p: share(
                "top_p",
                self.top_p
                    .map(|p| if p == 0.0 { f64::MIN_POSITIVE } else { p }),
                1.0,
            )?,
            top_k: self.top_k.map(top_k).transpose()?,
            min_p: within("min_p", self.min_p, 0.0..=1.0)?,
            repetition_penalty: match self.repetition_penalty {
                None => repeat_penalty(self.repeat_penalty, self.repeat_last_n)?,
                given => share("repetition_penalty", given, 2.0)?,
            },
            frequency_penalty: penalty("frequency_penalty", self.frequency_penalty)?,
            presence_penalty: penalty("presence_penalty", self.presence_penalty)?,
            logit_bias: logit_bias(self.logit_bias.unwrap_or_default().0)?,
            logprobs: logprobs(
                kind,
                self.logprobs.or(n_probs(kind, self.n_probs)?),
                self.top_logprobs,
            )?,
            truncation: truncation(self.truncate_prompt_tokens, self.truncation_side)?,
            pixels: self.mm_processor_kwargs.unwrap_or_default().pixels()?,
            shows_special: self.skip_special_tokens == Some(false),
            omitted,
            echo,
            grammar,
            format_field,
            is_schema_loose,
            seed: self.seed.map(seed).transpose()?.flatten(),
            choices,
            max_tokens,
            min_tokens: tokens::min_tokens(self.min_tokens, max_tokens)?,
            ignore_eos,
            stops,
            stop_tokens: tokens::token_ids("stop_token_ids", self.stop_token_ids)?,
            include_stop: [self.include_stop_str_in_output, self.no_stop_trim]
                .contains(&Some(true)),
            bad_words: tokens::bad_words(self.bad_words)?,
            allowed_tokens: tokens::allowed(self.allowed_token_ids)?,
            stream,
            include_usage,
            tool_choice: ToolChoice::Auto,
            parallel_calls: self.parallel_tool_calls.unwrap_or(true),
            variables,
            reasoning: thinking.place()?,
            budget,
            suffix,
            retrieval: self.file_search.map(FileSearch::read).transpose()?,
            ..Options::default()
        })
    }
}

/// Refuses fields that only chats can have.
fn check_no_chat(tools: Option<&[Box<RawValue>]>, variables: &[Variable]) -> Result<(), Error> {
    let tools = tools.filter(|tools| !tools.is_empty()).map(|_| "tools");
    let field = tools.or(variables.first().map(|variable| &*variable.field));
    match field {
        None => Ok(()),
        Some(field) => Err(Error::Unsupported {
            field: field.to_owned(),
            detail: "it is only for chats".to_owned(),
        }),
    }
}

/// The stop strings. Front ends send an empty one for none.
pub fn stops(field: &str, stop: Option<Stop>) -> Result<Vec<String>, Error> {
    let Stop(mut stops) = stop.unwrap_or_default();
    stops.retain(|stop| !stop.is_empty());
    input::check_stops(field, &stops)?;
    Ok(stops)
}

/// No model here has such a setting, and agents send it by the model's name.
pub fn verbosity(field: &str, level: Option<&str>, omitted: &mut Omitted) -> Result<(), Error> {
    match level {
        None | Some("medium") => {}
        Some("low" | "high") => omitted.add(field, "unsupported"),
        Some(_) => {
            return Err(Error::invalid(
                field,
                format!("`{field}` must be low, medium or high"),
            ));
        }
    }
    Ok(())
}

/// How many of the most probable tokens to sample from. -1 and 0 mean all of them.
pub fn top_k(Whole(top_k): Whole) -> Result<u32, Error> {
    match u32::try_from(top_k.max(0)) {
        Ok(count) if top_k >= -1 => Ok(count),
        _ => Err(Error::invalid(
            "top_k",
            format!(
                "`top_k` is {top_k}; it must be from -1 to {} (-1 and 0 mean no limit)",
                u32::MAX
            ),
        )),
    }
}

/// What is kept of a long prompt. As in vLLM, -1 keeps as much as fits, and the end is kept unless
/// the client wants the beginning.
fn truncation(tokens: Option<Whole>, side: Option<String>) -> Result<Option<Truncation>, Error> {
    let keeps_beginning = match side.as_deref() {
        None | Some("left") => false,
        Some("right") => true,
        Some(_) => {
            let message = "`truncation_side` must be left or right";
            return Err(Error::invalid("truncation_side", message));
        }
    };
    let tokens = match tokens {
        None => return Ok(None),
        Some(Whole(-1)) => None,
        Some(Whole(tokens)) => match u32::try_from(tokens) {
            Ok(tokens @ 1..) => Some(tokens),
            _ => {
                let message =
                    format!("`truncate_prompt_tokens` is {tokens}; it must be -1 or at least 1");
                return Err(Error::invalid("truncate_prompt_tokens", message));
            }
        },
    };
    Ok(Some(Truncation {
        tokens,
        keeps_beginning,
    }))
}

/// The seed. -1 means a random one, as in vLLM and llama.cpp.
pub fn seed(Whole(seed): Whole) -> Result<Option<u64>, Error> {
    match (i64::try_from(seed), u64::try_from(seed)) {
        (Ok(-1), _) => Ok(None),
        (Ok(seed), _) => Ok(Some(seed as u64)),
        (_, Ok(seed)) => Ok(Some(seed)),
        _ => Err(Error::invalid(
            "seed",
            format!("`seed` is {seed}; it must fit into 64 bits"),
        )),
    }
}

/// llama.cpp's repetition penalty. Here, it can only apply to the whole text (-1) or not at all (0).
fn repeat_penalty(penalty: Option<f64>, last: Option<Whole>) -> Result<Option<f32>, Error> {
    let penalty = share("repeat_penalty", penalty, 2.0)?;
    match (penalty, last) {
        (None | Some(1.0), _) | (_, None | Some(Whole(-1))) => Ok(penalty),
        (Some(_), Some(Whole(0))) => Ok(Some(1.0)),
        (Some(_), Some(_)) => Err(Error::Unsupported {
            field: "repeat_last_n".into(),
            detail: "penalties apply to the whole text; use -1".to_owned(),
        }),
    }
}

/// Checks that a number is above 0 and at most `max`.
pub fn share(name: &str, value: Option<f64>, max: f64) -> Result<Option<f32>, Error> {
    match value {
        Some(value) if !(value > 0.0 && value <= max) => Err(Error::invalid(
            name,
            format!("`{name}` is {value}; it must be above 0 and at most {max}"),
        )),
        // A tiny f64 must not be rounded to 0, which is not allowed.
        value => Ok(value.map(|value| (value as f32).max(f32::MIN_POSITIVE))),
    }
}

/// The number of choices. Computing more of them than the client sees (`best_of`) is not supported.
fn choices(n: Option<Whole>, best_of: Option<Whole>) -> Result<u32, Error> {
    let n = match n.map_or(1, |Whole(n)| n) {
        n @ 1..=CHOICES => n,
        n => {
            return Err(Error::invalid(
                "n",
                format!("`n` is {n}; it must be from 1 to {CHOICES}"),
            ));
        }
    };
    if best_of.is_some_and(|Whole(best_of)| best_of != n) {
        let detail = format!("it must equal `n`, which is {n}");
        return Err(Error::Unsupported {
            field: "best_of".into(),
            detail,
        });
    }
    Ok(n as u32)
}

fn logit_bias(given: BTreeMap<String, f64>) -> Result<Vec<(Token, f32)>, Error> {
    if given.len() > BIASES {
        let message = format!(
            "`logit_bias` has {} tokens; at most {BIASES} are allowed",
            given.len()
        );
        return Err(Error::invalid("logit_bias", message));
    }
    let mut all = Vec::with_capacity(given.len());
    for (token, bias) in given {
        let short: String = token.chars().take(40).collect();
        let Ok(token) = token.parse::<Token>() else {
            return Err(Error::invalid(
                "logit_bias",
                format!("`logit_bias` has the key `{short}`, which is not a token id"),
            ));
        };
        if !(-100.0..=100.0).contains(&bias) {
            let message = format!("`logit_bias` of {token} is {bias}; it must be from -100 to 100");
            return Err(Error::invalid("logit_bias", message));
        }
        all.push((token, bias as f32));
    }
    all.sort_unstable_by_key(|(token, _)| *token);
    if let Some(twice) = all.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(Error::invalid(
            "logit_bias",
            format!("`logit_bias` has token {} twice", twice[0].0),
        ));
    }
    Ok(all)
}

/// llama.cpp's number of alternatives. 0 means no log-probabilities at all.
fn n_probs(kind: Kind, count: Option<Whole>) -> Result<Option<Logprobs>, Error> {
    match (kind, count) {
        (_, None | Some(Whole(0))) => Ok(None),
        (Kind::Completion, Some(Whole(count))) => Ok(Some(Logprobs::Count(count))),
        (Kind::Chat, Some(_)) => Err(Error::Unsupported {
            field: "n_probs".into(),
            detail: "use `logprobs` and `top_logprobs`".to_owned(),
        }),
    }
}

fn logprobs(kind: Kind, wanted: Option<Logprobs>, top: Option<Whole>) -> Result<Option<u8>, Error> {
    let top = top.map(|Whole(top)| top);
    let count = |name: &str, count: i128| match u8::try_from(count) {
        Ok(count) if count <= TOP_LOGPROBS => Ok(Some(count)),
        _ => Err(Error::invalid(
            name,
            format!("`{name}` is {count}; it must be from 0 to {TOP_LOGPROBS}"),
        )),
    };
    match (kind, wanted, top) {
        (Kind::Chat, Some(Logprobs::Enabled(true)), top) => count("top_logprobs", top.unwrap_or(0)),
        (Kind::Chat, None | Some(Logprobs::Enabled(false)), None | Some(0)) => Ok(None),
        (Kind::Chat, None | Some(Logprobs::Enabled(false)), Some(_)) => Err(Error::invalid(
            "top_logprobs",
            "`top_logprobs` is only allowed with `logprobs`: true",
        )),
        (Kind::Chat, Some(Logprobs::Count(_)), _) => Err(Error::invalid(
            "logprobs",
            "`logprobs` must be true or false; the number of alternatives is `top_logprobs`",
        )),
        (Kind::Completion, _, Some(1..)) => Err(Error::invalid(
            "top_logprobs",
            "`top_logprobs` is only for chat completions; here, `logprobs` is the number of alternatives",
        )),
        (Kind::Completion, Some(Logprobs::Count(number)), _) => count("logprobs", number),
        (Kind::Completion, None | Some(Logprobs::Enabled(false)), _) => Ok(None),
        (Kind::Completion, Some(Logprobs::Enabled(true)), _) => Err(Error::invalid(
            "logprobs",
            "`logprobs` must be the number of alternatives",
        )),
    }
}

/// The longest answer in tokens; `None`, or -1 in the request, means until the context is full. If
/// a request has several of these fields, the first one applies.
fn max_tokens(kind: Kind, fields: [(&str, Option<Whole>); 3]) -> Result<Option<u64>, Error> {
    let mut given = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let Some((name, Whole(value))) = given.next() else {
        return Ok((kind == Kind::Completion).then_some(MAX_TOKENS));
    };
    if value == -1 {
        return Ok(None);
    }
    // Clients that only want the log-probabilities of a prompt send 0.
    let least = if kind == Kind::Completion { 0 } else { 1 };
    match u64::try_from(value) {
        Ok(value) if value >= least => Ok(Some(value)),
        _ => Err(Error::invalid(
            name,
            format!("`{name}` is {value}; it must be at least {least}"),
        )),
    }
}

/// OpenAI's default for `max_tokens` of completions. Without a limit, a base model might never end.
pub const MAX_TOKENS: u64 = 16;

#[cfg(test)]
mod tests;
