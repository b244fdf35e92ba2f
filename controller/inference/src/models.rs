//! Looks a model up by its name: the deployment, revision, context length and tokenizer that a
//! request needs.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use izar_cluster::agents::Agents;
use izar_cluster::catalog::Catalog;
use izar_common::blob;
use izar_common::id::{DeploymentId, Hash, ItemId, ProjectId};
use izar_common::manifest::Manifest;
use izar_common::wire::agent::EngineOptions;
use izar_consensus::raft::Raft;
use izar_state::deployments::routes::Route;
use izar_state::items::{self, Item};
use izar_state::turns::facts::NO_REVISION;
use izar_state::{Config, Deployment, Model};
use izar_text::{Bundle, Defaults, Text};
use tokio::sync::watch;

use crate::auth::Caller;
use crate::error::{Error, Fault};
use crate::routes::Routed;
use crate::sampling;

/// The most models that an error suggests.
const SUGGESTED: usize = 5;

/// Stands in for the unknown tokenizer of a hosted model: each byte is a token.
static BYTES: LazyLock<Arc<Text>> =
    LazyLock::new(|| Arc::new(Text::new(&Bundle::echo()).expect("it is built in")));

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
    /// Set if a route has led to it.
    pub routed: Option<Routed>,
    /// Set if it is a hosted model instead of a deployment.
    pub hosted: Option<Arc<izar_hosted::Model>>,
}

impl Served {
    fn hosted(model: Arc<izar_hosted::Model>) -> Self {
        Self {
            deployment: model.name.clone(),
            revision: NO_REVISION,
            engine: EngineOptions::default(),
            context: model.settings.context,
            max_answer_tokens: Some(model.settings.max_answer_tokens),
            exact_prompt: true,
            truncates_inputs: false,
            vocabulary: 0,
            text: BYTES.clone(),
            defaults: *BYTES.defaults(),
            adapter: None,
            routed: None,
            hosted: Some(model),
        }
    }

