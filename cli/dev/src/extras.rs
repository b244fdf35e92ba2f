//! The models that `izar dev` serves beside the first one: all-MiniLM-L6-v2 for embeddings,
//! ms-marco-MiniLM-L6-v2 for rankings, and on request Whisper base and SmolVLM-256M. All are
//! licensed under Apache-2.0.
//!
//! They are fetched and deployed once chats are answered, and nothing depends on them. So a failure
//! is one line of text.

use anyhow::Context;
use izar_admin_types::{DeploymentView, ModelView};
use izar_client::admin::{Admin, IMPORT_TIMEOUT};
use serde_json::json;

use super::bring_up::wait_for_replicas;
use super::layout::Layout;
use super::published::Published;

/// A model beside the first one.
pub struct Extra {
    name: &'static str,
    purpose: &'static str,
    repository: &'static str,
    /// The SHA-256 of its weights.
    weights: &'static str,
}

pub const ENCODERS: [Extra; 2] = [
    Extra {
        name: "all-minilm-l6-v2",
        purpose: "embeddings",
        repository: "sentence-transformers/all-MiniLM-L6-v2",
        weights: "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
    },
    Extra {
        name: "ms-marco-reranker",
        purpose: "rankings",
        repository: "cross-encoder/ms-marco-MiniLM-L6-v2",
        weights: "821d1aa69520101d6e0737f78a042ae25b19e5cb9160701909d10434f4aeb0ae",
    },
];

pub const SPEECH: [Extra; 1] = [Extra {
    name: "whisper-base",
    purpose: "transcriptions",
    repository: "openai/whisper-base",
    weights: "07cadb9f25677c8d50df603e66a98fbd842cce45047139baeb16e6219a1e807b",
}];

pub const VISION: [Extra; 1] = [Extra {
    name: "smolvlm-256m",
    purpose: "images",
    repository: "HuggingFaceTB/SmolVLM-256M-Instruct",
    weights: "74dea5904032e5ae99a2e0eef5179e6ac0f1dedc3ab0c7c2a5d4d387c843203e",
}];

/// Serves the models, and prints one line for each when it is ready or cannot be served.
pub async fn serve(layout: &Layout, models: &[Extra], json: bool) {
    for extra @ Extra { name, purpose, .. } in models {
        match deploy(layout, extra).await {
            Ok(()) if json => eprintln!("{name} is ready, for {purpose}."),
            Ok(()) => println!("{name} is ready, for {purpose}."),
            Err(error) => eprintln!("izar dev: there is no model for {purpose}: {error:#}"),
        }
    }
}

async fn deploy(layout: &Layout, extra: &Extra) -> anyhow::Result<()> {
    let name = extra.name;
    let published = Published::pinned(extra.repository, extra.weights);
    published
        .fetch(false, |_| ())
        .await
        .with_context(|| format!("download {name}"))?;
    let first = layout
        .controllers
        .first()
        .context("the cluster has no controller")?;
    let admin = Admin::new(first.socket.clone());
    let order = json!({ "name": name, "path": published.path()? });
    let model: ModelView = admin
        .post_within("/v1/models", &order, IMPORT_TIMEOUT)
        .await
        .with_context(|| format!("import {name}"))?;
    let order = json!({ "name": name, "model": model.revision, "replicas": 1 });
    let deployment: DeploymentView = admin
        .post("/v1/deployments", &order)
        .await
        .with_context(|| format!("deploy {name}"))?;
    wait_for_replicas(&admin, &deployment, |_| ()).await
}
