//! `GET /v1/knowledge`: what each knowledge base and adapter needs. The names of the bases are left out, because they are their
//! projects' data.

use izar_common::id::{DeploymentId, Hash, ProjectId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeBaseList {
    pub bases: Vec<KnowledgeBaseView>,
    /// The projects with a base whose settings cannot be read now, such as while their KMS is down.
    pub unreadable: Vec<ProjectId>,
    #[serde(default)]
    pub adapters: Vec<AdapterModelView>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdapterModelView {
    pub project: ProjectId,
    /// The end of its name.
    pub id: String,
    /// The deployment that it was made for.
    pub model: DeploymentId,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KnowledgeBaseView {
    pub project: ProjectId,
    pub id: String,
    /// How many documents can be searched.
    pub documents: u64,
    /// The deployment that makes its vectors, and the revision that it had.
    pub model: DeploymentId,
    pub revision: Hash,
    /// The revision that this deployment has now, if it exists.
    pub deployed: Option<Hash>,
    /// Whether that makes its vectors; `None` until this controller has compared another revision in a search.
    pub is_served: Option<bool>,
    /// Whether it has documents from earlier readers or from an earlier model.
    pub needs_reindex: bool,
    /// The deployment that reads its scans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vision_model: Option<DeploymentId>,
}
