//! Looks a model up by its name: the deployment, revision, context length and tokenizer that a
//! request needs.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use izar_cluster::agents::Agents;
use izar_cluster::catalog::Catalog;
use izar_common::blob;
use izar_common::id::{DeploymentId, Hash, ItemId, ProjectId};
use izar_common::manifest::Manifest;
use izar_common::wire::agent::EngineOptions;
use izar_consensus::raft::Raft;
use izar_state::items::{self, Item};
use izar_state::{Config, Deployment, Model};
use izar_text::{Defaults, Text};
use tokio::sync::watch;

use crate::auth::Caller;
use crate::error::Error;
use crate::sampling;

/// The most models that an error suggests.
const SUGGESTED: usize = 5;

/// A deployment as one request sees it. Later deployments do not change it.
#[derive(Clone)]
pub struct Served {
    pub deployment: DeploymentId,
    pub revision: Hash,
    pub engine: EngineOptions,
    /// The context length: how many tokens prompt and answer may have together.
    pub context: u32,
    /// The operator's limit for an answer.
    pub max_answer_tokens: Option<u32>,
    /// The operator wants the vendor's prompts unchanged.
    pub exact_prompt: bool,
    /// The operator wants texts cut that are too long to embed.
    pub truncates_inputs: bool,
    pub vocabulary: u32,
    pub text: Arc<Text>,
    /// Sampling options for requests that do not set them.
    pub defaults: Defaults,
    pub adapter: Option<Arc<Item>>,
}

impl Served {
    /// Its name in answers: that of the adapter, or of the deployment.
    pub fn name(&self) -> &DeploymentId {
        match self.adapter.as_ref().map(|item| &item.kind) {
            Some(items::Kind::Adapter { name, .. }) => name,
            _ => &self.deployment,
        }
    }

    pub fn adapter_id(&self) -> Option<ItemId> {
        self.adapter.as_ref().map(|item| item.id)
    }

    /// Identifies the revision together with the adapter.
    pub fn weights(&self) -> Hash {
        let with = |id| blob::hash(format!("{} {id}", self.revision).as_bytes());
        self.adapter_id().map_or(self.revision, with)
    }

    /// An adapter changes the keys and values of a prompt, so it shares no cached blocks.
    pub fn cache_salt(&self, of_tenant: [u8; 16]) -> [u8; 16] {
        let id = self.adapter_id().map_or(0, |id| id.0.0);
        (u128::from_be_bytes(of_tenant) ^ id).to_be_bytes()
    }
}

/// The name by which requests choose an adapter. The suffix has been checked.
pub fn adapter_name(id: ItemId, suffix: Option<&str>) -> DeploymentId {
    let name = suffix.map_or_else(|| format!("ft-{id}"), |suffix| format!("ft-{suffix}-{id}"));
    DeploymentId::new(&name).expect("it is short, and has only allowed characters")
}

/// Finds deployments and adapters.
pub struct Models {
    pub(crate) raft: Raft,
    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) agents: Agents,
    pub(crate) catalog: Catalog,
}

impl Models {
    /// Finds an adapter of the caller's project.
    pub fn adapter(&self, caller: &Caller, wanted: &str) -> Option<Item> {
        let id = wanted
            .strip_prefix("ft-")?
            .rsplit('-')
            .next()?
            .parse()
            .ok()?;
        let item = self
            .raft
            .state()
            .read(|state| state.item(&caller.project.id, id))?;
        matches!(&item.kind, items::Kind::Adapter { name, .. } if name.as_str() == wanted)
            .then_some(item)
    }

    /// Finds the model that a name stands for. During a rollout, that is the old revision until workers
    /// of the new one are ready.
    pub fn find(&self, caller: &Caller, name: &str) -> Result<Served, Error> {
        let config = &*self.config();
        let adapter = self.adapter(caller, name).map(Arc::new);
        let name = match adapter.as_ref().map(|item| &item.kind) {
            Some(items::Kind::Adapter { base, .. }) => base.as_str(),
            _ => name,
        };
        check_scope(config, caller, name)?;
        let deployment = look_up(config, name).ok_or_else(|| unknown(config, caller, name))?;
        let revision = match config.rolling.contains(&deployment.id) {
            true => self.agents.revision(config, deployment),
            false => deployment.revision,
        };
        let model = config
            .models
            .get(&revision)
            .ok_or_else(|| unknown(config, caller, name))?;
        let text = self
            .catalog
            .text(&revision)
            .ok_or_else(|| Error::NoReplica {
                reason: format!("this controller has not received the tokenizer of {name} yet"),
            })?;
        let options = config.options_of(&deployment.id);
        Ok(Served {
            deployment: deployment.id.clone(),
            revision,
            engine: deployment.engine.clone(),
            context: context(model, deployment),
            max_answer_tokens: options.max_answer_tokens,
            exact_prompt: options.exact_prompt == Some(true),
            truncates_inputs: options.truncate_inputs == Some(true),
            vocabulary: model.manifest.vocabulary,
            defaults: sampling::over(&deployment.sampling, text.defaults()),
            text,
            adapter,
        })
    }

