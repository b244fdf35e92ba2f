//! A knowledge base with its current settings, and the embedding model that serves it.
//!
//! Importing or encrypting the same weights gives them another revision, and the first one may be gone. So another
//! revision is tested by its output: it must reproduce the stored vectors of stored passages.
//!
//! Moving a knowledge base to a model that fails this test begins a new *embedding space*. Until a document has been
//! reindexed, it has no vectors in that space, and only the keyword search finds it.

use izar_common::blob;
use izar_common::id::{DeploymentId, Hash, ItemId, ProjectId, TurnId};
use izar_documents::embedded_passages::EmbeddedPassages;
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::items::{ordered_after, retry_on_conflict};
use izar_inference::models::{ResolvedModel, find_deployment};
use izar_inference::request_context::RequestContext;
use izar_state::ReplicatedState;
use izar_state::items::knowledge_bases::SearchableFile;
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};
use izar_state::preconditions::CommandPrecondition;

use super::indexes::EmbeddingCompatibilityKey;
use super::{
    IngestedPassagesMetadata, KnowledgeBaseSettings, KnowledgeService, internal_error, reindex,
    totals,
};

/// The lowest cosine at which a stored vector and a new one count as the same. Quantization changes a vector less, and
/// further training far more.
const MIN_COSINE_FOR_COMPATIBLE_EMBEDDER: f32 = 0.998;

/// How many documents are sampled, because a knowledge base can have millions.
const EMBEDDER_CHECK_SAMPLE_DOCUMENTS: usize = 64;

/// How many passages are embedded again for a comparison.
const EMBEDDING_COMPARISON_SAMPLE_PASSAGES: usize = 3;

#[derive(Debug, Clone)]
pub struct KnowledgeBase {
    pub item: ProjectItem,
    pub settings: KnowledgeBaseSettings,
    /// See [`ItemKind::Settings`].
    pub embedding_space: Option<ItemId>,
    /// The item whose label is `settings`.
    settings_item: ProjectItem,
}

/// Another embedding model for a knowledge base. Prefixes that are not given are the model's own.
pub struct EmbeddingModelChange {
    pub model: ResolvedModel,
    pub query_prefix: Option<String>,
    pub passage_prefix: Option<String>,
}

/// The knowledge bases of all projects.
pub fn all_knowledge_bases(knowledge_service: &KnowledgeService) -> Vec<ProjectItem> {
    let state = knowledge_service.raft.state();
    let of_project = |project: &ProjectId| {
        state.read(|state| Vec::from_iter(state.items(project, ItemKindDiscriminant::Store, ..)))
    };
    knowledge_service
        .models
        .config()
        .projects
        .keys()
        .flat_map(of_project)
        .collect()
}

/// The embedding space of the item that [`ReplicatedState::knowledge_base_settings`] returns.
pub(super) fn embedding_space_of(settings_item: &ProjectItem) -> Option<ItemId> {
    match settings_item.kind {
        ItemKind::Settings { space } => space,
        _ => None,
    }
}

impl KnowledgeBase {
    pub async fn load(
        knowledge_service: &KnowledgeService,
        item: ProjectItem,
    ) -> Result<Self, Error> {
        let settings_item = knowledge_service.settings_item(&item);
        Ok(Self {
            settings: knowledge_service.items.read_label(&settings_item).await?,
            embedding_space: embedding_space_of(&settings_item),
            item,
            settings_item,
        })
    }

    /// Finds the embedding model for a search. If the knowledge base is empty, any revision will do.
    pub async fn embedder_for_queries(
        &self,
        knowledge_service: &KnowledgeService,
        caller: &ApiCaller,
        ctx: &RequestContext,
    ) -> Result<ResolvedModel, Error> {
        if self.is_empty(knowledge_service) {
            knowledge_service
                .models
                .resolve(caller, self.settings.model.as_str())
        } else {
            self.verified_embedder(knowledge_service, caller, ctx).await
        }
    }

    /// Finds the embedding model before vectors are stored. An empty knowledge base adopts the revision that is
    /// deployed.
    pub(super) async fn embedder_for_documents(
        &mut self,
        knowledge_service: &KnowledgeService,
        caller: &ApiCaller,
        ctx: &RequestContext,
    ) -> Result<ResolvedModel, Error> {
        let item = self.item.clone();
        *self = retry_on_conflict(|| async {
            let mut base = Self::load(knowledge_service, item.clone()).await?;
            let model = knowledge_service
                .models
                .resolve(caller, base.settings.model.as_str())?;
            if model.revision != base.settings.revision && base.is_empty(knowledge_service) {
                base.adopt_model(model, true);
                base.save(knowledge_service, caller).await?;
            }
            Ok(base)
        })
        .await?;
        self.verified_embedder(knowledge_service, caller, ctx).await
    }

