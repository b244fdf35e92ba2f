//! The pull of `izar models deploy`: checks what can be known before the weights are downloaded, and then either
//! reports that, for `--dry-run`, or pulls the model.

use anyhow::{Context, bail, ensure};
use izar_admin_types::DeploymentList;
use izar_common::id::{DeploymentId, NodeId};
use izar_common::wire::agent::ComputeDevice;
use izar_hub::{DownloadPlan, HubModelRef, ModelPullOptions, checksums};
use serde_json::json;

use super::import::format_registered;
use super::plan::fit::{FitEstimate, FitSettings};
use super::plan::hardware::HardwareListing;
use super::pull::{self, PullRegistration};
use super::source::MissingModel;
use crate::hub::ModelHubArgs;
use crate::names::ResourceKind;
use crate::{GlobalArgs, show};

/// The options of `izar models deploy` that matter before the download.
pub struct DeployRequest<'a> {
    pub name: Option<&'a str>,
    pub engine: Option<&'a str>,
    pub device: Option<ComputeDevice>,
    pub is_at_all_sites: bool,
    pub fit: FitSettings,
}

/// A pull whose weights have not been downloaded yet.
pub struct PlannedPull {
    model: HubModelRef,
    download: DownloadPlan,
    external_engine: Option<NodeId>,
    deployment: DeploymentId,
    is_new: bool,
    /// `None` if it cannot be known.
    estimate: Option<FitEstimate>,
}

impl PlannedPull {
    pub async fn fetch(
        missing: &MissingModel,
        hub: &ModelHubArgs,
        mut request: DeployRequest<'_>,
        globals: &GlobalArgs,
    ) -> anyhow::Result<Self> {
        let admin = globals.admin();
        let model = missing.reference.clone();
        let deployment = DeploymentId::new(request.name.unwrap_or(&model.cluster_name()));
        let deployment = deployment.context("--name")?;
        let routes = ResourceKind::ROUTE.list(&admin).await;
        ensure!(
            routes.find(deployment.as_str()).is_none(),
            "{deployment} is a route or an alias; give the deployment another --name"
        );

        // An existing deployment keeps the settings that are not given.
        let list: DeploymentList = admin.get("/v1/deployments").await?;
        let old = list.deployments.iter().find(|old| old.name == deployment);
        let old_engine = old.and_then(|old| old.engine.as_ref());
        let external_engine = match (request.engine, old_engine) {
            (Some("izar"), _) | (None, None) => None,
            (Some(name), _) => Some(NodeId::new(name).context("--engine")?),
            (None, Some(engine)) => Some(NodeId::new(engine.name.as_str())?),
        };
        let device = request.device.or(old.map(|old| old.device));
        let kept = old.filter(|old| old.engine.is_none() && Some(old.device) == device);
        request.fit.quant = request.fit.quant.or(kept.map(|old| old.quant));

        let pull_options = ModelPullOptions {
            pre_tokenizer: None,
            is_external: external_engine.is_some(),
        };
        let download = missing
            .fetch_download_plan(hub, pull_options, globals)
            .await?;
        let hardware = HardwareListing::fetch(&admin).await?;
        let servers = hardware.usable_servers;
        // Nothing is known here about the other site's servers, or about memory behind Vulkan.
        let is_known =
            !servers.is_empty() && request.is_at_all_sites && device != Some(ComputeDevice::Wgpu);
        let footprint = download.footprint();
        let mut estimate = footprint
            .filter(|_| is_known && external_engine.is_none())
            .map(|footprint| FitEstimate::new(footprint, servers, device, request.fit))
            .transpose()?;
        if let Some(obstacle) = estimate.as_mut().and_then(|one| one.obstacle.as_mut()) {
            for cause in &hardware.unusable_gpus {
                obstacle.push_str("; ");
                obstacle.push_str(cause);
            }
        }
        Ok(Self {
            is_new: old.is_none(),
            model,
            download,
            external_engine,
            deployment,
            estimate,
        })
    }

    /// Prints what would happen. Fails if the deployment would not fit.
    pub fn print(&self, globals: &GlobalArgs) -> anyhow::Result<()> {
        let Self {
            model, deployment, ..
        } = self;
        let bytes = checksums::total_bytes(self.download.files());
        let estimate = self.estimate.as_ref();
        let plan = json!({
            "name": deployment,
            "model": model.cluster_name(),
            "created": self.is_new,
            "fits": estimate.map(|estimate| estimate.obstacle.is_none()),
            "blocked": self.obstacle().unwrap_or_default(),
            "pull": { "model": model.to_string(), "hub_revision": self.download.revision(), "bytes": bytes },
            "plan": estimate,
        });
        show::print(globals.json, &plan, |_| {
            let change = if self.is_new { "be created" } else { "change" };
            let tables = estimate.map(FitEstimate::to_text).unwrap_or_default();
            let verdict = match (estimate, self.obstacle()) {
                (None, _) => "whether it fits cannot be told before the pull".to_owned(),
                (_, Some(why)) => format!("it does not fit: {why}"),
                (_, None) => "it fits on an otherwise empty server".to_owned(),
            };
            format!(
                "{model} would be pulled ({})\n{deployment} would {change}\n{tables}{verdict}\nNothing was changed.\n",
                show::bytes(bytes)
            )
        })?;
        ensure!(self.obstacle().is_none(), "{deployment} does not fit");
        Ok(())
    }

    /// Pulls the model, and returns its name in the cluster. Without `force`, it must fit.
    pub async fn run(self, force: bool, globals: &GlobalArgs) -> anyhow::Result<String> {
        let model = &self.model;
        if let Some(why) = self.obstacle().filter(|_| !force) {
            bail!(
                "{model} does not fit: {why}; `izar models plan {model}` shows what it needs, and --force downloads it anyway"
            );
        }
        let name = model.cluster_name();
        let registration = PullRegistration {
            name: &name,
            engine: self.external_engine.as_ref(),
            pre_tokenizer: None,
            encrypt: false,
        };
        let pulled = pull::into_cluster(model, self.download, registration, globals).await?;
        if !globals.json {
            show::write(&format_registered(&pulled))?;
        }
        Ok(name)
    }

    fn obstacle(&self) -> Option<&str> {
        self.estimate.as_ref()?.obstacle.as_deref()
    }
}
