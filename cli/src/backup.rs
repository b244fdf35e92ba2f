//! `izar backup`: creates, lists and verifies backups.
//!
//! The controller encrypts the backup and streams it. This program only stores it, under a name
//! that appears once the backup is complete, so the controller needs no credentials for the store.
//! For regular backups, `systemd/izar-backup.timer` runs this program on every controller, and
//! `--if-leader` makes one of them do the work.

pub mod coverage;
mod history;
mod list;
pub mod lists;
pub mod progress;
pub mod source;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::{Args, Subcommand};
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use izar_admin_types::Status;
use izar_admin_types::storage::{Coverage, Kept, LastBackup, Names, Sent};
use izar_backup::{FORMAT, Header, label, lineage};
use izar_client::admin::{Admin, IMPORT_TIMEOUT, escape};
use izar_common::seal::MasterKey;
use izar_common::wire::level;
use izar_config::Config;
use izar_store::place::{Place, Stored, Upload};
use izar_store::prune;
use izar_store::survey::Survey;
use serde::Serialize;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::{Common, show};
use progress::Progress;
pub use verify::{missing_trail, models};

/// Longest wait for the next piece, which the controller reads from its disk.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for the first piece of a backup with weights: version 0.1.0 first reads all of
/// them to find damaged files.
const WEIGHTS_TIMEOUT: Duration = IMPORT_TIMEOUT;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Backup {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    take: Option<Take>,
}

/// Options for creating a backup.
#[derive(Debug, Args)]
struct Take {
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
    /// After a complete backup, remove those that `izar backup list` marks as foreign to this site: other
    /// histories made them under its name
    #[arg(long)]
    remove_foreign: bool,
    /// Do nothing unless this controller is the leader, for timers that run on every controller
    #[arg(long)]
    if_leader: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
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
        key: KeySource,
    },
}

/// Where to find the master key.
#[derive(Debug, Args)]
pub struct KeySource {
    /// Configuration file of the controller
    #[arg(long, default_value = "/etc/izar/controller.toml")]
    pub config: PathBuf,
    /// File with the master key; repeat it if the key was replaced [default: from the configuration]
    #[arg(long)]
    pub master_key: Vec<PathBuf>,
}

impl KeySource {
    pub fn load(&self) -> anyhow::Result<MasterKey> {
        if let Some((first, others)) = self.master_key.split_first() {
            let others: Result<Vec<_>, _> = others.iter().map(MasterKey::load).collect();
            return Ok(MasterKey::load(first)?.accepting(others?));
        }
        let secrets = Config::load(&self.config)
            .context("find the master key (--master-key names its file)")?
            .secrets;
        // They may be credentials that only the daemon gets. A file that needs one says so.
        let others = secrets
            .next_master_key
            .iter()
            .chain(&secrets.previous_master_key);
        Ok(MasterKey::load(&secrets.master_key)?.accepting(others.flat_map(MasterKey::load)))
    }
}

pub async fn run(backup: Backup, common: &Common) -> anyhow::Result<()> {
    match (backup.command, backup.take) {
        (Some(Command::List { to }), _) => list::run(&to, common).await,
        (Some(Command::Verify { file, key }), _) => verify::run(&file, &key, common).await,
        (None, Some(take)) => self::take(take, common).await,
        (None, None) => bail!("--to is missing: a folder, or s3://BUCKET/PREFIX"),
    }
}

/// The created backup.
#[derive(Debug, Serialize)]
struct Taken {
    kept_as: String,
    /// Where the list of erasures is.
    erasures: String,
    bytes: u64,
    #[serde(flatten)]
    header: Header,
    removed: Vec<String>,
    /// The backups of other histories that stay in its place.
    foreign: BTreeSet<String>,
    #[serde(flatten)]
    coverage: Coverage,
}

