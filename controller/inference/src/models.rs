//! Looks a model up by its name: the deployment, revision, context length and tokenizer that a
//! request needs.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::catalog::ModelCatalog;
use izar_common::blob;
use izar_common::id::{DeploymentId, Hash, ItemId, ProjectId};
use izar_common::manifest::ModelManifest;
use izar_common::wire::agent::EngineOptions;
use izar_consensus::raft::RaftHandle;
use izar_state::deployments::routes::ModelRoute;
use izar_state::items::{self, ProjectItem};
use izar_state::turns::facts::NO_MODEL_REVISION;
use izar_state::{Deployment, RegisteredModel, ReplicatedConfig};
use izar_text::{Defaults, ModelTokenizer, TokenizerBundle};
use tokio::sync::watch;

use crate::auth::ApiCaller;
use crate::error::{Error, ProviderFailureClass};
use crate::routes::ChosenRouteTarget;
use crate::sampling;

/// The most models that an error suggests.
const MAX_SUGGESTED_MODELS: usize = 5;

/// Stands in for the unknown tokenizer of a hosted model: each byte is a token.
static HOSTED_MODEL_BYTE_TOKENIZER: LazyLock<Arc<ModelTokenizer>> = LazyLock::new(|| {
    Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).expect("it is built in"))
});

/// The model that a request's name resolves to: a snapshot of a deployment, or a hosted model. Later changes to the
/// deployment do not affect it.
#[derive(Clone)]
pub struct ResolvedModel {
    pub deployment: DeploymentId,
    pub revision: Hash,
    pub engine: EngineOptions,
    /// The context length: how many tokens prompt and answer may have together.
    pub context_len: u32,
    /// The operator's limit for an answer.
    pub max_answer_tokens: Option<u32>,
    /// The operator wants the vendor's prompts unchanged (the option `exact_prompt`).
    pub skips_prompt_adaptation: bool,
    /// An operator wants inputs truncated if they are too long, for this deployment or for the route to it.
    pub truncates_inputs: bool,
    /// An operator has said that the token ids which clients send for embeddings are this model's.
    pub trusts_token_ids: bool,
    pub vocab_size: u32,
    pub tokenizer: Arc<ModelTokenizer>,
    /// Sampling options for requests that do not set them.
    pub sampling_defaults: Defaults,
    pub adapter: Option<Arc<ProjectItem>>,
    /// Set if a route has chosen this model.
    pub route_choice: Option<ChosenRouteTarget>,
    /// Set if it is a hosted model instead of a deployment.
    pub hosted: Option<Arc<izar_hosted::HostedModel>>,
}

impl ResolvedModel {
    fn from_hosted(model: Arc<izar_hosted::HostedModel>) -> Self {
        Self {
            deployment: model.name.clone(),
            revision: NO_MODEL_REVISION,
            engine: EngineOptions::default(),
            context_len: model.settings.context,
            max_answer_tokens: Some(model.settings.max_answer_tokens),
            skips_prompt_adaptation: true,
            truncates_inputs: false,
            trusts_token_ids: false,
            vocab_size: 0,
            tokenizer: HOSTED_MODEL_BYTE_TOKENIZER.clone(),
            sampling_defaults: *HOSTED_MODEL_BYTE_TOKENIZER.sampling_defaults(),
            adapter: None,
            route_choice: None,
            hosted: Some(model),
        }
    }

    /// Whether another model takes the request if this one cannot.
    pub fn has_fallback(&self) -> bool {
        self.route_choice
            .as_ref()
            .is_some_and(|choice| choice.has_fallback)
    }

    /// Its name in answers: that of the adapter, or of the deployment.
    pub fn name(&self) -> &DeploymentId {
        match self.adapter.as_ref().map(|item| &item.kind) {
            Some(items::ItemKind::Adapter { name, .. }) => name,
            _ => &self.deployment,
        }
    }

    pub fn adapter_id(&self) -> Option<ItemId> {
        self.adapter.as_ref().map(|item| item.id)
    }

    /// A hash that identifies the revision together with the adapter.
    pub fn weights_hash(&self) -> Hash {
        let with_adapter = |id| blob::hash(format!("{} {id}", self.revision).as_bytes());
        self.adapter_id().map_or(self.revision, with_adapter)
    }

    /// The salt for the prefix cache. An adapter changes the keys and values of a prompt, so it shares no KV cache
    /// blocks.
    pub fn cache_salt(&self, tenant_salt: [u8; 16]) -> [u8; 16] {
        let id = self.adapter_id().map_or(0, |id| id.0.0);
        (u128::from_be_bytes(tenant_salt) ^ id).to_be_bytes()
    }
}

