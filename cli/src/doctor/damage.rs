//! Reports the damage that a daemon has found in its files. The doctor reads none of them itself.

use std::io::{self, ErrorKind};
use std::path::Path;

use izar_admin_types::Models;
use izar_admin_types::storage::Damage;
use izar_client::admin::Admin;
use izar_common::blob;
use izar_common::scrub::Report;

use super::{Finding, machine};
use crate::show;

const FIX: &str =
    "check the disk. Izar fetches what another controller has; if this stays, see docs/damage.md";

/// Asks a running controller.
pub async fn controller(admin: &Admin) -> Vec<Finding> {
    const CHECK: &str = "stored data";
    match admin.get_if_known("/v1/damage").await {
        Ok(damage) => damage.map_or_else(Vec::new, |damage| judge(CHECK, damage)),
        Err(error) => vec![Finding::warning(CHECK, format!("{error:#}"), FIX)],
    }
}

/// Finds models whose files this controller lacks, as after a restore without them.
pub async fn missing_weights(admin: &Admin) -> Vec<Finding> {
    const CHECK: &str = "model files";
    let models = match admin.get::<Models>("/v1/models?stale=true").await {
        Ok(listing) => listing.models,
        Err(error) => {
            return vec![Finding::warning(
                CHECK,
                format!("{error:#}"),
                "try again: izar models list",
            )];
        }
    };
    let mut findings = Vec::new();
    for model in models.iter().filter(|model| !model.here) {
        let missing = show::bytes(model.bytes.saturating_sub(model.bytes_here));
        let found = format!(
            "this controller lacks {missing} of the weights of {} ({})",
            model.name,
            show::short(&model.revision)
        );
        let fix = format!(
            "if no other controller has them, as after a restore without weights, import the same files again: izar models import PATH --name {}",
            model.name
        );
        findings.push(Finding::warning(CHECK, found, fix));
    }
    findings
}

/// Looks into an agent's folders.
pub fn agent(data_dir: &Path) -> Vec<Finding> {
    const CHECK: &str = "agent model files";
    let look = || -> io::Result<_> {
        let scrub = Report::read(data_dir)?;
        let folder = scrub.models_folder.clone();
        let mut findings = judge(
            CHECK,
            Damage {
                files: blob::damaged_in(&folder)?,
                scrub,
                ..Damage::default()
            },
        );
        if !folder.starts_with(std::path::absolute(data_dir)?) {
            findings.push(machine::space(&folder, machine::MODELS_FIX));
        }
        Ok(findings)
    };
    match look() {
        Ok(findings) => findings,
        // The agent has not run yet.
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => vec![Finding::warning(
            CHECK,
            format!(
                "cannot read the scrub's report in {}: {error}",
                data_dir.display()
            ),
            "run this as root",
        )],
    }
}

fn judge(check: &str, damage: Damage) -> Vec<Finding> {
    let mut problems = damage.scrub.errors;
    problems.extend(
        damage
            .files
            .iter()
            .map(|path| format!("{} is damaged", path.display())),
    );
    let mut findings: Vec<_> = problems
        .into_iter()
        .map(|found| Finding::failure(check, found, FIX))
        .collect();
    // Only a warning, because a member that was just restored or replaced lacks these too.
    for (count, what) in [
        (damage.missing_texts, "stored texts"),
        (damage.missing_segments, "audit segments"),
    ] {
        if count > 0 {
            findings.push(Finding::warning(
                check,
                format!("this controller lacks {count} of the {what}"),
                FIX,
            ));
        }
    }
    if findings.is_empty() {
        let scrub = match damage.scrub.finished_ms {
            Some(ms) => format!("the last scrub ended {} UTC", show::time(ms)),
            None => "the first scrub has not ended yet".into(),
        };
        findings.push(Finding::ok(check, format!("no damage is known; {scrub}")));
    }
    findings
}
