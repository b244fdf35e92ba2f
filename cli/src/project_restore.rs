//! `izar projects restore`: brings back a project's deleted items from a backup.
//!
//! The controller has the keys, so this program only sends it the backup: once for the listing, and again to restore.
//! A script without `--yes` asks only for the listing.

use std::io;

use anyhow::{bail, ensure};
use clap::Args;
use hyper::body::Bytes;
use izar_admin_types::project_restore::{
    DeletedItem, DeletedItemKind, ItemDeletion, ItemRestoreOutcome, ItemSelection,
    ProjectRestoreReport,
};
use izar_backup::BackupHeader;
use izar_backup::project::upload;
use izar_client::admin::{AdminClient, percent_encode};
use serde::de::IgnoredAny;
use tokio::sync::mpsc;

use crate::backup::source::read_with_progress;
use crate::consent::{self, ConsentArgs, Loss};
use crate::{GlobalArgs, show};

/// How many chunks of the backup wait for the controller.
const UPLOAD_QUEUE_CHUNKS: usize = 8;

#[derive(Debug, Args)]
pub struct ProjectRestoreArgs {
    /// Name of the project
    project: String,
    /// Backup file from before the deletion, or s3://BUCKET/PREFIX/NAME
    backup: String,
    /// Restore only this item and what it needs: an id, a name, or one of files, knowledge-bases and adapters; may be
    /// repeated
    #[arg(long, value_name = "ITEM")]
    only: Vec<String>,
    /// Leave out this item and what needs it; may be repeated
    #[arg(long, value_name = "ITEM")]
    except: Vec<String>,
    #[command(flatten)]
    consent: ConsentArgs,
}

/// Writes into the body of a request.
struct RequestBodyWriter(mpsc::Sender<Bytes>);

pub async fn run(args: ProjectRestoreArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    ensure!(
        !args.project.is_empty(),
        "the project's name is empty; `izar projects list` shows the names"
    );
    if let Some(entry) = args.only.iter().find(|entry| args.except.contains(entry)) {
        bail!("{entry} is given to both --only and --except");
    }
    let admin = globals.admin();
    let path = format!("/v1/projects/{}/restore", percent_encode(&args.project));
    let header = read_with_progress(&args.backup, "reading", |name, open| {
        Ok(BackupHeader::read(&mut open(name)?)?.0)
    })
    .await?;
    let master_key = percent_encode(&header.master_key);
    let check = format!("{path}?cluster={}&master_key={master_key}", header.cluster);
    admin.get::<IgnoredAny>(&check).await?;

    let listing = send_backup(&admin, &path, &args).await?;
    let count = listing.with_outcome(ItemRestoreOutcome::Restorable).count();
    let only_lists = !args.consent.is_possible(globals.json);
    let checked = check_whole(&listing).and_then(|()| {
        if only_lists {
            return Ok(());
        }
        check_selection(&listing, &args.only)
    });
    let restores = !only_lists && count > 0 && checked.is_ok();
    // A script gets one JSON value.
    if !(globals.json && args.consent.is_given() && restores) {
        show::print(globals.json, &listing, format_listing)?;
    }
    if !restores {
        if only_lists && count > 0 {
            eprintln!("nothing was restored; to restore these items, add --yes");
        }
        return checked;
    }

    let loss = Loss::new("restores these items, whose deletion may have been somebody's right");
    args.consent.require(loss, globals.json).await?;
    let mut path = format!("{path}?confirm=true");
    if !args.consent.is_given() {
        path += &format!("&listing={}", listing.listing);
    }
    let report = send_backup(&admin, &path, &args).await?;
    show::print(globals.json, &report, format_result)?;
    check_whole(&report)?;
    check_selection(&report, &args.only)
}

async fn send_backup(
    admin: &AdminClient,
    path: &str,
    args: &ProjectRestoreArgs,
) -> anyhow::Result<ProjectRestoreReport> {
    let selection = ItemSelection {
        only: args.only.clone(),
        except: args.except.clone(),
    };
    let (sender, chunks) = mpsc::channel(UPLOAD_QUEUE_CHUNKS);
    let reading = read_with_progress(&args.backup, "sending", move |name, open| {
        let mut body = RequestBodyWriter(sender);
        match upload::write(selection, name, open, &mut body) {
            // The request says why it has ended.
            Err(_) if body.0.is_closed() => Ok(()),
            written => written,
        }
    });
    let (read, report) = tokio::join!(reading, admin.upload_chunks(path, chunks));
    read.and(report)
}

/// Fails if the backup lacks something, and names it.
fn check_whole(report: &ProjectRestoreReport) -> anyhow::Result<()> {
    let mut lacking = report.with_outcome(ItemRestoreOutcome::Lacking);
    let Some(first) = lacking.next() else {
        return Ok(());
    };
    let others = match lacking.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    bail!(
        "the backup lacks {}{others}, so nothing was restored; use another backup, or leave out what it lacks with --except",
        first.id
    )
}

