//! Finds Raft membership changes that were left unfinished.

use izar_admin_types::controllers::{ControllerList, RaftMemberStage};
use izar_client::admin::AdminClient;

use super::DoctorFinding;

const CHECK_NAME: &str = "members";

pub async fn run_checks(admin: &AdminClient) -> Vec<DoctorFinding> {
    match admin.get("/v1/controllers").await {
        Ok(list) => evaluate(&list),
        Err(error) => {
            let fix = "try again: izar controllers list";
            vec![DoctorFinding::warning(
                CHECK_NAME,
                format!("{error:#}"),
                fix,
            )]
        }
    }
}

fn evaluate(list: &ControllerList) -> Vec<DoctorFinding> {
    let in_stage = |stage: RaftMemberStage| {
        list.controllers
            .iter()
            .filter(move |controller| controller.stage == stage)
    };
    let mut findings = Vec::new();
    for controller in in_stage(RaftMemberStage::Joining) {
        let found = format!(
            "{} is still joining, and erasures wait for it",
            controller.node
        );
        let fix = "start it and read its log, or run izar controllers remove";
        findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
    }
    let voters = in_stage(RaftMemberStage::Voting).count();
    if voters.is_multiple_of(2) {
        let found = format!(
            "{voters} controllers vote, and an even number tolerates no more failures than one fewer"
        );
        findings.push(DoctorFinding::warning(
            CHECK_NAME,
            found,
            "add or remove a controller",
        ));
    }
    if list.file_differs {
        let found = format!(
            "{} was started with other members than the site has",
            list.node
        );
        let fix = "copy izar controllers list into its configuration: a restore, or a start with an empty disk, depends on it";
        findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
    }
    findings
}
