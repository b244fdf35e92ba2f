//! The list of erasures that is stored next to backups, so that restoring an older one brings back
//! nothing that was erased since.
//!
//! A restore only leaves the list in the data directory. The controller proposes it before it serves,
//! so members that found different lists still agree.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::id::ProjectId;
use izar_common::planted::Bug;
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_common::{blob, durable, wire};
use izar_state::command::{Command, Rejection, Reply};
use izar_state::erasures::Erasure;

use super::chain::Beside;
use super::{label, list};
use izar_consensus::raft::Raft;

/// The file in a restored data directory with the erasures that are still to be proposed: a JSON
/// array with one on each line, or with all on one line if version 0.1.0 wrote it.
const PENDING: &str = "erasures.json";
/// Its hash. Without it, a changed or lost list would bring erased data back unnoticed.
const PENDING_HASH: &str = "erasures.sha256";
const PURPOSE: &str = "erasures";
/// Erasures in one command.
const AT_ONCE: usize = 1000;
/// Pause after a proposal that found no quorum.
const AGAIN: Duration = Duration::from_millis(200);

/// A list next to a backup.
#[derive(Debug, Clone)]
pub struct List {
    pub name: String,
    /// Whether its history continues the backup. If not, it erases only the ids that it names: another
    /// history's project of the same name holds other data.
    pub is_own: bool,
}

pub fn write<W: Write>(
    erasures: impl Iterator<Item = Erasure>,
    key: &MasterKey,
    out: W,
) -> anyhow::Result<W> {
    let mut list = list::Writer::begin(out, key, PURPOSE)?;
    for erasure in erasures {
        list.push(&wire::to_bytes(&erasure))?;
    }
    Ok(list.finish()?)
}

/// Checks every byte of these lists, of which the own ones come first. Returns the names of the projects
/// and tenants that only other histories erased as a whole.
pub fn verify(
    lists: &[List],
    key: &MasterKey,
    beside: Beside<'_>,
) -> anyhow::Result<BTreeSet<ProjectId>> {
    read(lists, key, beside, |_| Ok(()))
}

/// Leaves the erasures of these lists in a restored data directory.
pub(super) fn leave(
    lists: &[List],
    key: &MasterKey,
    beside: Beside<'_>,
    data_dir: &Path,
) -> anyhow::Result<()> {
    let path = data_dir.join(PENDING);
    let mut file = BufWriter::new(File::create_new(&path)?);
    let mut is_empty = true;
    read(lists, key, beside, |erasure| {
        let before = if is_empty { "[" } else { ",\n" };
        is_empty = false;
        file.write_all(before.as_bytes())?;
        Ok(serde_json::to_writer(&mut file, &erasure)?)
    })?;
    if is_empty {
        return Ok(std::fs::remove_file(path)?);
    }
    file.write_all(b"]")?;
    file.into_inner()?.sync_all()?;

    let mut hash_file = File::create_new(data_dir.join(PENDING_HASH))?;
    write!(hash_file, "{}", blob::hash_file(&path)?.0)?;
    Ok(hash_file.sync_all()?)
}

/// Passes each erasure that applies to `sink`, once. Returns the projects and tenants of the others.
fn read(
    lists: &[List],
    key: &MasterKey,
    beside: Beside<'_>,
    mut sink: impl FnMut(Erasure) -> anyhow::Result<()>,
) -> anyhow::Result<BTreeSet<ProjectId>> {
    let mut spared = BTreeSet::new();
    let mut seen = HashSet::new();
    let mut read_one = |input: Box<dyn Read>, is_own: bool| {
        let mut list = list::Reader::open(label::split(input)?.1, key, PURPOSE)?;
        while let Some(frame) = list
            .next()
            .context("it is damaged, or sealed with another master key")?
        {
            if lists.len() > 1 && !seen.insert(blob::hash(&frame)) {
                continue;
            }
            let erasure: Erasure = wire::decode(&frame)?.0;
            if is_own || erasure.names_one_id() {
                sink(erasure)?;
            } else {
                spared.insert(erasure.project);
            }
        }
        anyhow::Ok(())
    };
    for List { name, is_own } in lists {
        read_one(beside(name)?, *is_own).with_context(|| name.clone())?;
    }
    Ok(spared)
}

