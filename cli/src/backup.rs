//! `izar backup`: creates, lists and verifies backups.
//!
//! The controller encrypts the backup and streams it. This program only stores it, under a name
//! that appears once the backup is complete, so the controller needs no credentials for the store.
//! For regular backups, `systemd/izar-backup.timer` runs this program on every controller, and
//! `--if-leader` makes one of them do the work.

pub mod coverage;
pub mod erasure_lists;
mod history;
mod list;
mod peppers;
pub mod source;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::{Args, Subcommand};
use http_body_util::BodyExt;
use hyper::body::Bytes;
use izar_admin_types::ControllerStatus;
use izar_admin_types::storage::{
    AuditSegmentNames, BackupGaps, Kept, LastBackup, SentBackupReport,
};
use izar_backup::{BackupHeader, NEWEST_FORMAT_VERSION, erasure_label, lineage};
use izar_client::admin::{AdminClient, percent_encode};
use izar_common::seal::MasterKey;
use izar_config::Config;
use izar_store::location::{BackupLocation, BackupUpload, CompletedUpload, StoredBackup};
use izar_store::ownership::BackupsByOwnership;
use izar_store::prune;
use izar_terminal::progress::start_transfer;
use serde::Serialize;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::{GlobalArgs, show};
pub use verify::{format_models, missing_segments_warning};

/// The timeout for the next chunk, which the controller reads from its disk.
const BACKUP_CHUNK_READ_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    #[command(flatten)]
    create: Option<CreateBackupArgs>,
}

/// Options for creating a backup.
#[derive(Debug, Args)]
struct CreateBackupArgs {
    /// Where to store the backup: a folder, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "PLACE")]
    to: String,
    /// Include model weights, not just the list of models
    #[arg(long)]
    with_models: bool,
    /// Store only what has changed since this controller's last backup in that place. Takes a full
    /// backup if there is none, or if its chain has 24 backups or is a week old
    #[arg(long)]
    incremental: bool,
    /// Keep only the newest N backups of this site's history, and their bases. Backups with
    /// and without weights are counted separately [default: keep all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// With --keep, also keep the first backup of today and of the N days before (UTC), and their bases. Days
    /// without a backup do not count
    #[arg(long, value_name = "N", requires = "keep", default_value_t = 0)]
    keep_daily: u32,
    /// After a complete backup, remove those that `izar backup list` marks as foreign to this site: other
    /// histories made them under its name
    #[arg(long)]
    remove_foreign: bool,
    /// Do nothing unless this controller is the leader, for timers that run on every controller
    #[arg(long)]
    if_leader: bool,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// List stored backups; needs no key
    List {
        /// A folder, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "PLACE")]
        to: String,
    },
    /// Check every byte of a backup, and show what it contains
    Verify {
        /// Backup file, or s3://BUCKET/PREFIX/NAME
        file: String,
        #[command(flatten)]
        key: MasterKeyArgs,
        /// Also check that the API keys work with the pepper in this file; repeat it if the pepper was replaced
        #[arg(long, value_name = "FILE")]
        pepper: Vec<PathBuf>,
    },
}

/// Where to find the master key.
#[derive(Debug, Args)]
pub struct MasterKeyArgs {
    /// Configuration file of the controller
    #[arg(long, default_value = "/etc/izar/controller.toml")]
    pub config: PathBuf,
    /// File with the master key; repeat it if the key was replaced [default: from the configuration]
    #[arg(long)]
    pub master_key: Vec<PathBuf>,
}

impl MasterKeyArgs {
    pub fn load(&self) -> anyhow::Result<MasterKey> {
        if let Some((first, others)) = self.master_key.split_first() {
            let others: Result<Vec<_>, _> = others.iter().map(MasterKey::load).collect();
            return Ok(MasterKey::load(first)?.with_accepted(others?));
        }
        let secrets = Config::load(&self.config)
            .context("find the master key (--master-key names its file)")?
            .secrets;
        // The next and previous keys may be systemd credentials that only the daemon gets, so they are skipped if they
        // do not load. A backup that needs one reports that.
        let others = secrets
            .next_master_key
            .iter()
            .chain(&secrets.previous_master_key);
        Ok(MasterKey::load(&secrets.master_key)?.with_accepted(others.flat_map(MasterKey::load)))
    }
}