    /// Finds the embedding model, and checks that it still reproduces the stored vectors.
    pub(super) async fn verified_embedder(
        &self,
        knowledge_service: &KnowledgeService,
        caller: &ApiCaller,
        ctx: &RequestContext,
    ) -> Result<ResolvedModel, Error> {
        let embedder = knowledge_service
            .models
            .resolve(caller, self.settings.model.as_str())?;
        if self
            .is_compatible(knowledge_service, caller, ctx, &embedder)
            .await?
        {
            return Ok(embedder);
        }
        let KnowledgeBaseSettings {
            model, revision, ..
        } = &self.settings;
        let message = format!(
            "this knowledge base needs revision {revision} of `{model}`, or one with the same weights; deploy that again, or run: izar knowledge reindex NAME --model {model}"
        );
        Err(Error::Invalid {
            field: None,
            message,
        })
    }

    /// Changes the model, which takes effect with [`Self::save`].
    pub async fn change_model(
        &mut self,
        knowledge_service: &KnowledgeService,
        caller: &ApiCaller,
        ctx: &RequestContext,
        change: EmbeddingModelChange,
    ) -> Result<(), Error> {
        let model = change.model;
        let keeps_prefix = change
            .passage_prefix
            .iter()
            .all(|text| *text == self.settings.passage_prefix);
        let keeps_space = keeps_prefix
            && self
                .is_compatible(knowledge_service, caller, ctx, &model)
                .await?;
        let label = &mut self.settings;
        let prompts = model.tokenizer.embedding_prompts();
        if !keeps_space {
            label.query_prefix = prompts.query().to_owned();
            label.passage_prefix = change
                .passage_prefix
                .unwrap_or(prompts.document().to_owned());
        }
        if let Some(prefix) = change.query_prefix {
            label.query_prefix = prefix;
        }
        self.adopt_model(model, !keeps_space);
        Ok(())
    }

    /// Stores the settings and the embedding space, unless another request has changed them since they were loaded.
    pub async fn save(
        &mut self,
        knowledge_service: &KnowledgeService,
        caller: &ApiCaller,
    ) -> Result<(), Error> {
        let items = &knowledge_service.items;
        let kind = ItemKind::Settings {
            space: self.embedding_space,
        };
        let item = ordered_after(
            &self.settings_item,
            items.new_item(caller, kind, self.item.lineage()),
        );
        let preconditions = vec![CommandPrecondition::StoreSettings(
            self.item.qualified_id(),
            self.settings_item.id,
        )];
        self.settings_item = items
            .put_if_unchanged(preconditions, item, &self.settings)
            .await?;
        Ok(())
    }

    /// Whether a revision can serve this knowledge base, if that is known without embedding anything.
    pub fn is_served_by(
        &self,
        knowledge_service: &KnowledgeService,
        revision: Hash,
    ) -> Option<bool> {
        if revision == self.settings.revision || self.is_empty(knowledge_service) {
            Some(true)
        } else {
            knowledge_service.cached_compatibility(&self.item, self.compatibility_key(revision))
        }
    }

    /// The models that it needs and that this site does not serve, each with `missing`, `stopped` or `changed`.
    pub fn unserved_models(
        &self,
        knowledge_service: &KnowledgeService,
    ) -> Vec<(&DeploymentId, &'static str)> {
        let config = knowledge_service.models.config();
        let has_other_vectors =
            |revision| self.is_served_by(knowledge_service, revision) == Some(false);
        let state_of = |name: &DeploymentId| match find_deployment(&config, name.as_str()) {
            None if config.routes.contains_key(name) => None,
            None => Some("missing"),
            Some(deployment) if deployment.replicas == 0 => Some("stopped"),
            Some(deployment) if *name == self.settings.model => {
                has_other_vectors(deployment.revision).then_some("changed")
            }
            Some(_) => None,
        };
        let names = std::iter::once(&self.settings.model).chain(&self.settings.vision_model);
        names
            .filter_map(|name| Some((name, state_of(name)?)))
            .collect()
    }

