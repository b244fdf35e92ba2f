//! The controller's configuration: a TOML file that is read once, and checked completely before
//! anything starts.
//!
//! Only names, addresses and key files have no default.
//!
//! Uses the crates whose settings it holds. The daemon and the offline commands of `izar` read it.
#![forbid(unsafe_code)]

mod drill;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_admin::alerts;
use izar_admin::control::{console, oidc, roles};
use izar_cluster::rotation::rules::Held;
use izar_cluster::{audit, kms, objects, sites, traces};
use izar_common::id::{ClusterId, Hash, Identity, NodeId, Role, SiteId};
use izar_common::seal::{self, MasterKey, Pepper};
use izar_common::{config, tls};
use izar_consensus::raft;
use izar_gateway::access::Access;
use izar_inference::cache;
use izar_inference::limits::Limits;
use izar_state::level::Program;
use serde::Deserialize;

/// All settings of a controller.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Name of the cluster, as in this node's certificate.
    pub cluster: ClusterId,
    /// Name of the site, as in this node's certificate.
    pub site: SiteId,
    /// Name of this controller, which must be one of `members`.
    pub node: NodeId,
    /// Folder for the Raft log, the state, audit segments and model files. Created with mode 0700
    /// if it does not exist.
    pub data_dir: PathBuf,
    /// An existing folder for model files, which get a subfolder there. Default: they are in `data_dir`.
    #[serde(default)]
    pub models_dir: Option<PathBuf>,
    /// This node's certificate for QUIC, issued by the cluster's CA (`izar pki issue`).
    pub tls: tls::Files,
    pub quic: Quic,
    /// The controllers that the site starts or is restored with, the same in every file. After a change with
    /// `izar controllers`, they only serve to find the current ones.
    pub members: Vec<Member>,
    /// The other site. Default: none.
    #[serde(default)]
    pub partner: Option<sites::Settings>,
    pub api: Api,
    pub admin: Admin,
    #[serde(default)]
    pub secrets: Secrets,
    /// Limits for clients. docs/limits.md also has the fixed ones.
    #[serde(default)]
    pub limits: Limits,
    #[serde(default)]
    pub raft: RaftTimes,
    #[serde(default)]
    pub audit: audit::Settings,
    /// The KMS that wraps the keys of models and tenants. Default: none.
    #[serde(default)]
    pub kms: Option<kms::Settings>,
    /// The object store for uploaded files and model files. Default: none.
    #[serde(default)]
    pub objects: Option<objects::Settings>,
    #[serde(default)]
    pub cache: cache::Settings,
    #[serde(default)]
    pub log: Log,
    /// How stored files are checked in the background.
    #[serde(default)]
    pub scrub: izar_common::scrub::Settings,
    #[serde(default)]
    pub console: console::Settings,
    #[serde(default)]
    pub alerts: alerts::Settings,
    /// Where spans are sent. Default: nowhere.
    #[serde(default)]
    pub traces: Option<traces::Settings>,
}

/// The UDP socket for controllers and agents.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Quic {
    /// Address and port, such as `0.0.0.0:7400`.
    pub listen: SocketAddr,
}

/// A controller that votes in the Raft group.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its number in the Raft group, from 1. Never reuse a number.
    pub id: u64,
    /// Its name.
    pub node: NodeId,
    /// Address of its QUIC socket, as seen from the other nodes.
    pub address: SocketAddr,
}

/// The API for users.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Api {
    /// HTTPS, TLS 1.3 only. Port 0 picks a free one (see `endpoints.json` in the data directory).
    pub listen: SocketAddr,
    /// Certificate chain for clients. It may come from another CA than the cluster's.
    pub cert: PathBuf,
    /// Key of that certificate. Default: the systemd credential `api.key`.
    #[serde(default = "Api::credential")]
    pub key: PathBuf,
    /// Plain HTTP for programs on this machine. Must be a loopback address. Default: none.
    #[serde(default)]
    pub plaintext_listen: Option<SocketAddr>,
    /// Origins of web pages that may call the API from a browser, such as
    /// `https://app.example.org`, or `*` for any. Default: none.
    #[serde(default)]
    pub allowed_origins: Vec<String>,
    /// SHA-256 of the bearer token for `/metrics`, in hexadecimal digits. (The configuration
    /// contains no secrets.) Default: `/metrics` is disabled, and only `izar metrics` shows the
    /// metrics.
    #[serde(default)]
    pub metrics_token_sha256: Option<Hash>,
}

impl Api {
    fn credential() -> PathBuf {
        "credential:api.key".into()
    }
}

/// The admin API.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Admin {
    /// Path of the Unix socket. If systemd passes a socket, that one is used instead, and its unit
    /// decides who may use it.
    pub socket: PathBuf,
    /// Group whose members may use the socket, in addition to root and the daemon's own user.
    /// Default: none.
    #[serde(default)]
    pub group: Option<String>,
    /// The Unix groups that have each role. Default: every user of the socket has all roles.
    #[serde(default)]
    pub roles: Option<roles::Groups>,
    /// The provider whose tokens grant access to `/admin/v1` on the API's address. Default: none.
    #[serde(default)]
    pub oidc: Option<oidc::Settings>,
}

