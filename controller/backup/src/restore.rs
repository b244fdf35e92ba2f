//! Turns a backup into a member with a new data directory. The member belongs to a new life of the
//! cluster; `copy` fills one of the current life.
//!
//! In a new life, every member is restored from the same file and begins with the same rows, so
//! Raft does not have to send them. The directory only becomes usable when everything is on disk;
//! the daemon refuses it after an interrupted restore. A restore that fails removes what it wrote.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_admin_types::storage::Coverage;
use izar_common::blob;
use izar_common::durable;
use izar_common::id::{Hash, ProjectId};
use izar_common::seal::MasterKey;
use izar_config::drill;
use izar_disk::Segments;
use izar_state::Config;
use izar_state::base::text::TextChange;
use izar_state::cluster::rebirth::LAST_LIFE;
use serde::{Deserialize, Serialize};

use super::archive::Item;
use super::chain::{Beside, Chain};
use super::erasures::{self, List};
use super::load::{Loaded, NeededModel, load};
use super::receipt::{self, Receipt};
use super::segment;
use izar_consensus::raft::{self, rebuild};
use izar_consensus::texts;

/// Describes a restored member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    pub data_dir: PathBuf,
    pub incarnation: u64,
    pub applied: u64,
    /// When the backup was made. Anything later is lost.
    pub taken_ms: u64,
    /// Turns that were open at that time and are closed now.
    pub abandoned: usize,
    pub keys: usize,
    pub turns: usize,
    pub records: u64,
    /// Audit segments that are missing or damaged next to the backup.
    #[serde(default)]
    pub missing_segments: usize,
    /// Fingerprint of the state: the same on every member.
    pub digest: Hash,
    pub models: Vec<NeededModel>,
    /// Whether it is an isolated copy.
    #[serde(default)]
    pub drill: bool,
    /// The projects and tenants that another history erased as a whole, and that this restore keeps.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub spared_projects: BTreeSet<ProjectId>,
    #[serde(flatten)]
    pub coverage: Coverage,
}

/// How to restore a member.
#[derive(Debug, Clone, Copy, Default)]
pub struct Choices<'a> {
    /// The number of the new life; `None` means the one after the backup's.
    pub incarnation: Option<u64>,
    /// The lists next to the backup, whose erasures the member repeats before it serves.
    pub lists: &'a [List],
    /// Whether to go on if none of them is the backup's own.
    pub without_erasures: bool,
    pub is_drill: bool,
}

/// Restores a member.
pub fn restore<R: Read>(
    chain: Chain<'_, R>,
    options: &raft::Options,
    models_folder: &Path,
    choices: Choices<'_>,
) -> anyhow::Result<Restored> {
    let (reader, key, beside) = (&chain.newest, chain.key, chain.beside);
    reader.header.belongs_to(&options.cluster, &options.site)?;
    let life = choices.incarnation.unwrap_or(reader.header.incarnation + 1);
    ensure!(
        life > reader.header.incarnation,
        "--incarnation: {life} is not above the backup's own, {}",
        reader.header.incarnation
    );
    ensure!(
        life <= LAST_LIFE,
        "--incarnation: {life} is above {LAST_LIFE}: take the next number after the last life's"
    );
    ensure!(
        choices.lists.iter().any(|list| list.is_own)
            || choices.without_erasures
            || !reader.header.conversations,
        "there is no .izarerased file next to the backup that is as new and of its history, so erased conversations could come back; copy the newest one there, or add --without-erasures"
    );
    let spared = erasures::verify(choices.lists, key, beside)?;

    let existed = options.data_dir.exists();
    rebuild::claim(options)?;
    fill(chain, options, models_folder, life, choices, spared).map_err(|error| {
        match rebuild::release(options, existed) {
            Ok(()) => error,
            Err(cause) => {
                error.context(format!("the failed restore left files behind ({cause:#})"))
            }
        }
    })
}

/// Writes the member of a new life into its claimed directory.
fn fill<R: Read>(
    chain: Chain<'_, R>,
    options: &raft::Options,
    models_folder: &Path,
    life: u64,
    choices: Choices<'_>,
    spared_projects: BTreeSet<ProjectId>,
) -> anyhow::Result<Restored> {
    let (key, beside) = (chain.key, chain.beside);
    // First, because `--keep` may replace a list during a long restore.
    erasures::leave(choices.lists, key, beside, &options.data_dir).context("copy the erasures")?;
    let mut loaded = receive(chain, options, models_folder)?;
    let missing_segments = bring(&loaded, key, options, beside)?;
    let receipt = serde_json::to_vec(&Receipt::new(&loaded.header))?;
    write_synced(&options.data_dir.join(receipt::FILE), &receipt)?;
    if choices.is_drill {
        drill::mark(&options.data_dir).context("mark the copy as a drill")?;
        loaded.state.forget_partner();
    } else if let Some(partner) = &options.partner {
        loaded.state.expect_partner(partner);
    }
    let rebirth = loaded.state.begin_life(life);
    let models = loaded.models();
    let segments = Segments {
        open: loaded.segments.open + 1,
        ..loaded.segments
    };
    write_synced(
        &rebuild::audit_segment(options, segments.open),
        rebirth.audit.bytes(),
    )?;
    rebuild::finish(options, &loaded.state, &rebirth, &segments)?;
    give_to_owner(&options.data_dir, &options.data_dir)?;
    if !loaded.files.is_empty() {
        durable::sync_folder(models_folder)?;
        give_to_owner(models_folder, &options.data_dir)?;
    }
    let state = &loaded.state;
    Ok(Restored {
        data_dir: options.data_dir.clone(),
        incarnation: state.incarnation(),
        applied: state.applied(),
        taken_ms: loaded.header.taken_ms,
        abandoned: rebirth.abandoned,
        keys: state.config_snapshot().keys.len(),
        turns: state.turns().count(),
        records: state.audit_seq(),
        missing_segments,
        digest: rebuild::digest(options)?,
        models,
        drill: choices.is_drill,
        spared_projects,
        coverage: loaded.coverage,
    })
}