/// Reads what a restore has left in a data directory. The future proposes it, and waits for a quorum
/// as long as it takes.
pub fn repeat(raft: Raft, data_dir: &Path) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let path = data_dir.join(PENDING);
    let hash_path = data_dir.join(PENDING_HASH);
    if let Some(expected) = read_if_present(&hash_path)? {
        ensure!(
            blob::hash_file(&path).is_ok_and(|(hash, _)| hash.to_string().as_bytes() == expected),
            "{} is missing or does not match {PENDING_HASH}; restore the backup again",
            path.display()
        );
    }
    pending(&path)
        .and_then(|mut lines| lines.try_for_each(|line| line.map(drop)))
        .with_context(|| format!("read {}", path.display()))?;

    let lines = pending(&path)?;
    Ok(async move {
        let (put, mut batches) = tokio::sync::mpsc::channel(1);
        let reading = spawn_blocking(move || {
            let mut batch = Vec::new();
            for line in lines {
                batch.extend(line?);
                while batch.len() >= AT_ONCE {
                    put.blocking_send(batch.drain(..AT_ONCE).collect())?;
                }
            }
            if !batch.is_empty() {
                put.blocking_send(batch)?;
            }
            anyhow::Ok(())
        });
        while let Some(batch) = batches.recv().await {
            if !Bug::SkipsErasuresAfterRestore.is_planted() {
                insist(&raft, Command::RepeatErasures(batch)).await;
            }
        }
        if !matches!(reading.await, Ok(Ok(()))) {
            log::error!(path:% = path.display(); "cannot read the erasures to repeat; this controller does not serve until it is restarted");
            return std::future::pending().await;
        }
        // If the file stays, the next start proposes it again, which changes nothing.
        let _ = spawn_blocking(move || {
            // The hash without its list would stop the next start.
            let _ = std::fs::remove_file(&hash_path);
            durable::sync_parent(&hash_path)?;
            std::fs::remove_file(path)
        })
        .await;
    })
}

/// The feature level that the erasures left by a restore need. [`repeat`] reports a list that cannot be read.
pub fn pending_level(data_dir: &Path) -> Option<u16> {
    let lines = pending(&data_dir.join(PENDING)).ok()?;
    let erasures = lines.map_while(Result::ok).flatten();
    erasures.map(|erasure| erasure.level()).max()
}

/// The erasures on each line of [`PENDING`]; none if there is no such file.
fn pending(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Vec<Erasure>>> + use<>> {
    let file = path.try_exists()?.then(|| File::open(path)).transpose()?;
    let lines = file
        .into_iter()
        .flat_map(|file| BufReader::new(file).lines());
    Ok(lines.map(|line| {
        let array = format!("[{}]", line?.trim_matches(['[', ',', ']']));
        Ok(serde_json::from_str(&array)?)
    }))
}

/// Proposes a command until it is applied.
pub(super) async fn insist(raft: &Raft, command: Command) {
    let mut has_warned = false;
    loop {
        match raft.propose(command.clone()).await {
            // A list can be from a higher feature level than its backup.
            Ok(Reply::Rejected(Rejection::Level { needed, .. })) => {
                if !std::mem::replace(&mut has_warned, true) {
                    log::warn!(needed; "the erasures to repeat need a higher feature level; this controller serves once it has risen; see: izar level");
                }
            }
            Ok(_) => return,
            Err(_) => {}
        }
        tokio::time::sleep(AGAIN).await;
    }
}

pub(super) fn read_if_present(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read
            .map(Some)
            .with_context(|| format!("read {}", path.display())),
    }
}
