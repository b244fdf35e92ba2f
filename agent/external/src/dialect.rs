//! What differs between the kinds of engines: their flags, their requests and their events.
//!
//! A new kind is a file in this module, and a variant in `common/src/wire/external.rs`. Check also what
//! `launch`, `worker`, `controller/admin/src/control/deploy/external.rs` and the planner's `fit` do for each kind.

mod llama;
mod sglang;
mod vllm;

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use izar_common::chat::{Finish, Grammar, Job, Logprobs, Token};
use izar_common::image::{Image, Size};
use izar_common::wire::agent::EngineOptions;
use izar_common::wire::external::Kind;
use izar_text::Text;
use serde_json::{Map, Value, json};
use tokio::process::Command;

use crate::http::{Complaint, Server};

/// What vLLM needs for images, in the releases that take them beside token ids.
pub const IMAGE_FLAG: &str = "--enable-scale-out";

pub trait Dialect: Sync {
    /// The flags that deployments may set by default, separated by spaces.
    fn options(&self) -> &'static str;
    /// Completes the engine's command, and returns where it will listen.
    fn launch(&self, launch: &Launch<'_>, command: &mut Command) -> anyhow::Result<Server>;
    /// The oldest release that is supported, if its releases are numbered.
    fn oldest(&self) -> Option<&'static str>;
    /// The path at which a running engine describes itself.
    fn about(&self) -> &'static str;
    /// Reads that description. It is null if the engine has none.
    fn facts(&self, about: &Value) -> Facts;
    /// Returns the path and the body that ask for the rest of an answer.
    fn request(&self, ask: &Ask<'_>) -> anyhow::Result<(&'static str, Value)>;
    /// Reads an event that follows `seen` tokens.
    fn event(&self, data: &[u8], seen: usize, text: &Text) -> anyhow::Result<Event>;
}

/// An engine that is about to start.
pub struct Launch<'a> {
    /// A folder, or the first GGUF file.
    pub model: &'a Path,
    /// A folder that only this user can enter.
    pub private: &'a Path,
    pub context: u32,
    /// The model reads images, and the engine's program has a flag that turns them on.
    pub needs_image_flag: bool,
    pub engine: &'a EngineOptions,
    /// This server's address, for the others of its replica.
    pub address: String,
}

/// What a running engine says about itself.
#[derive(Debug, Default)]
pub struct Facts {
    pub version: Option<String>,
    /// The most tokens of a prompt and its answer together.
    pub context: Option<u32>,
    /// Without a seed, it would draw the same numbers for every request.
    pub needs_seed: bool,
}

/// A job for a running engine.
pub struct Ask<'a> {
    pub job: &'a Job,
    /// The job's prompt with one marker for each image, followed by its delivered tokens.
    pub prompt: Vec<Token>,
    /// The engine's name for the model.
    pub model: &'a str,
    /// The tokens that end the answer.
    pub ends: Vec<Token>,
    /// The most tokens that the engine has room for after the prompt.
    pub room: u32,
    pub needs_seed: bool,
    /// Izar has chosen the engine's flags.
    pub is_ours: bool,
    /// The first event must begin with the log-probabilities of the prompt, after its first token.
    pub scores_prompt: bool,
}

#[derive(Debug, Default)]
pub struct Event {
    /// They include the token that ends the answer.
    pub tokens: Vec<Token>,
    pub logprobs: Vec<Logprobs>,
    pub finish: Option<Finish>,
    /// Tokens that were drawn, but never sent, because the answer ended inside a character.
    pub withheld: u32,
    /// The length of the prompt, as the engine has read it.
    pub prompt_tokens: Option<usize>,
    pub cached: Option<u32>,
    /// More of the prompt was computed.
    pub has_advanced: bool,
}

pub fn of(kind: Kind) -> &'static dyn Dialect {
    match kind {
        Kind::Vllm => &vllm::Vllm,
        Kind::Sglang => &sglang::Sglang,
        Kind::LlamaCpp => &llama::Llama,
    }
}

impl Ask<'_> {
    /// The job's images as data URLs; `None` if it has none.
    fn images(&self) -> Option<Vec<String>> {
        let images = self.job.task.images();
        (!images.is_empty()).then(|| images.iter().filter_map(data_url).collect())
    }

    /// What remains of a count for the whole answer.
    fn rest(&self, tokens: u32) -> u32 {
        tokens
            .min(self.job.sampling.max_tokens)
            .saturating_sub(self.job.delivered.len() as u32)
            .min(self.room)
    }

    /// Only for a client that has given one: a single seed takes a whole batch off an engine's fast sampler.
    ///
    /// Differs between choices, and after a move, which would otherwise draw the first numbers again. It has 31
    /// bits, which no engine takes for "no seed".
    fn seed(&self) -> Option<u64> {
        let job = self.job;
        let is_wanted = self.needs_seed || job.sampling.seed != job.turn.seed();
        let stream = u64::from(job.choice) << 32 | job.delivered.len() as u64;
        let offset = stream.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let seed = job.sampling.seed.wrapping_add(offset) % i32::MAX as u64;
        (is_wanted && job.sampling.temperature > 0.0).then_some(seed)
    }

    fn salt(&self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.job.cache_salt))
    }

    /// Lower comes first. SGLang preempts only at a difference above 10.
    fn priority(&self) -> Option<u32> {
        self.is_ours.then_some(self.job.class as u32 * 100)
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
    fn spell(&self, grammar: &Grammar) -> anyhow::Result<String> {
        let spell = if self.is_ours {
            izar_text::grammar::export::lark
        } else {
            izar_text::grammar::export::gbnf
        };
        spell(grammar).map_err(|why| unenforced(grammar, &why))
    }
}

/// Refuses a grammar by the field that asks for it.
pub fn unenforced(grammar: &Grammar, why: &str) -> anyhow::Error {
    let field = match grammar {
        Grammar::JsonObject | Grammar::JsonSchema(_) => "`response_format`",
        Grammar::Regex(_) => "`guided_regex`",
        Grammar::Choice(_) => "`guided_choice`",
        Grammar::Lark(_) => "`tools`, `response_format`, `guided_grammar` or thinking budget",
    };
    Complaint::refusal(format!("it cannot enforce this {field}: {why}"))
}

/// The largest view of an image as a PPM file, so that an engine never decodes what a user has sent.
fn data_url(image: &Image) -> Option<String> {
    let (Size { width, height }, pixels) =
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

pub fn number(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok()
}

/// Fails if an event is an error.
fn check(error: Option<Value>) -> Result<(), Complaint> {
    error.map_or(Ok(()), |error| Err(Complaint::new(None, &error)))
}

/// Appends flags whose values have no spaces.
fn flags(command: &mut Command, words: &str) {
    command.args(words.split_whitespace());
}
