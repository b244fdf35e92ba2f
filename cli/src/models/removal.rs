//! `izar models undeploy` and `remove`.

use izar_admin_types::{ModelList, ModelView};
use izar_client::admin::percent_encode;
use serde_json::Value;

use super::dependents::ModelDependents;
use crate::consent::{self, ConsentArgs, Loss};
use crate::{GlobalArgs, show};

pub async fn undeploy(
    name: &str,
    consent: ConsentArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let admin = globals.admin();
    ModelDependents::read(&admin)
        .await?
        .require_consent(name, format!("removes deployment {name}"), consent, globals)
        .await?;
    let path = format!("/v1/deployments/{}", percent_encode(name));
    let removed: Value = admin.delete(&path).await?;
    show::print(globals.json, &removed, |_| format!("{name} is removed\n"))
}

pub async fn remove(name: &str, consent: ConsentArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let ModelList { mut models, .. } = admin.get("/v1/models").await?;
    if models.iter().any(|model| model.name == name) {
        models.retain(|model| model.name == name);
    } else {
        let digits = name.to_ascii_lowercase();
        models.retain(|model| model.revision.to_string().starts_with(&digits));
    }
    let candidates: Vec<_> = models.iter().map(describe).collect();
    consent::require_one_meaning(name, &candidates, "name one of these revisions")?;

    // The controller refuses an unknown name.
    if let Some(model) = models.first() {
        let effect = format!(
            "deletes the files of {} on every controller and agent",
            describe(model)
        );
        let dependents = ModelDependents::read(&admin).await?;
        let loss = Loss::new(effect).with_dependents(dependents.of_revision(model.revision));
        consent.require(loss, globals.json).await?;
    }
    let path = format!("/v1/models/{}", percent_encode(name));
    let removed: ModelView = admin.delete(&path).await?;
    show::print(globals.json, &removed, |model| {
        format!(
            "{} is removed, and so are its files on every controller and agent ({})\n",
            describe(model),
            show::bytes(model.bytes)
        )
    })
}

fn describe(model: &ModelView) -> String {
    let revision = show::short_hash(&model.revision);
    format!("{} (revision {revision})", model.name)
}
