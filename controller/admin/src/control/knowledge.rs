//! Lists the knowledge bases with the models that they need.

use axum::Json;
use axum::extract::State as Extract;
use izar_admin_types::knowledge::{self as view, Bases};
use izar_inference::models::look_up;
use izar_services::knowledge::{self, Base, Knowledge};
use izar_state::Config;
use izar_state::items::Item;

use super::Shared;
use super::error::Error;

/// `GET /v1/knowledge`.
pub async fn list(Extract(control): Shared) -> Result<Json<Bases>, Error> {
    let (config, knowledge) = (control.current().await?, &control.parts.knowledge);
    let (mut bases, mut unreadable) = (Vec::new(), Vec::new());
    for item in knowledge::all_bases(knowledge) {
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
    Ok(Json(Bases { bases, unreadable }))
}

async fn describe(
    knowledge: &Knowledge,
    config: &Config,
    item: Item,
) -> Result<view::Base, izar_inference::error::Error> {
    let base = Base::load(knowledge, item).await?;
    let deployed = look_up(config, base.label.model.as_str()).map(|it| it.revision);
    Ok(view::Base {
        needs_reindex: base.needs_reindex(knowledge).await?,
        documents: knowledge::totals(knowledge, &base.item).searchable,
        is_served: deployed.map_or(Some(false), |it| base.is_served_by(knowledge, it)),
        deployed,
        id: format!("vs_{}", base.item.id),
        project: base.item.project,
        model: base.label.model,
        revision: base.label.revision,
    })
}
