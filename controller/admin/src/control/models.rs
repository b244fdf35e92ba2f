//! Imports and removes models, and finds the model that an operator names.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::ModelView;
use izar_cluster::import::{self, pulls};
use izar_common::blob::ImportProgress;
use izar_common::id::Hash;
use izar_common::id::NodeId;
use izar_common::manifest::ModelManifest;
use izar_common::tasks::{self, spawn_blocking};
use izar_state::command::Command;
use izar_state::{RegisteredModel, ReplicatedConfig};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::proposals::{CURRENT_ADMIN_CALL, UnreadJsonBody, parse_deployment_name, read_json};
use super::{ControlApi, ControlApiState};
use crate::describe;

/// Longest time for a token of the echo model. More is probably a typo.
const MAX_ECHO_TOKEN_DELAY_US: u64 = 60_000_000;

/// Fewest digits that identify a revision.
const MIN_REVISION_PREFIX_DIGITS: usize = 6;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Import {
    name: String,
    path: Option<PathBuf>,
    /// Instead of a path: the id from `POST /v1/pulls`.
    pull: Option<Hash>,
    sha256: Option<Hash>,
    pre_tokenizer: Option<String>,
    /// The external engine that will read the weights.
    engine: Option<NodeId>,
    #[serde(default)]
    encrypt: bool,
    echo: Option<Echo>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Echo {
    first_token_us: u64,
    next_token_us: u64,
}

impl Import {
    /// The request to import the files that a pull has downloaded.
    pub fn from_pull(
        name: String,
        pull: Option<Hash>,
        engine: Option<NodeId>,
        encrypt: bool,
    ) -> Self {
        Self {
            name,
            pull,
            engine,
            encrypt,
            ..Self::default()
        }
    }
}

pub async fn import(
    State(control): ControlApiState,
    body: UnreadJsonBody<Import>,
) -> Result<Json<ModelView>, Error> {
    let request = read_json(body).await?;
    // Hours of copying must not be lost if the caller disconnects.
    let registering = tokio::spawn(tasks::reporting_panic(
        "import",
        CURRENT_ADMIN_CALL.scope(
            CURRENT_ADMIN_CALL.get(),
            import_and_register(control, request),
        ),
    ));
    registering
        .await
        .map_err(|_| Error::Internal(tasks::TaskPanicked.to_string()))?
}

pub(super) async fn import_and_register(
    control: Arc<ControlApi>,
    mut request: Import,
) -> Result<Json<ModelView>, Error> {
    // The name must also be valid for a deployment.
    parse_deployment_name(&request.name)?;
    let Ok(permit) = control.import_slot.clone().try_acquire_owned() else {
        return Err(Error::Conflict(
            "another import is running on this controller; try again when it has finished".into(),
        ));
    };
    let pull_folder = request
        .pull
        .map(|id| pulls::folder(&control.deps.blob_store, id));
    if let Some(folder) = &pull_folder
        && request.path.replace(folder.clone()).is_some()
    {
        return Err(Error::Invalid("set either path or pull".into()));
    }
    let source = check_source(&request)?;
    if matches!(source, ModelImportSource::Files { .. })
        && control.deps.blob_store.moves_files_to_remote()
    {
        control.deps.objects.check_writable()?;
    }
    let key = if request.encrypt {
        Some(control.deps.keyring.create_model_key().await?)
    } else {
        None
    };
    let progress = control.import_progress.clone();
    progress.send_replace(ImportProgress::default());
    let peer_space = control.peer_disk_space().await;
    let name = request.name;
    let store = control.deps.blob_store.clone();
    // Until the model is registered, the store would treat its files as unused and delete them.
    let _sweep_block = store.block_sweeps().await;
    // This copies the whole model. The permit keeps other imports out until the end.
    let work = spawn_blocking(move || {
        let _permit = permit;
        match source {
            ModelImportSource::Files { path, options } => import::import(
                &path,
                &name,
                &import::ModelImportOptions {
                    peer_space,
                    progress,
                    key,
                    ..*options
                },
                &store,
            ),
            ModelImportSource::Echo(echo) => {
                import::import_echo(&name, echo.first_token_us, echo.next_token_us, &store)
            }
        }
    });
    let manifest: ModelManifest = work
        .await
        .map_err(|_| {
            Error::Internal("the import ended unexpectedly; see the controller's log".into())
        })?
        .map_err(|e| Error::Invalid(format!("{:#}", anyhow::Error::from(e))))?;
    let model = RegisteredModel {
        revision: manifest.revision(),
        manifest,
        registered: control.deps.raft.clock().now(),
    };
    let registered = match check_peer_disk_space(&control, &model.manifest).await {
        Ok(()) => {
            control
                .propose(Command::RegisterModel(model.manifest.clone()))
                .await
        }
        Err(refusal) => Err(refusal),
    };
    if let Some(folder) = pull_folder {
        if registered.is_err() {
            // The store is about to delete these files, but the next attempt needs them.
            for file in &model.manifest.files {
                pulls::reuse(
                    &control.deps.blob_store,
                    &file.hash,
                    &folder.join(&file.name),
                );
            }
        } else if let Err(error) = tokio::fs::remove_dir_all(&folder).await {
            log::warn!(error:%, path:% = folder.display(); "cannot remove a finished pull");
        }
    }
    registered?;
    log::info!(model = model.manifest.name, revision:% = model.revision; "model registered");
    let config = control.deps.raft.config().borrow().clone();
    let model = config.models.get(&model.revision).unwrap_or(&model);
    Ok(Json(describe::model(model, &config, |hash| {
        control.deps.blob_store.available_bytes(hash)
    })))
}

/// Fails if another controller has no free space for those of a model's files that are new to the site.
async fn check_peer_disk_space(
    control: &ControlApi,
    manifest: &ModelManifest,
) -> Result<(), Error> {
    let peers = control.peer_disk_space().await;
    let checked = peers.check_files(manifest.files.iter().map(|file| (file.hash, file.bytes)));
    checked.map_err(|refusal| Error::Conflict(refusal.to_string()))
}

/// `GET /v1/import`: the progress of the latest import on this controller.
pub async fn progress(State(control): ControlApiState) -> Json<ImportProgress> {
    Json(*control.import_progress.borrow())
}

/// What to import.
#[derive(Debug)]
enum ModelImportSource {
    Files {
        path: PathBuf,
        options: Box<import::ModelImportOptions>,
    },
    Echo(Echo),
}

fn check_source(request: &Import) -> Result<ModelImportSource, Error> {
    match (&request.path, &request.echo) {
        (Some(path), None) if path.is_absolute() || request.pull.is_some() => {
            let options = import::ModelImportOptions {
                sha256: request.sha256,
                pre_tokenizer: request.pre_tokenizer.clone(),
                is_pulled: request.pull.is_some(),
                engine: request
                    .engine
                    .as_ref()
                    .map(NodeId::to_string)
                    .filter(|name| name != "izar"),
                ..Default::default()
            };
            Ok(ModelImportSource::Files {
                path: path.clone(),
                options: Box::new(options),
            })
        }
        (Some(path), None) => Err(Error::Invalid(format!(
            "path: {} is not an absolute path",
            path.display()
        ))),
        (None, Some(echo)) => {
            for (field, us) in [
                ("echo.first_token_us", echo.first_token_us),
                ("echo.next_token_us", echo.next_token_us),
            ] {
                if us > MAX_ECHO_TOKEN_DELAY_US {
                    return Err(Error::Invalid(format!(
                        "{field}: {us} is more than {MAX_ECHO_TOKEN_DELAY_US}"
                    )));
                }
            }
            if request.sha256.is_some()
                || request.pre_tokenizer.is_some()
                || request.encrypt
                || request.engine.is_some()
            {
                return Err(Error::Invalid(
                    "engine, sha256, pre_tokenizer, encrypt: not allowed with echo, which has no files"
                        .into(),
                ));
            }
            Ok(ModelImportSource::Echo(Echo { ..*echo }))
        }
        _ => Err(Error::Invalid("set either path or echo".into())),
    }
}

/// Removes an unused revision. Every controller and agent then deletes its files.
pub async fn remove_model(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<ModelView>, Error> {
    let config = control.linearizable_config().await?;
    let model = find_unambiguous_model(&name, &config)?;
    let view = describe::model(model, &config, |hash| {
        control.deps.blob_store.available_bytes(hash)
    });
    control
        .propose(Command::RemoveModel(model.revision))
        .await?;
    log::info!(model = model.manifest.name, revision:% = model.revision; "model removed");
    Ok(Json(view))
}

/// Like [`find_model`], but refuses a name with several revisions, because the newest is rarely the
/// one to remove.
fn find_unambiguous_model<'a>(
    name: &str,
    config: &'a ReplicatedConfig,
) -> Result<&'a RegisteredModel, Error> {
    let model = find_model(name, config)?;
    let mut named: Vec<&RegisteredModel> = config
        .models
        .values()
        .filter(|m| m.manifest.name == name)
        .collect();
    if named.len() < 2 {
        return Ok(model);
    }
    named.sort_by_key(|model| model.registered);
    let revisions: Vec<String> = named
        .iter()
        .map(|m| m.revision.to_string()[..12].to_owned())
        .collect();
    Err(Error::Invalid(format!(
        "model: {name} has {} revisions; use one of {}",
        named.len(),
        revisions.join(", ")
    )))
}