async fn take(take: Take, common: &Common) -> anyhow::Result<()> {
    let (place, admin) = (Place::parse(&take.to)?, common.admin());
    let status: Status = admin.get("/v1/status").await?;
    if take.if_leader && !leads(&status)? {
        let nothing = json!({ "taken": false, "role": status.role });
        return show::print(common.json, &nothing, |_| {
            format!("{} is not the leader: nothing to do\n", status.node)
        });
    }
    ship_trail(&admin, &place).await?;
    let path = request(&admin, &take, &status, &place).await?;
    let mut coming = Coming {
        body: admin.open(&path).await?,
        wait: if take.with_models {
            WEIGHTS_TIMEOUT
        } else {
            PIECE_TIMEOUT
        },
    };
    let (header, begin) = coming.begin().await?;
    // A bucket would replace the files of another history.
    let there = place.names().await?;
    for name in [header.file_name(), label::file_name(&header)] {
        anyhow::ensure!(
            !there.contains(&name),
            "{} already holds {name}; take the backup again",
            take.to
        );
    }
    let upload = place.begin(&header.file_name(), header.models).await?;
    let (kept_as, bytes) = store(begin, &mut coming, upload).await?;
    let erasures = store_erasures(&admin, &place, &header)
        .await
        .with_context(|| format!("{kept_as} is stored, but the list of erasures is not"))?;
    // Segments that were sealed in the meantime.
    ship_trail(&admin, &place)
        .await
        .with_context(|| format!("{kept_as} is stored, but its audit trail is incomplete"))?;
    let coverage = coverage::ask(&admin, &header, &place)
        .await
        .with_context(|| format!("{kept_as} is stored, but unchecked; run izar backup verify"))?;
    let mut taken = Taken {
        kept_as,
        erasures,
        bytes,
        header,
        removed: Vec::new(),
        foreign: BTreeSet::new(),
        coverage,
    };

    // An incomplete backup must neither silence the alert nor replace one that has what it lacks.
    if taken.coverage.missing.is_empty() {
        conclude(&admin, &take, &place, &mut taken).await?;
    }
    show::print(common.json, &taken, taken_text)?;
    if !taken.foreign.is_empty() {
        eprintln!(
            "warning: {}",
            lineage::advice(&take.to, taken.foreign.len() as u64)
        );
    }
    coverage::require(&taken.coverage)
}

/// Records a complete backup, and removes the ones that it replaces.
async fn conclude(
    admin: &Admin,
    take: &Take,
    place: &Place,
    taken: &mut Taken,
) -> anyhow::Result<()> {
    let pruned = remove_replaced(admin, take, place, taken).await;
    record(admin, taken).await?;
    pruned.context("the backup is stored, but older ones could not be removed")
}

async fn remove_replaced(
    admin: &Admin,
    take: &Take,
    place: &Place,
    taken: &mut Taken,
) -> anyhow::Result<()> {
    let header = &taken.header;
    let all = stored_in(place, take).await?;
    let mut survey = match history::ask(admin, &all).await? {
        Some(mut lineage) => {
            if let Some(recorded) = &mut lineage.recorded {
                recorded.names.insert(header.file_name());
            }
            Survey::by_lineage(all, &lineage)
        }
        None if take.remove_foreign => {
            bail!("--remove-foreign needs a controller of version 0.3.0 or later")
        }
        None => Survey::by_headers(all, header),
    };
    taken.foreign = survey.foreign.clone();
    if take.remove_foreign {
        let files = place.names().await?;
        let sent: Sent = admin
            .get(&format!("/v1/backup/sent/{}", header.nonce))
            .await?;
        let sealed: Names = admin.get("/v1/backup/segments").await?;
        let segments = [sent.segments, sealed.names].concat();
        for name in prune::foreign(&survey, header, files, &segments) {
            place.remove(&name).await?;
            taken.foreign.remove(&name);
            taken.removed.push(name);
        }
        survey.all.retain(|one| !survey.foreign.contains(&one.name));
    }
    if let Some(keep) = take.keep {
        taken
            .removed
            .extend(prune::run(place, &survey, header, keep as usize).await?);
    }
    Ok(())
}

