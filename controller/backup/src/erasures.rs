//! The list of erasures that is stored next to backups, so that restoring an older one brings back
//! nothing that was erased since. From feature level 6 on, it begins with the prohibitions that a restore repeats too.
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
use izar_common::planted_bugs::PlantedBug;
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_common::wire::WireMessage;
use izar_common::wire::level::FEATURE_LEVEL_6;
use izar_common::{blob, durable, wire};
use izar_state::ReplicatedState;
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::erasures::ErasureRecord;
use izar_state::prohibitions::{MAX_PROHIBITIONS_PER_BATCH, ProhibitionBatch};
use serde::{Deserialize, Serialize};

use super::chain::SiblingFileOpener;
use super::{erasure_label, sealed_records};
use izar_consensus::raft::RaftHandle;
use izar_consensus::texts::PinnedTextReader;

/// The file in a restored data directory with the entries that are still to be proposed: a JSON
/// array with one on each line, or with all on one line if version 0.1.0 wrote it.
const PENDING_ERASURES_FILE: &str = "erasures.json";
/// The file with the hash of [`PENDING_ERASURES_FILE`]. Without it, a changed or lost list would bring erased data back
/// unnoticed.
const PENDING_ERASURES_HASH_FILE: &str = "erasures.sha256";
const ERASURES_KEY_PURPOSE: &str = "erasures";
/// The most erasures in one command.
const MAX_ERASURES_PER_COMMAND: usize = 1000;
/// The wait after a proposal that found no quorum.
const PROPOSE_RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// A file with a list of erasures, next to a backup.
#[derive(Debug, Clone)]
pub struct ErasureListFile {
    pub name: String,
    /// Whether the list's history continues the backup. If not, the list erases only the ids that it names: another
    /// history's project of the same name holds other data.
    pub is_own_history: bool,
    /// Whether the list and the backup have a common past. If not, its prohibitions are about another installation's
    /// nodes and projects, even if these have the same names.
    pub is_related: bool,
}

/// What a restore can say about its lists.
#[derive(Debug, Default)]
pub struct ErasureListFindings {
    /// The projects and tenants that only other histories erased as a whole.
    pub spared_projects: BTreeSet<ProjectId>,
    /// Whether a list of the backup's own history is new enough to name prohibitions.
    pub knows_prohibitions: bool,
}

/// One record of a list.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum ListEntry {
    Erasure(ErasureRecord),
    /// The frame of a [`ProhibitionBatch`], so that it has only one stored form.
    Prohibitions {
        frame: Vec<u8>,
    },
}

/// Writes the list of a whole state, or of its `detached_copy_with_prohibitions`. Blocks on the disk.
pub fn write<W: Write>(
    state: &ReplicatedState,
    texts: &PinnedTextReader,
    key: &MasterKey,
    out: W,
) -> anyhow::Result<W> {
    let mut list = sealed_records::SealedRecordWriter::begin(out, key, ERASURES_KEY_PURPOSE)?;
    // Below that level, the site can still roll back to a version that would refuse such a list.
    if state.level() >= FEATURE_LEVEL_6 {
        let read_text = |id| texts.read(id).map(Vec::from);
        let mut prohibitions = state.prohibitions(read_text).peekable();
        // Even an empty batch says that the list has them all.
        loop {
            let batch = prohibitions.by_ref().take(MAX_PROHIBITIONS_PER_BATCH);
            list.push(&wire::to_bytes(&ProhibitionBatch(batch.collect())))?;
            if prohibitions.peek().is_none() {
                break;
            }
        }
    }
    for erasure in state.erasures() {
        list.push(&wire::to_bytes(&erasure))?;
    }
    Ok(list.finish()?)
}

/// Checks every byte of these lists. Those of the backup's own history come first.
pub fn verify(
    lists: &[ErasureListFile],
    key: &MasterKey,
    open_sibling: SiblingFileOpener<'_>,
) -> anyhow::Result<ErasureListFindings> {
    read_lists(lists, key, open_sibling, |_| Ok(()))
}

/// Writes the entries of these lists into a restored data directory, where they wait to be proposed.
pub(super) fn write_pending(
    lists: &[ErasureListFile],
    key: &MasterKey,
    open_sibling: SiblingFileOpener<'_>,
    data_dir: &Path,
) -> anyhow::Result<()> {
    let path = data_dir.join(PENDING_ERASURES_FILE);
    let mut file = BufWriter::new(File::create_new(&path)?);
    let mut is_empty = true;
    read_lists(lists, key, open_sibling, |entry| {
        let separator = if is_empty { "[" } else { ",\n" };
        is_empty = false;
        file.write_all(separator.as_bytes())?;
        Ok(serde_json::to_writer(&mut file, &entry)?)
    })?;
    if is_empty {
        return Ok(std::fs::remove_file(path)?);
    }
    file.write_all(b"]")?;
    file.into_inner()?.sync_all()?;

    let mut hash_file = File::create_new(data_dir.join(PENDING_ERASURES_HASH_FILE))?;
    write!(hash_file, "{}", blob::hash_file(&path)?.0)?;
    Ok(hash_file.sync_all()?)
}

