//! What differs between the kinds of engines: their flags, their requests and their events.
//!
//! A new kind is a file in this module, and a variant in `common/src/wire/external.rs`. Check also what the modules
//! `launch` and `worker`, `controller/admin/src/control/deploy/external.rs` and the placement planner's `fit` do for
//! each kind.

mod llama;
mod sglang;
mod vllm;

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use izar_common::chat::{FinishReason, OutputGrammar, TokenId, TokenLogprobs, WorkerJob};
use izar_common::image::{ImageSize, PreprocessedImage};
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::external::ExternalEngineKind;
use izar_text::ModelTokenizer;
use serde_json::{Map, Value, json};
use tokio::process::Command;

use crate::http::{EngineApiError, EngineClient};

/// What vLLM needs for images, in the releases that take them beside token ids.
pub const VLLM_IMAGE_INPUT_FLAG: &str = "--enable-scale-out";

/// The flags and the HTTP API of one kind of engine.
pub trait EngineDialect: Sync {
    /// The flags that deployments may set by default, separated by spaces.
    fn default_allowed_flags(&self) -> &'static str;
    /// Completes the engine's command, and returns where it will listen.
    fn configure_launch(
        &self,
        launch: &EngineLaunchConfig<'_>,
        command: &mut Command,
    ) -> anyhow::Result<EngineClient>;
    /// The oldest release that is supported, if its releases are numbered.
    fn min_version(&self) -> Option<&'static str>;
    /// The path at which a running engine describes itself.
    fn description_path(&self) -> &'static str;
    /// Parses that description, which is null if the engine has none.
    fn parse_properties(&self, description: &Value) -> EngineProperties;
    /// Returns the path and the body that request the rest of an answer.
    fn build_request(
        &self,
        request: &CompletionRequest<'_>,
    ) -> anyhow::Result<(&'static str, Value)>;
    /// Parses a server-sent event that follows `received_tokens` tokens.
    fn parse_event(
        &self,
        data: &[u8],
        received_tokens: usize,
        tokenizer: &ModelTokenizer,
    ) -> anyhow::Result<CompletionEvent>;
}

/// What an engine is started with.
pub struct EngineLaunchConfig<'a> {
    /// A folder, or the first GGUF file.
    pub model_path: &'a Path,
    /// A folder that only this user can enter.
    pub private_folder: &'a Path,
    pub max_context: u32,
    /// The model reads images, and the engine's program has a flag that turns them on.
    pub needs_image_flag: bool,
    pub options: &'a EngineOptions,
    /// This server's address, for the other servers of its replica.
    pub address: String,
}

/// What a running engine says about itself.
#[derive(Debug, Default)]
pub struct EngineProperties {
    pub version: Option<String>,
    /// The most tokens of a prompt and its answer together.
    pub max_context: Option<u32>,
    /// Without a seed, the engine would use the same random numbers for every request.
    pub needs_seed: bool,
}

/// A job, prepared as a request to a running engine.
pub struct CompletionRequest<'a> {
    pub job: &'a WorkerJob,
    /// The job's prompt with one marker for each image, followed by its delivered tokens.
    pub prompt: Vec<TokenId>,
    /// The engine's name for the model.
    pub model_name: &'a str,
    /// The tokens that end the answer.
    pub stop_tokens: Vec<TokenId>,
    /// The most tokens that fit into the engine's context after the prompt.
    pub free_context: u32,
    pub needs_seed: bool,
    /// Izar has chosen the engine's flags.
    pub is_managed: bool,
    /// The first event must begin with the log-probabilities of the prompt, after its first token.
    pub wants_prompt_logprobs: bool,
}

#[derive(Debug, Default)]
/// One event of an engine's stream, in the same form for all dialects.
pub struct CompletionEvent {
    /// The new tokens, including the one that ends the answer.
    pub tokens: Vec<TokenId>,
    pub logprobs: Vec<TokenLogprobs>,
    pub finish: Option<FinishReason>,
    /// Tokens that were sampled, but never sent, because the answer ended inside a character.
    pub withheld_tokens: u32,
    /// The length of the prompt, as the engine has read it.
    pub prompt_tokens: Option<usize>,
    pub cached_tokens: Option<u32>,
    /// Set if more of the prompt was prefilled: the tokens that are left.
    pub unread_tokens: Option<u32>,
}