/// Files with 64 hexadecimal digits and mode 0600, the same on all controllers of all sites. They
/// are never replicated.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Secrets {
    /// The key for hashing API keys. Default: the systemd credential `pepper`.
    pub pepper: PathBuf,
    /// The next pepper, while it is being changed (docs/systemd.md). Accepted, but not used for new
    /// keys. Default: none.
    pub next_pepper: Option<PathBuf>,
    /// The previous pepper, which is still accepted. Keys move to the current one when they are
    /// used. Default: none.
    pub previous_pepper: Option<PathBuf>,
    /// The key that encrypts backups and the data keys of tenants. Default: the systemd credential
    /// `master-key`.
    pub master_key: PathBuf,
    /// The new master key, while it is being replaced (docs/master-key.md). Accepted, but not used
    /// for new data. Default: none.
    pub next_master_key: Option<PathBuf>,
    /// The old master key, until stored data has moved to the current one. Default: none.
    pub previous_master_key: Option<PathBuf>,
}

impl Default for Secrets {
    fn default() -> Self {
        let (pepper, master_key) = ("credential:pepper".into(), "credential:master-key".into());
        Self {
            pepper,
            next_pepper: None,
            previous_pepper: None,
            master_key,
            next_master_key: None,
            previous_master_key: None,
        }
    }
}

impl Secrets {
    /// Reads the master key, which accepts the next and the previous one, and names all three.
    pub fn load_master_key(&self) -> anyhow::Result<(MasterKey, Held)> {
        let load = |path: &Option<PathBuf>| path.as_ref().map(MasterKey::load).transpose();
        let current = MasterKey::load(&self.master_key)?;
        let next = load(&self.next_master_key)?;
        let previous = load(&self.previous_master_key)?;
        let held = Held {
            current: current.fingerprint(),
            next: next.as_ref().map(MasterKey::fingerprint),
            previous: previous.as_ref().map(MasterKey::fingerprint),
        };
        anyhow::ensure!(
            held.next
                .iter()
                .chain(&held.previous)
                .all(|key| *key != held.current),
            "secrets.next_master_key and secrets.previous_master_key must differ from secrets.master_key"
        );
        Ok((current.accepting(next.into_iter().chain(previous)), held))
    }

    /// Reads the current, next and previous pepper.
    pub fn load_pepper(&self) -> Result<Pepper, seal::Error> {
        let load = |path: &Option<PathBuf>| path.as_ref().map(Pepper::load).transpose();
        Ok(Pepper::load(&self.pepper)?
            .accepting(load(&self.next_pepper)?, load(&self.previous_pepper)?))
    }
}

/// Timing and log size of Raft.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftTimes {
    /// Length of a tick in milliseconds. Default 20, from 5 to 1000.
    pub tick_ms: u64,
    /// Ticks without a heartbeat until an election starts, plus about an eighth of that for each member
    /// with a lower id. After a late heartbeat it is 2.5 times as long, for 3000 ticks.
    /// Default 25, at least 3 x `heartbeat_ticks`.
    pub election_ticks: usize,
    /// Ticks between heartbeats. Default 2.
    pub heartbeat_ticks: usize,
    /// Size of the log in MiB. A controller that was disconnected for longer than the log reaches
    /// back takes the whole state from another one. Default 1024, at least 1.
    pub log_mib: u64,
}

impl Default for RaftTimes {
    fn default() -> Self {
        Self {
            tick_ms: 20,
            election_ticks: 25,
            heartbeat_ticks: 2,
            log_mib: raft::LOG_BYTES >> 20,
        }
    }
}

/// Log settings.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    /// `error`, `warn`, `info` (default), `debug` or `trace`.
    pub level: Option<String>,
}