/// The name by which requests choose an adapter. The suffix has been checked.
pub fn adapter_name(id: ItemId, suffix: Option<&str>) -> DeploymentId {
    let name = suffix.map_or_else(|| format!("ft-{id}"), |suffix| format!("ft-{suffix}-{id}"));
    DeploymentId::new(&name).expect("it is short, and has only allowed characters")
}

/// Resolves model names to deployments, adapters and hosted models.
pub struct ModelResolver {
    pub(crate) raft: RaftHandle,
    pub(crate) config: watch::Receiver<Arc<ReplicatedConfig>>,
    pub(crate) agents: AgentConnectionPool,
    pub(crate) catalog: ModelCatalog,
    pub(crate) hosted_models: izar_hosted::HostedModelRegistry,
}

impl ModelResolver {
    /// Finds an adapter of the caller's project.
    pub fn find_adapter(&self, caller: &ApiCaller, adapter_name: &str) -> Option<ProjectItem> {
        let id = adapter_name
            .strip_prefix("ft-")?
            .rsplit('-')
            .next()?
            .parse()
            .ok()?;
        let item = self
            .raft
            .state()
            .read(|state| state.item(&caller.project.id, id))?;
        matches!(&item.kind, items::ItemKind::Adapter { name, .. } if name.as_str() == adapter_name)
            .then_some(item)
    }

    /// Finds the model that a name stands for. During a rollout, that is the old revision until workers
    /// of the new one are ready.
    pub fn resolve(&self, caller: &ApiCaller, name: &str) -> Result<ResolvedModel, Error> {
        let config = &*self.config();
        let adapter = self.find_adapter(caller, name).map(Arc::new);
        let name = match adapter.as_ref().map(|item| &item.kind) {
            Some(items::ItemKind::Adapter { base, .. }) => base.as_str(),
            _ => name,
        };
        check_scope(config, caller, name)?;
        if let Some((id, route)) = config
            .routes
            .get_key_value(name)
            .filter(|_| adapter.is_none())
        {
            return self.resolve_routed(
                caller,
                name,
                Some(&self.choose_deployment(config, caller, id, route)?),
            );
        }
        let deployment = find_deployment(config, name)
            .ok_or_else(|| unknown_model_error(config, caller, name))?;
        let revision = self.serving_revision(config, deployment);
        let registered_model = config
            .models
            .get(&revision)
            .ok_or_else(|| unknown_model_error(config, caller, name))?;
        let tokenizer = self
            .catalog
            .tokenizer(&revision)
            .ok_or_else(|| Error::NoReplica {
                reason: format!("this controller has not received the tokenizer of {name} yet"),
            })?;
        let options = config.options_of(&deployment.id);
        Ok(ResolvedModel {
            deployment: deployment.id.clone(),
            revision,
            engine: deployment.engine.clone(),
            context_len: context_len(registered_model, deployment),
            max_answer_tokens: options.max_answer_tokens,
            skips_prompt_adaptation: options.exact_prompt == Some(true),
            truncates_inputs: options.truncate_inputs == Some(true),
            trusts_token_ids: options.trust_token_ids == Some(true),
            vocab_size: registered_model.manifest.vocabulary,
            sampling_defaults: sampling::merge_defaults(
                &deployment.sampling,
                tokenizer.sampling_defaults(),
            ),
            tokenizer,
            adapter,
            route_choice: None,
            hosted: None,
        })
    }

    /// Like [`Self::resolve`], unless a route has already chosen the model.
    pub fn resolve_routed(
        &self,
        caller: &ApiCaller,
        name: &str,
        route_choice: Option<&ChosenRouteTarget>,
    ) -> Result<ResolvedModel, Error> {
        let Some(route_choice) = route_choice else {
            return self.resolve(caller, name);
        };
        let ChosenRouteTarget { route, model, .. } = route_choice;
        let config = self.config();
        let is_local =
            config.deployments.contains_key(model) || self.hosted_models.get(model).is_none();
        let mut resolved = if is_local {
            self.resolve(caller, model.as_str())?
        } else {
            ResolvedModel::from_hosted(self.resolve_hosted(caller, route, model)?)
        };
        resolved.truncates_inputs |= config
            .routes
            .get(route)
            .is_some_and(|it| it.truncate_inputs);
        resolved.route_choice = Some(route_choice.clone());
        Ok(resolved)
    }

