//! `izar backup verify`: reads a backup and the files next to it, and says what they hold and lack.

use std::path::PathBuf;

use anyhow::Context;
use izar_admin_types::storage::BackupGaps;
use izar_backup::chain::{BackupChain, SiblingFileOpener};
use izar_backup::load::{ReferencedModel, verify};
use izar_backup::{BackupHeader, erasures, segment};
use izar_common::id::Hash;
use serde::Serialize;

use super::peppers::{self, PepperCheck};
use super::{MasterKeyArgs, coverage, erasure_lists, source};
use crate::{GlobalArgs, show};

/// The contents of a verified backup.
#[derive(Debug, Serialize)]
struct VerifiedBackupReport {
    #[serde(flatten)]
    header: BackupHeader,
    /// The files that it inherits from, newest first.
    bases: Vec<String>,
    digest: Hash,
    keys: usize,
    turns: usize,
    open_turns: usize,
    audit_records: u64,
    /// Audit segments that are not stored next to it.
    missing_segments: usize,
    deployments: Vec<String>,
    models: Vec<ReferencedModel>,
    /// Set if peppers were given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pepper: Option<PepperCheck>,
    #[serde(flatten)]
    coverage: BackupGaps,
}

pub(super) async fn run(
    file: &str,
    key: &MasterKeyArgs,
    pepper_files: &[PathBuf],
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let key = key.load()?;
    let peppers = peppers::load(pepper_files)?;
    let backup_path = file.to_owned();
    let load = move |name: &str, open_sibling: SiblingFileOpener<'_>| {
        let chain = BackupChain::open(open_sibling(name)?, &key, open_sibling)?;
        let bases: Vec<_> = chain.bases.iter().map(|base| base.name.clone()).collect();
        let mut loaded = verify(chain)?;
        let mut missing = 0;
        for sealed in &loaded.segments.sealed {
            let name = segment::file_name_for_backup(&loaded.header, &loaded.state, sealed);
            match open_sibling(&name).ok() {
                Some(input) => {
                    drop(segment::read(sealed, &key, input).with_context(|| name.clone())?)
                }
                None => {
                    missing += 1;
                    loaded.coverage.missing.push(name);
                }
            }
        }
        let header = &loaded.header;
        let lists = erasure_lists::select(&backup_path, header, &key, open_sibling)?;
        if let Some(locked) = &lists.missing_key_message {
            eprintln!("warning: for a restore, {locked}");
        } else if lists.missing_list_message.is_some() || (header.conversations && !lists.has_own())
        {
            loaded.coverage.missing.push("an .izarerased file".into());
        }
        erasures::verify(&lists.usable, &key, open_sibling)?;
        anyhow::Ok((loaded, bases, missing))
    };
    let (loaded, bases, missing_segments) =
        source::read_with_progress(file, "verifying", load).await?;
    let config = loaded.state.config_snapshot();
    let models = loaded.models();
    let report = VerifiedBackupReport {
        bases,
        digest: loaded.summary.digest,
        keys: config.keys.len(),
        turns: loaded.state.turns().count(),
        open_turns: loaded.state.open_turn_count(),
        audit_records: loaded.last_audit_seq,
        missing_segments,
        deployments: config.deployments.keys().map(ToString::to_string).collect(),
        models,
        pepper: (!peppers.is_empty()).then(|| PepperCheck::new(&peppers, config.keys.values())),
        header: loaded.header,
        coverage: loaded.coverage,
    };
    show::print(globals.json, &report, format_report)?;
    if let Some(check) = &report.pepper {
        check.ensure_all_work()?;
    }
    coverage::ensure_complete(&report.coverage)
}

fn format_report(report: &VerifiedBackupReport) -> String {
    let header = &report.header;
    let verdict = if report.coverage.missing.is_empty() {
        "complete"
    } else {
        "INCOMPLETE"
    };
    let mut out = format!(
        "{verdict}: cluster {}, site {}, life {}, applied {}, taken {} by {} (version {})\n\
         {} keys, {} turns ({} open), {} audit records, deployments: {}\n",
        header.cluster,
        header.site,
        header.life_number,
        header.applied,
        show::time(header.taken_ms),
        header.node,
        header.version,
        report.keys,
        report.turns,
        report.open_turns,
        report.audit_records,
        if report.deployments.is_empty() {
            "none".to_owned()
        } else {
            report.deployments.join(", ")
        },
    );
    for base in &report.bases {
        out += &format!("inherits from {base}\n");
    }
    if let Some(check) = &report.pepper {
        out += &check.format();
    }
    out += &format_models(&report.models);
    out += &coverage::format_gaps(&report.coverage);
    out += &missing_segments_warning(report.missing_segments);
    out
}

/// A warning about audit segments that are missing next to a backup.
pub fn missing_segments_warning(segments: usize) -> String {
    match segments {
        0 => String::new(),
        count => format!(
            "WARNING: {count} audit segments are damaged or missing. Keep the .izaraudit files of a backup's folder with it.\n"
        ),
    }
}

/// Formats a line for each model, which says whether its files are in the backup.
pub fn format_models(models: &[ReferencedModel]) -> String {
    let line = |model: &ReferencedModel| {
        let presence = match (model.text, model.weights) {
            (true, true) => "complete in the backup",
            (true, false) => {
                "its weights are not in the backup. Agents that have them continue to use them; otherwise import it again"
            }
            (false, _) => "not in the backup: import it again",
        };
        format!(
            "model {} {} ({}): {presence}\n",
            model.name,
            show::short_hash(&model.revision),
            show::bytes(model.bytes)
        )
    };
    models.iter().map(line).collect()
}