/// Fails unless the project gets or has something, also for each entry of `--only`, and each name there has one meaning.
fn check_selection(report: &ProjectRestoreReport, only: &[String]) -> anyhow::Result<()> {
    for entry in only {
        let has_name = |item: &&DeletedItem| item.name.as_ref() == Some(entry);
        // A document has the name of its file.
        let namesakes: Vec<String> = report
            .with_outcome(ItemRestoreOutcome::Restorable)
            .filter(|item| has_name(item) && !matches!(item.kind, DeletedItemKind::Document))
            .map(|item| format!("{} {}", kind_name(item.kind), item.id))
            .collect();
        consent::require_one_meaning(entry, &namesakes, "give --only the ids that you mean")?;

        let is_named = |item: &&DeletedItem| {
            item.id == *entry
                || has_name(item)
                || item.kind.selection_word() == Some(entry.as_str())
        };
        let named: Vec<&DeletedItem> = report.items.iter().filter(is_named).collect();
        if let Some(first) = named.first()
            && !named.iter().any(|item| is_back(item))
        {
            let outcome = describe_outcome(first);
            let reason = outcome.trim_start_matches("skip: ");
            bail!("cannot restore {entry}: {reason}");
        }
    }
    ensure!(report.items.iter().any(is_back), "nothing was restored");
    Ok(())
}

/// Whether the project has an item after the restore.
fn is_back(item: &DeletedItem) -> bool {
    match item.outcome {
        ItemRestoreOutcome::Restorable
        | ItemRestoreOutcome::Restored
        | ItemRestoreOutcome::Exists => true,
        ItemRestoreOutcome::LeftOut
        | ItemRestoreOutcome::DeletedAgain
        | ItemRestoreOutcome::Expired
        | ItemRestoreOutcome::Dependent
        | ItemRestoreOutcome::NotDeleted
        | ItemRestoreOutcome::Lacking => false,
    }
}

fn format_listing(report: &ProjectRestoreReport) -> String {
    let backup = format!("{} ({})", report.backup, show::time(report.taken_ms));
    if report.items.is_empty() {
        return format!(
            "nothing to restore: {backup} has no deleted items of this project that match\n"
        );
    }
    let row = |item: &DeletedItem| {
        let deletion = item.deletion.as_ref();
        vec![
            kind_name(item.kind).to_owned(),
            item.id.clone(),
            show::or_dash(item.name.as_ref()),
            show::or_dash(deletion.map(|deletion| show::time(deletion.at_ms))),
            deletion.map_or("unknown".to_owned(), describe_deletion),
            describe_outcome(item),
        ]
    };
    let headers = ["KIND", "ID", "NAME", "DELETED (UTC)", "HOW", "PLAN"];
    let table = show::table(&headers, &Vec::from_iter(report.items.iter().map(row)));
    let count = report.with_outcome(ItemRestoreOutcome::Restorable).count();
    format!(
        "{table}{count} of {} can be restored from {backup}\n",
        report.items.len()
    )
}

/// Also lists what is back already, because an interrupted run has not shown its new ids.
fn format_result(report: &ProjectRestoreReport) -> String {
    let row = |item: &DeletedItem| {
        vec![
            item.id.clone(),
            show::or_dash(item.new_id.as_ref()),
            show::or_dash(item.name.as_ref()),
        ]
    };
    let mut rows = Vec::from_iter(report.with_outcome(ItemRestoreOutcome::Restored).map(row));
    let count = rows.len();
    rows.extend(report.with_outcome(ItemRestoreOutcome::Exists).map(row));
    let earlier = match rows.len() - count {
        0 => String::new(),
        existing => format!(", and {existing} earlier"),
    };
    let table = show::table(&["OLD ID", "NEW ID", "NAME"], &rows);
    format!("\n{table}restored {count}{earlier}; applications must use the new ids\n")
}

fn kind_name(kind: DeletedItemKind) -> &'static str {
    match kind {
        DeletedItemKind::File => "file",
        DeletedItemKind::KnowledgeBase => "knowledge base",
        DeletedItemKind::Document => "document",
        DeletedItemKind::Adapter => "adapter",
    }
}

fn describe_deletion(deletion: &ItemDeletion) -> String {
    match (deletion.with_project, &deletion.by) {
        (true, Some(actor)) => format!("project erased by {actor}"),
        (true, None) => "project erased".to_owned(),
        (false, Some(key)) => format!("deleted by key {key}"),
        (false, None) => "deleted".to_owned(),
    }
}

fn describe_outcome(item: &DeletedItem) -> String {
    match item.outcome {
        ItemRestoreOutcome::Restorable | ItemRestoreOutcome::Restored => "restore".to_owned(),
        ItemRestoreOutcome::Exists => {
            format!("skip: exists as {}", show::or_dash(item.new_id.as_ref()))
        }
        ItemRestoreOutcome::DeletedAgain => "skip: restored before, and deleted again".to_owned(),
        ItemRestoreOutcome::Expired => "skip: expired".to_owned(),
        ItemRestoreOutcome::LeftOut => "skip: left out".to_owned(),
        ItemRestoreOutcome::Dependent => "skip: needs an item that is not restored".to_owned(),
        ItemRestoreOutcome::NotDeleted => "skip: may still come from the other site".to_owned(),
        ItemRestoreOutcome::Lacking => format!("MISSING: {}", show::or_dash(item.lack.as_ref())),
    }
}

impl io::Write for RequestBodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Bytes::copy_from_slice(bytes));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
