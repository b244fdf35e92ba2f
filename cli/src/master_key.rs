//! `izar master-key`: shows the progress of the master key's rotation, and what to do next.

use izar_admin_types::master_key::{
    ControllerMasterKeyStatus, MasterKeyRotationStage, MasterKeyRotationStatus, ResealingProgress,
    ResealingStage,
};

use crate::{GlobalArgs, show};

pub async fn run(globals: &GlobalArgs) -> anyhow::Result<()> {
    let status: MasterKeyRotationStatus = globals.admin().get("/v1/master-key").await?;
    show::print(globals.json, &status, |status| {
        let headers = ["SITE", "CONTROLLER", "KEY", "NEXT", "PREVIOUS", "PROGRESS"];
        let rows: Vec<_> = status.controllers.iter().map(controller_row).collect();
        let next = next_step(status).map(|step| format!("next: {step}\n"));
        format!(
            "{}{}\n{}",
            show::table(&headers, &rows),
            describe_stage(status),
            next.unwrap_or_default()
        )
    })
}

pub fn describe_stage(status: &MasterKeyRotationStatus) -> String {
    match status.stage {
        MasterKeyRotationStage::Idle => {
            format!("the master key {} is not being replaced", status.current)
        }
        MasterKeyRotationStage::Blocked => format!(
            "the replacement waits: {}",
            show::or_dash(status.obstacle.as_ref())
        ),
        MasterKeyRotationStage::Accepting => "not all controllers accept the new key yet".into(),
        MasterKeyRotationStage::Switching => "all controllers accept the new key".into(),
        MasterKeyRotationStage::Resealing => {
            let reports = status.controllers.iter().flat_map(|it| &it.report);
            let resealings = reports.flat_map(|it| &it.resealing);
            match resealings.min_by_key(|it| (it.problem.is_none(), it.pass, it.checked)) {
                Some(slowest) => format!(
                    "stored data is moving to the new key; the slowest controller is {}",
                    format_progress(slowest)
                ),
                None => "stored data is about to move to the new key".into(),
            }
        }
        MasterKeyRotationStage::Removable => "the previous key can be removed".into(),
    }
}

pub fn next_step(status: &MasterKeyRotationStatus) -> Option<&'static str> {
    Some(match status.stage {
        MasterKeyRotationStage::Idle => return None,
        MasterKeyRotationStage::Blocked | MasterKeyRotationStage::Resealing => {
            "keep both keys, and watch izar master-key"
        }
        MasterKeyRotationStage::Accepting if all_have_next_key(status) => {
            "every controller has the new key; wait, and watch izar master-key"
        }
        MasterKeyRotationStage::Accepting => {
            "set the same secrets.next_master_key on every controller, and restart each in turn"
        }
        MasterKeyRotationStage::Switching => {
            "make it secrets.master_key and the old one secrets.previous_master_key, remove secrets.next_master_key, and restart each controller in turn"
        }
        MasterKeyRotationStage::Removable => {
            "remove secrets.previous_master_key, restart each controller in turn, and take a backup; keep the old key for older backups"
        }
    })
}

/// Whether every controller has the same `secrets.next_master_key`.
fn all_have_next_key(status: &MasterKeyRotationStatus) -> bool {
    let mut keys = status
        .controllers
        .iter()
        .map(|controller| controller.report.as_ref()?.held.next.as_ref());
    let first = keys.next().flatten();
    first.is_some() && keys.all(|key| key == first)
}

fn controller_row(controller: &ControllerMasterKeyStatus) -> Vec<String> {
    let mut row = vec![controller.site.to_string(), controller.node.to_string()];
    row.extend(match &controller.report {
        Some(report) => [
            report.held.current.clone(),
            show::or_dash(report.held.next.as_ref()),
            show::or_dash(report.held.previous.as_ref()),
            show::or_dash(report.resealing.as_ref().map(format_progress)),
        ],
        None => ["-", "-", "-", "no answer"].map(String::from),
    });
    row
}

fn format_progress(resealing: &ResealingProgress) -> String {
    let pass = match resealing.pass {
        ResealingStage::First => "resealing",
        ResealingStage::Waiting => "waiting for the others",
        ResealingStage::Checking => "checking",
        ResealingStage::Done => "done",
    };
    let mut text = format!(
        "{pass}: {} of {} texts read, {} resealed",
        resealing.checked, resealing.total, resealing.resealed
    );
    if resealing.unreadable > 0 {
        text += &format!(", {} open with neither key", resealing.unreadable);
    }
    if let Some(problem) = &resealing.problem {
        text += &format!("; STUCK: {problem}");
    }
    text
}
