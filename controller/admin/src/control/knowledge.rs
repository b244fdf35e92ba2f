//! Lists the knowledge bases and adapters with the models that they need.

use axum::Json;
use axum::extract::State;
use izar_admin_types::knowledge::{AdapterModelView, KnowledgeBaseList, KnowledgeBaseView};
use izar_inference::models::find_deployment;
use izar_services::knowledge::{self, KnowledgeBase, KnowledgeService};
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};
use izar_state::{ReplicatedConfig, ReplicatedState};

use super::ControlApiState;
use super::error::Error;

/// `GET /v1/knowledge`.
pub async fn list(State(control): ControlApiState) -> Result<Json<KnowledgeBaseList>, Error> {
    let config = control.linearizable_config().await?;
    let knowledge_service = &control.deps.knowledge_service;
    let mut bases = Vec::new();
    let mut unreadable = Vec::new();
    for item in knowledge::all_knowledge_bases(knowledge_service) {
        let project = item.project.clone();
        if unreadable.contains(&project) {
            continue;
        }
        match describe(knowledge_service, &config, item).await {
            Ok(base) => bases.push(base),
            Err(izar_inference::error::Error::UnknownItem { .. }) => {}
            Err(_) => unreadable.push(project),
        }
    }
    let state = control.deps.raft.state();
    Ok(Json(KnowledgeBaseList {
        bases,
        unreadable,
        adapters: state.read(|state| list_adapters(state, &config)),
    }))
}

fn list_adapters(state: &ReplicatedState, config: &ReplicatedConfig) -> Vec<AdapterModelView> {
    let projects = config.projects.keys();
    projects
        .flat_map(|project| state.items(project, ItemKindDiscriminant::Adapter, ..))
        .filter_map(|item| match &item.kind {
            ItemKind::Adapter { base, .. } => Some(AdapterModelView {
                project: item.project.clone(),
                id: item.id.to_string(),
                model: base.clone(),
            }),
            _ => None,
        })
        .collect()
}

async fn describe(
    knowledge_service: &KnowledgeService,
    config: &ReplicatedConfig,
    item: ProjectItem,
) -> Result<KnowledgeBaseView, izar_inference::error::Error> {
    let base = KnowledgeBase::load(knowledge_service, item).await?;
    let deployed =
        find_deployment(config, base.settings.model.as_str()).map(|deployment| deployment.revision);
    Ok(KnowledgeBaseView {
        needs_reindex: base.needs_reindex(knowledge_service).await?,
        documents: knowledge::totals(knowledge_service, &base.item).searchable,
        is_served: deployed.map_or(Some(false), |revision| {
            base.is_served_by(knowledge_service, revision)
        }),
        deployed,
        id: format!("vs_{}", base.item.id),
        project: base.item.project,
        model: base.settings.model,
        revision: base.settings.revision,
        vision_model: base.settings.vision_model,
    })
}
