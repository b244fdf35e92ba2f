//! Imports and removes models, and finds the model that an operator names.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::ModelView;
use izar_cluster::import::{self, pulls};
use izar_common::blob::Progress;
use izar_common::id::Hash;
use izar_common::id::NodeId;
use izar_common::manifest::Manifest;
use izar_common::tasks::{self, spawn_blocking};
use izar_state::command::Command;
use izar_state::{Config, Model};
use schemars::JsonSchema;
use serde::Deserialize;

use super::error::Error;
use super::orders::{CALL, JsonBody, check_name, read};
use super::{Control, Shared};
use crate::describe;

/// Longest time for a token of the echo model. More is probably a typo.
const MAX_ECHO_US: u64 = 60_000_000;

/// Fewest digits that identify a revision.
const MIN_PREFIX: usize = 6;

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.models.Import")]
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
#[schemars(rename = "admin.control.models.Echo")]
struct Echo {
    first_token_us: u64,
    next_token_us: u64,
}

impl Import {
    /// The import of files that a pull has brought.
    pub fn pulled(name: String, pull: Option<Hash>, engine: Option<NodeId>, encrypt: bool) -> Self {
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
    Extract(control): Shared,
    body: JsonBody<Import>,
) -> Result<Json<ModelView>, Error> {
    let order = read(body).await?;
    // Hours of copying must not be lost if the caller disconnects.
    let registering = tokio::spawn(tasks::job(
        "import",
        CALL.scope(CALL.get(), register(control, order)),
    ));
    registering
        .await
        .map_err(|_| Error::Internal(tasks::Panicked.to_string()))?
}

pub(super) async fn register(
    control: Arc<Control>,
    mut order: Import,
) -> Result<Json<ModelView>, Error> {
    // The name must also be valid for a deployment.
    check_name(&order.name)?;
    let Ok(place) = control.importing.clone().try_acquire_owned() else {
        return Err(Error::Conflict(
            "another import is running on this controller; try again when it has finished".into(),
        ));
    };
    let pulled = order.pull.map(|id| pulls::folder(&control.parts.store, id));
    if let Some(folder) = &pulled
        && order.path.replace(folder.clone()).is_some()
    {
        return Err(Error::Invalid("set either path or pull".into()));
    }
    let source = check_source(&order)?;
    if matches!(source, Source::Files { .. }) && control.parts.store.moves_files() {
        control.parts.objects.check_writable()?;
    }
    let key = match order.encrypt {
        true => Some(control.parts.keyring.model_key().await?),
        false => None,
    };
    let progress = control.imported.clone();
    progress.send_replace(Progress::default());
    let peers = control.peers().await;
    let (name, store) = (order.name, control.parts.store.clone());
    // Until the model is registered, the store would treat its files as unused and delete them.
    let _hold = store.hold().await;
    // This copies the whole model. `place` keeps other imports out until the end.
    let work = spawn_blocking(move || {
        let _place = place;
        match source {
            Source::Files { path, given } => import::import(
                &path,
                &name,
                &import::Given {
                    peers,
                    progress,
                    key,
                    ..*given
                },
                &store,
            ),
            Source::Echo(echo) => {
                import::echo(&name, echo.first_token_us, echo.next_token_us, &store)
            }
        }
    });
    let manifest: Manifest = work
        .await
        .map_err(|_| {
            Error::Internal("the import ended unexpectedly; see the controller's log".into())
        })?
        .map_err(|e| Error::Invalid(format!("{:#}", anyhow::Error::from(e))))?;
    let model = Model {
        revision: manifest.revision(),
        manifest,
        registered: control.parts.raft.clock().now(),
    };
    let registered = match check_room(&control, &model.manifest).await {
        Ok(()) => {
            control
                .order(Command::RegisterModel(model.manifest.clone()))
                .await
        }
        Err(refusal) => Err(refusal),
    };
    if let Some(folder) = pulled {
        if registered.is_err() {
            // The store is about to delete these files, but the next attempt needs them.
            for file in &model.manifest.files {
                pulls::reuse(&control.parts.store, &file.hash, &folder.join(&file.name));
            }
        } else if let Err(error) = tokio::fs::remove_dir_all(&folder).await {
            log::warn!(error:%, path:% = folder.display(); "cannot remove a finished pull");
        }
    }
    registered?;
    log::info!(model = model.manifest.name, revision:% = model.revision; "model registered");
    let config = control.parts.raft.config().borrow().clone();
    let model = config.models.get(&model.revision).unwrap_or(&model);
    Ok(Json(describe::model(model, &config, |hash| {
        control.parts.store.available(hash)
    })))
}

/// Fails if another controller has no room for those of a model's files that are new to the site.
async fn check_room(control: &Control, manifest: &Manifest) -> Result<(), Error> {
    let peers = control.peers().await;
    let checked = peers.check(manifest.files.iter().map(|file| (file.hash, file.bytes)));
    checked.map_err(|refusal| Error::Conflict(refusal.to_string()))
}

/// `GET /v1/import`: the progress of the latest import on this controller.
pub async fn progress(Extract(control): Shared) -> Json<Progress> {
    Json(*control.imported.borrow())
}

/// What to import.
#[derive(Debug)]
enum Source {
    Files {
        path: PathBuf,
        given: Box<import::Given>,
    },
    Echo(Echo),
}

fn check_source(order: &Import) -> Result<Source, Error> {
    match (&order.path, &order.echo) {
        (Some(path), None) if path.is_absolute() || order.pull.is_some() => {
            let given = import::Given {
                sha256: order.sha256,
                pre_tokenizer: order.pre_tokenizer.clone(),
                is_pulled: order.pull.is_some(),
                engine: order
                    .engine
                    .as_ref()
                    .map(NodeId::to_string)
                    .filter(|name| name != "izar"),
                ..Default::default()
            };
            Ok(Source::Files {
                path: path.clone(),
                given: Box::new(given),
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
                if us > MAX_ECHO_US {
                    return Err(Error::Invalid(format!(
                        "{field}: {us} is more than {MAX_ECHO_US}"
                    )));
                }
            }
            if order.sha256.is_some()
                || order.pre_tokenizer.is_some()
                || order.encrypt
                || order.engine.is_some()
            {
                return Err(Error::Invalid(
                    "engine, sha256, pre_tokenizer, encrypt: not allowed with echo, which has no files"
                        .into(),
                ));
            }
            Ok(Source::Echo(Echo { ..*echo }))
        }
        _ => Err(Error::Invalid("set either path or echo".into())),
    }
}

/// Removes an unused revision. Every controller and agent then deletes its files.
pub async fn remove_model(
    Extract(control): Shared,
    Path(wanted): Path<String>,
) -> Result<Json<ModelView>, Error> {
    let config = control.current().await?;
    let model = find_one(&wanted, &config)?;
    let view = describe::model(model, &config, |hash| control.parts.store.available(hash));
    control.order(Command::RemoveModel(model.revision)).await?;
    log::info!(model = model.manifest.name, revision:% = model.revision; "model removed");
    Ok(Json(view))
}

/// Like [`find_model`], but refuses a name with several revisions, because the newest is rarely the
/// one to remove.
fn find_one<'a>(wanted: &str, config: &'a Config) -> Result<&'a Model, Error> {
    let model = find_model(wanted, config)?;
    let mut named: Vec<&Model> = config
        .models
        .values()
        .filter(|m| m.manifest.name == wanted)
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
        "model: {wanted} has {} revisions; use one of {}",
        named.len(),
        revisions.join(", ")
    )))
}

