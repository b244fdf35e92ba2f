//! `izar restore` and `izar recover`: start a cluster again from a backup, or from the data of one
//! member.
//!
//! Both work on files while the controller is stopped. `recover` turns a data directory into a
//! backup. It opens the directory for writing, which removes incomplete entries, so copy the
//! directory first. A new life always begins with a backup that every member restores, so that all
//! members start with the same state.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use izar_admin_types::storage::BackupGaps;
use izar_backup::chain::{BackupChain, SiblingFileOpener};
use izar_backup::contents::{BackupContents, BackupOrigin};
use izar_backup::restore::{RestoreOptions, RestoreReport, restore as restore_member};
use izar_backup::{erasure_label, erasures};
use izar_common::clock::wall_ms;
use izar_config::{Config, drill};
use izar_consensus::raft::RaftOptions;
use izar_consensus::raft::rebuild::{StoppedMemberProgress, replay_stopped_member};
use izar_store::location::{self, BackupLocation};
use izar_terminal::progress::start_transfer;
use serde::Serialize;

use crate::backup::{
    MasterKeyArgs, coverage, erasure_lists, format_models, missing_segments_warning, source,
};
use crate::{GlobalArgs, show};

/// Restore the cluster from a backup; run this on every controller, with the same file
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Backup file, or s3://BUCKET/PREFIX/NAME
    file: String,
    #[command(flatten)]
    key: MasterKeyArgs,
    /// Empty directory to restore to [default: data_dir in the configuration]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Number of the cluster's new life, the same on every controller; needed if the site has
    /// been restored, from any backup, since this one was taken
    #[arg(long, value_name = "N")]
    incarnation: Option<u64>,
    /// Restore even if the newest list of erasures is not next to the backup; erased conversations and revoked keys
    /// may come back
    #[arg(long)]
    without_erasures: bool,
    /// Make an isolated copy, to test the backup while the real site runs. It is a single controller, and
    /// writes to no other site, object store, backup folder or receiver of alerts
    #[arg(long)]
    drill: bool,
}

/// After a majority is lost for good: create a backup from one stopped controller.
///
/// It also shows what may be lost. Copy its data directory first, because this removes incomplete entries
#[derive(Debug, Args)]
pub struct QuorumLossRecoveryArgs {
    #[command(flatten)]
    key: MasterKeyArgs,
    /// Data directory of the controller [default: data_dir in the configuration]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Where to store the backup: a folder, or s3://BUCKET/PREFIX [default: only show how recent
    /// the data is]
    #[arg(long, value_name = "PLACE")]
    to: Option<String>,
    /// Include model weights
    #[arg(long, requires = "to")]
    with_models: bool,
}

pub async fn restore(args: RestoreArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let mut config = Config::load_with_data_dir(&args.key.config, args.data_dir)?;
    if args.drill {
        config.isolate();
    }
    let options = RaftOptions::new(&config);
    let key = args.key.load()?;
    let file = args.file.clone();
    let node = options.node.clone();
    let restore = move |name: &str, open_sibling: SiblingFileOpener<'_>| {
        let chain = BackupChain::open(open_sibling(name)?, &key, open_sibling)?;
        let erasure_lists = erasure_lists::select(&file, &chain.newest.header, &key, open_sibling)?;
        let lack = erasure_lists.missing_key_message;
        if let Some(lack) = lack.or(erasure_lists.missing_list_message) {
            ensure!(args.without_erasures, lack);
        }
        let restore_options = RestoreOptions {
            life_number: args.incarnation,
            highest_known_life: erasure_lists.highest_life,
            erasure_lists: &erasure_lists.usable,
            without_erasures: args.without_erasures,
            is_drill: args.drill,
        };
        restore_member(chain, &options, &config.models_folder(), restore_options)
    };
    let restored = source::read_with_progress(&args.file, "restoring", restore).await?;
    show::print(globals.json, &restored, |report| {
        format_restore_report(report, node.as_str())
    })?;
    let unknown = if restored.repeats_prohibitions {
        "No file knows what happened after the newest .izarerased file"
    } else {
        "No .izarerased file of version 0.6.0 or later is next to the backup, so the restore cannot know what was forbidden after it"
    };
    eprintln!(
        "{unknown}: repeat the erasures, revocations, legal holds and withdrawals of that time yourself."
    );
    Ok(())
}

fn format_restore_report(report: &RestoreReport, node: &str) -> String {
    let mut out = format!(
        "{node} is ready for life {} of the cluster, with the state of {}, in {}\n\
         {} keys, {} turns ({} were open and are closed as abandoned), {} audit records; state {}, which must be the same on every member\n",
        report.life_number,
        show::time(report.taken_ms),
        report.data_dir.display(),
        report.keys,
        report.turns,
        report.abandoned,
        report.records,
        show::short_hash(&report.digest),
    );
    out += &format_models(&report.models);
    out += &coverage::format_gaps(&report.coverage);
    out += &missing_segments_warning(report.missing_segments);
    for project in &report.spared_projects {
        out += &format!(
            "WARNING: another history of this site erased the project or tenant {project}. This restore does not repeat that; erase it again if its data must go.\n"
        );
    }
    if report.drill {
        return out
            + "This copy is a DRILL. Start only this controller: it runs alone, accepts only agents on this \
               server, and writes nothing to the real site or its neighbours.\n";
    }
    out += "This replaces the site. To test a backup while the real site runs, do not start this copy: restore with --drill.\n";
    out += &format!(
        "If the site has had a life {} before, do not start this copy either: restore with a higher --incarnation.\n",
        report.life_number
    );
    out += "Restore the other members from the same file, then start all of them.\n";
    if report.coverage.omits_objects() {
        out += "Then, if this site replaces the original, run: izar objects adopt\n";
    }
    out
}

