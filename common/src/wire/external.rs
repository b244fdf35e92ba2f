//! External engines: what an agent offers, and what a deployment asks of one.
//!
//! A deployment names an engine and some of its options. The command behind the name is only in the
//! agent's own settings, so the admin API cannot run a program.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Extensible;
use crate::chat::SamplingOptions;
use crate::id::NodeId;

/// The most servers of one replica.
pub const MAX_SERVERS_PER_REPLICA: u32 = 16;
/// The most bytes of a deployment's options, which every worker in a plan repeats.
pub const MAX_ENGINE_OPTIONS_BYTES: usize = 1024;
/// The ports of a replica on its first server: one for Izar's workers, and the rest for the engine.
pub const PORTS_PER_REPLICA: u16 = 16;

/// The command line and the HTTP API that an engine has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ExternalEngineKind {
    Vllm,
    Sglang,
    #[serde(rename = "llama.cpp")]
    LlamaCpp,
}

/// The engines of an agent, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalEngineOffers {
    pub engines: BTreeMap<String, Extensible<ExternalEngineOffer>>,
}

/// One engine of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExternalEngineOffer {
    pub kind: ExternalEngineKind,
    /// It is a server that Izar does not start.
    pub attached: bool,
    /// The options that deployments may set.
    pub options: BTreeSet<String>,
    /// Where other servers reach it, if it may span servers.
    pub address: Option<IpAddr>,
    /// The first port for that.
    pub port: u16,
}

/// The engine of a deployment or a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExternalEngineSpec {
    pub name: String,
    pub kind: ExternalEngineKind,
    pub attached: bool,
    /// Flags without their dashes. A switch has an empty value.
    pub options: BTreeMap<String, String>,
    /// The servers of each replica.
    pub nodes: u32,
    /// Set by the planner, if there are several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Extensible<MultiNodeGroup>>,
}

/// A replica on several servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MultiNodeGroup {
    /// Where the first server, which gets the jobs, waits for the others.
    pub head: SocketAddr,
    /// The servers of ranks 1 and up, each with its first card.
    pub members: Vec<(NodeId, Option<u16>)>,
    /// 0 in a plan; in an assignment, the agent's own.
    pub rank: u32,
}

impl ExternalEngineKind {
    /// The first field of a request that such an engine would ignore or misread.
    pub fn unsupported_field(self, sampling: &SamplingOptions) -> Option<&'static str> {
        let has_grammar = sampling.grammar.is_some();
        let fields = [
            ("ignore_eos", has_grammar && sampling.ignore_eos),
            ("echo", (self != Self::Vllm || has_grammar) && sampling.echo),
            ("bad_words", !sampling.bad_words.is_empty()),
            (
                "allowed_token_ids",
                (self != Self::Vllm || has_grammar) && !sampling.allowed_tokens.is_empty(),
            ),
            (
                "min_tokens",
                self == Self::LlamaCpp && sampling.min_tokens > 0,
            ),
        ];
        fields
            .into_iter()
            .find_map(|(field, is_set)| is_set.then_some(field))
    }
}

impl fmt::Display for ExternalEngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Vllm => "vllm",
            Self::Sglang => "sglang",
            Self::LlamaCpp => "llama.cpp",
        })
    }
}

impl ExternalEngineSpec {
    /// What a deployment has asked for, without the planner's choices.
    pub fn without_placement(&self) -> Self {
        Self {
            group: None,
            ..self.clone()
        }
    }

    /// Checks that no value can be mistaken for a flag, a path or a file of further options.
    pub fn check(&self) -> Result<(), String> {
        let bytes: usize = self
            .options
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        if bytes > MAX_ENGINE_OPTIONS_BYTES {
            return Err(format!(
                "engine_options: they have {bytes} bytes; the limit is {MAX_ENGINE_OPTIONS_BYTES}"
            ));
        }
        let is_plain = |value: &str| {
            let is_word = value
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._,-".contains(c));
            is_word && (!value.starts_with('-') || value.parse::<i64>().is_ok())
        };
        match self.options.iter().find(|(_, value)| !is_plain(value)) {
            Some((name, value)) => Err(format!(
                "engine_options: {name:?} has the value {value:?}; use a number or a word, and put anything else into the engine's command in agent.toml"
            )),
            None => Ok(()),
        }
    }
}

impl ExternalEngineOffers {
    /// Returns the engine for a deployment. An error continues a sentence that begins with the agent's name.
    pub fn find(&self, spec: &ExternalEngineSpec) -> Result<&ExternalEngineOffer, String> {
        let name = &spec.name;
        let offer = self
            .engines
            .get(name)
            .ok_or_else(|| format!("has no [engines.{name}] in agent.toml"))?;
        if (offer.kind, offer.attached) != (spec.kind, spec.attached) {
            return Err(format!(
                "has another sort of engine under the name {name}; deploy again with --engine {name}"
            ));
        }
        if let Some(option) = spec
            .options
            .keys()
            .find(|option| !offer.options.contains(*option))
        {
            let listed = Vec::from_iter(&offer.options);
            return Err(format!(
                "does not allow the option {option:?}; engines.{name}.options in agent.toml is {listed:?}"
            ));
        }
        if spec.nodes > 1 && offer.address.is_none() {
            return Err(format!(
                "has no engines.{name}.address in agent.toml, which a replica on several servers needs"
            ));
        }
        Ok(offer)
    }
}