/// Reads a backup and writes its bulk rows, texts, audit segments and model files to their places.
pub(crate) fn receive<R: Read>(
    chain: Chain<'_, R>,
    options: &raft::Options,
    models_folder: &Path,
) -> anyhow::Result<Loaded> {
    let mut files = Files {
        options,
        models_folder,
        texts: rebuild::texts(options)?,
        open: None,
    };
    let mut rows = rebuild::rows(options)?;
    let loaded = load(chain, |row| rows.push(row), |item| files.take(item))?;
    rows.flush()?;
    files.close()?;
    files.texts.flush(&Config::default())?;
    Ok(loaded)
}

/// Writes the audit segments that are stored next to a backup to their places. Returns how many are
/// missing or unreadable: this does not stop the restore, because the state is more important than
/// a part of the trail, and another member may have that part.
fn bring(
    loaded: &Loaded,
    key: &MasterKey,
    options: &raft::Options,
    beside: Beside<'_>,
) -> anyhow::Result<usize> {
    let into = blob::Store::open(rebuild::sealed_segments(options))?;
    let mut missing = 0;
    for sealed in &loaded.segments.sealed {
        let name = segment::name_beside(&loaded.header, &loaded.state, sealed);
        match beside(&name).and_then(|input| segment::read(sealed, key, input)) {
            Ok(file) => drop(into.add_bytes(&file)?),
            Err(_) => missing += 1,
        }
    }
    Ok(missing)
}

/// Writes segments and model files as they arrive.
struct Files<'a> {
    options: &'a raft::Options,
    models_folder: &'a Path,
    texts: texts::Writer,
    /// The file that is being written, its partial name, and the name that it gets when it is
    /// complete.
    open: Option<(File, PathBuf, PathBuf)>,
}

impl Files<'_> {
    fn take(&mut self, item: &Item) -> anyhow::Result<()> {
        if let Item::Piece(piece) = item {
            let (file, path, _) = self
                .open
                .as_mut()
                .context("a piece without a segment or file")?;
            return file
                .write_all(piece)
                .with_context(|| format!("write {}", path.display()));
        }
        // The loader has checked the previous file by now.
        self.close()?;
        match item {
            Item::Text(text) => {
                self.texts.apply(TextChange::Put(text.clone()))?;
                if self.texts.is_full() {
                    self.texts.flush(&Config::default())?;
                }
                Ok(())
            }
            Item::Segment { number, .. } => {
                self.create(rebuild::audit_segment(self.options, *number))
            }
            Item::File { hash, .. } => {
                let blobs = self.models_folder;
                match fs::create_dir(blobs) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                        rebuild::refuse_links(blobs)?
                    }
                    made => made.with_context(|| format!("create {}", blobs.display()))?,
                }
                self.create(blobs.join(hash.to_string()))
            }
            _ => Ok(()),
        }
    }

    fn create(&mut self, path: PathBuf) -> anyhow::Result<()> {
        let partial = path.with_extension("new");
        // Remove what an earlier restore may have left. Existing files and links are never followed
        // or written to.
        let _ = fs::remove_file(&partial);
        let file =
            File::create_new(&partial).with_context(|| format!("create {}", partial.display()))?;
        self.open = Some((file, partial, path));
        Ok(())
    }

    fn close(&mut self) -> anyhow::Result<()> {
        let Some((_, partial, path)) = self.open.take() else {
            return Ok(());
        };
        durable::replace(&partial, &path).with_context(|| format!("write {}", path.display()))
    }
}

fn write_synced(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let write = || {
        let mut file = File::create_new(path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().with_context(|| format!("write {}", path.display()))
}

/// If root restores into another user's directory, the files must belong to that user, who runs the
/// daemon. Links are not followed, because they can point to anyone's files.
fn give_to_owner(dir: &Path, data_dir: &Path) -> anyhow::Result<()> {
    let owner =
        fs::metadata(data_dir).with_context(|| format!("look at {}", data_dir.display()))?;
    if !nix::unistd::Uid::effective().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    let (uid, gid) = (Some(owner.uid()), Some(owner.gid()));
    if dir != data_dir {
        rebuild::refuse_links(dir)?;
        lchown(dir, uid, gid).with_context(|| format!("change the owner of {}", dir.display()))?;
    }
    let mut left = vec![dir.to_owned()];
    while let Some(path) = left.pop() {
        for entry in fs::read_dir(&path).with_context(|| format!("list {}", path.display()))? {
            let path = entry
                .with_context(|| format!("list {}", path.display()))?
                .path();
            let give = || -> io::Result<bool> {
                lchown(&path, uid, gid)?;
                Ok(fs::symlink_metadata(&path)?.is_dir())
            };
            if give()
                .with_context(|| format!("give {} to its directory's owner", path.display()))?
            {
                left.push(path);
            }
        }
    }
    Ok(())
}
