//! A knowledge base with its current settings, and the embedding model that serves it.
//!
//! Importing or encrypting the same weights gives them another revision, and the first one may be gone. So
//! another revision is judged by what it does: it must give stored passages their stored vectors again.
//!
//! Moving a base to a model that does not begins a new *space*. Until a document has been read again, it has
//! no vectors there, and is found by its words alone.

use izar_common::blob;
use izar_common::id::{Hash, ItemId, ProjectId, TurnId};
use izar_documents::embedded::Embedded;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::items::{following, repeating};
use izar_inference::models::Served;
use izar_inference::request_context::RequestContext;
use izar_state::State;
use izar_state::expected::Expected;
use izar_state::items::stores::Searchable;
use izar_state::items::{Class, Item, Kind};

use super::{Knowledge, Outcome, Store, failed, readings, totals};

/// The least cosine of a stored vector and a new one. Rounding costs less, and further training far more.
const SAME_COSINE: f32 = 0.998;

/// How many documents stand for all, because a base can have millions.
const SAMPLE_DOCUMENTS: usize = 64;

/// How many passages are embedded again for a comparison.
const SAMPLE_PASSAGES: usize = 3;

#[derive(Debug, Clone)]
pub struct Base {
    pub item: Item,
    pub label: Store,
    /// See [`Kind::Settings`].
    pub space: Option<ItemId>,
    /// The item that has the label.
    settings: Item,
}

/// Another embedding model for a base. Prefixes that are not given are the model's own.
pub struct Move {
    pub model: Served,
    pub query_prefix: Option<String>,
    pub passage_prefix: Option<String>,
}

/// The stores of all projects.
pub fn all_bases(knowledge: &Knowledge) -> Vec<Item> {
    let state = knowledge.raft.state();
    let of = |project: &ProjectId| {
        state.read(|state| Vec::from_iter(state.items(project, Class::Store, ..)))
    };
    knowledge
        .models
        .config()
        .projects
        .keys()
        .flat_map(of)
        .collect()
}

/// The space of the settings that [`State::store_settings`] returns.
pub(super) fn space_of(settings: &Item) -> Option<ItemId> {
    match settings.kind {
        Kind::Settings { space } => space,
        _ => None,
    }
}

impl Base {
    pub async fn load(knowledge: &Knowledge, item: Item) -> Result<Self, Error> {
        let settings = knowledge.settings(&item);
        Ok(Self {
            label: knowledge.items.label(&settings).await?,
            space: space_of(&settings),
            item,
            settings,
        })
    }

    /// Finds its model for a search. If there is nothing to find, any revision will do.
    pub async fn embedder_for_queries(
        &self,
        knowledge: &Knowledge,
        caller: &Caller,
        ctx: &RequestContext,
    ) -> Result<Served, Error> {
        match self.is_empty(knowledge) {
            true => knowledge.models.find(caller, self.label.model.as_str()),
            false => self.embedder(knowledge, caller, ctx).await,
        }
    }

    /// Finds its model before vectors are stored. An empty base takes the revision that is deployed.
    pub(super) async fn embedder_for_documents(
        &mut self,
        knowledge: &Knowledge,
        caller: &Caller,
        ctx: &RequestContext,
    ) -> Result<Served, Error> {
        let item = self.item.clone();
        *self = repeating(|| async {
            let mut base = Self::load(knowledge, item.clone()).await?;
            let served = knowledge.models.find(caller, base.label.model.as_str())?;
            if served.revision != base.label.revision && base.is_empty(knowledge) {
                base.take(served, true);
                base.save(knowledge, caller).await?;
            }
            Ok(base)
        })
        .await?;
        self.embedder(knowledge, caller, ctx).await
    }

    /// Finds its model, and checks that it still makes the stored vectors.
    pub(super) async fn embedder(
        &self,
        knowledge: &Knowledge,
        caller: &Caller,
        ctx: &RequestContext,
    ) -> Result<Served, Error> {
        let served = knowledge.models.find(caller, self.label.model.as_str())?;
        if self.fits(knowledge, caller, ctx, &served).await? {
            return Ok(served);
        }
        let Store {
            model, revision, ..
        } = &self.label;
        let message = format!(
            "this knowledge base needs revision {revision} of `{model}`, or one with the same weights; deploy that again, or run: izar knowledge reindex NAME --model {model}"
        );
        Err(Error::Invalid {
            field: None,
            message,
        })
    }

    /// Changes the model, which takes effect with [`Self::save`].
    pub async fn move_to(
        &mut self,
        knowledge: &Knowledge,
        caller: &Caller,
        ctx: &RequestContext,
        to: Move,
    ) -> Result<(), Error> {
        let model = to.model;
        let keeps_prefix = to
            .passage_prefix
            .iter()
            .all(|text| *text == self.label.passage_prefix);
        let keeps_space = keeps_prefix && self.fits(knowledge, caller, ctx, &model).await?;
        let (label, prompts) = (&mut self.label, model.text.prompts());
        if !keeps_space {
            label.query_prefix = prompts.query().to_owned();
            label.passage_prefix = to.passage_prefix.unwrap_or(prompts.document().to_owned());
        }
        if let Some(prefix) = to.query_prefix {
            label.query_prefix = prefix;
        }
        self.take(model, !keeps_space);
        Ok(())
    }