    /// Finds the hosted model of a route. The caller's scopes must name that route, not only one of its deployments.
    pub(crate) fn resolve_hosted(
        &self,
        caller: &ApiCaller,
        route: &DeploymentId,
        model: &DeploymentId,
    ) -> Result<Arc<izar_hosted::HostedModel>, Error> {
        if !all_scopes_allow(caller, |allowed| allowed == route) {
            let what = format!("the whole route `{route}`, which its hosted model needs");
            return Err(Error::OutOfScope { what });
        }
        self.hosted_models.get(model).cloned().ok_or_else(|| {
            Error::provider(
                model,
                ProviderFailureClass::Down,
                "is not in this controller's settings",
            )
        })
    }

    /// The hosted models to which a route sends requests, as far as the caller may use them.
    fn allowed_hosted_models(
        &self,
        caller: &ApiCaller,
        name: &DeploymentId,
        route: &ModelRoute,
    ) -> Vec<Arc<izar_hosted::HostedModel>> {
        let config = self.config();
        let weighted = route.targets.iter().filter(|target| target.weight > 0);
        weighted
            .map(|target| &target.deployment)
            .chain(&route.fallbacks)
            .chain(&route.hosted)
            .filter(|id| route.is_hosted(id))
            .filter_map(|id| self.resolve_hosted(caller, name, id).ok())
            .filter(|model| {
                config
                    .provider_access_of(&caller.project.id, &model.provider)
                    .is_some()
            })
            .collect()
    }

    /// The routes on which the caller can use only a hosted model. [`list_deployments`] has the others.
    pub fn list_hosted_routes(
        &self,
        caller: &ApiCaller,
    ) -> Vec<(DeploymentId, Arc<izar_hosted::HostedModel>)> {
        let config = self.config();
        let routes = config
            .routes
            .iter()
            .filter(|(name, _)| listed_deployment(&config, caller, name.as_str()).is_none());
        let found = routes.filter_map(|(name, route)| {
            let model = self
                .allowed_hosted_models(caller, name, route)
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
    pub fn hosted_models(&self) -> &izar_hosted::HostedModelRegistry {
        &self.hosted_models
    }

    /// Whether a deployment has a replica that takes requests.
    pub fn is_ready(&self, id: &DeploymentId) -> bool {
        let config = self.config();
        let deployment = config.deployments.get(id);
        deployment.is_some_and(|found| {
            self.agents
                .dispatch_capacity(id, self.serving_revision(&config, found))
                .ready_replicas
                > 0
        })
    }

    /// Whether a name is a route on which some model could answer the caller now.
    pub fn is_route_ready(&self, caller: &ApiCaller, name: &DeploymentId) -> bool {
        let config = self.config();
        config.routes.get(name).is_some_and(|route| {
            let hosted = self.allowed_hosted_models(caller, name, route);
            hosted.iter().any(|model| model.is_ready())
                || self
                    .choose_deployment(&config, caller, name, route)
                    .is_ok_and(|choice| self.is_ready(&choice.model))
        })
    }

    fn serving_revision(&self, config: &ReplicatedConfig, deployment: &Deployment) -> Hash {
        if config.rolling_deployments.contains(&deployment.id) {
            self.agents.serving_revision(config, deployment)
        } else {
            deployment.revision
        }
    }

    /// The input modalities of a deployment, for lists of models.
    pub fn input_modalities(&self, deployment: &Deployment) -> &'static [&'static str] {
        let config = self.config();
        let model = config.models.get(&deployment.revision);
        let tokenizer = self.catalog.tokenizer(&deployment.revision);
        if model.is_some_and(|model| model.manifest.is_speech()) {
            &["audio"]
        } else if tokenizer.is_some_and(|tokenizer| tokenizer.image_processor().is_some()) {
            &["text", "image"]
        } else {
            &["text"]
        }
    }

    /// The adapters of a project. They are read one at a time, so that the state's lock is held briefly
    /// however many there are.
    pub fn list_adapters(&self, project: &ProjectId) -> impl Iterator<Item = ProjectItem> {
        let state = self.raft.state();
        let mut after = Bound::Unbounded;
        std::iter::from_fn(move || {
            let rest = (after, Bound::Unbounded);
            let item = state.read(|state| {
                state
                    .items(project, items::ItemKindDiscriminant::Adapter, rest)
                    .next()
            })?;
            after = Bound::Excluded(item.id);
            Some(item)
        })
    }

    /// What is deployed now, for the functions of this module.
    pub fn config(&self) -> Arc<ReplicatedConfig> {
        self.config.borrow().clone()
    }
}

/// The context length of a deployment: the model's own, or less if the operator has limited it, or if no job could
/// carry it.
pub fn context_len(model: &RegisteredModel, deployment: &Deployment) -> u32 {
    let longest = (model.manifest.context).min(izar_cluster::agents::MAX_JOB_TOKENS as u32);
    match deployment.engine.max_context {
        0 => longest,
        limit => limit.min(longest),
    }
}

/// Checks that the caller may use a model, under any of its names. For a route, one of its models is enough.
pub fn check_scope(config: &ReplicatedConfig, caller: &ApiCaller, name: &str) -> Result<(), Error> {
    let may_use = |deployment: &str| {
        all_scopes_allow(caller, |allowed| match config.routes.get(allowed) {
            Some(route) => route.deployments().any(|id| id.as_str() == deployment),
            None => config.aliases.get(allowed).unwrap_or(allowed).as_str() == deployment,
        })
    };
    let is_allowed = match config.routes.get(name) {
        Some(route) => {
            all_scopes_allow(caller, |allowed| allowed.as_str() == name)
                || route.deployments().any(|id| may_use(id.as_str()))
        }
        None => may_use(config.aliases.get(name).map_or(name, DeploymentId::as_str)),
    };
    if is_allowed {
        return Ok(());
    }
    let what = format!("the model `{name:.100}`");
    Err(Error::OutOfScope { what })
}

/// Whether the key and its project each allow all models, or a name for which `matches` is true.
fn all_scopes_allow(caller: &ApiCaller, matches: impl Fn(&DeploymentId) -> bool) -> bool {
    let mut scopes = caller
        .policies()
        .into_iter()
        .filter_map(|policy| policy.models.as_ref());
    scopes.all(|names| names.iter().any(&matches))
}

/// The deployment that model lists show for a name. For a route, it is the first that the caller may use.
pub fn listed_deployment<'a>(
    config: &'a ReplicatedConfig,
    caller: &ApiCaller,
    name: &str,
) -> Option<&'a Deployment> {
    let usable = |name: &str| {
        check_scope(config, caller, name)
            .ok()
            .and(find_deployment(config, name))
    };
    match config.routes.get(name) {
        Some(route) => {
            let weighted = route.targets.iter().filter(|target| target.weight > 0);
            let mut candidates = weighted
                .map(|target| &target.deployment)
                .chain(&route.fallbacks);
            candidates.find_map(|id| usable(id.as_str()))
        }
        None => usable(name),
    }
}