/// The state of the member, and the backup made from it.
#[derive(Debug, Serialize)]
struct QuorumLossRecoveryReport {
    #[serde(flatten)]
    member_progress: StoppedMemberProgress,
    /// Entries at the end of the log that the member did not know to be committed. They are kept.
    undecided: u64,
    /// Size of the log of requests that were answered without a quorum and are not recorded yet.
    provisional_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    kept_as: Option<String>,
    /// What had to be left out of the backup.
    #[serde(flatten)]
    coverage: BackupGaps,
}

pub async fn recover(args: QuorumLossRecoveryArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let config = Config::load_with_data_dir(&args.key.config, args.data_dir)?;
    ensure!(
        args.to.is_none() || !config.is_drill(),
        drill::RESTORE_DRILL_REFUSAL_MESSAGE
    );
    let options = RaftOptions::new(&config);
    let data_dir_text = options.data_dir.display().to_string();
    ensure!(
        options.data_dir.is_dir(),
        "{data_dir_text} is not a directory"
    );
    izar_migration::ensure_migrated(&options, &args.key.config)?;
    let stopped_member = replay_stopped_member(&options).with_context(|| {
        format!("read {data_dir_text} (stop the controller first, or use another member's data directory)")
    })?;
    let member_progress = stopped_member.progress.clone();
    let provisional_bytes = options
        .data_dir
        .join("provisional.log")
        .metadata()
        .map_or(0, |meta| meta.len());
    let mut kept_as = None;
    let mut coverage = BackupGaps::default();
    if let Some(to) = &args.to {
        let key = args.key.load()?;
        let origin = BackupOrigin {
            cluster: options.cluster.clone(),
            site: options.site.clone(),
            node: member_progress.node.clone(),
            now_ms: wall_ms(),
            nonce: rand::random(),
        };
        let models_folder = config.models_folder();
        let contents = BackupContents::from_stopped_member(stopped_member);
        let contents = contents.with_model_files(args.with_models, |hash| {
            models_folder.join(hash.to_string())
        });
        let header = contents.header(&origin, &key);
        let location = BackupLocation::parse(to)?;
        let erasure_list_name = erasure_label::file_name(&header);
        let has_erasure_list = location.names().await?.contains(&erasure_list_name);
        let store = move || {
            let progress = start_transfer("backing up");
            let report_progress = |bytes: usize| progress.inc(bytes as u64);
            if !has_erasure_list {
                let write = |out: &mut dyn Write| {
                    out.write_all(&erasure_label::encode(&header))?;
                    erasures::write(contents.state(), contents.texts(), &key, out).map(drop)
                };
                location::store_blocking(
                    &location,
                    &erasure_list_name,
                    false,
                    write,
                    report_progress,
                )?;
            }
            let write = |out: &mut dyn Write| anyhow::Ok(contents.write(&header, &key, out)?.2);
            let (stored_as, sent) = location::store_blocking(
                &location,
                &header.file_name(),
                header.models,
                write,
                report_progress,
            )?;
            anyhow::Ok((location, stored_as, sent))
        };
        let (location, stored_as, sent) = tokio::task::spawn_blocking(store).await??;
        kept_as = Some(stored_as);
        coverage = coverage::check_stored_segments(sent, &location).await?;
    }
    let undecided = member_progress
        .last
        .saturating_sub(member_progress.committed);
    let recovered = QuorumLossRecoveryReport {
        member_progress,
        undecided,
        provisional_bytes,
        kept_as,
        coverage,
    };
    show::print(globals.json, &recovered, format_recovery_report)?;
    coverage::ensure_complete(&recovered.coverage)
}

fn format_recovery_report(report: &QuorumLossRecoveryReport) -> String {
    let StoppedMemberProgress {
        node,
        committed,
        last,
        last_term,
        latest_ms,
        ..
    } = &report.member_progress;
    let time = show::time(*latest_ms);
    let mut out = format!(
        "{node} has the log up to entry {last} of term {last_term}, from {time} UTC, and knew that entries up to \
         {committed} were committed.\n\
         If several members are left, use the one with the highest term, then the highest entry.\n\
         Kept: everything up to entry {last}"
    );
    if report.undecided > 0 {
        out += &format!(
            ", including {} entries at the end that may never have been committed",
            report.undecided
        );
    }
    out += &format!(
        ".\nMay be lost: what the other members committed without {node} after entry {last}, which means after \
         {time} UTC.\n\
         Turns that were open are closed as abandoned.\n"
    );
    if report.provisional_bytes > 0 {
        out += "Requests answered without a quorum are in provisional.log: copy that file to the member's new \
                data directory.\n";
    }
    out += &coverage::format_gaps(&report.coverage);
    out += &match &report.kept_as {
        Some(stored_as) => format!(
            "The backup is {stored_as}\nNext: run `izar restore {stored_as}` on every member, with an empty data directory.\n"
        ),
        None => {
            "No backup was created; --to PLACE creates one, from which to restore every member.\n"
                .to_owned()
        }
    };
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_shows_what_is_kept_and_what_may_be_lost() {
        let node = "c2".parse().unwrap();
        let member_progress = StoppedMemberProgress {
            node,
            applied: 7,
            committed: 9,
            last: 12,
            last_term: 3,
            latest_ms: 1_795_521_600_000,
        };
        let text = format_recovery_report(&QuorumLossRecoveryReport {
            member_progress,
            undecided: 3,
            provisional_bytes: 5,
            kept_as: None,
            coverage: BackupGaps::default(),
        });
        for part in [
            "up to entry 12",
            "3 entries at the end",
            "May be lost",
            "2026-11-24 12:00:00",
            "provisional.log",
            "--to",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
