//! `izar.json` says which node a data directory belongs to. It is written before anything else and
//! checked before anything is opened.
//!
//! A directory of another node, site or cluster, or of a newer version, is refused and left
//! untouched.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use izar_common::durable::{self, Readers};
use izar_common::id::{ClusterId, NodeId, SiteId};
use serde::{Deserialize, Serialize};

use super::Options;

/// The name of the marker file. The names of Raft's and the state's files are in `raft`.
pub(super) const MARKER: &str = "izar.json";
/// Version of the layout of a data directory.
const FORMAT: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    format: u32,
    cluster: ClusterId,
    site: SiteId,
    node: NodeId,
    /// Whether log and state were created. If they are missing later, the member has lost its data,
    /// and must not vote under its old id.
    ready: bool,
    /// Whether the group's state is still being copied to this directory (`consensus/rejoin`). The
    /// member has not started yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    joining: bool,
    /// Whether the group's log no longer reaches back to what this member has, so that it must take
    /// the state from another member first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    behind: bool,
}

/// What a member has of the log and state that it once had.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    /// Log and state were created.
    Begun,
    /// The member has never started.
    None,
    /// The member was receiving the group's state when that was interrupted. It must not start
    /// without it.
    Joining,
    /// Log and state exist, but the member was away for longer than the others' logs reach back.
    Behind,
}

/// The only field that every newer format is sure to have.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// Marks the directory as this node's and creates it if necessary; refuses a directory that belongs
/// to another one.
pub fn claim(options: &Options) -> anyhow::Result<()> {
    let dir = &options.data_dir;
    let path = dir.join(MARKER);
    match fs::read(&path) {
        Ok(bytes) => {
            check(&bytes, options).with_context(|| format!("data directory {}", dir.display()))?;
            Ok(())
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            for file in [super::LOG_FILE, super::STATE_FILE] {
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
pub fn is_ready(options: &Options) -> anyhow::Result<bool> {
    let path = options.data_dir.join(MARKER);
    let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    Ok(check(&bytes, options)?.ready)
}

/// Returns what the directory holds; refuses a directory that belongs to another node.
pub fn memory(options: &Options) -> anyhow::Result<Memory> {
    let path = options.data_dir.join(MARKER);
    match fs::read(&path) {
        Ok(bytes) => {
            let dir = options.data_dir.display();
            let marker = check(&bytes, options).with_context(|| format!("data directory {dir}"))?;
            Ok(match marker {
                Marker { joining: true, .. } => Memory::Joining,
                Marker { behind: true, .. } => Memory::Behind,
                Marker { ready: true, .. } => Memory::Begun,
                Marker { .. } => Memory::None,
            })
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Memory::None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Records that the group's state is being copied to this directory.
pub fn set_joining(options: &Options) -> anyhow::Result<()> {
    write(options, false, true, false)
}

/// Records that this member, which is stopped, must take the state from another one.
pub fn set_behind(options: &Options) -> anyhow::Result<()> {
    write(options, true, false, true)
}

/// Returns the node that a directory belongs to, if that is one of this site.
pub fn owner(options: &Options) -> anyhow::Result<NodeId> {
    let path = options.data_dir.join(MARKER);
    let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    let marker: Marker = serde_json::from_slice(&bytes).context("izar.json is damaged")?;
    let options = Options {
        node: marker.node.clone(),
        ..options.clone()
    };
    check(&bytes, &options)
        .with_context(|| format!("data directory {}", options.data_dir.display()))?;
    Ok(marker.node)
}

/// Records that log and state were created.
pub fn set_ready(options: &Options) -> anyhow::Result<()> {
    write(options, true, false, false)
}

fn check(bytes: &[u8], options: &Options) -> anyhow::Result<Marker> {
    let Version { format } = serde_json::from_slice(bytes).context("izar.json is damaged")?;
    ensure!(
        format <= FORMAT,
        "it has format {format}, this version knows up to {FORMAT}: install a newer izar"
    );
    let marker: Marker = serde_json::from_slice(bytes).context("izar.json is damaged")?;
    let is = |what, have: &str, want: &str| -> anyhow::Result<()> {
        if have == want {
            Ok(())
        } else {
            bail!("it belongs to {what} {have}, but this is {what} {want}")
        }
    };
    is("cluster", marker.cluster.as_str(), options.cluster.as_str())?;
    is("site", marker.site.as_str(), options.site.as_str())?;
    is("node", marker.node.as_str(), options.node.as_str())?;
    Ok(marker)
}

fn write(options: &Options, ready: bool, joining: bool, behind: bool) -> anyhow::Result<()> {
    let marker = Marker {
        format: FORMAT,
        cluster: options.cluster.clone(),
        site: options.site.clone(),
        node: options.node.clone(),
        ready,
        joining,
        behind,
    };
    let path = options.data_dir.join(MARKER);
    durable::write(&path, &serde_json::to_vec_pretty(&marker)?, Readers::Owner)
        .with_context(|| format!("write {}", path.display()))
}

/// Creates a directory that only this user may enter, unless it exists.
fn create_dir(dir: &Path) -> anyhow::Result<()> {
    durable::create_folder(dir, Readers::Owner)
        .with_context(|| format!("create data directory {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use izar_state::cluster::level::Program;

    use super::*;

    fn options(dir: &Path) -> Options {
        Options {
            partner: None,
            data_dir: dir.join("data"),
            cluster: "bank".parse().unwrap(),
            site: "east".parse().unwrap(),
            node: "c1".parse().unwrap(),
            members: Vec::new(),
            tick: Duration::from_millis(20),
            election_ticks: 10,
            heartbeat_ticks: 2,
            program: Program::own(),
            log_bytes: 1 << 30,
            audit_ms: u64::MAX,
        }
    }

    #[test]
    fn a_directory_keeps_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let mine = options(dir.path());
        claim(&mine).unwrap();
        assert!(!is_ready(&mine).unwrap());
        set_ready(&mine).unwrap();
        claim(&mine).unwrap();
        assert!(is_ready(&mine).unwrap());
        let before = fs::read(mine.data_dir.join(MARKER)).unwrap();
        let others = [
            Options {
                cluster: "shop".parse().unwrap(),
                ..mine.clone()
            },
            Options {
                site: "west".parse().unwrap(),
                ..mine.clone()
            },
            Options {
                node: "c2".parse().unwrap(),
                ..mine.clone()
            },
        ];
        for other in others {
            let error = format!("{:#}", claim(&other).unwrap_err());
            assert!(error.contains("it belongs to"), "{error}");
        }
        assert_eq!(fs::read(mine.data_dir.join(MARKER)).unwrap(), before);
    }

    #[test]
    fn a_newer_format_and_unmarked_data_are_refused_and_left_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let mine = options(dir.path());
        fs::create_dir(&mine.data_dir).unwrap();
        fs::write(mine.data_dir.join(super::super::LOG_FILE), b"log").unwrap();
        assert!(claim(&mine).is_err());
        assert_eq!(fs::read_dir(&mine.data_dir).unwrap().count(), 1);
        fs::write(mine.data_dir.join(MARKER), br#"{"format":2,"future":true}"#).unwrap();
        let error = format!("{:#}", claim(&mine).unwrap_err());
        assert!(error.contains("format 2"), "{error}");
        assert_eq!(fs::read_dir(&mine.data_dir).unwrap().count(), 2);
    }
}
