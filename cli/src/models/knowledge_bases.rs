//! Names the knowledge bases that need an embedding model.

use izar_admin_types::knowledge::{KnowledgeBaseList, KnowledgeBaseView};
use izar_client::admin::AdminClient;

/// How many knowledge bases a message names.
const MAX_LISTED_KNOWLEDGE_BASES: usize = 20;

/// Warns of the knowledge bases that have lost their embedding model. The removal is not undone, because deploying the
/// model again repairs them.
pub async fn warn_if_model_removed(
    admin: &AdminClient,
    used_removed_model: impl Fn(&KnowledgeBaseView) -> bool,
) {
    let Ok(KnowledgeBaseList { bases, .. }) = admin.get("/v1/knowledge").await else {
        return;
    };
    let lost = |base: &&KnowledgeBaseView| {
        base.deployed.is_none() && base.documents > 0 && used_removed_model(base)
    };
    if let Some(names) = format_names(bases.iter().filter(lost)) {
        eprintln!(
            "warning: these knowledge bases need it: {names}. Deploy the same weights under that name, or move them \
             with: izar knowledge reindex ID --model MODEL"
        );
    }
}

/// Formats a list of knowledge bases, or returns `None` if there are none.
pub fn format_names<'a>(bases: impl Iterator<Item = &'a KnowledgeBaseView>) -> Option<String> {
    let name = |base: &KnowledgeBaseView| {
        format!(
            "{} (project {}, model {})",
            base.id, base.project, base.model
        )
    };
    let mut names: Vec<_> = bases.map(name).collect();
    if names.len() > MAX_LISTED_KNOWLEDGE_BASES {
        let rest = names.split_off(MAX_LISTED_KNOWLEDGE_BASES);
        names.push(format!("and {} more", rest.len()));
    }
    (!names.is_empty()).then(|| names.join(", "))
}
