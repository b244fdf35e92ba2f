//! The deployment under test: how it computes, and which of its replicas the key may choose.
//!
//! The admin API is optional. Without it, the parts that need these facts say so.

use std::fmt;

use anyhow::{Context, ensure};
use izar_admin_types::{DeploymentView, Deployments, Models, ReplicaState};
use izar_common::id::{Hash, NumericsId};
use izar_common::wire::agent::{Device, Quant};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::{Api, Refused};
use crate::models::trial::{Listing, Model, Unavailable};
use crate::{Common, show};

pub struct Subject<'a> {
    api: &'a Api,
    pub setup: Setup,
    pub context: usize,
    pub view: Option<DeploymentView>,
    /// The ready replicas; empty unless the key may choose among them.
    replicas: Vec<String>,
}

/// What decides how far two deployments of a model may differ. `None` means unknown.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Setup {
    pub name: String,
    pub computed_by: Option<String>,
    pub revision: Option<Hash>,
    /// What the engine does to the weights in the files.
    pub rounding: Option<Rounding>,
    pub stored_in_4_bits: Option<bool>,
    /// The size of the files.
    pub bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rounding {
    /// f32 or f16 on a CPU.
    Negligible,
    /// Also bf16, as cards and external engines use it.
    EightBits,
    FourBits,
}

impl<'a> Subject<'a> {
    pub async fn find(api: &'a Api, name: &str, common: &Common) -> anyhow::Result<Self> {
        let model = Model::new(api, name);
        let listing = model.look_up().await?;
        let is_route = || {
            format!(
                "{name} is a route; check each of its deployments, or use `izar models compare`"
            )
        };
        ensure!(listing.owned_by != "hosted", is_route());

        // It wakes a deployment that sleeps. If it fails, so will the parts, which say why.
        let first = json!({ "prompt": "The", "max_tokens": 1 });
        let _ = model.complete(first.clone()).await;
        let mut subject = Self {
            api,
            setup: Setup {
                name: name.to_owned(),
                ..Setup::default()
            },
            context: listing.max_model_len,
            view: None,
            replicas: Vec::new(),
        };
        let Ok((models, deployments)) = inventory(api, &listing, common).await else {
            return Ok(subject);
        };

        let served = listing.parent.as_deref().unwrap_or(name);
        let is_served = |view: &DeploymentView| {
            view.aliases
                .iter()
                .chain([&view.name])
                .any(|name| name.as_str() == served)
        };
        let view = deployments
            .deployments
            .into_iter()
            .find(is_served)
            .with_context(is_route)?;
        let ready = view
            .workers
            .iter()
            .filter(|one| one.state == ReplicaState::Ready && !one.retiring);
        ensure!(
            view.failed_change.is_none() && !ready.clone().any(|one| one.outdated),
            "{name} does not run with its current settings yet; see `izar models list`"
        );
        subject.replicas = ready.map(|one| one.worker.to_string()).collect();
        subject.setup = Setup::of(name, &view, &models);
        subject.view = Some(view);

        // A controller that honours the header refuses this name as unknown. An older one ignores it.
        let nowhere = Model {
            replica: Some("-"),
            ..model
        };
        let refusal = nowhere
            .complete(first)
            .await
            .err()
            .and_then(|error| error.downcast::<Refused>().ok());
        match refusal.filter(|refused| refused.field == "X-Izar-Replica") {
            Some(refused) => ensure!(!refused.to_string().contains("route"), is_route()),
            None => subject.replicas.clear(),
        }
        Ok(subject)
    }

    /// The model on its first replica, so that all measurements belong together.
    pub fn model(&self) -> Model<'_> {
        self.replicas()[0]
    }

    /// The model on each replica, or once on any if the key may not choose.
    pub fn replicas(&self) -> Vec<Model<'_>> {
        let any = Model::new(self.api, &self.setup.name);
        if self.replicas.is_empty() {
            return vec![any];
        }
        self.replicas
            .iter()
            .map(|name| Model {
                replica: Some(name),
                ..any
            })
            .collect()
    }

    /// Fails if a part cannot run in this deployment's context.
    pub fn require_context(&self, tokens: usize) -> anyhow::Result<()> {
        ensure!(
            self.context >= tokens,
            Unavailable(format!("it needs a context of {tokens} tokens"))
        );
        Ok(())
    }
}

/// Whether an answer's `system_fingerprint` promises the same bits every time.
pub fn is_exact(fingerprint: &str) -> bool {
    !fingerprint.is_empty() && fingerprint != format!("fp_{}", NumericsId::SEVERAL)
}

/// Asks as the administrator, or else with the API key.
async fn inventory(
    api: &Api,
    listing: &Listing,
    common: &Common,
) -> anyhow::Result<(Models, Deployments)> {
    let admin = common.admin();
    // The socket on this machine may belong to another cluster than the endpoint.
    if let Ok(models) = admin.get::<Models>("/v1/models").await
        && models
            .models
            .iter()
            .any(|model| model.registered_ms / 1000 == listing.created)
    {
        return Ok((models, admin.get("/v1/deployments").await?));
    }
    let models = api.get("/admin/v1/models").await?;
    let deployments = api.get("/admin/v1/deployments").await?;
    Ok((
        serde_json::from_value(models)?,
        serde_json::from_value(deployments)?,
    ))
}

impl Setup {
    fn of(name: &str, view: &DeploymentView, models: &Models) -> Self {
        let is_converted = view.stored_in_4_bits != Some(true);
        let rounding = match (&view.engine, view.quant) {
            (Some(engine), _) if is_converted && engine.options.contains_key("quantization") => {
                None
            }
            (None, Quant::Int4 | Quant::Int4Experts) if is_converted => Some(Rounding::FourBits),
            // Cards may round such files again.
            (None, Quant::Int4 | Quant::Int4Experts) if view.device != Device::Cpu => None,
            (None, Quant::F32 | Quant::F16) if view.device == Device::Cpu => {
                Some(Rounding::Negligible)
            }
            _ => Some(Rounding::EightBits),
        };
        let files = models
            .models
            .iter()
            .find(|model| model.revision == view.revision);
        Self {
            name: name.to_owned(),
            computed_by: Some(view.computed_by()),
            revision: Some(view.revision),
            rounding,
            stored_in_4_bits: view.stored_in_4_bits,
            bytes: files.map(|model| model.bytes),
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if let (Some(how), Some(revision)) = (&self.computed_by, &self.revision) {
            write!(f, ": {how}, revision {}", show::short(revision))?;
        }
        Ok(())
    }
}