pub async fn run(args: BackupArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    match (args.command, args.create) {
        (Some(BackupCommand::List { to }), _) => list::run(&to, globals).await,
        (Some(BackupCommand::Verify { file, key, pepper }), _) => {
            verify::run(&file, &key, &pepper, globals).await
        }
        (None, Some(create_args)) => self::create_backup(create_args, globals).await,
        (None, None) => bail!("--to is missing: a folder, or s3://BUCKET/PREFIX"),
    }
}

/// What `izar backup` prints about the backup that it has created.
#[derive(Debug, Serialize)]
struct CreatedBackupReport {
    kept_as: String,
    /// Where the list of erasures is.
    erasures: String,
    bytes: u64,
    #[serde(flatten)]
    header: BackupHeader,
    removed: Vec<String>,
    /// The backups of other histories that remain in the same location.
    foreign: BTreeSet<String>,
    #[serde(flatten)]
    coverage: BackupGaps,
}

async fn create_backup(args: CreateBackupArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let location = BackupLocation::parse(&args.to)?;
    let admin = globals.admin();
    let status: ControllerStatus = admin.get("/v1/status").await?;
    if args.if_leader && !is_leader(&status)? {
        let skipped = json!({ "taken": false, "role": status.role });
        return show::print(globals.json, &skipped, |_| {
            format!("{} is not the leader: nothing to do\n", status.node)
        });
    }
    copy_audit_segments(&admin, &location).await?;
    let path = backup_request_path(&admin, &args, &status, &location).await?;
    let mut download_stream = ControllerDownloadStream::open(&admin, &path).await?;
    let (header, prefix) = download_stream.read_header().await?;
    // A bucket would replace the files of another history.
    let stored_names = location.names().await?;
    for name in [header.file_name(), erasure_label::file_name(&header)] {
        anyhow::ensure!(
            !stored_names.contains(&name),
            "{} already holds {name}; take the backup again",
            args.to
        );
    }
    let upload = location
        .begin_upload(&header.file_name(), header.models)
        .await?;
    let CompletedUpload { kept_as, bytes } =
        store_download(prefix, &mut download_stream, upload).await?;
    let erasures = store_erasures(&admin, &location, &header)
        .await
        .with_context(|| format!("{kept_as} is stored, but the list of erasures is not"))?;
    // Segments that were sealed in the meantime.
    copy_audit_segments(&admin, &location)
        .await
        .with_context(|| format!("{kept_as} is stored, but its audit trail is incomplete"))?;
    let coverage = coverage::fetch_coverage(&admin, &header, &location)
        .await
        .with_context(|| format!("{kept_as} is stored, but unchecked; run izar backup verify"))?;
    let mut report = CreatedBackupReport {
        kept_as,
        erasures,
        bytes,
        header,
        removed: Vec::new(),
        foreign: BTreeSet::new(),
        coverage,
    };

    // An incomplete backup must neither silence the alert nor replace an older backup that has what it lacks.
    if report.coverage.missing.is_empty() {
        prune_and_record(&admin, &args, &location, &mut report).await?;
    }
    show::print(globals.json, &report, format_report)?;
    if !report.foreign.is_empty() {
        eprintln!(
            "warning: {}",
            lineage::foreign_backups_advice(&args.to, report.foreign.len() as u64)
        );
    }
    coverage::ensure_complete(&report.coverage)
}