    /// Whether another model takes the request if this one cannot.
    pub fn has_fallback(&self) -> bool {
        self.routed.as_ref().is_some_and(|one| one.has_fallback)
    }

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
    pub(crate) hosted: izar_hosted::Models,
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
        if let Some((id, route)) = config
            .routes
            .get_key_value(name)
            .filter(|_| adapter.is_none())
        {
            return self.find_routed(caller, name, Some(&self.pick(config, caller, id, route)?));
        }
        let deployment = look_up(config, name).ok_or_else(|| unknown(config, caller, name))?;
        let revision = self.revision(config, deployment);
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
            routed: None,
            hosted: None,
        })
    }

    /// Like [`Self::find`], unless a route has already chosen the model.
    pub fn find_routed(
        &self,
        caller: &Caller,
        name: &str,
        routed: Option<&Routed>,
    ) -> Result<Served, Error> {
        let Some(routed) = routed else {
            return self.find(caller, name);
        };
        let Routed { route, model, .. } = routed;
        let is_local =
            self.config().deployments.contains_key(model) || self.hosted.get(model).is_none();
        let mut served = match is_local {
            true => self.find(caller, model.as_str())?,
            false => Served::hosted(self.find_hosted(caller, route, model)?),
        };
        served.routed = Some(routed.clone());
        Ok(served)
    }

    /// Finds the hosted model of a route. The caller's scopes must name that route, not only one of its deployments.
    pub(crate) fn find_hosted(
        &self,
        caller: &Caller,
        route: &DeploymentId,
        model: &DeploymentId,
    ) -> Result<Arc<izar_hosted::Model>, Error> {
        if !all_scopes(caller, |allowed| allowed == route) {
            let what = format!("the whole route `{route}`, which its hosted model needs");
            return Err(Error::OutOfScope { what });
        }
        self.hosted.get(model).cloned().ok_or_else(|| {
            Error::provider(model, Fault::Down, "is not in this controller's settings")
        })
    }

    /// The hosted models that get requests of a route, as far as the caller may reach them.
    fn allowed_hosted(
        &self,
        caller: &Caller,
        name: &DeploymentId,
        route: &Route,
    ) -> Vec<Arc<izar_hosted::Model>> {
        let config = self.config();
        let weighted = route.targets.iter().filter(|one| one.weight > 0);
        weighted
            .map(|one| &one.deployment)
            .chain(&route.fallbacks)
            .chain(&route.hosted)
            .filter(|id| route.is_hosted(id))
            .filter_map(|id| self.find_hosted(caller, name, id).ok())
            .filter(|model| {
                config
                    .access_of(&caller.project.id, &model.provider)
                    .is_some()
            })
            .collect()
    }

    /// The routes on which the caller reaches a hosted model alone. [`listed`] has the others.
    pub fn listed_hosted(&self, caller: &Caller) -> Vec<(DeploymentId, Arc<izar_hosted::Model>)> {
        let config = self.config();
        let routes = config
            .routes
            .iter()
            .filter(|(name, _)| described(&config, caller, name.as_str()).is_none());
        let found = routes.filter_map(|(name, route)| {
            let model = self
                .allowed_hosted(caller, name, route)
                .into_iter()
                .next()?;
            Some((name.clone(), model))
        });
        found.collect()
    }

    pub fn is_route(&self, name: &str) -> bool {
        self.config.borrow().routes.contains_key(name)
    }

    /// The hosted models in this controller's settings.
    pub fn hosted(&self) -> &izar_hosted::Models {
        &self.hosted
    }

    /// Whether a deployment has a replica that takes requests.
    pub fn is_ready(&self, id: &DeploymentId) -> bool {
        let config = self.config();
        let deployment = config.deployments.get(id);
        deployment.is_some_and(|one| self.agents.room(id, self.revision(&config, one)).replicas > 0)
    }

    /// Whether a name is a route on which some model could answer the caller now.
    pub fn is_route_ready(&self, caller: &Caller, name: &DeploymentId) -> bool {
        let config = self.config();
        config.routes.get(name).is_some_and(|route| {
            let hosted = self.allowed_hosted(caller, name, route);
            hosted.iter().any(|model| model.is_ready())
                || self
                    .pick(&config, caller, name, route)
                    .is_ok_and(|one| self.is_ready(&one.model))
        })
    }

    fn revision(&self, config: &Config, deployment: &Deployment) -> Hash {
        match config.rolling.contains(&deployment.id) {
            true => self.agents.revision(config, deployment),
            false => deployment.revision,
        }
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

/// Checks that the caller may use a model, under any of its names. For a route, one of its models is enough.
pub fn check_scope(config: &Config, caller: &Caller, name: &str) -> Result<(), Error> {
    let reaches = |deployment: &str| {
        all_scopes(caller, |allowed| match config.routes.get(allowed) {
            Some(route) => route.deployments().any(|id| id.as_str() == deployment),
            None => config.aliases.get(allowed).unwrap_or(allowed).as_str() == deployment,
        })
    };
    let is_allowed = match config.routes.get(name) {
        Some(route) => {
            all_scopes(caller, |allowed| allowed.as_str() == name)
                || route.deployments().any(|id| reaches(id.as_str()))
        }
        None => reaches(config.aliases.get(name).map_or(name, DeploymentId::as_str)),
    };
    if is_allowed {
        return Ok(());
    }
    let what = format!("the model `{name:.100}`");
    Err(Error::OutOfScope { what })
}

/// Whether the key and its project each allow all models, or a name that `fits`.
fn all_scopes(caller: &Caller, fits: impl Fn(&DeploymentId) -> bool) -> bool {
    let mut scopes = caller
        .policies()
        .into_iter()
        .filter_map(|policy| policy.models.as_ref());
    scopes.all(|names| names.iter().any(&fits))
}

/// The deployment that lists describe under a name. For a route, it is the first that the caller may use.
pub fn described<'a>(config: &'a Config, caller: &Caller, name: &str) -> Option<&'a Deployment> {
    let usable = |name: &str| {
        check_scope(config, caller, name)
            .ok()
            .and(look_up(config, name))
    };
    match config.routes.get(name) {
        Some(route) => {
            let weighted = route.targets.iter().filter(|one| one.weight > 0);
            let mut all = weighted.map(|one| &one.deployment).chain(&route.fallbacks);
            all.find_map(|id| usable(id.as_str()))
        }
        None => usable(name),
    }
}

fn names(config: &Config) -> impl Iterator<Item = &DeploymentId> {
    config
        .deployments
        .keys()
        .chain(config.aliases.keys())
        .chain(config.routes.keys())
}

/// Every name of a deployment that the caller can use: their own, then aliases and routes. Encoders come last,
/// because many clients chat with the first model.
pub fn listed<'a>(config: &'a Config, caller: &Caller) -> Vec<(&'a DeploymentId, &'a Deployment)> {
    let found =
        names(config).filter_map(|name| Some((name, described(config, caller, name.as_str())?)));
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
    Error::UnknownModel {
        name,
        models: names(config)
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
