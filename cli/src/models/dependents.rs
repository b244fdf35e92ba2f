//! Names the knowledge bases and adapters that need a model, before a command takes it away.

use izar_admin_types::knowledge::{KnowledgeBaseList, KnowledgeBaseView};
use izar_client::admin::AdminClient;
use izar_common::id::Hash;

use crate::GlobalArgs;
use crate::consent::{ConsentArgs, Loss};
use crate::names::ResourceKind;

/// How many knowledge bases a finding of the doctor names.
const MAX_LISTED_KNOWLEDGE_BASES: usize = 20;

/// Everything that projects have stored and that needs a model.
pub struct ModelDependents(KnowledgeBaseList);

impl ModelDependents {
    pub async fn read(admin: &AdminClient) -> anyhow::Result<Self> {
        Ok(Self(admin.get("/v1/knowledge").await?))
    }

    pub fn is_empty(&self) -> bool {
        self.0.bases.is_empty() && self.0.adapters.is_empty() && self.0.unreadable.is_empty()
    }

    pub fn of_revision(&self, revision: Hash) -> Vec<String> {
        self.bases(|base| base.revision == revision)
    }

    /// Asks for consent to `effect`, if anything needs the deployment or alias `name`.
    pub async fn require_consent(
        &self,
        name: &str,
        effect: String,
        consent: ConsentArgs,
        globals: &GlobalArgs,
    ) -> anyhow::Result<()> {
        let admin = globals.admin();
        let deployments = ResourceKind::DEPLOYMENT.read(&admin).await?;
        let mut names = vec![name];
        if let Some(deployment) = deployments.find(name) {
            let aliases = deployment["aliases"].as_array().into_iter().flatten();
            names.extend(aliases.filter_map(|alias| alias.as_str()));
        }

        let mut dependents = self.bases(|base| {
            let mut models = base.vision_model.iter().chain([&base.model]);
            models.any(|model| names.contains(&model.as_str()))
        });
        let adapters = self.0.adapters.iter();
        dependents.extend(
            adapters
                .filter(|adapter| adapter.model.as_str() == name)
                .map(|adapter| format!("adapter {} (project {})", adapter.id, adapter.project)),
        );
        if dependents.is_empty() {
            return Ok(());
        }
        let loss = Loss::new(effect).with_dependents(dependents);
        consent.require(loss, globals.json).await
    }

    fn bases(&self, depends: impl Fn(&KnowledgeBaseView) -> bool) -> Vec<String> {
        let bases = self.0.bases.iter().filter(|base| depends(base));
        let unreadable = self.0.unreadable.iter().map(|project| {
            format!("perhaps the knowledge bases of project {project}, which cannot be read now")
        });
        bases
            .map(|base| format!("knowledge base {}", describe(base)))
            .chain(unreadable)
            .collect()
    }
}

/// Asks for consent before an alias is removed or leads elsewhere, if it exists and anything needs it.
pub async fn require_consent_for_alias(
    alias: &str,
    verb: &str,
    consent: ConsentArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let admin = globals.admin();
    let routes = ResourceKind::ROUTE.read(&admin).await?;
    if routes.find(alias).is_none_or(|row| row["is_alias"] != true) {
        return Ok(());
    }
    ModelDependents::read(&admin)
        .await?
        .require_consent(alias, format!("{verb} alias {alias}"), consent, globals)
        .await
}

/// Formats a list of knowledge bases, or returns `None` if there are none.
pub fn format_names<'a>(bases: impl Iterator<Item = &'a KnowledgeBaseView>) -> Option<String> {
    let mut names: Vec<_> = bases.map(describe).collect();
    if names.len() > MAX_LISTED_KNOWLEDGE_BASES {
        let rest = names.split_off(MAX_LISTED_KNOWLEDGE_BASES);
        names.push(format!("and {} more", rest.len()));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

fn describe(base: &KnowledgeBaseView) -> String {
    format!(
        "{} (project {}, model {})",
        base.id, base.project, base.model
    )
}
