//! The models that `izar dev` serves beside the first one: all-MiniLM-L6-v2 for embeddings,
//! ms-marco-MiniLM-L6-v2 for rankings, and on request Whisper base and SmolVLM-256M. All are
//! licensed under Apache-2.0.
//!
//! They are fetched and deployed once chats are answered, and nothing depends on them. So a failure
//! is one line of text.

use anyhow::{Context, ensure};
use izar_admin_types::{DeploymentView, ModelView};
use izar_client::admin::{AdminClient, MODEL_IMPORT_TIMEOUT};
use serde_json::json;

use super::bring_up::{is_stopped, wait_for_replicas};
use super::hub_model::HubModelSpec;
use super::layout::DevClusterLayout;

/// A model beside the first one.
pub struct ExtraModelDownload {
    name: &'static str,
    purpose: &'static str,
    repository: &'static str,
    /// The SHA-256 of its weights.
    weights_sha256: &'static str,
}

pub const ENCODER_MODELS: [ExtraModelDownload; 2] = [
    ExtraModelDownload {
        name: "all-minilm-l6-v2",
        purpose: "embeddings",
        repository: "sentence-transformers/all-MiniLM-L6-v2",
        weights_sha256: "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
    },
    ExtraModelDownload {
        name: "ms-marco-reranker",
        purpose: "rankings",
        repository: "cross-encoder/ms-marco-MiniLM-L6-v2",
        weights_sha256: "821d1aa69520101d6e0737f78a042ae25b19e5cb9160701909d10434f4aeb0ae",
    },
];

pub const SPEECH_MODELS: [ExtraModelDownload; 1] = [ExtraModelDownload {
    name: "whisper-base",
    purpose: "transcriptions",
    repository: "openai/whisper-base",
    weights_sha256: "07cadb9f25677c8d50df603e66a98fbd842cce45047139baeb16e6219a1e807b",
}];

pub const VISION_MODELS: [ExtraModelDownload; 1] = [ExtraModelDownload {
    name: "smolvlm-256m",
    purpose: "images",
    repository: "HuggingFaceTB/SmolVLM-256M-Instruct",
    weights_sha256: "74dea5904032e5ae99a2e0eef5179e6ac0f1dedc3ab0c7c2a5d4d387c843203e",
}];

/// Serves the models, and prints one line for each when it is ready or cannot be served.
pub async fn serve(layout: &DevClusterLayout, models: &[ExtraModelDownload], json: bool) {
    for extra @ ExtraModelDownload { name, purpose, .. } in models {
        match deploy(layout, extra).await {
            Ok(()) if json => eprintln!("{name} is ready, for {purpose}."),
            Ok(()) => println!("{name} is ready, for {purpose}."),
            Err(error) => eprintln!("izar dev: there is no model for {purpose}: {error:#}"),
        }
    }
}

async fn deploy(layout: &DevClusterLayout, extra: &ExtraModelDownload) -> anyhow::Result<()> {
    let name = extra.name;
    let hub_model = HubModelSpec::pinned(extra.repository, extra.weights_sha256);
    hub_model
        .fetch(false, |_| ())
        .await
        .with_context(|| format!("download {name}"))?;
    let first_controller = layout
        .controllers
        .first()
        .context("the cluster has no controller")?;
    let admin = AdminClient::new(first_controller.admin_socket.clone());
    ensure!(
        !is_stopped(&admin, name).await?,
        "{name} stays stopped; to start it, run: izar models scale {name} 1"
    );
    let request = json!({ "name": name, "path": hub_model.path()? });
    let model: ModelView = admin
        .post_with_timeout("/v1/models", &request, MODEL_IMPORT_TIMEOUT)
        .await
        .with_context(|| format!("import {name}"))?;
    let request = json!({ "name": name, "model": model.revision, "replicas": 1 });
    let deployment: DeploymentView = admin
        .post("/v1/deployments", &request)
        .await
        .with_context(|| format!("deploy {name}"))?;
    wait_for_replicas(&admin, &deployment, |_| ()).await
}
