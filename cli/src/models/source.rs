//! Decides whether the model of `izar models deploy` is in the cluster, or has to be pulled.
//!
//! The cluster comes first: its names may have slashes too, and a model that is there must need no hub.

use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use izar_admin_types::{ModelList, ModelView};
use izar_client::admin::AdminClient;
use izar_common::id::Hash;
use izar_hub::{DownloadPlan, HubModelRef, ModelPullOptions};

use super::origins;
use crate::GlobalArgs;
use crate::consent::Loss;
use crate::global_args::env_var;
use crate::hub::ModelHubArgs;
use crate::names::{ResourceKind, did_you_mean};

/// Where the model of a deployment comes from.
pub enum DeployModelSource {
    Cluster(ClusterModel),
    Hub(Box<MissingModel>),
}

/// A model in the cluster.
pub struct ClusterModel {
    /// A name or a revision, which the controller looks up.
    pub model: String,
    /// The deployment's name without `--name`, if it is not the model's.
    pub default_name: Option<String>,
}

/// A model that is to be pulled.
pub struct MissingModel {
    pub reference: HubModelRef,
    /// The names of the cluster's models.
    registered: Vec<String>,
    /// A model of unknown origin that has its NAME, and so may be this one.
    namesake: Option<Hash>,
}

/// The hub cannot be reached, or must not be.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct HubUnavailable(String);

/// Whether an argument has the form of a model on a hub.
pub fn may_be_on_hub(model: &str) -> bool {
    izar_hub::is_address(model) || HubModelRef::parse_unless_file(model).is_ok()
}

/// Finds `model`, for a deployment with this `--name`.
pub async fn find(
    model: &str,
    deployment: Option<&str>,
    hub: &ModelHubArgs,
    admin: &AdminClient,
) -> anyhow::Result<DeployModelSource> {
    if !may_be_on_hub(model) {
        ensure!(
            !hub.has_revision(),
            "--revision is for OWNER/NAME on a hub; to deploy a revision of the cluster, give its first digits instead of {model}"
        );
        return Ok(DeployModelSource::Cluster(ClusterModel::named(model)));
    }
    let list: ModelList = admin.get("/v1/models").await?;
    let registered: Vec<String> = list.models.iter().map(|one| one.name.clone()).collect();
    let deployments = ResourceKind::DEPLOYMENT.list(admin).await;
    let routes = ResourceKind::ROUTE.list(admin).await;
    let aliases = ResourceKind::ALIAS.list(admin).await;
    let is_registered = |name: &str| registered.iter().any(|known| known == name);
    // With another `--name`, the name of a deployment, an alias or a route can only mean a model.
    let is_in_cluster = |name: &str| {
        let served = deployments.find(name).or(aliases.find(name));
        is_registered(name)
            || match deployment {
                Some(deployment) => served.is_some_and(|row| row["name"] == deployment),
                None => served.or(routes.find(name)).is_some(),
            }
    };
    if !hub.has_revision() && is_in_cluster(model) {
        return Ok(DeployModelSource::Cluster(ClusterModel::named(model)));
    }

    let reference = hub.complete(model.parse()?)?;
    let name = reference.cluster_name();
    if is_in_cluster(&name) {
        return Ok(DeployModelSource::Cluster(ClusterModel::named(&name)));
    }
    // `izar models pull` and the console name a model without its owner.
    let mut models: Vec<ModelView> = list.models;
    models.sort_by_key(|one| std::cmp::Reverse(one.registered_ms));
    let is_from_it = |one: &ModelView| origins::is_from(&reference, &one.revision);
    if let Some(pulled) = models.iter().find(|one| is_from_it(one) == Some(true)) {
        let pulled = ClusterModel::pulled_earlier(&reference, &pulled.revision);
        return Ok(DeployModelSource::Cluster(pulled));
    }
    // If the hub answers, a pull settles it, and downloads no file that the cluster has.
    let namesake = models
        .iter()
        .find(|one| one.name == reference.name() && is_from_it(one).is_none())
        .filter(|_| reference.is_whole_repository())
        .map(|one| one.revision);
    if Path::new(model).exists() {
        bail!(
            "{model} is on this machine; register it first: izar models import {model} --name NAME"
        );
    }
    Ok(DeployModelSource::Hub(Box::new(MissingModel {
        reference,
        registered,
        namesake,
    })))
}

impl ClusterModel {
    pub fn named(model: &str) -> Self {
        Self {
            model: model.to_owned(),
            default_name: None,
        }
    }

    /// Its deployment is named as if it had just been pulled.
    fn pulled_earlier(reference: &HubModelRef, revision: &Hash) -> Self {
        Self {
            model: revision.to_string(),
            default_name: Some(reference.cluster_name()),
        }
    }
}

impl MissingModel {
    /// The namesake and the risk of taking it, if only the hub could tell and is unavailable. Otherwise returns `error`.
    pub fn find_namesake(&self, error: anyhow::Error) -> anyhow::Result<(ClusterModel, Loss)> {
        let Some(revision) = self.namesake.filter(|_| error.is::<HubUnavailable>()) else {
            return Err(error);
        };
        let reference = &self.reference;
        let loss = Loss::new(format!(
            "takes the cluster's model {} for {reference}, although without the hub its owner cannot be checked; if it is another one, import the right one with --name {}",
            reference.name(),
            reference.cluster_name()
        ));
        Ok((ClusterModel::pulled_earlier(reference, &revision), loss))
    }

    /// Asks the hub for everything but the weights.
    pub async fn fetch_download_plan(
        &self,
        hub: &ModelHubArgs,
        pull_options: ModelPullOptions,
        globals: &GlobalArgs,
    ) -> anyhow::Result<DownloadPlan> {
        let model = &self.reference;
        let name = model.cluster_name();
        let carry = format!(
            "on an air-gapped network, run `izar models pull {model} --to DIR` elsewhere, and here `izar models import DIR --name {name}`"
        );
        if is_offline() {
            return Err(anyhow!(HubUnavailable(format!(
                "{model} is not in the cluster, and HF_HUB_OFFLINE forbids pulling it; unset that, or {carry}"
            ))));
        }
        let fetched = hub.fetch_download_plan(model, pull_options, globals.ca.as_deref());
        fetched.await.map_err(|error| {
            let text = format!("the model is not in the cluster, and cannot be pulled: {error:#}");
            let hint = match self.namesake {
                Some(_) => format!("; to use the cluster's {0}, deploy {0}", model.name()),
                None => did_you_mean(&name, self.registered.iter().map(String::as_str)),
            };
            if izar_hub::is_unreachable(&error) {
                anyhow!(HubUnavailable(format!("{text}; {carry}{hint}")))
            } else {
                anyhow!("{text}{hint}")
            }
        })
    }
}

/// Whether the switch of Hugging Face's clients forbids using a hub. `izar models pull` is an explicit order, and
/// ignores it.
fn is_offline() -> bool {
    let value = env_var("HF_HUB_OFFLINE").unwrap_or_default();
    matches!(value.to_lowercase().as_str(), "1" | "true" | "yes" | "on")
}
