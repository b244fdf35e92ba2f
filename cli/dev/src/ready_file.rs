//! The ready file: describes the running cluster of `izar dev` to scripts, tests, `izar chat` and
//! `izar bench`.

use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::durable::{self, NewFileReadAccess};
use serde::{Deserialize, Serialize};

/// The file's content. It holds a key, so it is written with mode 0600.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyFile {
    /// HTTPS address of the first controller, without `/v1`.
    pub endpoint: String,
    /// Plain HTTP address on loopback, if enabled.
    pub plaintext_endpoint: Option<String>,
    /// The CA that signed the API's certificate.
    pub ca: PathBuf,
    pub key: String,
    /// A key pair for the signed API.
    #[serde(default)]
    pub access_key: String,
    #[serde(default)]
    pub secret_key: String,
    /// The deployment's name.
    pub model: String,
    /// The cluster's folder: configuration, data, `logs/`.
    pub dir: PathBuf,
    #[serde(default)]
    pub sites: Vec<DevSiteEndpoints>,
    pub processes: Vec<DevClusterProcess>,
}

/// A site, with the addresses of its first controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevSiteEndpoints {
    pub id: String,
    pub endpoint: String,
    pub plaintext_endpoint: Option<String>,
}

/// A running process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevClusterProcess {
    pub role: ProcessRole,
    #[serde(default)]
    pub site: String,
    /// The node's name, or the worker's.
    pub id: String,
    pub pid: u32,
    /// The agent of a worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admin_socket: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plaintext_endpoint: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessRole {
    Controller,
    Agent,
    Worker,
}

impl ReadyFile {
    /// The API of every controller, starting with the first.
    pub fn endpoints(&self) -> Vec<String> {
        let others = self
            .processes
            .iter()
            .filter_map(|process| process.endpoint.clone());
        std::iter::once(self.endpoint.clone())
            .chain(others.filter(|other| *other != self.endpoint))
            .collect()
    }

    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("parse {}", path.display()))
    }

    /// Replaces the file atomically: a reader sees either the old content or the new.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        write_private(path, text.as_bytes())
    }
}

/// Atomically writes a file that only its owner may read.
pub(crate) fn write_private(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    durable::write(path, content, NewFileReadAccess::Owner)
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_file_round_trips_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ready.json");
        let process = DevClusterProcess {
            site: "local".into(),
            role: ProcessRole::Worker,
            id: "echo.0".into(),
            pid: 7,
            agent: Some("a1".into()),
            admin_socket: None,
            endpoint: None,
            plaintext_endpoint: None,
        };
        let ready = ReadyFile {
            sites: Default::default(),
            access_key: "AK_1".into(),
            secret_key: "SK_2".into(),
            endpoint: "https://127.0.0.1:8443".into(),
            plaintext_endpoint: None,
            ca: "/ca.pem".into(),
            key: "sk".into(),
            model: "echo".into(),
            dir: "/d".into(),
            processes: vec![process],
        };
        ready.write(&path).unwrap();
        ready.write(&path).unwrap();
        assert_eq!(ReadyFile::read(&path).unwrap(), ready);
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