fn model_names(config: &ReplicatedConfig) -> impl Iterator<Item = &DeploymentId> {
    config
        .deployments
        .keys()
        .chain(config.aliases.keys())
        .chain(config.routes.keys())
}

/// Every name of a deployment that the caller can use: their own, then aliases and routes. Encoders come last,
/// because many clients chat with the first model.
pub fn list_deployments<'a>(
    config: &'a ReplicatedConfig,
    caller: &ApiCaller,
) -> Vec<(&'a DeploymentId, &'a Deployment)> {
    let found = model_names(config)
        .filter_map(|name| Some((name, listed_deployment(config, caller, name.as_str())?)));
    let (encoders, others): (Vec<_>, Vec<_>) = found.partition(|(_, deployment)| {
        let model = config.models.get(&deployment.revision);
        model.is_some_and(|model| !model.manifest.is_language_model())
    });
    [others, encoders].concat()
}

/// The kind of output that a request needs from a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelTask {
    Text,
    Embeddings,
    Rankings,
    Transcripts,
}

impl ModelTask {
    fn is_supported_by(self, manifest: &ModelManifest) -> bool {
        match self {
            ModelTask::Text => manifest.is_language_model(),
            ModelTask::Transcripts => manifest.is_speech(),
            ModelTask::Embeddings if manifest.is_cross_encoder() => false,
            ModelTask::Embeddings | ModelTask::Rankings => manifest.engine().capabilities().embeds,
        }
    }
}

/// The first model that makes embeddings for the caller. Real models come before the echo model.
pub fn default_embedding_model(
    config: &ReplicatedConfig,
    caller: &ApiCaller,
) -> Result<String, Error> {
    let manifests =
        list_deployments(config, caller)
            .into_iter()
            .filter_map(|(name, deployment)| {
                Some((name, &config.models.get(&deployment.revision)?.manifest))
            });
    let suitable =
        manifests.filter(|(_, manifest)| ModelTask::Embeddings.is_supported_by(manifest));
    let first = suitable.min_by_key(|(_, manifest)| manifest.files.is_empty());
    let no_model_error = || {
        Error::invalid(
            "model",
            "this key can use no model for embeddings; ask an operator to deploy one",
        )
    };
    first
        .map(|(name, _)| name.to_string())
        .ok_or_else(no_model_error)
}