/// The backups in a place. A plain backup also works with an access key that may not read them.
async fn stored_in(place: &Place, take: &Take) -> anyhow::Result<Vec<Stored>> {
    // A folder may not exist yet.
    if place.names().await?.is_empty() {
        return Ok(Vec::new());
    }
    let is_needed = take.incremental || take.keep.is_some() || take.remove_foreign;
    match place.list().await {
        Err(_) if !is_needed => Ok(Vec::new()),
        listed => listed,
    }
}

/// The path and query that ask for the backup.
async fn request(
    admin: &Admin,
    take: &Take,
    status: &Status,
    place: &Place,
) -> anyhow::Result<String> {
    let mut path = format!("/v1/backup?apart=true&models={}", take.with_models);
    if status.level < level::SECOND {
        if take.incremental {
            eprintln!("this is a full backup: incremental ones need feature level 2");
        }
        return Ok(path);
    }
    path += "&chain=true";
    let mut all = stored_in(place, take).await?;
    if let Some(lineage) = history::ask(admin, &all).await? {
        path += &format!(
            "&seen={}",
            history::highest_serial(&lineage, &all).unwrap_or(0)
        );
        let survey = Survey::by_lineage(all, &lineage);
        all = survey.all;
        all.retain(|one| !survey.foreign.contains(&one.name));
    }
    if take.incremental {
        let bases = bases(&all, status, take.with_models);
        path += &format!("&bases={}", escape(&bases.join(",")));
    }
    Ok(path)
}

/// The nonce of this controller's newest backup in a place, of those whose chain is whole. Other sites
/// may have a controller of the same name, so there is one for each site.
///
/// Each is followed by the stored size of its chain, which the controller compares with what it wrote.
fn bases(all: &[Stored], status: &Status, models: bool) -> Vec<String> {
    let usable = all.iter().filter_map(|stored| {
        let header = stored.header.as_ref().filter(|header| {
            header.format == FORMAT
                && header.node == status.node
                && header.models == models
                && header.file_name() == stored.name
        })?;
        let bases = stored.bases(all).ok()?;
        let inherited = all.iter().filter(|one| bases.contains(&one.name));
        let base_bytes: u64 = inherited.map(|one| one.bytes).sum();
        Some((
            header,
            format!("{}:{}", header.nonce, stored.bytes + base_bytes),
        ))
    });
    let mut usable: Vec<_> = usable.collect();
    usable.sort_by_key(|(header, _)| (header.incarnation, header.applied));
    let newest: BTreeMap<_, _> = usable
        .into_iter()
        .map(|(header, base)| ((&header.cluster, &header.site), base))
        .collect();
    newest.into_values().collect()
}

/// Tells the cluster that this is its last backup.
async fn record(admin: &Admin, taken: &Taken) -> anyhow::Result<LastBackup> {
    let kept_as = &taken.kept_as;
    let noted = Kept {
        taken_ms: taken.header.taken_ms,
        applied: taken.header.applied,
        kept_as: kept_as.clone(),
        // Older controllers refuse the field.
        foreign: taken
            .header
            .history
            .is_some()
            .then_some(taken.foreign.len() as u64),
    };
    admin.post("/v1/backup", &noted).await.with_context(|| {
        format!("{kept_as} is stored and complete, but the cluster did not record it")
    })
}

fn taken_text(taken: &Taken) -> String {
    let verdict = match taken.coverage.missing.is_empty() {
        true => "contains everything acknowledged",
        false => "INCOMPLETE, with the state",
    };
    let mut out = format!(
        "{} ({}): {verdict} up to entry {}",
        taken.kept_as,
        show::bytes(taken.bytes),
        taken.header.applied
    );
    if let Some(base) = &taken.header.base {
        out += &format!("; incremental, based on {}", base.name);
    }
    if !taken.removed.is_empty() {
        out += &format!("; removed {}", taken.removed.join(", "));
    }
    out + "\n" + &coverage::lines(&taken.coverage)
}

