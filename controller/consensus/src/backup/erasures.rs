//! The list of erasures that is stored next to backups, so that restoring an older one brings back
//! nothing that was erased since.
//!
//! A restore only leaves the list in the data directory. The controller proposes it before it serves,
//! so members that found different lists still agree.

use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::id::{ClusterId, SiteId};
use izar_common::seal::MasterKey;
use izar_common::{blob, wire};
use izar_state::command::Command;
use izar_state::erasures::Erasure;

use super::{Header, list};
use crate::raft::Raft;

/// The file in a restored data directory with the erasures that are still to be proposed.
pub(super) const PENDING: &str = "erasures.json";
/// Its hash. Without it, a changed or lost list would bring erased data back unnoticed.
pub(super) const PENDING_HASH: &str = "erasures.sha256";
const ENDING: &str = ".izarerased";
const PURPOSE: &str = "erasures";
/// Erasures in one command.
const AT_ONCE: usize = 1000;
/// Pause after a proposal that found no quorum.
const AGAIN: Duration = Duration::from_millis(200);

/// The name of the list that is made with a backup.
pub fn file_name(backup: &Header) -> String {
    let Header {
        cluster,
        site,
        incarnation,
        applied,
        ..
    } = backup;
    format!("{cluster}-{site}.{incarnation}.{applied}{ENDING}")
}

/// The life and the index of a list, if it belongs to this cluster and site. Within a life, a later
/// list replaces the earlier ones.
pub fn position_of(name: &str, cluster: &ClusterId, site: &SiteId) -> Option<(u64, u64)> {
    let numbers = name
        .strip_prefix(&format!("{cluster}-{site}."))?
        .strip_suffix(ENDING)?;
    let (life, applied) = numbers.split_once('.')?;
    Some((life.parse().ok()?, applied.parse().ok()?))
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

pub fn read(input: impl Read, key: &MasterKey) -> anyhow::Result<Vec<Erasure>> {
    let (mut list, mut erasures) = (list::Reader::open(input, key, PURPOSE)?, Vec::new());
    while let Some(frame) = list
        .next()
        .context("it is damaged, or sealed with another master key")?
    {
        erasures.push(wire::decode(&frame)?.0);
    }
    Ok(erasures)
}

/// Reads what a restore has left in a data directory. The future proposes it, and waits for a quorum
/// as long as it takes.
pub fn repeat(raft: Raft, data_dir: &Path) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let path = data_dir.join(PENDING);
    let hash_path = data_dir.join(PENDING_HASH);
    let json = read_if_present(&path)?.unwrap_or_else(|| b"[]".to_vec());
    if let Some(expected) = read_if_present(&hash_path)? {
        ensure!(
            blob::hash(&json).to_string().as_bytes() == expected,
            "{} is missing or does not match {PENDING_HASH}; restore the backup again",
            path.display()
        );
    }
    let pending: Vec<Erasure> =
        serde_json::from_slice(&json).with_context(|| format!("read {}", path.display()))?;
    Ok(async move {
        for some in pending.chunks(AT_ONCE) {
            insist(&raft, Command::RepeatErasures(some.to_vec())).await;
        }
        // If the file stays, the next start proposes it again, which changes nothing.
        let _ = std::fs::remove_file(hash_path);
        let _ = std::fs::remove_file(path);
    })
}

/// Proposes a command until it is applied.
pub(super) async fn insist(raft: &Raft, command: Command) {
    while raft.propose(command.clone()).await.is_err() {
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
