//! `izar.json` says which node a data directory belongs to. It is written before anything else and
//! checked before anything is opened.
//!
//! A directory of another node, site or cluster, or of a newer version, is refused and left
//! untouched.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_common::durable::{self, NewFileReadAccess};
use izar_common::id::{ClusterId, NodeId, SiteId};
use serde::{Deserialize, Serialize};

use super::RaftOptions;

/// The name of the marker file. The names of Raft's and the state's files are in `raft`.
pub(super) const DATA_DIR_MARKER_FILE: &str = "izar.json";
/// Version of the layout of a data directory.
const DATA_DIR_FORMAT_VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct DataDirMarker {
    format: u32,
    cluster: ClusterId,
    site: SiteId,
    node: NodeId,
    /// Whether log and state were created. If they are missing later, the member has lost its data,
    /// and must not vote under its old id.
    ready: bool,
    /// Whether a snapshot is still being installed in this directory (`consensus/rejoin`). The member has not started
    /// yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    joining: bool,
    /// Whether the group has compacted entries that this member needs, so that it must install a snapshot first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    behind: bool,
}

/// What a data directory holds of a member's log and state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataDirStatus {
    /// Log and state were created.
    Initialized,
    /// The member has never started.
    Empty,
    /// The member was interrupted while it installed a snapshot. It must not start without one.
    JoinInterrupted,
    /// Log and state exist, but the others have compacted entries that this member needs.
    NeedsSnapshot,
}

/// The only field that every newer format is sure to have.
#[derive(Deserialize)]
struct DataDirFormatProbe {
    format: u32,
}

