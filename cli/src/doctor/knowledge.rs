//! Checks that each knowledge base has its embedding model, and names those that would gain from `reindex`.

use izar_admin_types::knowledge::{KnowledgeBaseList, KnowledgeBaseView};
use izar_client::admin::AdminClient;

use super::DoctorFinding;
use crate::models::dependents::format_names;

const CHECK_NAME: &str = "knowledge";
const KNOWLEDGE_MODEL_MISSING_FIX_HINT: &str = "deploy the earlier weights under that name, or with a key of the project run: izar knowledge reindex ID --model MODEL";

pub async fn run_checks(admin: &AdminClient) -> Vec<DoctorFinding> {
    // A lost quorum has its own finding.
    let Ok(KnowledgeBaseList {
        bases, unreadable, ..
    }) = admin.get("/v1/knowledge").await
    else {
        return Vec::new();
    };
    let names_matching = |predicate: fn(&KnowledgeBaseView) -> bool| {
        format_names(bases.iter().filter(|base| predicate(base)))
    };
    let mut findings = Vec::new();
    if let Some(names) = names_matching(|base| base.deployed.is_none() && base.documents > 0) {
        let found =
            format!("the embedding model is not deployed, so these cannot be searched: {names}");
        findings.push(DoctorFinding::failure(
            CHECK_NAME,
            found,
            KNOWLEDGE_MODEL_MISSING_FIX_HINT,
        ));
    }
    if let Some(names) =
        names_matching(|base| base.is_served == Some(false) && base.deployed.is_some())
    {
        let found = format!(
            "the embedding model has other weights now, so these cannot be searched: {names}"
        );
        findings.push(DoctorFinding::failure(
            CHECK_NAME,
            found,
            KNOWLEDGE_MODEL_MISSING_FIX_HINT,
        ));
    }
    if let Some(names) = names_matching(|base| base.is_served.is_none()) {
        let found = format!(
            "the embedding model has another revision, so these can be searched only if its weights are the same: {names}"
        );
        let fix = "to find out, and to move them if not, run with a key of the project: izar knowledge reindex ID --model MODEL";
        findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
    }
    if let Some(names) = names_matching(|base| base.needs_reindex) {
        let found =
            format!("these have documents from earlier readers or from an earlier model: {names}");
        let fix = "with a key of the project, run: izar knowledge reindex ID";
        findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
    }
    for project in unreadable {
        let found = format!("the knowledge bases of project {project} cannot be read");
        findings.push(DoctorFinding::warning(
            CHECK_NAME,
            found,
            "check its tenant's KMS key and storage",
        ));
    }
    if findings.is_empty() && !bases.is_empty() {
        findings.push(DoctorFinding::ok(
            CHECK_NAME,
            "every knowledge base has its embedding model",
        ));
    }
    findings
}