/// Records a complete backup, and removes the ones that it replaces.
async fn prune_and_record(
    admin: &AdminClient,
    args: &CreateBackupArgs,
    location: &BackupLocation,
    report: &mut CreatedBackupReport,
) -> anyhow::Result<()> {
    let pruned = remove_replaced(admin, args, location, report).await;
    record_backup(admin, report).await?;
    pruned.context("the backup is stored, but older ones could not be removed")
}

async fn remove_replaced(
    admin: &AdminClient,
    args: &CreateBackupArgs,
    location: &BackupLocation,
    report: &mut CreatedBackupReport,
) -> anyhow::Result<()> {
    let header = &report.header;
    let backups = list_stored(location, args).await?;
    let mut lineage = history::fetch_lineage(admin, &backups).await?;
    if let Some(recorded) = &mut lineage.recorded {
        recorded.names.insert(header.file_name());
    }
    let mut ownership = BackupsByOwnership::by_lineage(backups, &lineage);
    report.foreign = ownership.foreign.clone();
    if args.remove_foreign {
        let files = location.names().await?;
        let sent: SentBackupReport = admin
            .get(&format!("/v1/backup/sent/{}", header.nonce))
            .await?;
        let sealed_segments: AuditSegmentNames = admin.get("/v1/backup/segments").await?;
        let segments = [sent.segments, sealed_segments.names].concat();
        for name in prune::foreign_files(&ownership, header, files, &segments) {
            location.remove(&name).await?;
            report.foreign.remove(&name);
            report.removed.push(name);
        }
        ownership
            .all
            .retain(|backup| !ownership.foreign.contains(&backup.name));
    }
    if let Some(keep) = args.keep {
        let retention = prune::BackupRetention {
            newest: keep as usize,
            days: args.keep_daily as usize,
        };
        report
            .removed
            .extend(prune::run(location, &ownership, header, retention).await?);
    }
    Ok(())
}

/// Lists the backups in a location. A plain backup also works with an access key that may not read them.
async fn list_stored(
    location: &BackupLocation,
    args: &CreateBackupArgs,
) -> anyhow::Result<Vec<StoredBackup>> {
    // A folder may not exist yet.
    if location.names().await?.is_empty() {
        return Ok(Vec::new());
    }
    let is_needed = args.incremental || args.keep.is_some() || args.remove_foreign;
    match location.list().await {
        Err(_) if !is_needed => Ok(Vec::new()),
        listed => listed,
    }
}

/// Builds the path and query that request the backup.
async fn backup_request_path(
    admin: &AdminClient,
    args: &CreateBackupArgs,
    status: &ControllerStatus,
    location: &BackupLocation,
) -> anyhow::Result<String> {
    let backups = list_stored(location, args).await?;
    let lineage = history::fetch_lineage(admin, &backups).await?;
    let seen = history::highest_serial(&lineage, &backups).unwrap_or(0);
    let mut path = format!(
        "/v1/backup?apart=true&models={}&chain=true&seen={seen}",
        args.with_models
    );
    if args.incremental {
        let ownership = BackupsByOwnership::by_lineage(backups, &lineage);
        let mut backups = ownership.all;
        backups.retain(|backup| !ownership.foreign.contains(&backup.name));
        let bases = base_candidates(&backups, status, args.with_models);
        path += &format!("&bases={}", percent_encode(&bases.join(",")));
    }
    Ok(path)
}

/// The candidate bases of an incremental backup: the nonce of this controller's newest backup whose chain is complete.
/// Other sites may have a controller of the same name, so there is one for each site.
///
/// Each nonce is followed by the stored size of its chain, which the controller compares with what it wrote.
fn base_candidates(
    backups: &[StoredBackup],
    status: &ControllerStatus,
    with_models: bool,
) -> Vec<String> {
    let usable = backups.iter().filter_map(|stored| {
        let header = stored.header.as_ref().filter(|header| {
            header.format == NEWEST_FORMAT_VERSION
                && header.node == status.node
                && header.models == with_models
                && header.file_name() == stored.name
        })?;
        let bases = stored.base_names(backups).ok()?;
        let inherited = backups.iter().filter(|backup| bases.contains(&backup.name));
        let base_bytes: u64 = inherited.map(|backup| backup.bytes).sum();
        Some((
            header,
            format!("{}:{}", header.nonce, stored.bytes + base_bytes),
        ))
    });
    let mut usable: Vec<_> = usable.collect();
    usable.sort_by_key(|(header, _)| (header.life_number, header.applied));
    let newest: BTreeMap<_, _> = usable
        .into_iter()
        .map(|(header, base)| ((&header.cluster, &header.site), base))
        .collect();
    newest.into_values().collect()
}