/// Finds a model by its name, which means the newest revision, or by the first digits of a
/// revision.
pub(super) fn find_model<'a>(
    name: &str,
    config: &'a ReplicatedConfig,
) -> Result<&'a RegisteredModel, Error> {
    let named = config.models.values().filter(|m| m.manifest.name == name);
    if let Some(newest) = named.max_by_key(|m| m.registered) {
        return Ok(newest);
    }
    let is_prefix =
        name.len() >= MIN_REVISION_PREFIX_DIGITS && name.bytes().all(|b| b.is_ascii_hexdigit());
    let digits = name.to_ascii_lowercase();
    let mut matching = config
        .models
        .values()
        .filter(|m| is_prefix && m.revision.to_string().starts_with(&digits));
    match (matching.next(), matching.next()) {
        (Some(model), None) => Ok(model),
        (Some(_), Some(_)) => Err(Error::Invalid(format!(
            "model: several revisions begin with {name}"
        ))),
        _ => {
            let mut names: Vec<&str> = config
                .models
                .values()
                .map(|m| m.manifest.name.as_str())
                .collect();
            names.sort_unstable();
            names.dedup();
            let registered = if names.is_empty() {
                "no model is registered".into()
            } else {
                format!("registered: {}", names.join(", "))
            };
            Err(Error::NotFound(format!(
                "model: there is no {name}; {registered}"
            )))
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use izar_common::clock::Hlc;
    use izar_common::manifest::{ManifestFileEntry, ModelFormat};

    use super::*;
    use crate::control::proposals::parse_json;

    /// Models with a name and a time of registration.
    pub fn config(names: &[(&str, u64)]) -> ReplicatedConfig {
        let mut config = ReplicatedConfig::default();
        for (name, registered) in names {
            let manifest = ModelManifest {
                name: (*name).to_owned(),
                kind: ModelFormat::Echo {
                    first_token_us: *registered,
                    next_token_us: 0,
                },
                files: Vec::new(),
                text: ManifestFileEntry {
                    name: "text.json".into(),
                    hash: Hash([0; 32]),
                    bytes: 2,
                },
                context: 2048,
                vocabulary: 1,
                architecture: "echo".into(),
                encryption: None,
            };
            let model = RegisteredModel {
                revision: manifest.revision(),
                manifest,
                registered: Hlc::from_ms(*registered),
            };
            config.models.insert(model.revision, model);
        }
        config
    }

    #[test]
    fn a_name_means_the_newest_revision() {
        let config = config(&[("echo", 1), ("echo", 9), ("other", 5)]);
        let newest = find_model("echo", &config).unwrap();
        assert_eq!(newest.registered.ms(), 9);
        let prefix = &newest.revision.to_string()[..12];
        assert_eq!(
            find_model(prefix, &config).unwrap().revision,
            newest.revision
        );
        assert_eq!(
            find_model(&prefix.to_uppercase(), &config)
                .unwrap()
                .revision,
            newest.revision
        );
        let error = find_model("llama", &config).unwrap_err().to_string();
        assert_eq!(error, "model: there is no llama; registered: echo, other");
        assert!(find_model(&prefix[..5], &config).is_err());
    }

    #[test]
    fn a_name_with_several_revisions_cannot_be_removed() {
        let config = config(&[("echo", 1), ("echo", 9), ("other", 5)]);
        assert_eq!(
            find_unambiguous_model("other", &config)
                .unwrap()
                .manifest
                .name,
            "other"
        );
        let newest = find_model("echo", &config).unwrap().revision.to_string();
        let error = find_unambiguous_model("echo", &config)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("echo has 2 revisions; use one of ") && error.ends_with(&newest[..12]),
            "{error}"
        );
        assert_eq!(
            find_unambiguous_model(&newest[..12], &config)
                .unwrap()
                .revision
                .to_string(),
            newest
        );
    }

    #[test]
    fn an_import_has_one_source() {
        let source = |json: &str| {
            check_source(&parse_json::<Import>(json.as_bytes()).unwrap()).map_err(|e| e.to_string())
        };
        assert!(matches!(
            source(r#"{"name":"m","path":"/m.gguf"}"#),
            Ok(ModelImportSource::Files { .. })
        ));
        assert!(
            source(r#"{"name":"m","path":"m.gguf"}"#)
                .unwrap_err()
                .contains("not an absolute path")
        );
        assert!(
            source(r#"{"name":"m"}"#)
                .unwrap_err()
                .contains("either path or echo")
        );
        let slow = r#"{"name":"m","echo":{"first_token_us":99000000,"next_token_us":0}}"#;
        assert!(source(slow).unwrap_err().contains("echo.first_token_us"));
    }
}