pub fn for_kind(kind: ExternalEngineKind) -> &'static dyn EngineDialect {
    match kind {
        ExternalEngineKind::Vllm => &vllm::VllmDialect,
        ExternalEngineKind::Sglang => &sglang::SglangDialect,
        ExternalEngineKind::LlamaCpp => &llama::LlamaCppDialect,
    }
}

impl CompletionRequest<'_> {
    /// The job's images as data URLs; `None` if it has none.
    fn image_urls(&self) -> Option<Vec<String>> {
        let images = self.job.task.images();
        (!images.is_empty()).then(|| images.iter().filter_map(data_url).collect())
    }

    /// What remains of a token limit for the whole answer.
    fn remaining_tokens(&self, limit: u32) -> u32 {
        limit
            .min(self.job.sampling.max_tokens)
            .saturating_sub(self.job.delivered.len() as u32)
            .min(self.free_context)
    }

    /// The seed to send. Only for a client that has given one: a single seed takes a whole batch off an engine's fast
    /// sampler.
    ///
    /// It differs between choices, and after a job has moved to another worker, which would otherwise use the first
    /// random numbers again. It has 31 bits, which no engine takes for "no seed".
    fn seed(&self) -> Option<u64> {
        let job = self.job;
        let is_wanted = self.needs_seed || job.sampling.seed != job.turn.seed();
        let stream = u64::from(job.choice) << 32 | job.delivered.len() as u64;
        let offset = stream.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let seed = job.sampling.seed.wrapping_add(offset) % i32::MAX as u64;
        (is_wanted && job.sampling.temperature > 0.0).then_some(seed)
    }

    fn cache_salt(&self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.job.cache_salt))
    }

    /// Lower comes first. SGLang preempts only at a difference above 10.
    fn priority(&self) -> Option<u32> {
        self.is_managed.then_some(self.job.class as u32 * 100)
    }

    /// Adds the fields that all engines name alike, and drops those that are null.
    fn with_sampling(&self, fields: Value) -> Value {
        let sampling = &self.job.sampling;
        let mut fields = without_nulls(fields);
        fields["temperature"] = json!(sampling.temperature);
        fields["top_p"] = json!(sampling.top_p);
        fields["min_p"] = json!(sampling.min_p);
        fields["frequency_penalty"] = json!(sampling.frequency_penalty);
        fields["presence_penalty"] = json!(sampling.presence_penalty);
        fields["ignore_eos"] = json!(sampling.ignore_eos);
        if !sampling.logit_bias.is_empty() {
            let biases = sampling
                .logit_bias
                .iter()
                .map(|(token, bias)| (token.to_string(), json!(bias)));
            fields["logit_bias"] = Map::from_iter(biases).into();
        }
        fields
    }

    /// A grammar as text. Only an engine with Izar's flags is known to read Lark.
    fn grammar_text(&self, grammar: &OutputGrammar) -> anyhow::Result<String> {
        let export = if self.is_managed {
            izar_text::grammar::export::lark
        } else {
            izar_text::grammar::export::gbnf
        };
        export(grammar).map_err(|why| grammar_refusal(grammar, &why))
    }
}

/// Refuses a grammar by the field that asks for it.
pub fn grammar_refusal(grammar: &OutputGrammar, why: &str) -> anyhow::Error {
    let field = match grammar {
        OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_) => "`response_format`",
        OutputGrammar::Regex(_) => "`guided_regex`",
        OutputGrammar::Choice(_) => "`guided_choice`",
        OutputGrammar::Lark(_) => "`tools`, `response_format`, `guided_grammar` or thinking budget",
    };
    EngineApiError::refusal(format!("it cannot enforce this {field}: {why}"))
}

/// The largest view of an image as a PPM file, so that an engine never decodes what a user has sent.
fn data_url(image: &PreprocessedImage) -> Option<String> {
    let (ImageSize { width, height }, pixels) =
        image.view_pixels().max_by_key(|(size, _)| size.pixels())?;
    let file = [format!("P6 {width} {height} 255\n").as_bytes(), pixels].concat();
    let data = BASE64_STANDARD.encode(file);
    Some(format!("data:image/x-portable-pixmap;base64,{data}"))
}

fn without_nulls(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

pub fn as_u32(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok()
}

/// Fails if an event is an error.
fn check_error(error: Option<Value>) -> Result<(), EngineApiError> {
    error.map_or(Ok(()), |error| Err(EngineApiError::new(None, &error)))
}

/// Appends flags whose values have no spaces.
fn add_flags(command: &mut Command, words: &str) {
    command.args(words.split_whitespace());
}