impl Config {
    /// Reads and checks the file. Relative paths are relative to its folder, and `credential:NAME`
    /// is a systemd credential. The settings of a copy for a drill are isolated.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        Self::load_for(path, None)
    }

    /// Like [`Config::load`], with another data directory if one is given.
    pub fn load_for(path: &Path, data_dir: Option<PathBuf>) -> anyhow::Result<Self> {
        let mut config: Self = config::load(path)?;
        let base = path.parent().unwrap_or(Path::new("."));
        let credentials = config::credentials();
        for file in [
            &mut config.data_dir,
            &mut config.tls.ca,
            &mut config.tls.cert,
            &mut config.tls.key,
            &mut config.api.cert,
            &mut config.api.key,
            &mut config.admin.socket,
            &mut config.secrets.pepper,
            &mut config.secrets.master_key,
        ] {
            *file = config::locate(base, file, credentials.as_deref());
        }
        for file in [
            &mut config.secrets.next_pepper,
            &mut config.secrets.previous_pepper,
            &mut config.secrets.next_master_key,
            &mut config.secrets.previous_master_key,
        ]
        .into_iter()
        .flatten()
        .chain(config.admin.oidc.as_mut().map(|oidc| &mut oidc.ca))
        .chain(config.traces.as_mut().map(|traces| &mut traces.ca))
        .chain(config.cache.redis_password_file.as_mut())
        .chain(config.kms.as_mut().map(|kms| &mut kms.pin_file))
        .chain(
            config
                .audit
                .syslog
                .as_mut()
                .and_then(|syslog| syslog.ca.as_mut()),
        )
        .chain(
            config
                .objects
                .iter_mut()
                .flat_map(|objects| [&mut objects.secret_file, &mut objects.ca]),
        )
        .chain(config.alerts.files())
        .chain(config.models_dir.as_mut())
        {
            *file = config::locate(base, file, credentials.as_deref());
        }
        config
            .check()
            .with_context(|| format!("check {}", path.display()))?;
        config.data_dir = data_dir.unwrap_or(config.data_dir);
        if config.is_drill() {
            config.isolate();
        }
        Ok(config)
    }

    /// The folder of this controller's model files.
    pub fn models_folder(&self) -> PathBuf {
        let identity = Identity {
            cluster: self.cluster.clone(),
            site: self.site.clone(),
            role: Role::Controller,
            node: self.node.clone(),
        };
        izar_common::blob::models_folder(&self.data_dir, self.models_dir.as_deref(), &identity)
    }

    fn check(&self) -> anyhow::Result<()> {
        self.cache.check()?;

        for (i, a) in self.members.iter().enumerate() {
            ensure!(a.id > 0, "members: {} has id 0, but ids start at 1", a.node);
            for b in &self.members[..i] {
                ensure!(
                    a.id != b.id,
                    "members: {} and {} have the same id {}",
                    b.node,
                    a.node,
                    a.id
                );
                ensure!(a.node != b.node, "members: {} is listed twice", a.node);
                ensure!(
                    a.address != b.address,
                    "members: {} and {} have the same address",
                    b.node,
                    a.node
                );
            }
        }
        ensure!(
            self.members.iter().any(|m| m.node == self.node),
            "members: this controller, {}, is missing",
            self.node
        );
        if let Some(plain) = self.api.plaintext_listen {
            ensure!(
                plain.ip().is_loopback(),
                "api.plaintext_listen: {plain} is not a loopback address"
            );
        }
        if let Some(oidc) = &self.admin.oidc {
            ensure!(
                oidc.origin().is_some(),
                "admin.oidc.issuer: {} must begin with https://",
                oidc.issuer
            );
        }
        if let Some(partner) = &self.partner {
            partner.check(&self.site, self.quic.listen)?;
        }
        if let Some(objects) = &self.objects {
            objects.check()?;
        }
        self.access()?;
        self.alerts.check()?;
        self.limits
            .check()
            .map_err(anyhow::Error::msg)
            .context("limits")?;
        let t = &self.raft;
        ensure!(
            (5..=1000).contains(&t.tick_ms),
            "raft.tick_ms: {} is not in 5..=1000",
            t.tick_ms
        );
        ensure!(
            (1..=1 << 20).contains(&t.log_mib),
            "raft.log_mib: {} is not in 1..=1048576",
            t.log_mib
        );
        let days = self.audit.retention_days;
        ensure!(
            (90..=36_500).contains(&days),
            "audit.retention_days: {days} is not in 90..=36500"
        );
        if t.heartbeat_ticks == 0 || t.election_ticks < 3 * t.heartbeat_ticks {
            bail!(
                "raft.election_ticks: {} is less than 3 x heartbeat_ticks ({})",
                t.election_ticks,
                t.heartbeat_ticks
            );
        }
        Ok(())
    }

    /// Who may call the API from a browser, and who may read the metrics.
    pub fn access(&self) -> anyhow::Result<Access> {
        Access::new(&self.api.allowed_origins, self.api.metrics_token_sha256)
            .map_err(anyhow::Error::msg)
            .context("api.allowed_origins")?
            .with_consoles(&self.console.controllers)
            .map_err(anyhow::Error::msg)
            .context("console.controllers")
    }

    /// The settings for the Raft driver.
    pub fn raft_options(&self) -> raft::Options {
        raft::Options {
            data_dir: self.data_dir.clone(),
            cluster: self.cluster.clone(),
            site: self.site.clone(),
            node: self.node.clone(),
            members: self
                .members
                .iter()
                .map(|m| raft::Member {
                    id: m.id,
                    node: m.node.clone(),
                    address: m.address,
                })
                .collect(),
            tick: Duration::from_millis(self.raft.tick_ms),
            election_ticks: self.raft.election_ticks,
            heartbeat_ticks: self.raft.heartbeat_ticks,
            program: Program::own(),
            log_bytes: self.raft.log_mib << 20,
            audit_ms: self.audit.retention_days * 86_400_000,
            partner: self.partner.as_ref().map(|partner| partner.site.clone()),
        }
    }
}