/// Copies the sealed audit segments that are not stored yet.
async fn ship_trail(admin: &Admin, place: &Place) -> anyhow::Result<()> {
    let Names { names } = admin.get("/v1/backup/segments").await?;
    let there: BTreeSet<String> = place.names().await?.into_iter().collect();
    for name in names.iter().filter(|name| !there.contains(*name)) {
        let kept = download(admin, &format!("/v1/backup/segments/{name}"), place, name).await;
        // Another controller may have stored it first.
        if let Err(error) = kept
            && !place.names().await?.contains(name)
        {
            // The controller may have found it damaged. That must not keep the state from being backed up.
            let now: Names = admin.get("/v1/backup/segments").await?;
            if now.names.contains(name) {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Stores the list of erasures that goes with a backup. Returns its location.
async fn store_erasures(admin: &Admin, place: &Place, backup: &Header) -> anyhow::Result<String> {
    let mut coming = Coming {
        body: admin.open("/v1/backup/erasures").await?,
        wait: PIECE_TIMEOUT,
    };
    let upload = place.begin(&label::file_name(backup), false).await?;
    Ok(store(label::bytes(backup).into(), &mut coming, upload)
        .await?
        .0)
}

/// Stores what the controller sends for `path`. Returns its location and size.
pub async fn download(
    admin: &Admin,
    path: &str,
    place: &Place,
    name: &str,
) -> anyhow::Result<(String, u64)> {
    let mut coming = Coming {
        body: admin.open(path).await?,
        wait: PIECE_TIMEOUT,
    };
    store(Bytes::new(), &mut coming, place.begin(name, false).await?).await
}

/// Completes an upload, or leaves nothing of it.
async fn store(
    begin: Bytes,
    coming: &mut Coming,
    mut upload: Upload,
) -> anyhow::Result<(String, u64)> {
    let poured = tokio::select! {
        poured = pour(begin, coming, &mut upload) => poured,
        stopped = interrupted() => stopped.and_then(|()| Err(anyhow!("stopped by a signal"))),
    };
    match poured {
        Ok(()) => upload.finish().await,
        Err(error) => Err(upload.abort(error).await),
    }
}

/// A backup on its way from the controller.
struct Coming {
    body: Incoming,
    /// How long the next piece may take.
    wait: Duration,
}

impl Coming {
    /// The next piece, or `None` at the end.
    async fn next(&mut self) -> anyhow::Result<Option<Bytes>> {
        loop {
            let frame = tokio::time::timeout(self.wait, self.body.frame())
                .await
                .context("the controller sent nothing for too long")?;
            self.wait = PIECE_TIMEOUT;
            let Some(frame) = frame else { return Ok(None) };
            // Other frames, such as trailers, are ignored.
            if let Ok(piece) = frame
                .context("the controller ended the transfer early; see its log")?
                .into_data()
            {
                return Ok(Some(piece));
            }
        }
    }

    /// Waits for the header, which gives the backup its name. Also returns the bytes received so
    /// far.
    async fn begin(&mut self) -> anyhow::Result<(Header, Bytes)> {
        let mut begin = Vec::new();
        loop {
            begin.extend(
                self.next()
                    .await?
                    .context("the controller sent no backup")?,
            );
            if let Some(header) = Header::of_prefix(&begin)? {
                return Ok((header, begin.into()));
            }
        }
    }
}

async fn pour(begin: Bytes, coming: &mut Coming, upload: &mut Upload) -> anyhow::Result<()> {
    let progress = Progress::start("backing up");
    upload.write(begin).await?;
    while let Some(piece) = coming.next().await? {
        progress.counter.add(piece.len());
        upload.write(piece).await?;
    }
    Ok(())
}

/// Waits for Ctrl-C, or for SIGTERM.
async fn interrupted() -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    tokio::select! {
        signal = tokio::signal::ctrl_c() => signal.context("listen for Ctrl-C"),
        _ = terminate.recv() => Ok(()),
    }
}

/// Whether this controller is the leader. It is an error if no leader is known, because then no
/// controller would take the backup.
fn leads(status: &Status) -> anyhow::Result<bool> {
    let known = status.role == "leader" || status.leader.is_some();
    anyhow::ensure!(
        known,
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
            super::leads(&serde_json::from_value(status).unwrap())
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