    /// Stores its label and its space, unless another request has changed them since they were loaded.
    pub async fn save(&mut self, knowledge: &Knowledge, caller: &Caller) -> Result<(), Error> {
        let (items, kind) = (&knowledge.items, Kind::Settings { space: self.space });
        items.check_level("model", kind.level())?;
        let item = following(
            &self.settings,
            items.describe(caller, kind, self.item.lineage()),
        );
        let expected = vec![Expected::StoreSettings(self.item.name(), self.settings.id)];
        self.settings = items.put_if(expected, item, &self.label).await?;
        Ok(())
    }

    /// Whether a revision can serve it, if that is known without embedding anything.
    pub fn is_served_by(&self, knowledge: &Knowledge, revision: Hash) -> Option<bool> {
        match revision == self.label.revision || self.is_empty(knowledge) {
            true => Some(true),
            false => knowledge.verdict(&self.item, (self.space, revision)),
        }
    }

    /// Whether any of its oldest documents needs `reindex`, which comes to those last.
    pub async fn needs_reindex(&self, knowledge: &Knowledge) -> Result<bool, Error> {
        let least = readings::needed_edition(knowledge);
        if self.space.is_none() && self.label.edition >= least {
            return Ok(false);
        }
        for one in self.oldest(knowledge) {
            match readings::is_outdated(knowledge, self, &one.reading, least).await {
                Ok(false) | Err(Error::UnknownItem { .. }) => {}
                verdict => return verdict,
            }
        }
        Ok(false)
    }

    /// A new space is named after what makes its vectors, so two sites that move a base alike agree on it.
    fn take(&mut self, model: Served, is_new_space: bool) {
        let label = &mut self.label;
        label.dimensions = model.text.dimensions();
        (label.model, label.revision) = (model.deployment, model.revision);
        if is_new_space {
            let name =
                blob::hash(format!("{} {}", label.revision, label.passage_prefix).as_bytes());
            self.space = Some(ItemId(TurnId(name.short().into())));
        }
    }

    /// Whether a model makes the vectors of its space.
    async fn fits(
        &self,
        knowledge: &Knowledge,
        caller: &Caller,
        ctx: &RequestContext,
        served: &Served,
    ) -> Result<bool, Error> {
        if served.revision == self.label.revision {
            return Ok(true);
        }
        let question = (self.space, served.revision);
        if let Some(verdict) = knowledge.verdict(&self.item, question) {
            return Ok(verdict);
        }
        let Some(passages) = self.sample(knowledge).await? else {
            return Ok(false);
        };

        let mut memory = knowledge.budget.open(&caller.tenant, &caller.key.id);
        memory.grow(2 * passages.bytes as usize)?;
        let stored = knowledge.items.content(&passages).await?;
        let stored = Embedded::from_bytes(&stored).map_err(failed)?;
        let (count, prefix) = (stored.passages().len(), &self.label.passage_prefix);
        let some = stored.passages().iter().take(SAMPLE_PASSAGES);
        let texts = some
            .map(|one| format!("{prefix}{}", one.embedded()))
            .collect();
        let name = served.deployment.as_str();
        let new = knowledge.inference.embed(caller, ctx, name, texts).await?;

        // One is enough, because a word list may have masked the others since.
        let old = stored.into_vectors();
        let old = old.chunks((old.len() / count.max(1)).max(1));
        let verdict = old.zip(&new).any(|(old, new)| is_same(old, new));
        knowledge.note_verdict(&self.item, question, verdict);
        Ok(verdict)
    }

    /// A small item with passages whose vectors are in its space.
    async fn sample(&self, knowledge: &Knowledge) -> Result<Option<Item>, Error> {
        let mut some = self.oldest(knowledge);
        some.sort_by_key(|one| one.passages.bytes);
        for one in some {
            if Outcome::of(knowledge, &one.passages).await?.space == self.space {
                return Ok(Some(one.passages));
            }
        }
        Ok(None)
    }

    fn oldest(&self, knowledge: &Knowledge) -> Vec<Searchable> {
        let read = |state: &State| {
            state
                .searchable(&self.item, None)
                .take(SAMPLE_DOCUMENTS)
                .collect()
        };
        knowledge.raft.state().read(read)
    }

    fn is_empty(&self, knowledge: &Knowledge) -> bool {
        totals(knowledge, &self.item).searchable == 0
    }
}

fn is_same(stored: &[i8], new: &[f32]) -> bool {
    let stored = Vec::from_iter(stored.iter().copied().map(f32::from));
    let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f32>();
    let lengths = (dot(&stored, &stored) * dot(new, new)).sqrt();
    stored.len() == new.len() && dot(&stored, new) > SAME_COSINE * lengths
}
