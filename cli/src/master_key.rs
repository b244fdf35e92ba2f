//! `izar master-key`: shows how far the replacement of the master key is, and what to do next.

use izar_admin_types::master_key::{Holder, KeyStage, Pass, Replacement, Resealing};

use crate::{Common, show};

pub async fn run(common: &Common) -> anyhow::Result<()> {
    let status: Replacement = common.admin().get("/v1/master-key").await?;
    show::print(common.json, &status, |status| {
        let headers = ["SITE", "CONTROLLER", "KEY", "NEXT", "PREVIOUS", "PROGRESS"];
        let rows: Vec<_> = status.controllers.iter().map(row).collect();
        let next = next_step(status).map(|step| format!("next: {step}\n"));
        format!(
            "{}{}\n{}",
            show::table(&headers, &rows),
            summary(status),
            next.unwrap_or_default()
        )
    })
}

pub fn summary(status: &Replacement) -> String {
    match status.stage {
        KeyStage::Idle => format!("the master key {} is not being replaced", status.current),
        KeyStage::Blocked => format!(
            "the replacement waits: {}",
            show::or_dash(status.obstacle.as_ref())
        ),
        KeyStage::Accepting => "not all controllers accept the new key yet".into(),
        KeyStage::Switching => "all controllers accept the new key".into(),
        KeyStage::Resealing => {
            let reports = status.controllers.iter().flat_map(|it| &it.report);
            let all = reports.flat_map(|it| &it.resealing);
            match all.min_by_key(|it| (it.problem.is_none(), it.pass, it.checked)) {
                Some(last) => format!(
                    "stored data is moving to the new key; the slowest controller is {}",
                    progress(last)
                ),
                None => "stored data is about to move to the new key".into(),
            }
        }
        KeyStage::Removable => "the previous key can be removed".into(),
    }
}

pub fn next_step(status: &Replacement) -> Option<&'static str> {
    Some(match status.stage {
        KeyStage::Idle => return None,
        KeyStage::Blocked | KeyStage::Resealing => "keep both keys, and watch izar master-key",
        KeyStage::Accepting if all_have_next_key(status) => {
            "every controller has the new key; wait, and watch izar master-key"
        }
        KeyStage::Accepting => {
            "set the same secrets.next_master_key on every controller, and restart each in turn"
        }
        KeyStage::Switching => {
            "make it secrets.master_key and the old one secrets.previous_master_key, remove secrets.next_master_key, and restart each controller in turn"
        }
        KeyStage::Removable => {
            "remove secrets.previous_master_key, restart each controller in turn, and take a backup; keep the old key for older backups"
        }
    })
}

/// Whether every controller has the same `secrets.next_master_key`.
fn all_have_next_key(status: &Replacement) -> bool {
    let mut keys = status
        .controllers
        .iter()
        .map(|it| it.report.as_ref()?.held.next.as_ref());
    let first = keys.next().flatten();
    first.is_some() && keys.all(|key| key == first)
}

fn row(controller: &Holder) -> Vec<String> {
    let mut row = vec![controller.site.to_string(), controller.node.to_string()];
    row.extend(match &controller.report {
        Some(report) => [
            report.held.current.clone(),
            show::or_dash(report.held.next.as_ref()),
            show::or_dash(report.held.previous.as_ref()),
            show::or_dash(report.resealing.as_ref().map(progress)),
        ],
        None => ["-", "-", "-", "no answer"].map(String::from),
    });
    row
}

fn progress(resealing: &Resealing) -> String {
    let pass = match resealing.pass {
        Pass::First => "resealing",
        Pass::Waiting => "waiting for the others",
        Pass::Checking => "checking",
        Pass::Done => "done",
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