    /// What a deployment reads, for lists of models.
    pub fn modalities(&self, deployment: &Deployment) -> &'static [&'static str] {
        let config = self.config();
        let model = config.models.get(&deployment.revision);
        let text = self.catalog.text(&deployment.revision);
        if model.is_some_and(|model| model.manifest.is_speech()) {
            &["audio"]
        } else if text.is_some_and(|text| text.vision().is_some()) {
            &["text", "image"]
        } else {
            &["text"]
        }
    }

    /// The adapters of a project. They are read one at a time, so that the state's lock is held briefly
    /// however many there are.
    pub fn adapters(&self, project: &ProjectId) -> impl Iterator<Item = Item> {
        let state = self.raft.state();
        let mut after = Bound::Unbounded;
        std::iter::from_fn(move || {
            let rest = (after, Bound::Unbounded);
            let item =
                state.read(|state| state.items(project, items::Class::Adapter, rest).next())?;
            after = Bound::Excluded(item.id);
            Some(item)
        })
    }

    /// What is deployed now, for the functions of this module.
    pub fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }
}

/// The context length of a deployment: the model's own, or less if the operator has limited it.
pub fn context(model: &Model, deployment: &Deployment) -> u32 {
    match deployment.engine.max_context {
        0 => model.manifest.context,
        limit => limit.min(model.manifest.context),
    }
}

/// Checks that the caller may use a model, under any of its names.
pub fn check_scope(config: &Config, caller: &Caller, name: &str) -> Result<(), Error> {
    let target = |name| config.aliases.get(name).map_or(name, DeploymentId::as_str);
    let mut scopes = caller
        .policies()
        .into_iter()
        .filter_map(|policy| policy.models.as_ref());
    if scopes.all(|models| {
        models
            .iter()
            .any(|model| target(model.as_str()) == target(name))
    }) {
        return Ok(());
    }
    let what = format!("the model `{name:.100}`");
    Err(Error::OutOfScope { what })
}

/// Every name that the caller can use: deployments, then aliases. Encoders come last, because many
/// clients chat with the first model.
pub fn listed<'a>(config: &'a Config, caller: &Caller) -> Vec<(&'a DeploymentId, &'a Deployment)> {
    let names = config.deployments.keys().chain(config.aliases.keys());
    let allowed = names.filter(|name| check_scope(config, caller, name.as_str()).is_ok());
    let found = allowed.filter_map(|name| Some((name, look_up(config, name.as_str())?)));
    let (encoders, others): (Vec<_>, Vec<_>) = found.partition(|(_, deployment)| {
        let model = config.models.get(&deployment.revision);
        model.is_some_and(|model| !model.manifest.is_language_model())
    });
    [others, encoders].concat()
}

/// What a request wants from a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    Text,
    Embeddings,
    Rankings,
    Transcripts,
}

impl Wanted {
    fn is_made_by(self, manifest: &Manifest) -> bool {
        match self {
            Wanted::Text => manifest.is_language_model(),
            Wanted::Transcripts => manifest.is_speech(),
            Wanted::Embeddings if manifest.is_cross_encoder() => false,
            Wanted::Embeddings | Wanted::Rankings => manifest.engine().capabilities().embeds,
        }
    }
}

/// The first model that makes embeddings for the caller. Real models come before the echo model.
pub fn first_embedder(config: &Config, caller: &Caller) -> Result<String, Error> {
    let manifests = listed(config, caller)
        .into_iter()
        .filter_map(|(name, deployment)| {
            Some((name, &config.models.get(&deployment.revision)?.manifest))
        });
    let suited = manifests.filter(|(_, manifest)| Wanted::Embeddings.is_made_by(manifest));
    let first = suited.min_by_key(|(_, manifest)| manifest.files.is_empty());
    let none = || {
        Error::invalid(
            "model",
            "this key can use no model for embeddings; ask an operator to deploy one",
        )
    };
    first.map(|(name, _)| name.to_string()).ok_or_else(none)
}

/// The model of a request that names none: the caller's only language model. The echo model counts only alone.
pub fn only_language_model(config: &Config, caller: &Caller) -> Result<String, Error> {
    let mut found = BTreeSet::new();
    for (_, deployment) in listed(config, caller) {
        let manifest = config
            .models
            .get(&deployment.revision)
            .map(|model| &model.manifest);
        if let Some(manifest) = manifest.filter(|manifest| manifest.is_language_model()) {
            found.insert((manifest.files.is_empty(), &deployment.id));
        }
    }
    if found.first().is_some_and(|(is_echo, _)| !is_echo) {
        found.retain(|(is_echo, _)| !is_echo);
    }
    match (found.pop_first(), found.is_empty()) {
        (Some((_, name)), true) => Ok(name.to_string()),
        _ => {
            let message = "`model` is required, unless the key can use exactly one language model";
            Err(Error::invalid("model", message))
        }
    }
}

