//! Lists the knowledge bases with the models that they need.

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::knowledge::{KnowledgeBaseList, KnowledgeBaseView};
use izar_inference::models::find_deployment;
use izar_services::knowledge::{self, KnowledgeBase, KnowledgeService};
use izar_state::ReplicatedConfig;
use izar_state::items::ProjectItem;

use super::ControlApiState;
use super::error::Error;

/// `GET /v1/knowledge`.
pub async fn list(Extract(control): ControlApiState) -> Result<Json<KnowledgeBaseList>, Error> {
    let config = control.current_config().await?;
    let knowledge = &control.deps.knowledge;
    let mut bases = Vec::new();
    let mut unreadable = Vec::new();
    for item in knowledge::all_knowledge_bases(knowledge) {
        let project = item.project.clone();
        if unreadable.contains(&project) {
            continue;
        }
        match describe(knowledge, &config, item).await {
            Ok(base) => bases.push(base),
            Err(izar_inference::error::Error::UnknownItem { .. }) => {}
            Err(_) => unreadable.push(project),
        }
    }
    Ok(Json(KnowledgeBaseList { bases, unreadable }))
}

async fn describe(
    knowledge: &KnowledgeService,
    config: &ReplicatedConfig,
    item: ProjectItem,
) -> Result<KnowledgeBaseView, izar_inference::error::Error> {
    let base = KnowledgeBase::load(knowledge, item).await?;
    let deployed =
        find_deployment(config, base.settings.model.as_str()).map(|revision| revision.revision);
    Ok(KnowledgeBaseView {
        needs_reindex: base.needs_reindex(knowledge).await?,
        documents: knowledge::totals(knowledge, &base.item).searchable,
        is_served: deployed.map_or(Some(false), |revision| {
            base.is_served_by(knowledge, revision)
        }),
        deployed,
        id: format!("vs_{}", base.item.id),
        project: base.item.project,
        model: base.settings.model,
        revision: base.settings.revision,
    })
}