/// The model of a request that names none: the caller's only language model. The echo model counts only if there is no
/// other.
pub fn only_language_model(config: &ReplicatedConfig, caller: &ApiCaller) -> Result<String, Error> {
    let mut found = BTreeSet::new();
    for (_, deployment) in list_deployments(config, caller) {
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

/// The error for a model that cannot produce the output that a request needs. It names those of the caller's models
/// that can.
pub fn unsuitable_model_error(
    config: &ReplicatedConfig,
    caller: &ApiCaller,
    name: &str,
    task: ModelTask,
) -> Error {
    let is_suitable = |deployment: &&Deployment| {
        let model = config.models.get(&deployment.revision);
        model.is_some_and(|model| task.is_supported_by(&model.manifest))
    };
    let deployments = config.deployments.values();
    let suitable: Vec<&str> = deployments
        .filter(is_suitable)
        .map(|deployment| deployment.id.as_str())
        .filter(|name| check_scope(config, caller, name).is_ok())
        .take(MAX_SUGGESTED_MODELS)
        .collect();
    let (problem, output_name) = match task {
        ModelTask::Text => ("writes no text", "text"),
        ModelTask::Embeddings => ("makes no embeddings", "embeddings"),
        ModelTask::Rankings => ("cannot rank documents", "rankings"),
        ModelTask::Transcripts => ("cannot transcribe speech", "transcripts"),
    };
    let limits_models = || {
        caller
            .policies()
            .iter()
            .any(|policy| policy.models.is_some())
    };
    let advice = if !suitable.is_empty() {
        format!("for {output_name}, use {}", suitable.join(" or "))
    } else if limits_models() {
        format!("this key can use no model for {output_name}")
    } else {
        format!("no model for {output_name} is deployed")
    };
    Error::invalid("model", format!("the model `{name}` {problem}; {advice}"))
}

/// Finds a deployment by its name or an alias.
pub fn find_deployment<'a>(config: &'a ReplicatedConfig, name: &str) -> Option<&'a Deployment> {
    config
        .deployments
        .get(name)
        .or_else(|| config.deployments.get(config.aliases.get(name)?))
}

/// The error for an unknown model. It lists the names that the caller can use.
pub fn unknown_model_error(config: &ReplicatedConfig, caller: &ApiCaller, name: &str) -> Error {
    // The client may have sent a name of any length.
    let name = name.chars().take(100).collect();
    Error::UnknownModel {
        name,
        models: model_names(config)
            .map(|id| id.to_string())
            .filter(|name| check_scope(config, caller, name).is_ok())
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;
    use izar_common::manifest::{ManifestFileEntry, ModelFormat};
    use izar_common::wire::agent::EngineOptions;

    use super::*;
    use crate::auth::tests::caller;

    fn config(max_context: u32) -> ReplicatedConfig {
        let text = ManifestFileEntry {
            name: "text.json".into(),
            hash: Hash([1; 32]),
            bytes: 1,
        };
        let kind = ModelFormat::Echo {
            first_token_us: 0,
            next_token_us: 0,
        };
        let manifest = ModelManifest {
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
        let mut config = ReplicatedConfig::default();
        config.models.insert(
            revision,
            RegisteredModel {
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
            let deployment = find_deployment(&config, "echo").unwrap();
            assert_eq!(
                context_len(&config.models[&deployment.revision], deployment),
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
        assert_eq!(
            find_deployment(&config, "gpt-4o").unwrap().id.as_str(),
            "echo"
        );
        assert!(
            unknown_model_error(&config, &caller(), "x")
                .to_string()
                .ends_with("available: echo, gpt-4o")
        );
    }

    #[test]
    fn the_error_for_an_unsuited_model_names_another() {
        let mut config = config(0);
        let text = unsuitable_model_error(&config, &caller(), "minilm", ModelTask::Text);
        assert_eq!(
            text.to_string(),
            "the model `minilm` writes no text; for text, use echo"
        );
        let (revision, mut model) = config.models.pop_first().unwrap();
        model.manifest.kind = ModelFormat::Gguf;
        config.models.insert(revision, model);
        let embeddings =
            unsuitable_model_error(&config, &caller(), "echo", ModelTask::Embeddings).to_string();
        assert!(embeddings.ends_with("no model for embeddings is deployed"));
    }

    #[test]
    fn the_error_for_an_unknown_model_lists_those_that_exist() {
        let config = config(0);
        assert!(find_deployment(&config, "gpt-9").is_none());
        assert_eq!(
            unknown_model_error(&config, &caller(), "gpt-9").to_string(),
            "the model `gpt-9` does not exist; available: echo"
        );
        assert!(
            unknown_model_error(&config, &caller(), &"x".repeat(5000))
                .to_string()
                .len()
                < 300
        );
    }
}
