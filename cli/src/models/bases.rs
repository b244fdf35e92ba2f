//! Names the knowledge bases that need an embedding model.

use izar_admin_types::knowledge::{Base, Bases};
use izar_client::admin::Admin;

/// How many bases a message names.
const NAMED: usize = 20;

/// Warns of the bases that have lost their model. The removal stands, because deploying it again mends that.
pub async fn warn(admin: &Admin, has_lost_it: impl Fn(&Base) -> bool) {
    // An older controller lacks the route.
    let Ok(Bases { bases, .. }) = admin.get("/v1/knowledge").await else {
        return;
    };
    let lost = |base: &&Base| base.deployed.is_none() && base.documents > 0 && has_lost_it(base);
    if let Some(names) = names(bases.iter().filter(lost)) {
        eprintln!(
            "warning: these knowledge bases need it: {names}. Deploy the same weights under that name, or move them \
             with: izar knowledge reindex ID --model MODEL"
        );
    }
}

/// `None` if there are none.
pub fn names<'a>(bases: impl Iterator<Item = &'a Base>) -> Option<String> {
    let name = |base: &Base| {
        format!(
            "{} (project {}, model {})",
            base.id, base.project, base.model
        )
    };
    let mut names: Vec<_> = bases.map(name).collect();
    if names.len() > NAMED {
        let rest = names.split_off(NAMED);
        names.push(format!("and {} more", rest.len()));
    }
    (!names.is_empty()).then(|| names.join(", "))
}
