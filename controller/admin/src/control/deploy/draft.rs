//! Chooses a deployment's draft method for speculative decoding, and refuses drafts that cannot work.

use std::time::Duration;

use izar_common::draft::DraftMethod;
use izar_common::id::DeploymentId;
use izar_common::wire::agent::EngineOptions;
use izar_scheduler::fleet::{FleetView, UnknownFootprintReason};
use izar_scheduler::sizing::host_cache_bytes;
use izar_state::{Deployment, RegisteredModel, ReplicatedConfig};
use izar_text::ModelTokenizer;
use tokio::time::{sleep, timeout};

use super::Deploy;
use crate::control::ControlApi;
use crate::control::error::Error;
use crate::control::models::find_model;

/// How long a deployment waits for the tokenizer of a model that has just been imported.
const TOKENIZER_LOAD_TIMEOUT: Duration = Duration::from_secs(8);
const TOKENIZER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The draft method after the request. `engine` has the request's other options.
pub fn choose_method(
    request: &Deploy,
    old: Option<&Deployment>,
    model: &RegisteredModel,
    engine: &EngineOptions,
    config: &ReplicatedConfig,
) -> Result<Option<DraftMethod>, Error> {
    let capabilities = model.manifest.engine().capabilities();
    let can_draft = capabilities.drafts && engine.external.is_none();
    let draft = match (request.draft.as_deref(), old) {
        (Some(word), _) => parse_method(word, config)?,
        (None, None) => Some(DraftMethod::Ngram),
        (None, Some(old)) => old.engine.draft.clone(),
    };
    match draft {
        Some(DraftMethod::Ngram) if !can_draft && request.draft.is_none() => Ok(None),
        Some(_) if engine.external.is_some() => Err(invalid_draft(
            "it applies only to Izar's own engine; use --draft none, and --engine-option",
        )),
        Some(_) if !can_draft => Err(invalid_draft(&format!(
            "{} check no proposed tokens; use --draft none",
            capabilities.model_label
        ))),
        draft => Ok(draft),
    }
}

/// Refuses `mtp` unless the checkpoint has draft layers that can be used.
pub fn check_layers(
    new: &Deployment,
    old: Option<&Deployment>,
    fleet: &FleetView,
) -> Result<(), Error> {
    if !new.engine.uses_draft_layers() {
        return Ok(());
    }
    let was_checked =
        old.is_some_and(|old| (old.revision, &old.engine) == (new.revision, &new.engine));
    let footprint = fleet.footprints.get(&new.revision);
    match footprint.unwrap_or(&Err(UnknownFootprintReason::Pending)) {
        Ok(footprint) => footprint
            .check_draft_layers()
            .map_err(|why| invalid_draft(&format!("{why}; use --draft ngram, or a draft model"))),
        Err(_) if was_checked => Ok(()),
        Err(why) => Err(Error::Conflict(format!(
            "draft: the draft layers cannot be checked, because {why}; add --draft mtp once the model is served"
        ))),
    }
}

/// Whether the draft changes while the KV cache has the default size for one context, which it should still hold.
pub fn resizes_kv_cache(old: &Deployment, engine: &EngineOptions, fleet: &FleetView) -> bool {
    let footprint = fleet.footprint_with_draft(&old.revision, &old.engine);
    let default = footprint.map(|footprint| host_cache_bytes(&footprint, &old.engine, u64::MAX));
    old.engine.draft != engine.draft && default == Some(old.engine.cache_bytes)
}

/// A note for the operator if the draft model is too large to gain anything.
pub fn size_note(deployment: &Deployment, fleet: &FleetView) -> Option<String> {
    let bytes = |revision| Some(fleet.footprint(revision)?.weight_bytes(&deployment.engine));
    let draft = deployment.engine.draft_model()?;
    (bytes(&draft)? > bytes(&deployment.revision)? / 2).then(|| {
        "the draft model has more than half the size of the model, so answers will hardly be faster; use a smaller one, or --draft ngram".to_owned()
    })
}

