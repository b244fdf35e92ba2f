//! Finds changes of controllers that were left unfinished.

use izar_admin_types::controllers::{ControllerList, Stage};
use izar_client::admin::Admin;

use super::Finding;

const CHECK: &str = "members";

pub async fn examine(admin: &Admin) -> Vec<Finding> {
    match admin.get_if_known("/v1/controllers").await {
        Ok(list) => list.as_ref().map(judge).unwrap_or_default(),
        Err(error) => {
            let fix = "try again: izar controllers list";
            vec![Finding::warning(CHECK, format!("{error:#}"), fix)]
        }
    }
}

fn judge(list: &ControllerList) -> Vec<Finding> {
    let at = |stage: Stage| {
        list.controllers
            .iter()
            .filter(move |one| one.stage == stage)
    };
    let mut findings = Vec::new();
    for one in at(Stage::Joining) {
        let found = format!("{} is still joining, and erasures wait for it", one.node);
        let fix = "start it and read its log, or run izar controllers remove";
        findings.push(Finding::warning(CHECK, found, fix));
    }
    let voters = at(Stage::Voting).count();
    if voters.is_multiple_of(2) {
        let found = format!(
            "{voters} controllers vote, and an even number tolerates no more failures than one fewer"
        );
        findings.push(Finding::warning(CHECK, found, "add or remove a controller"));
    }
    if list.file_differs {
        let found = format!(
            "{} was started with other members than the site has",
            list.node
        );
        let fix = "copy izar controllers list into its configuration: a restore, or a start with an empty disk, depends on it";
        findings.push(Finding::warning(CHECK, found, fix));
    }
    findings
}
