//! The body of a request: its fields as clients write them, and the options that they become.
//!
//! Chats and completions share nearly all fields. The range of each value is checked here; `fields`
//! decides about the fields that Izar does not support. Values that mean "not set" to other
//! servers, such as a `seed` of -1, mean the same here.

mod output_format;
mod processor;
mod tokens;

use std::collections::BTreeMap;

use izar_common::chat::{MAX_TOP_LOGPROBS, TokenId, ToolChoice};
use izar_gateway::body;
use izar_inference::error::Error;
use izar_inference::input::{
    self, ChatTemplateVariable, GenerationOptions, PromptOverflowPolicy, PromptTruncationOptions,
    check_range,
};
use izar_inference::omissions::OmittedRequestFields;
use schemars::JsonSchema;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::RawValue;

use super::stores::search::FileSearch;
use super::thinking::{self, ReasoningIn, ThinkingSwitch};
use super::values::{JsonInteger, LogitBiasParam, LogprobsParam, StopStringsParam};
use super::{CompletionKind, fields, tools};
use crate::user_field::EndUserFieldValue;

/// The most choices (`n`) in a request. Each one is computed separately and costs as much as another request.
const MAX_CHOICES: i128 = 8;
/// The most tokens with a bias. All of them are applied at every token of the answer. OpenAI allows
/// 300.
const MAX_LOGIT_BIASES: usize = 1024;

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
    top_k: Option<JsonInteger>,
    max_tokens: Option<JsonInteger>,
    max_completion_tokens: Option<JsonInteger>,
    /// The name of `max_tokens` in llama.cpp.
    n_predict: Option<JsonInteger>,
    min_tokens: Option<JsonInteger>,
    stop_token_ids: Option<Vec<JsonInteger>>,
    include_stop_str_in_output: Option<bool>,
    /// The name of `include_stop_str_in_output` in SGLang.
    no_stop_trim: Option<bool>,
    bad_words: Option<Vec<String>>,
    allowed_token_ids: Option<Vec<JsonInteger>>,
    seed: Option<JsonInteger>,
    stop: Option<StopStringsParam>,
    stream: Option<bool>,
    stream_options: Option<StreamOptions>,
    ignore_eos: Option<bool>,
    n: Option<JsonInteger>,
    best_of: Option<JsonInteger>,
    echo: Option<bool>,
    truncate_prompt_tokens: Option<JsonInteger>,
    truncation_side: Option<String>,
    /// As in the Responses API.
    truncation: Option<String>,
    /// As in Ollama's API.
    truncate: Option<bool>,
    min_p: Option<f64>,
    repetition_penalty: Option<f64>,
    /// The name of `repetition_penalty` in llama.cpp, and how many of the last tokens it applies to.
    repeat_penalty: Option<f64>,
    repeat_last_n: Option<JsonInteger>,
    frequency_penalty: Option<f64>,
    presence_penalty: Option<f64>,
    logit_bias: Option<LogitBiasParam>,
    logprobs: Option<LogprobsParam>,
    top_logprobs: Option<JsonInteger>,
    /// The name of `logprobs` in llama.cpp, for completions.
    n_probs: Option<JsonInteger>,
    response_format: Option<output_format::ResponseFormat>,
    structured_outputs: Option<output_format::StructuredOutputs>,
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
    user: Option<EndUserFieldValue>,
    safety_identifier: Option<EndUserFieldValue>,

    // These are only for chats.
    pub tools: Option<Vec<Box<RawValue>>>,
    pub tool_choice: Option<tools::ChatToolChoice>,
    parallel_tool_calls: Option<bool>,
    chat_template_kwargs: Option<Box<RawValue>>,
    enable_thinking: Option<bool>,
    thinking: Option<ThinkingSwitch>,
    thinking_budget: Option<JsonInteger>,
    thinking_token_budget: Option<JsonInteger>,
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
    pub fn parse(kind: CompletionKind, json: &[u8]) -> Result<Self, Error> {
        let mut has_suspect_field = false;
        let parameters = body::parse_json_noting_unknown(json, &mut |path| {
            has_suspect_field |= fields::may_be_refused(&path)
        })?;
        if has_suspect_field {
            fields::refuse_unsupported(kind, json)?;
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

    /// Takes the fields that control thinking.
    fn take_thinking_fields(&mut self) -> thinking::ThinkingFields {
        thinking::ThinkingFields {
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

    /// Converts the fields to options, and checks the range of every value.
    pub fn into_options(mut self, kind: CompletionKind) -> Result<GenerationOptions, Error> {
        let mut thinking = self.take_thinking_fields();
        let template_variables = thinking.take_template_variables()?;
        let thinking_budget = thinking.token_budget()?;
        let suffix = self.suffix.unwrap_or_default();
        if kind == CompletionKind::Chat && !suffix.is_empty() {
            return Err(Error::unsupported("suffix", "it is only for completions"));
        }
        if kind == CompletionKind::Completion {
            if let Some(thinking_budget) = thinking_budget {
                return Err(Error::unsupported(
                    thinking_budget.field,
                    "it is only for chats",
                ));
            }
            refuse_chat_only_fields(self.tools.as_deref(), &template_variables)?;
            if self.file_search.is_some() {
                return Err(Error::unsupported("file_search", "it is only for chats"));
            }
        }
        let stream = self.stream.unwrap_or(false);
        let include_usage = self
            .stream_options
            .is_some_and(|options| stream && options.include_usage == Some(true));
        let mut omissions = OmittedRequestFields::default();
        processor::report_omitted_xargs(self.vllm_xargs, &mut omissions);
        check_verbosity("verbosity", self.verbosity.as_deref(), &mut omissions)?;
        let format_fields = output_format::OutputFormatFields {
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
        let is_schema_loose = format_fields.is_non_strict();
        let (format_field, grammar) = format_fields.into_grammar()?.unzip();
        let echo = self.echo.unwrap_or(false);
        if echo && kind == CompletionKind::Chat {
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
        let choice_count = parse_choice_count(self.n, self.best_of)?;
        let stop_strings = parse_stops("stop", self.stop)?;
        let max_tokens = parse_max_tokens(
            kind,
            [
                ("max_completion_tokens", self.max_completion_tokens),
                ("max_tokens", self.max_tokens),
                ("n_predict", self.n_predict),
            ],
        )?;
        let penalty =
            |name, value| check_range(name, value, -2.0..=2.0).map(Option::unwrap_or_default);
        Ok(GenerationOptions {
            user: [self.user, self.safety_identifier]
                .into_iter()
                .flatten()
                .find_map(EndUserFieldValue::name_hash),
            temperature: check_range("temperature", self.temperature, 0.0..=2.0)?,
            // 0 would keep no token. Other servers then keep only the most probable one, which the
            // smallest positive number does.
            top_p: positive_up_to(
                "top_p",
                self.top_p
                    .map(|p| if p == 0.0 { f64::MIN_POSITIVE } else { p }),
                1.0,
            )?,
            top_k: self.top_k.map(parse_top_k).transpose()?,
            min_p: check_range("min_p", self.min_p, 0.0..=1.0)?,
            repetition_penalty: match self.repetition_penalty {
                None => parse_repeat_penalty(self.repeat_penalty, self.repeat_last_n)?,
                value => positive_up_to("repetition_penalty", value, 2.0)?,
            },
            frequency_penalty: penalty("frequency_penalty", self.frequency_penalty)?,
            presence_penalty: penalty("presence_penalty", self.presence_penalty)?,
            logit_bias: parse_logit_bias(self.logit_bias.unwrap_or_default().0)?,
            logprobs: parse_logprobs(
                kind,
                self.logprobs.or(parse_n_probs(kind, self.n_probs)?),
                self.top_logprobs,
            )?,
            truncation: parse_truncation(self.truncate_prompt_tokens, self.truncation_side)?,
            overflow: match PromptOverflowPolicy::parse(self.truncation.as_deref(), self.truncate)?
            {
                // The client has chosen how to cut, so an operator's setting does not apply.
                PromptOverflowPolicy::Unspecified if self.truncate_prompt_tokens.is_some() => {
                    PromptOverflowPolicy::Refuse
                }
                policy => policy,
            },
            pixel_limits: self
                .mm_processor_kwargs
                .unwrap_or_default()
                .into_pixel_limits()?,
            shows_special_tokens: self.skip_special_tokens == Some(false),
            omissions,
            echo,
            grammar,
            format_field,
            is_schema_loose,
            seed: self.seed.map(parse_seed).transpose()?.flatten(),
            choice_count,
            max_tokens,
            min_tokens: tokens::parse_min_tokens(self.min_tokens, max_tokens)?,
            ignore_eos,
            stop_strings,
            stop_tokens: tokens::parse_token_ids("stop_token_ids", self.stop_token_ids)?,
            include_stop: [self.include_stop_str_in_output, self.no_stop_trim]
                .contains(&Some(true)),
            bad_words: tokens::parse_bad_words(self.bad_words)?,
            allowed_tokens: tokens::parse_allowed_tokens(self.allowed_token_ids)?,
            stream,
            include_usage,
            tool_choice: ToolChoice::Auto,
            parallel_tool_calls: self.parallel_tool_calls.unwrap_or(true),
            template_variables,
            reasoning: thinking.reasoning_output()?,
            thinking_budget,
            suffix,
            retrieval: self
                .file_search
                .map(FileSearch::into_retrieval)
                .transpose()?,
            ..GenerationOptions::default()
        })
    }
}

/// Refuses fields that only chats can have.
fn refuse_chat_only_fields(
    tools: Option<&[Box<RawValue>]>,
    variables: &[ChatTemplateVariable],
) -> Result<(), Error> {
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

/// Parses the stop strings. Front ends send an empty string to mean none.
pub fn parse_stops(field: &str, stop: Option<StopStringsParam>) -> Result<Vec<String>, Error> {
    let StopStringsParam(mut stops) = stop.unwrap_or_default();
    stops.retain(|stop| !stop.is_empty());
    input::check_stop_strings(field, &stops)?;
    Ok(stops)
}

/// Checks a verbosity level, and reports it as omitted. No model here has such a setting, but client agents send it
/// depending on the model's name.
pub fn check_verbosity(
    field: &str,
    level: Option<&str>,
    omissions: &mut OmittedRequestFields,
) -> Result<(), Error> {
    match level {
        None | Some("medium") => {}
        Some("low" | "high") => omissions.add(field, "unsupported"),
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
pub fn parse_top_k(JsonInteger(top_k): JsonInteger) -> Result<u32, Error> {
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
fn parse_truncation(
    max_tokens: Option<JsonInteger>,
    side: Option<String>,
) -> Result<Option<PromptTruncationOptions>, Error> {
    let keeps_beginning = match side.as_deref() {
        None | Some("left") => false,
        Some("right") => true,
        Some(_) => {
            let message = "`truncation_side` must be left or right";
            return Err(Error::invalid("truncation_side", message));
        }
    };
    let max_tokens = match max_tokens {
        None => return Ok(None),
        Some(JsonInteger(-1)) => None,
        Some(JsonInteger(max_tokens)) => match u32::try_from(max_tokens) {
            Ok(max_tokens @ 1..) => Some(max_tokens),
            _ => {
                let message = format!(
                    "`truncate_prompt_tokens` is {max_tokens}; it must be -1 or at least 1"
                );
                return Err(Error::invalid("truncate_prompt_tokens", message));
            }
        },
    };
    Ok(Some(PromptTruncationOptions {
        max_tokens,
        keeps_beginning,
    }))
}

/// The seed. -1 means a random one, as in vLLM and llama.cpp.
pub fn parse_seed(JsonInteger(seed): JsonInteger) -> Result<Option<u64>, Error> {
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
fn parse_repeat_penalty(
    penalty: Option<f64>,
    last_n: Option<JsonInteger>,
) -> Result<Option<f32>, Error> {
    let penalty = positive_up_to("repeat_penalty", penalty, 2.0)?;
    match (penalty, last_n) {
        (None | Some(1.0), _) | (_, None | Some(JsonInteger(-1))) => Ok(penalty),
        (Some(_), Some(JsonInteger(0))) => Ok(Some(1.0)),
        (Some(_), Some(_)) => Err(Error::Unsupported {
            field: "repeat_last_n".into(),
            detail: "penalties apply to the whole text; use -1".to_owned(),
        }),
    }
}

/// Checks that a number is above 0 and at most `max`.
pub fn positive_up_to(name: &str, value: Option<f64>, max: f64) -> Result<Option<f32>, Error> {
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
fn parse_choice_count(n: Option<JsonInteger>, best_of: Option<JsonInteger>) -> Result<u32, Error> {
    let n = match n.map_or(1, |JsonInteger(n)| n) {
        n @ 1..=MAX_CHOICES => n,
        n => {
            return Err(Error::invalid(
                "n",
                format!("`n` is {n}; it must be from 1 to {MAX_CHOICES}"),
            ));
        }
    };
    if best_of.is_some_and(|JsonInteger(best_of)| best_of != n) {
        let detail = format!("it must equal `n`, which is {n}");
        return Err(Error::Unsupported {
            field: "best_of".into(),
            detail,
        });
    }
    Ok(n as u32)
}

fn parse_logit_bias(raw_biases: BTreeMap<String, f64>) -> Result<Vec<(TokenId, f32)>, Error> {
    if raw_biases.len() > MAX_LOGIT_BIASES {
        let message = format!(
            "`logit_bias` has {} tokens; at most {MAX_LOGIT_BIASES} are allowed",
            raw_biases.len()
        );
        return Err(Error::invalid("logit_bias", message));
    }
    let mut biases = Vec::with_capacity(raw_biases.len());
    for (token, bias) in raw_biases {
        let short_key: String = token.chars().take(40).collect();
        let Ok(token) = token.parse::<TokenId>() else {
            return Err(Error::invalid(
                "logit_bias",
                format!("`logit_bias` has the key `{short_key}`, which is not a token id"),
            ));
        };
        if !(-100.0..=100.0).contains(&bias) {
            let message = format!("`logit_bias` of {token} is {bias}; it must be from -100 to 100");
            return Err(Error::invalid("logit_bias", message));
        }
        biases.push((token, bias as f32));
    }
    biases.sort_unstable_by_key(|(token, _)| *token);
    if let Some(duplicate) = biases.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(Error::invalid(
            "logit_bias",
            format!("`logit_bias` has token {} twice", duplicate[0].0),
        ));
    }
    Ok(biases)
}

/// llama.cpp's number of alternatives. 0 means no log-probabilities at all.
fn parse_n_probs(
    kind: CompletionKind,
    count: Option<JsonInteger>,
) -> Result<Option<LogprobsParam>, Error> {
    match (kind, count) {
        (_, None | Some(JsonInteger(0))) => Ok(None),
        (CompletionKind::Completion, Some(JsonInteger(count))) => {
            Ok(Some(LogprobsParam::Count(count)))
        }
        (CompletionKind::Chat, Some(_)) => Err(Error::Unsupported {
            field: "n_probs".into(),
            detail: "use `logprobs` and `top_logprobs`".to_owned(),
        }),
    }
}

fn parse_logprobs(
    kind: CompletionKind,
    logprobs: Option<LogprobsParam>,
    top_logprobs: Option<JsonInteger>,
) -> Result<Option<u8>, Error> {
    let top_logprobs = top_logprobs.map(|JsonInteger(top_logprobs)| top_logprobs);
    let count = |name: &str, count: i128| match u8::try_from(count) {
        Ok(count) if count <= MAX_TOP_LOGPROBS => Ok(Some(count)),
        _ => Err(Error::invalid(
            name,
            format!("`{name}` is {count}; it must be from 0 to {MAX_TOP_LOGPROBS}"),
        )),
    };
    match (kind, logprobs, top_logprobs) {
        (CompletionKind::Chat, Some(LogprobsParam::Enabled(true)), top_logprobs) => {
            count("top_logprobs", top_logprobs.unwrap_or(0))
        }
        (CompletionKind::Chat, None | Some(LogprobsParam::Enabled(false)), None | Some(0)) => {
            Ok(None)
        }
        (CompletionKind::Chat, None | Some(LogprobsParam::Enabled(false)), Some(_)) => {
            Err(Error::invalid(
                "top_logprobs",
                "`top_logprobs` is only allowed with `logprobs`: true",
            ))
        }
        (CompletionKind::Chat, Some(LogprobsParam::Count(_)), _) => Err(Error::invalid(
            "logprobs",
            "`logprobs` must be true or false; the number of alternatives is `top_logprobs`",
        )),
        (CompletionKind::Completion, _, Some(1..)) => Err(Error::invalid(
            "top_logprobs",
            "`top_logprobs` is only for chat completions; here, `logprobs` is the number of alternatives",
        )),
        (CompletionKind::Completion, Some(LogprobsParam::Count(number)), _) => {
            count("logprobs", number)
        }
        (CompletionKind::Completion, None | Some(LogprobsParam::Enabled(false)), _) => Ok(None),
        (CompletionKind::Completion, Some(LogprobsParam::Enabled(true)), _) => Err(Error::invalid(
            "logprobs",
            "`logprobs` must be the number of alternatives",
        )),
    }
}

/// The longest answer in tokens; `None`, or -1 in the request, means until the context is full. If
/// a request has several of these fields, the first one applies.
fn parse_max_tokens(
    kind: CompletionKind,
    fields: [(&str, Option<JsonInteger>); 3],
) -> Result<Option<u64>, Error> {
    let mut set_fields = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let Some((name, JsonInteger(value))) = set_fields.next() else {
        return Ok((kind == CompletionKind::Completion).then_some(DEFAULT_COMPLETION_MAX_TOKENS));
    };
    if value == -1 {
        return Ok(None);
    }
    // Clients that only want the log-probabilities of a prompt send 0.
    let min = if kind == CompletionKind::Completion {
        0
    } else {
        1
    };
    if value < min {
        let message = format!("`{name}` is {value}; it must be at least {min}");
        return Err(Error::invalid(name, message));
    }
    Ok(Some(value.try_into().unwrap_or(u64::MAX)))
}

/// OpenAI's default for `max_tokens` of completions. Without a limit, a base model might never end.
pub const DEFAULT_COMPLETION_MAX_TOKENS: u64 = 16;

#[cfg(test)]
mod tests;
