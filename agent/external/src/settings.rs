//! An entry of `[engines]` in the agent's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_common::wire::Extensible;
use izar_common::wire::external::{ExternalEngineKind, ExternalEngineOffer, ExternalEngineOffers};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::dialect;
use crate::http::EngineAddress;

/// An external engine that deployments can name.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// `vllm`, `sglang` or `llama.cpp`: whose flags and API the program has.
    pub kind: ExternalEngineKind,
    /// The program and its arguments, such as `["/opt/vllm/bin/vllm", "serve"]`. Izar puts the model
    /// and its own flags after `serve`, or else at the end.
    #[serde(default)]
    pub command: Vec<String>,
    /// Environment variables for the command. They override Izar's.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The flags that deployments may set, without dashes. Default: the kind's usual flags for memory and speed,
    /// which `izar agents list --json` shows.
    pub options: Option<BTreeSet<String>>,
    /// Instead of a command: a server that is running on this machine, as `http://127.0.0.1:8000` or `unix:/PATH`.
    pub url: Option<String>,
    /// With `url`: a file with that server's API key.
    #[schemars(extend("format" = "path"))]
    pub api_key_file: Option<PathBuf>,
    /// With `url`: that server's name for the model. Default: the first that it lists.
    pub model: Option<String>,
    /// With `url`: that server's cards, as `nvidia-smi` numbers them, from 0 to 63. No process on them counts
    /// as an intruder. Default: none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub cards: BTreeSet<u32>,
    /// This server's address on the network between the servers of one replica. `--nodes` needs it.
    pub address: Option<IpAddr>,
    /// The first port on that address; each replica takes 16. 1,024 to 60,000. Default 29,500.
    pub port: Option<u16>,
    /// The engine is restarted when it has requests and makes no progress for this many seconds. Reading a prompt is
    /// progress, so this must only exceed the longest step. 1 to 86,400. Default 120.
    pub hang_timeout_s: Option<u32>,
}

/// The most GPUs of a server.
const MAX_GPUS_PER_HOST: u32 = 64;
const DEFAULT_MULTI_NODE_GROUP_PORT: u16 = 29_500;
pub(crate) const DEFAULT_HANG_TIMEOUT_S: u32 = 120;

impl Settings {
    /// An error begins with the name of the wrong field.
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.command.is_empty() == self.url.is_some(),
            "command: set either command or url"
        );
        if let Some(url) = &self.url {
            url.parse::<EngineAddress>().context("url")?;
            let is_bare = self.env.is_empty() && self.options.is_none() && self.address.is_none();
            ensure!(
                is_bare,
                "url: Izar does not start this server, so remove env, options and address"
            );
        } else {
            let program = &self.command[0];
            let is_one_word =
                program.split_whitespace().count() == 1 || Path::new(program).exists();
            ensure!(
                is_one_word,
                "command: {program:?} is no program; give each word its own string"
            );
            ensure!(
                self.api_key_file.is_none() && self.model.is_none(),
                "command: api_key_file and model belong to a url"
            );
            ensure!(
                self.cards.is_empty(),
                "cards: they belong to a url; Izar chooses the cards of an engine that it starts"
            );
        }
        ensure!(
            self.cards.iter().all(|gpu| *gpu < MAX_GPUS_PER_HOST),
            "cards: use 0 to {}",
            MAX_GPUS_PER_HOST - 1
        );
        for option in self.options.iter().flatten() {
            let is_word = option
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            ensure!(
                is_word && option.starts_with(char::is_alphanumeric),
                "options: {option:?} is not the name of a flag without its dashes"
            );
        }
        ensure!(
            self.address.is_none_or(|address| !address.is_unspecified()),
            "address: other servers cannot connect to it; name one of this server's"
        );
        ensure!(
            self.port.is_none_or(|port| (1024..=60_000).contains(&port)),
            "port: use 1024 to 60000"
        );
        ensure!(
            self.hang_timeout_s
                .is_none_or(|seconds| (1..=86_400).contains(&seconds)),
            "hang_timeout_s: use 1 to 86400"
        );
        Ok(())
    }

    fn offer(&self) -> ExternalEngineOffer {
        let default_flags = || {
            dialect::for_kind(self.kind)
                .default_allowed_flags()
                .split_whitespace()
                .map(str::to_owned)
                .collect()
        };
        ExternalEngineOffer {
            kind: self.kind,
            attached: self.url.is_some(),
            options: match self.url {
                Some(_) => BTreeSet::new(),
                None => self.options.clone().unwrap_or_else(default_flags),
            },
            address: self.address,
            port: self.port.unwrap_or(DEFAULT_MULTI_NODE_GROUP_PORT),
        }
    }
}

/// What controllers learn about an agent's engines: neither commands nor secrets.
pub fn offers(engines: &BTreeMap<String, Settings>) -> ExternalEngineOffers {
    let offers = engines
        .iter()
        .map(|(name, settings)| (name.clone(), Extensible(settings.offer())));
    ExternalEngineOffers {
        engines: offers.collect(),
    }
}