    /// Whether any of the oldest documents needs reindexing. `izar knowledge reindex` reaches those last.
    pub async fn needs_reindex(&self, knowledge_service: &KnowledgeService) -> Result<bool, Error> {
        let min_edition = reindex::MIN_EDITION_WITHOUT_REINDEX;
        if self.embedding_space.is_none() && self.settings.edition >= min_edition {
            return Ok(false);
        }
        for file in self.oldest_files(knowledge_service) {
            match reindex::is_outdated(knowledge_service, self, &file.document, min_edition).await {
                Ok(false) | Err(Error::UnknownItem { .. }) => {}
                result => return result,
            }
        }
        Ok(false)
    }

    /// Adopts a model. A new embedding space is named after what makes its vectors, so two sites that make the same
    /// change agree on it.
    fn adopt_model(&mut self, model: ResolvedModel, is_new_space: bool) {
        let settings = &mut self.settings;
        settings.dimensions = model.tokenizer.embedding_dimensions();
        settings.model = model.deployment;
        settings.revision = model.revision;
        if is_new_space {
            let name =
                blob::hash(format!("{} {}", settings.revision, settings.passage_prefix).as_bytes());
            self.embedding_space = Some(ItemId(TurnId(name.short().into())));
        }
    }

    /// Whether a model reproduces the vectors of the current embedding space.
    async fn is_compatible(
        &self,
        knowledge_service: &KnowledgeService,
        caller: &ApiCaller,
        ctx: &RequestContext,
        model: &ResolvedModel,
    ) -> Result<bool, Error> {
        if model.revision == self.settings.revision {
            return Ok(true);
        }
        let cache_key = self.compatibility_key(model.revision);
        if let Some(is_compatible) = knowledge_service.cached_compatibility(&self.item, cache_key) {
            return Ok(is_compatible);
        }
        let Some(passages) = self.sample_passages(knowledge_service).await? else {
            return Ok(false);
        };

        let mut memory = knowledge_service
            .budget
            .new_reservation(&caller.tenant, &caller.key.id);
        memory.grow(2 * passages.bytes as usize)?;
        let stored = knowledge_service.items.read_content(&passages).await?;
        let stored = EmbeddedPassages::from_bytes(&stored).map_err(internal_error)?;
        let count = stored.passages().len();
        let prefix = &self.settings.passage_prefix;
        let sample = stored
            .passages()
            .iter()
            .take(EMBEDDING_COMPARISON_SAMPLE_PASSAGES);
        let texts = sample
            .map(|passage| format!("{prefix}{}", passage.embedding_text()))
            .collect();
        let name = model.deployment.as_str();
        let new_vectors = knowledge_service
            .inference
            .embed(caller, ctx, name, texts)
            .await?;

        // One match is enough, because a word list may have masked the other passages since.
        let stored_vectors = stored.into_vectors();
        let stored_vectors = stored_vectors.chunks((stored_vectors.len() / count.max(1)).max(1));
        let is_compatible = stored_vectors
            .zip(&new_vectors)
            .any(|(old, new)| is_same_direction(old, new));
        knowledge_service.cache_compatibility(&self.item, cache_key, is_compatible);
        Ok(is_compatible)
    }

    fn compatibility_key(&self, revision: Hash) -> EmbeddingCompatibilityKey {
        EmbeddingCompatibilityKey {
            embedding_space: self.embedding_space,
            revision,
        }
    }

    /// A small item with passages whose vectors are in the current embedding space.
    async fn sample_passages(
        &self,
        knowledge_service: &KnowledgeService,
    ) -> Result<Option<ProjectItem>, Error> {
        let mut files = self.oldest_files(knowledge_service);
        files.sort_by_key(|file| file.passages.bytes);
        for file in files {
            if IngestedPassagesMetadata::load(knowledge_service, &file.passages)
                .await?
                .space
                == self.embedding_space
            {
                return Ok(Some(file.passages));
            }
        }
        Ok(None)
    }

    fn oldest_files(&self, knowledge_service: &KnowledgeService) -> Vec<SearchableFile> {
        let read = |state: &ReplicatedState| {
            state
                .searchable_files(&self.item, None)
                .take(EMBEDDER_CHECK_SAMPLE_DOCUMENTS)
                .collect()
        };
        knowledge_service.raft.state().read(read)
    }

    fn is_empty(&self, knowledge_service: &KnowledgeService) -> bool {
        totals(knowledge_service, &self.item).searchable == 0
    }
}

fn is_same_direction(stored: &[i8], new: &[f32]) -> bool {
    let stored = Vec::from_iter(stored.iter().copied().map(f32::from));
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
    let lengths = (dot(&stored, &stored) * dot(new, new)).sqrt();
    stored.len() == new.len() && dot(&stored, new) > MIN_COSINE_FOR_COMPATIBLE_EMBEDDER * lengths
}