/// Marks the directory as this node's and creates it if necessary; refuses a directory that belongs
/// to another one.
pub fn claim(options: &RaftOptions) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    let path = dir.join(DATA_DIR_MARKER_FILE);
    match fs::read(&path) {
        Ok(bytes) => {
            parse_and_check(&bytes, options)
                .with_context(|| format!("data directory {}", dir.display()))?;
            Ok(())
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            for file in [super::RAFT_LOG_FILE, super::STATE_DATABASE_FILE] {
                let file = dir.join(file);
                ensure!(
                    !file.exists(),
                    "{} exists, but {} is missing, so its owner is unknown",
                    file.display(),
                    path.display()
                );
            }
            create_dir(dir)?;
            write(options, false, false, false)
        }
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Whether log and state must already exist.
pub fn is_initialized(options: &RaftOptions) -> anyhow::Result<bool> {
    let path = options.data_dir.join(DATA_DIR_MARKER_FILE);
    let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    Ok(parse_and_check(&bytes, options)?.ready)
}

/// Returns what the directory holds; refuses a directory that belongs to another node.
pub fn data_dir_status(options: &RaftOptions) -> anyhow::Result<DataDirStatus> {
    let path = options.data_dir.join(DATA_DIR_MARKER_FILE);
    match fs::read(&path) {
        Ok(bytes) => {
            let dir = options.data_dir.display();
            let marker = parse_and_check(&bytes, options)
                .with_context(|| format!("data directory {dir}"))?;
            Ok(match marker {
                DataDirMarker { joining: true, .. } => DataDirStatus::JoinInterrupted,
                DataDirMarker { behind: true, .. } => DataDirStatus::NeedsSnapshot,
                DataDirMarker { ready: true, .. } => DataDirStatus::Initialized,
                DataDirMarker { .. } => DataDirStatus::Empty,
            })
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(DataDirStatus::Empty),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Records that a snapshot is being installed in this directory.
pub fn mark_joining(options: &RaftOptions) -> anyhow::Result<()> {
    write(options, false, true, false)
}

/// Records that this member, which is stopped, must install a snapshot.
pub fn mark_needs_snapshot(options: &RaftOptions) -> anyhow::Result<()> {
    write(options, true, false, true)
}

/// Returns the node that a directory belongs to, if that is one of this site.
pub fn owner(options: &RaftOptions) -> anyhow::Result<NodeId> {
    let path = options.data_dir.join(DATA_DIR_MARKER_FILE);
    let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    let marker: DataDirMarker = serde_json::from_slice(&bytes).context("izar.json is damaged")?;
    let options = RaftOptions {
        node: marker.node.clone(),
        ..options.clone()
    };
    parse_and_check(&bytes, &options)
        .with_context(|| format!("data directory {}", options.data_dir.display()))?;
    Ok(marker.node)
}

/// Records that log and state were created.
pub fn mark_initialized(options: &RaftOptions) -> anyhow::Result<()> {
    write(options, true, false, false)
}

fn parse_and_check(bytes: &[u8], options: &RaftOptions) -> anyhow::Result<DataDirMarker> {
    let DataDirFormatProbe { format } =
        serde_json::from_slice(bytes).context("izar.json is damaged")?;
    ensure!(
        format <= DATA_DIR_FORMAT_VERSION,
        "it has format {format}, this version knows up to {DATA_DIR_FORMAT_VERSION}: install a newer izar"
    );
    let marker: DataDirMarker = serde_json::from_slice(bytes).context("izar.json is damaged")?;
    let ensure_same = |what, actual: &str, expected: &str| -> anyhow::Result<()> {
        if actual == expected {
            Ok(())
        } else {
            bail!("it belongs to {what} {actual}, but this is {what} {expected}")
        }
    };
    ensure_same("cluster", marker.cluster.as_str(), options.cluster.as_str())?;
    ensure_same("site", marker.site.as_str(), options.site.as_str())?;
    ensure_same("node", marker.node.as_str(), options.node.as_str())?;
    Ok(marker)
}

fn write(options: &RaftOptions, ready: bool, joining: bool, behind: bool) -> anyhow::Result<()> {
    let marker = DataDirMarker {
        format: DATA_DIR_FORMAT_VERSION,
        cluster: options.cluster.clone(),
        site: options.site.clone(),
        node: options.node.clone(),
        ready,
        joining,
        behind,
    };
    let path = options.data_dir.join(DATA_DIR_MARKER_FILE);
    durable::write(
        &path,
        &serde_json::to_vec_pretty(&marker)?,
        NewFileReadAccess::Owner,
    )
    .with_context(|| format!("write {}", path.display()))
}

/// Creates a directory that only this user may enter, unless it exists.
fn create_dir(dir: &Path) -> anyhow::Result<()> {
    durable::create_folder(dir, NewFileReadAccess::Owner)
        .with_context(|| format!("create data directory {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use izar_state::cluster::level::ProgramVersion;

    use super::*;

    fn options(dir: &Path) -> RaftOptions {
        RaftOptions {
            partner: None,
            data_dir: dir.join("data"),
            cluster: "bank".parse().unwrap(),
            site: "east".parse().unwrap(),
            node: "c1".parse().unwrap(),
            members: Vec::new(),
            tick_interval: Duration::from_millis(20),
            election_ticks: 10,
            heartbeat_ticks: 2,
            program_version: ProgramVersion::current(),
            max_log_bytes: 1 << 30,
            audit_retention_ms: u64::MAX,
        }
    }

    #[test]
    fn a_directory_keeps_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let mine = options(dir.path());
        claim(&mine).unwrap();
        assert!(!is_initialized(&mine).unwrap());
        mark_initialized(&mine).unwrap();
        claim(&mine).unwrap();
        assert!(is_initialized(&mine).unwrap());
        let before = fs::read(mine.data_dir.join(DATA_DIR_MARKER_FILE)).unwrap();
        let others = [
            RaftOptions {
                cluster: "shop".parse().unwrap(),
                ..mine.clone()
            },
            RaftOptions {
                site: "west".parse().unwrap(),
                ..mine.clone()
            },
            RaftOptions {
                node: "c2".parse().unwrap(),
                ..mine.clone()
            },
        ];
        for other in others {
            let error = format!("{:#}", claim(&other).unwrap_err());
            assert!(error.contains("it belongs to"), "{error}");
        }
        assert_eq!(
            fs::read(mine.data_dir.join(DATA_DIR_MARKER_FILE)).unwrap(),
            before
        );
    }

    #[test]
    fn a_newer_format_and_unmarked_data_are_refused_and_left_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let mine = options(dir.path());
        fs::create_dir(&mine.data_dir).unwrap();
        fs::write(mine.data_dir.join(super::super::RAFT_LOG_FILE), b"log").unwrap();
        assert!(claim(&mine).is_err());
        assert_eq!(fs::read_dir(&mine.data_dir).unwrap().count(), 1);
        fs::write(
            mine.data_dir.join(DATA_DIR_MARKER_FILE),
            br#"{"format":2,"future":true}"#,
        )
        .unwrap();
        let error = format!("{:#}", claim(&mine).unwrap_err());
        assert!(error.contains("format 2"), "{error}");
        assert_eq!(fs::read_dir(&mine.data_dir).unwrap().count(), 2);
    }
}
