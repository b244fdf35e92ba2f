//! The deployment under test: how it computes, and which of its replicas the key may choose.
//!
//! The admin API is optional. Without it, the parts that need these facts say so.

use std::fmt;

use anyhow::{Context, ensure};
use izar_admin_types::{DeploymentList, DeploymentView, ModelList, ReplicaState};
use izar_common::id::{Hash, NumericsId};
use izar_common::wire::agent::{ComputeDevice, WeightQuantization};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::{ApiErrorResponse, InferenceApiClient};
use crate::models::evaluation::{
    EvaluationUnavailableError, ModelEvaluationClient, ModelListingEntry,
};
use crate::{GlobalArgs, show};

pub struct DeploymentUnderTest<'a> {
    api: &'a InferenceApiClient,
    pub setup: DeploymentNumerics,
    pub max_context: usize,
    pub view: Option<DeploymentView>,
    /// The ready replicas; empty unless the key may choose among them.
    replicas: Vec<String>,
}

/// What decides how far two deployments of a model may differ. `None` means unknown.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DeploymentNumerics {
    pub name: String,
    pub computed_by: Option<String>,
    pub revision: Option<Hash>,
    /// How the engine quantizes the weights in the files.
    pub rounding: Option<QuantizationCoarseness>,
    pub stored_in_4_bits: Option<bool>,
    /// The size of the files.
    pub bytes: Option<u64>,
}

/// How coarsely the weights are quantized, from finest to coarsest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuantizationCoarseness {
    /// f32 or f16 on a CPU.
    Negligible,
    /// Also bf16, as GPUs and external engines use it.
    EightBits,
    FourBits,
}

impl<'a> DeploymentUnderTest<'a> {
    pub async fn find(
        api: &'a InferenceApiClient,
        name: &str,
        globals: &GlobalArgs,
    ) -> anyhow::Result<Self> {
        let model = ModelEvaluationClient::new(api, name);
        let listing = model.fetch_listing().await?;
        let route_error = || {
            format!(
                "{name} is a route; check each of its deployments, or use `izar models compare`"
            )
        };
        ensure!(listing.owned_by != "hosted", route_error());

        // This request wakes a sleeping deployment. If it fails, so will the parts, which say why.
        let probe_request = json!({ "prompt": "The", "max_tokens": 1 });
        let _ = model.complete(probe_request.clone()).await;
        let mut deployment = Self {
            api,
            setup: DeploymentNumerics {
                name: name.to_owned(),
                ..DeploymentNumerics::default()
            },
            max_context: listing.max_model_len,
            view: None,
            replicas: Vec::new(),
        };
        let Ok((models, deployments)) = fetch_inventory(api, &listing, globals).await else {
            return Ok(deployment);
        };

        let served_name = listing.parent.as_deref().unwrap_or(name);
        let has_served_name = |view: &DeploymentView| {
            view.aliases
                .iter()
                .chain([&view.name])
                .any(|name| name.as_str() == served_name)
        };
        let view = deployments
            .deployments
            .into_iter()
            .find(has_served_name)
            .with_context(route_error)?;
        let ready = view
            .workers
            .iter()
            .filter(|replica| replica.state == ReplicaState::Ready && !replica.retiring);
        ensure!(
            view.failed_change.is_none() && !ready.clone().any(|replica| replica.outdated),
            "{name} does not run with its current settings yet; see `izar models list`"
        );
        deployment.replicas = ready.map(|replica| replica.worker.to_string()).collect();
        deployment.setup = DeploymentNumerics::from_view(name, &view, &models);
        deployment.view = Some(view);

        // If the key may choose a replica, this name is refused as unknown.
        let on_unknown_replica = ModelEvaluationClient {
            replica: Some("-"),
            ..model
        };
        let refusal = on_unknown_replica
            .complete(probe_request)
            .await
            .err()
            .and_then(|error| error.downcast::<ApiErrorResponse>().ok());
        match refusal.filter(|refused| refused.param == "X-Izar-Replica") {
            Some(refused) => ensure!(!refused.to_string().contains("route"), route_error()),
            None => deployment.replicas.clear(),
        }
        Ok(deployment)
    }

    /// The model on its first replica, so that all measurements belong together.
    pub fn model(&self) -> ModelEvaluationClient<'_> {
        self.replicas()[0]
    }

    /// The model on each replica, or once on any if the key may not choose.
    pub fn replicas(&self) -> Vec<ModelEvaluationClient<'_>> {
        let on_any_replica = ModelEvaluationClient::new(self.api, &self.setup.name);
        if self.replicas.is_empty() {
            return vec![on_any_replica];
        }
        self.replicas
            .iter()
            .map(|name| ModelEvaluationClient {
                replica: Some(name),
                ..on_any_replica
            })
            .collect()
    }

    /// Fails if the deployment's context window is too small for a part of the check.
    pub fn require_context(&self, tokens: usize) -> anyhow::Result<()> {
        ensure!(
            self.max_context >= tokens,
            EvaluationUnavailableError(format!("it needs a context of {tokens} tokens"))
        );
        Ok(())
    }
}

/// Whether an answer's `system_fingerprint` promises the same bits every time.
pub fn is_deterministic(fingerprint: &str) -> bool {
    !fingerprint.is_empty() && fingerprint != format!("fp_{}", NumericsId::NOT_REPRODUCIBLE)
}

/// Lists the models and deployments, through the admin socket or else with the API key.
async fn fetch_inventory(
    api: &InferenceApiClient,
    listing: &ModelListingEntry,
    globals: &GlobalArgs,
) -> anyhow::Result<(ModelList, DeploymentList)> {
    let admin = globals.admin();
    // The socket on this machine may belong to another cluster than the endpoint.
    if let Ok(models) = admin.get::<ModelList>("/v1/models").await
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

impl DeploymentNumerics {
    fn from_view(name: &str, view: &DeploymentView, models: &ModelList) -> Self {
        let is_quantized_on_load = view.stored_in_4_bits != Some(true);
        let rounding = match (&view.engine, view.quant) {
            (Some(engine), _)
                if is_quantized_on_load && engine.options.contains_key("quantization") =>
            {
                None
            }
            (None, WeightQuantization::Int4 | WeightQuantization::Int4Experts)
                if is_quantized_on_load =>
            {
                Some(QuantizationCoarseness::FourBits)
            }
            // GPUs may quantize such files again.
            (None, WeightQuantization::Int4 | WeightQuantization::Int4Experts)
                if view.device != ComputeDevice::Cpu =>
            {
                None
            }
            (None, WeightQuantization::F32 | WeightQuantization::F16)
                if view.device == ComputeDevice::Cpu =>
            {
                Some(QuantizationCoarseness::Negligible)
            }
            _ => Some(QuantizationCoarseness::EightBits),
        };
        let registered_model = models
            .models
            .iter()
            .find(|model| model.revision == view.revision);
        Self {
            name: name.to_owned(),
            computed_by: Some(view.describe_engine()),
            revision: Some(view.revision),
            rounding,
            stored_in_4_bits: view.stored_in_4_bits,
            bytes: registered_model.map(|model| model.bytes),
        }
    }
}

impl fmt::Display for DeploymentNumerics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if let (Some(engine), Some(revision)) = (&self.computed_by, &self.revision) {
            write!(f, ": {engine}, revision {}", show::short_hash(revision))?;
        }
        Ok(())
    }
}