/// Passes each entry that applies to `sink`, once.
fn read_lists(
    lists: &[ErasureListFile],
    key: &MasterKey,
    open_sibling: SiblingFileOpener<'_>,
    mut sink: impl FnMut(ListEntry) -> anyhow::Result<()>,
) -> anyhow::Result<ErasureListFindings> {
    let mut findings = ErasureListFindings::default();
    let mut seen_hashes = HashSet::new();
    let mut read_one = |input: Box<dyn Read>, file: &ErasureListFile| {
        let mut list = sealed_records::SealedRecordReader::open(
            erasure_label::read(input)?.1,
            key,
            ERASURES_KEY_PURPOSE,
        )?;
        while let Some(frame) = list
            .next_record()
            .context("it is damaged, or sealed with another master key")?
        {
            if lists.len() > 1 && !seen_hashes.insert(blob::hash(&frame)) {
                continue;
            }
            if wire::type_of(&frame)? == ProhibitionBatch::MESSAGE_TYPE {
                findings.knows_prohibitions |= file.is_own_history;
                let batch: ProhibitionBatch = wire::decode(&frame)?.0;
                if file.is_related && !batch.0.is_empty() {
                    sink(ListEntry::Prohibitions { frame })?;
                }
                continue;
            }
            let erasure: ErasureRecord = wire::decode(&frame)?.0;
            if file.is_own_history || erasure.targets_one_id() {
                sink(ListEntry::Erasure(erasure))?;
            } else {
                findings.spared_projects.insert(erasure.project);
            }
        }
        anyhow::Ok(())
    };
    for file in lists {
        read_one(open_sibling(&file.name)?, file).with_context(|| file.name.clone())?;
    }
    Ok(findings)
}

/// Checks the pending entries that a restore has left in a data directory. The returned future proposes them, and
/// waits for a quorum as long as it takes.
pub fn propose_pending(
    raft: RaftHandle,
    data_dir: &Path,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let path = data_dir.join(PENDING_ERASURES_FILE);
    let hash_path = data_dir.join(PENDING_ERASURES_HASH_FILE);
    if let Some(expected) = read_if_present(&hash_path)? {
        ensure!(
            blob::hash_file(&path).is_ok_and(|(hash, _)| hash.to_string().as_bytes() == expected),
            "{} is missing or does not match {PENDING_ERASURES_HASH_FILE}; restore the backup again",
            path.display()
        );
    }
    read_pending(&path)
        .and_then(|mut lines| lines.try_for_each(|line| line.map(drop)))
        .with_context(|| format!("read {}", path.display()))?;

    let lines = read_pending(&path)?;
    Ok(async move {
        let (sender, mut commands) = tokio::sync::mpsc::channel(1);
        let reading = spawn_blocking(move || {
            let mut erasures = Vec::new();
            for line in lines {
                for entry in line? {
                    match entry {
                        ListEntry::Erasure(erasure) => erasures.push(erasure),
                        ListEntry::Prohibitions { frame } => {
                            let batch = wire::decode(&frame)?.0;
                            sender.blocking_send(Command::RepeatProhibitions(batch))?;
                        }
                    }
                    if erasures.len() == MAX_ERASURES_PER_COMMAND {
                        let full = std::mem::take(&mut erasures);
                        sender.blocking_send(Command::RepeatErasures(full))?;
                    }
                }
            }
            if !erasures.is_empty() {
                sender.blocking_send(Command::RepeatErasures(erasures))?;
            }
            anyhow::Ok(())
        });
        while let Some(command) = commands.recv().await {
            if !PlantedBug::SkipsErasuresAfterRestore.is_planted() {
                propose_until_applied(&raft, command).await;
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

/// Whether a restore has left entries that this controller has not proposed yet.
pub fn has_pending(data_dir: &Path) -> bool {
    data_dir.join(PENDING_ERASURES_FILE).exists()
}

/// The entries on each line of [`PENDING_ERASURES_FILE`]; none if there is no such file.
fn read_pending(
    path: &Path,
) -> io::Result<impl Iterator<Item = io::Result<Vec<ListEntry>>> + use<>> {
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
pub(super) async fn propose_until_applied(raft: &RaftHandle, command: Command) {
    let mut has_warned = false;
    loop {
        match raft.propose(command.clone()).await {
            // A list can be from a higher feature level than its backup.
            Ok(CommandReply::Rejected(CommandRejection::Level { needed, .. })) => {
                if !std::mem::replace(&mut has_warned, true) {
                    log::warn!(needed; "the erasures or prohibitions to repeat need a higher feature level; this controller serves once it has risen; see: izar level");
                }
            }
            Ok(_) => return,
            Err(_) => {}
        }
        tokio::time::sleep(PROPOSE_RETRY_BACKOFF).await;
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