/// Finds a model by its name, which means the newest revision, or by the first digits of a
/// revision.
pub(super) fn find_model<'a>(wanted: &str, config: &'a Config) -> Result<&'a Model, Error> {
    let named = config.models.values().filter(|m| m.manifest.name == wanted);
    if let Some(newest) = named.max_by_key(|m| m.registered) {
        return Ok(newest);
    }
    let is_prefix = wanted.len() >= MIN_PREFIX && wanted.bytes().all(|b| b.is_ascii_hexdigit());
    let digits = wanted.to_ascii_lowercase();
    let mut matching = config
        .models
        .values()
        .filter(|m| is_prefix && m.revision.to_string().starts_with(&digits));
    match (matching.next(), matching.next()) {
        (Some(model), None) => Ok(model),
        (Some(_), Some(_)) => Err(Error::Invalid(format!(
            "model: several revisions begin with {wanted}"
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
                "model: there is no {wanted}; {registered}"
            )))
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use izar_common::clock::Hlc;
    use izar_common::manifest::{File, Kind};

    use super::*;
    use crate::control::orders::parse;

    /// Models with a name and a time of registration.
    pub fn config(names: &[(&str, u64)]) -> Config {
        let mut config = Config::default();
        for (name, registered) in names {
            let manifest = Manifest {
                name: (*name).to_owned(),
                kind: Kind::Echo {
                    first_token_us: *registered,
                    next_token_us: 0,
                },
                files: Vec::new(),
                text: File {
                    name: "text.json".into(),
                    hash: Hash([0; 32]),
                    bytes: 2,
                },
                context: 2048,
                vocabulary: 1,
                architecture: "echo".into(),
                encryption: None,
            };
            let model = Model {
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
        assert_eq!(find_one("other", &config).unwrap().manifest.name, "other");
        let newest = find_model("echo", &config).unwrap().revision.to_string();
        let error = find_one("echo", &config).unwrap_err().to_string();
        assert!(
            error.contains("echo has 2 revisions; use one of ") && error.ends_with(&newest[..12]),
            "{error}"
        );
        assert_eq!(
            find_one(&newest[..12], &config)
                .unwrap()
                .revision
                .to_string(),
            newest
        );
    }

    #[test]
    fn an_import_has_one_source() {
        let source = |json: &str| {
            check_source(&parse::<Import>(json.as_bytes()).unwrap()).map_err(|e| e.to_string())
        };
        assert!(matches!(
            source(r#"{"name":"m","path":"/m.gguf"}"#),
            Ok(Source::Files { .. })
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
