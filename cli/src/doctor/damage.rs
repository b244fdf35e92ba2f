//! Reports the damage that a daemon has found in its files. The doctor reads none of them itself.

use std::io::{self, ErrorKind};
use std::path::Path;

use izar_admin_types::ModelList;
use izar_admin_types::storage::DataDamageReport;
use izar_client::admin::AdminClient;
use izar_common::blob;
use izar_common::scrub::ScrubReport;

use super::{DoctorFinding, machine};
use crate::show;

const DAMAGE_FIX_HINT: &str = "check the disk. Izar fetches what another controller has; if this stays, see docs/operating.md#damage";

/// Asks a running controller for its damage report.
pub async fn check_controller(admin: &AdminClient) -> Vec<DoctorFinding> {
    const CHECK_NAME: &str = "stored data";
    match admin.get("/v1/damage").await {
        Ok(damage) => evaluate(CHECK_NAME, damage),
        Err(error) => vec![DoctorFinding::warning(
            CHECK_NAME,
            format!("{error:#}"),
            DAMAGE_FIX_HINT,
        )],
    }
}

/// Finds models whose files this controller lacks, as after a restore without them.
pub async fn check_missing_weights(admin: &AdminClient) -> Vec<DoctorFinding> {
    const CHECK_NAME: &str = "model files";
    let models = match admin.get::<ModelList>("/v1/models?stale=true").await {
        Ok(listing) => listing.models,
        Err(error) => {
            return vec![DoctorFinding::warning(
                CHECK_NAME,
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
            show::short_hash(&model.revision)
        );
        let fix = format!(
            "if no other controller has them, as after a restore without weights, import the same files again: izar models import PATH --name {}",
            model.name
        );
        findings.push(DoctorFinding::warning(CHECK_NAME, found, fix));
    }
    findings
}

/// Reads the scrub report and the list of damaged files from an agent's folders.
pub fn check_agent(data_dir: &Path) -> Vec<DoctorFinding> {
    const CHECK_NAME: &str = "agent model files";
    let read_findings = || -> io::Result<_> {
        let scrub = ScrubReport::read(data_dir)?;
        let folder = scrub.models_folder.clone();
        let mut findings = evaluate(
            CHECK_NAME,
            DataDamageReport {
                files: blob::list_damaged(&folder)?,
                scrub,
                ..DataDamageReport::default()
            },
        );
        if !folder.starts_with(std::path::absolute(data_dir)?) {
            findings.push(machine::check_disk_space(
                &folder,
                machine::MODELS_DISK_FIX_HINT,
            ));
        }
        Ok(findings)
    };
    match read_findings() {
        Ok(findings) => findings,
        // The agent has not run yet.
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => vec![DoctorFinding::warning(
            CHECK_NAME,
            format!(
                "cannot read the scrub's report in {}: {error}",
                data_dir.display()
            ),
            "run this as root",
        )],
    }
}

fn evaluate(check: &str, damage: DataDamageReport) -> Vec<DoctorFinding> {
    let mut problems = damage.scrub.errors;
    problems.extend(
        damage
            .files
            .iter()
            .map(|path| format!("{} is damaged", path.display())),
    );
    let mut findings: Vec<_> = problems
        .into_iter()
        .map(|found| DoctorFinding::failure(check, found, DAMAGE_FIX_HINT))
        .collect();
    // Only a warning, because a member that was just restored or replaced lacks these too.
    for (count, what) in [
        (damage.missing_texts, "stored texts"),
        (damage.missing_segments, "audit segments"),
    ] {
        if count > 0 {
            findings.push(DoctorFinding::warning(
                check,
                format!("this controller lacks {count} of the {what}"),
                DAMAGE_FIX_HINT,
            ));
        }
    }
    if findings.is_empty() {
        let scrub = match damage.scrub.finished_ms {
            Some(ms) => format!("the last scrub ended {} UTC", show::time(ms)),
            None => "the first scrub has not ended yet".into(),
        };
        findings.push(DoctorFinding::ok(
            check,
            format!("no damage is known; {scrub}"),
        ));
    }
    findings
}