/// The draft model after the request, if there is one.
pub fn requested_model<'a>(
    request: &Deploy,
    id: &DeploymentId,
    config: &'a ReplicatedConfig,
) -> Result<Option<&'a RegisteredModel>, Error> {
    let draft = match &request.draft {
        Some(word) => parse_method(word, config)?,
        None => config
            .deployment_of_any_site(id)
            .and_then(|old| old.engine.draft.clone()),
    };
    Ok(match draft {
        Some(DraftMethod::Model { revision, .. }) => config.models.get(&revision),
        _ => None,
    })
}

/// Refuses a draft model that cannot propose tokens for `model`.
pub async fn check_model(
    control: &ControlApi,
    model: &RegisteredModel,
    draft: &RegisteredModel,
) -> Result<(), Error> {
    let capabilities = draft.manifest.engine().capabilities();
    let [name, draft_name] = [model, draft].map(|model| &model.manifest.name);
    if !capabilities.drafts {
        let models = capabilities.model_label;
        return Err(invalid_draft(&format!(
            "{draft_name} cannot propose tokens, like all {models}; use a language model"
        )));
    }
    if !model.manifest.engine().capabilities().drafts {
        // `choose_method` refuses this with a better reason.
        return Ok(());
    }
    let catalog = &control.deps.catalog;
    let tokenizers = async {
        loop {
            match catalog
                .tokenizer(&model.revision)
                .zip(catalog.tokenizer(&draft.revision))
            {
                Some(tokenizers) => return tokenizers,
                None => sleep(TOKENIZER_POLL_INTERVAL).await,
            }
        }
    };
    let (tokenizer, draft_tokenizer) = timeout(TOKENIZER_LOAD_TIMEOUT, tokenizers).await.map_err(|_| {
        Error::Conflict(format!(
            "draft: the controller does not have the tokenizers of {name} and {draft_name} yet; try again"
        ))
    })?;
    match tokenizer_difference(&tokenizer, &draft_tokenizer) {
        Some(difference) => Err(invalid_draft(&format!(
            "{draft_name} has another tokenizer than {name}: {difference}; use a model of the same family"
        ))),
        None => Ok(()),
    }
}

/// Reads `ngram`, `mtp`, `none`, or the name of a model.
pub fn parse_method(word: &str, config: &ReplicatedConfig) -> Result<Option<DraftMethod>, Error> {
    Ok(match word {
        "none" => None,
        "ngram" => Some(DraftMethod::Ngram),
        "mtp" => Some(DraftMethod::Mtp),
        "" => {
            return Err(invalid_draft(
                "it is empty; use ngram, mtp, none or a model",
            ));
        }
        name => {
            let unknown = |why| {
                invalid_draft(&format!(
                    "`{name}` is not ngram, mtp, none or a model ({why})"
                ))
            };
            Some(DraftMethod::Model {
                revision: find_model(name, config).map_err(unknown)?.revision,
                manifest: None,
            })
        }
    })
}

/// How two tokenizers differ, if they do. Only the meaning of each id matters, because a draft model never reads text.
fn tokenizer_difference(target: &ModelTokenizer, draft: &ModelTokenizer) -> Option<String> {
    let count = target.vocab_size();
    let draft_count = draft.vocab_size();
    if count != draft_count {
        return Some(format!("it has {draft_count} tokens, not {count}"));
    }
    let token = (0..count).find(|token| target.token_name(*token) != draft.token_name(*token))?;
    let [target, draft] = [target, draft].map(|tokenizer| tokenizer.token_name(token));
    let [target, draft] = [&target, &draft].map(|name| String::from_utf8_lossy(name));
    Some(format!("its token {token} is {draft:?}, not {target:?}"))
}

fn invalid_draft(reason: &str) -> Error {
    Error::Invalid(format!("draft: {reason}"))
}