/// Records in the cluster that this is its last backup.
async fn record_backup(
    admin: &AdminClient,
    report: &CreatedBackupReport,
) -> anyhow::Result<LastBackup> {
    let kept_as = &report.kept_as;
    let request = Kept {
        taken_ms: report.header.taken_ms,
        applied: report.header.applied,
        kept_as: kept_as.clone(),
        foreign: Some(report.foreign.len() as u64),
    };
    admin.post("/v1/backup", &request).await.with_context(|| {
        format!("{kept_as} is stored and complete, but the cluster did not record it")
    })
}

fn format_report(report: &CreatedBackupReport) -> String {
    let verdict = if report.coverage.missing.is_empty() {
        "contains everything acknowledged"
    } else {
        "INCOMPLETE, with the state"
    };
    let mut out = format!(
        "{} ({}): {verdict} up to entry {}",
        report.kept_as,
        show::bytes(report.bytes),
        report.header.applied
    );
    if let Some(base) = &report.header.base {
        out += &format!("; incremental, based on {}", base.name);
    }
    if !report.removed.is_empty() {
        out += &format!("; removed {}", report.removed.join(", "));
    }
    out + "\n" + &coverage::format_gaps(&report.coverage)
}

/// Copies the sealed audit segments that are not stored yet.
async fn copy_audit_segments(admin: &AdminClient, location: &BackupLocation) -> anyhow::Result<()> {
    let AuditSegmentNames { names } = admin.get("/v1/backup/segments").await?;
    let stored_names: BTreeSet<String> = location.names().await?.into_iter().collect();
    for name in names.iter().filter(|name| !stored_names.contains(*name)) {
        let downloaded = download(
            admin,
            &format!("/v1/backup/segments/{name}"),
            location,
            name,
        )
        .await;
        // Another controller may have stored it first.
        if let Err(error) = downloaded
            && !location.names().await?.contains(name)
        {
            // The controller may have found it damaged. That must not keep the state from being backed up.
            let current: AuditSegmentNames = admin.get("/v1/backup/segments").await?;
            if current.names.contains(name) {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Stores the list of erasures that goes with a backup. Returns its location.
async fn store_erasures(
    admin: &AdminClient,
    location: &BackupLocation,
    backup: &BackupHeader,
) -> anyhow::Result<String> {
    let mut download_stream = ControllerDownloadStream::open(admin, "/v1/backup/erasures").await?;
    let upload = location
        .begin_upload(&erasure_label::file_name(backup), false)
        .await?;
    let label = erasure_label::encode(backup).into();
    let stored = store_download(label, &mut download_stream, upload).await?;
    Ok(stored.kept_as)
}

/// Stores what the controller sends for `path`.
pub async fn download(
    admin: &AdminClient,
    path: &str,
    location: &BackupLocation,
    name: &str,
) -> anyhow::Result<CompletedUpload> {
    let mut download_stream = ControllerDownloadStream::open(admin, path).await?;
    store_download(
        Bytes::new(),
        &mut download_stream,
        location.begin_upload(name, false).await?,
    )
    .await
}

/// Writes `prefix` and the rest of the download to `upload`. Completes the upload, or leaves nothing of it.
async fn store_download(
    prefix: Bytes,
    download_stream: &mut ControllerDownloadStream,
    mut upload: BackupUpload,
) -> anyhow::Result<CompletedUpload> {
    let copied = tokio::select! {
        copied = copy_chunks(prefix, download_stream, &mut upload) => copied,
        stopped = wait_for_interrupt() => stopped.and_then(|()| Err(anyhow!("stopped by a signal"))),
    };
    match copied {
        Ok(()) => upload.finish().await,
        Err(error) => Err(upload.abort(error).await),
    }
}

/// A streamed download from the controller: a backup, an audit segment or a list of erasures.
struct ControllerDownloadStream {
    body: izar_http::ResponseBody,
}

impl ControllerDownloadStream {
    async fn open(admin: &AdminClient, path: &str) -> anyhow::Result<Self> {
        let body = admin.download(path).await?;
        Ok(Self { body })
    }

    /// The next chunk, or `None` at the end.
    async fn next_chunk(&mut self) -> anyhow::Result<Option<Bytes>> {
        loop {
            let frame = tokio::time::timeout(BACKUP_CHUNK_READ_TIMEOUT, self.body.frame())
                .await
                .context("the controller sent nothing for too long")?;
            let Some(frame) = frame else { return Ok(None) };
            // Other frames, such as trailers, are ignored.
            if let Ok(chunk) = frame
                .context("the controller ended the transfer early; see its log")?
                .into_data()
            {
                return Ok(Some(chunk));
            }
        }
    }

    /// Waits for the header, which gives the backup its name. Also returns the bytes received so
    /// far.
    async fn read_header(&mut self) -> anyhow::Result<(BackupHeader, Bytes)> {
        let mut prefix = Vec::new();
        loop {
            prefix.extend(
                self.next_chunk()
                    .await?
                    .context("the controller sent no backup")?,
            );
            if let Some(header) = BackupHeader::from_prefix(&prefix)? {
                return Ok((header, prefix.into()));
            }
        }
    }
}

async fn copy_chunks(
    prefix: Bytes,
    download_stream: &mut ControllerDownloadStream,
    upload: &mut BackupUpload,
) -> anyhow::Result<()> {
    let progress = start_transfer("backing up");
    upload.write(prefix).await?;
    while let Some(chunk) = download_stream.next_chunk().await? {
        progress.inc(chunk.len() as u64);
        upload.write(chunk).await?;
    }
    Ok(())
}

/// Waits for Ctrl-C, or for SIGTERM.
async fn wait_for_interrupt() -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    tokio::select! {
        signal = tokio::signal::ctrl_c() => signal.context("listen for Ctrl-C"),
        _ = terminate.recv() => Ok(()),
    }
}

/// Whether this controller is the leader. It is an error if no leader is known, because then no
/// controller would take the backup.
fn is_leader(status: &ControllerStatus) -> anyhow::Result<bool> {
    let is_leader_known = status.role == "leader" || status.leader.is_some();
    anyhow::ensure!(
        is_leader_known,
        "{} knows no leader, so there is no backup; run izar doctor",
        status.node
    );
    Ok(status.role == "leader")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_fails_without_a_leader_and_leaves_the_work_to_another_leader() {
        let leads = |role: &str, leader: Option<&str>| {
            let status = json!({
                "node": "c1", "version": "0", "role": role, "leader": leader, "term": 3, "applied": 9, "members": [],
                "api": {"endpoint": "https://127.0.0.1:8443", "plaintext_endpoint": null}, "agents": [],
                "deployments": [], "running": 0, "refused": {}, "latest_ms": 1,
            });
            super::is_leader(&serde_json::from_value(status).unwrap())
                .map_err(|error| error.to_string())
        };
        assert_eq!(
            (leads("leader", Some("c1")), leads("follower", Some("c2"))),
            (Ok(true), Ok(false))
        );
        assert!(
            leads("candidate", None)
                .unwrap_err()
                .contains("knows no leader")
        );
    }
}