/// The error for a model that does not make what a request wants. It names those of the caller's
/// models that do.
pub fn unsuited(config: &Config, caller: &Caller, name: &str, wanted: Wanted) -> Error {
    let is_suited = |deployment: &&Deployment| {
        let model = config.models.get(&deployment.revision);
        model.is_some_and(|model| wanted.is_made_by(&model.manifest))
    };
    let deployments = config.deployments.values();
    let suited: Vec<&str> = deployments
        .filter(is_suited)
        .map(|deployment| deployment.id.as_str())
        .filter(|name| check_scope(config, caller, name).is_ok())
        .take(SUGGESTED)
        .collect();
    let (makes, lacks) = match wanted {
        Wanted::Text => ("writes no text", "text"),
        Wanted::Embeddings => ("makes no embeddings", "embeddings"),
        Wanted::Rankings => ("cannot rank documents", "rankings"),
        Wanted::Transcripts => ("cannot transcribe speech", "transcripts"),
    };
    let instead = match suited.is_empty() {
        true if caller
            .policies()
            .iter()
            .any(|policy| policy.models.is_some()) =>
        {
            format!("this key can use no model for {lacks}")
        }
        true => format!("no model for {lacks} is deployed"),
        false => format!("for {lacks}, use {}", suited.join(" or ")),
    };
    Error::invalid("model", format!("the model `{name}` {makes}; {instead}"))
}

/// Finds a deployment by its name or an alias.
pub fn look_up<'a>(config: &'a Config, name: &str) -> Option<&'a Deployment> {
    config
        .deployments
        .get(name)
        .or_else(|| config.deployments.get(config.aliases.get(name)?))
}

/// The error for an unknown model. It lists the names that the caller can use.
pub fn unknown(config: &Config, caller: &Caller, name: &str) -> Error {
    // The client may have sent a name of any length.
    let name = name.chars().take(100).collect();
    let names = config.deployments.keys().chain(config.aliases.keys());
    Error::UnknownModel {
        name,
        models: names
            .map(|id| id.to_string())
            .filter(|name| check_scope(config, caller, name).is_ok())
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;
    use izar_common::manifest::{File, Kind};
    use izar_common::wire::agent::EngineOptions;

    use super::*;
    use crate::auth::tests::caller;

    fn config(max_context: u32) -> Config {
        let text = File {
            name: "text.json".into(),
            hash: Hash([1; 32]),
            bytes: 1,
        };
        let kind = Kind::Echo {
            first_token_us: 0,
            next_token_us: 0,
        };
        let manifest = Manifest {
            name: "echo".into(),
            kind,
            files: Vec::new(),
            text,
            context: 4096,
            vocabulary: 512,
            architecture: "echo".into(),
            encryption: None,
        };
        let revision = manifest.revision();
        let engine = EngineOptions {
            max_context,
            ..EngineOptions::default()
        };
        let id = DeploymentId::new("echo").unwrap();
        let deployment = Deployment {
            id,
            revision,
            replicas: 1,
            engine,
            constraints: Default::default(),
            sampling: Default::default(),
        };
        let mut config = Config::default();
        config.models.insert(
            revision,
            Model {
                revision,
                manifest,
                registered: Hlc::from_ms(5000),
            },
        );
        config.deployments.insert(deployment.id.clone(), deployment);
        config
    }

    #[test]
    fn the_operator_can_reduce_the_context_length_but_not_extend_it() {
        for (max_context, expected) in [(0, 4096), (100, 100), (9999, 4096)] {
            let config = config(max_context);
            let deployment = look_up(&config, "echo").unwrap();
            assert_eq!(
                context(&config.models[&deployment.revision], deployment),
                expected
            );
        }
    }

    #[test]
    fn an_alias_finds_its_deployment() {
        let mut config = config(0);
        config
            .aliases
            .insert("gpt-4o".parse().unwrap(), "echo".parse().unwrap());
        assert_eq!(look_up(&config, "gpt-4o").unwrap().id.as_str(), "echo");
        assert!(
            unknown(&config, &caller(), "x")
                .to_string()
                .ends_with("available: echo, gpt-4o")
        );
    }

    #[test]
    fn the_error_for_an_unsuited_model_names_another() {
        let mut config = config(0);
        let text = unsuited(&config, &caller(), "minilm", Wanted::Text);
        assert_eq!(
            text.to_string(),
            "the model `minilm` writes no text; for text, use echo"
        );
        let (revision, mut model) = config.models.pop_first().unwrap();
        model.manifest.kind = Kind::Gguf;
        config.models.insert(revision, model);
        let embeddings = unsuited(&config, &caller(), "echo", Wanted::Embeddings).to_string();
        assert!(embeddings.ends_with("no model for embeddings is deployed"));
    }

    #[test]
    fn the_error_for_an_unknown_model_lists_those_that_exist() {
        let config = config(0);
        assert!(look_up(&config, "gpt-9").is_none());
        assert_eq!(
            unknown(&config, &caller(), "gpt-9").to_string(),
            "the model `gpt-9` does not exist; available: echo"
        );
        assert!(
            unknown(&config, &caller(), &"x".repeat(5000))
                .to_string()
                .len()
                < 300
        );
    }
}
