//! Checks that each knowledge base has its embedding model, and names those that would gain from `reindex`.

use izar_admin_types::knowledge::{Base, Bases};
use izar_client::admin::Admin;

use super::Finding;
use crate::models::bases::names;

const CHECK: &str = "knowledge";
const MOVE: &str = "deploy the earlier weights under that name, or with a key of the project run: izar knowledge reindex ID --model MODEL";

pub async fn examine(admin: &Admin) -> Vec<Finding> {
    // An older controller lacks the route, and a lost quorum has its own finding.
    let Ok(Bases { bases, unreadable }) = admin.get("/v1/knowledge").await else {
        return Vec::new();
    };
    let those = |test: fn(&Base) -> bool| names(bases.iter().filter(|base| test(base)));
    let mut findings = Vec::new();
    if let Some(names) = those(|base| base.deployed.is_none() && base.documents > 0) {
        let found =
            format!("the embedding model is not deployed, so these cannot be searched: {names}");
        findings.push(Finding::failure(CHECK, found, MOVE));
    }
    if let Some(names) = those(|base| base.is_served == Some(false) && base.deployed.is_some()) {
        let found = format!(
            "the embedding model has other weights now, so these cannot be searched: {names}"
        );
        findings.push(Finding::failure(CHECK, found, MOVE));
    }
    if let Some(names) = those(|base| base.is_served.is_none()) {
        let found = format!(
            "the embedding model has another revision, so these can be searched only if its weights are the same: {names}"
        );
        let fix = "to find out, and to move them if not, run with a key of the project: izar knowledge reindex ID --model MODEL";
        findings.push(Finding::warning(CHECK, found, fix));
    }
    if let Some(names) = those(|base| base.needs_reindex) {
        let found =
            format!("these have documents from earlier readers or from an earlier model: {names}");
        let fix = "with a key of the project, run: izar knowledge reindex ID";
        findings.push(Finding::warning(CHECK, found, fix));
    }
    for project in unreadable {
        let found = format!("the knowledge bases of project {project} cannot be read");
        findings.push(Finding::warning(
            CHECK,
            found,
            "check its tenant's KMS key and storage",
        ));
    }
    if findings.is_empty() && !bases.is_empty() {
        findings.push(Finding::ok(
            CHECK,
            "every knowledge base has its embedding model",
        ));
    }
    findings
}
