//! The controller's configuration: a TOML file that is read once, and checked completely before
//! anything starts.
//!
//! Only names, addresses and key files have no default.
//!
//! Each section has a module with its keys, defaults and checks. The crates that act on a section use this
//! one, and so do the offline commands of `izar`. It uses only `izar-common`, and connects to nothing.
#![forbid(unsafe_code)]

pub mod admin;
pub mod alerts;
pub mod api;
pub mod audit;
pub mod cache;
pub mod console;
pub mod drill;
pub mod guards;
mod isolate;
pub mod kms;
pub mod limits;
pub mod log;
pub mod members;
pub mod objects;
pub mod partner;
pub mod providers;
pub mod quic;
pub mod raft;
pub mod reader;
pub mod secrets;
pub mod traces;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use izar_common::id::{ClusterId, NodeId, NodeIdentity, NodeRole, SiteId};
use izar_common::{config, tls};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::admin::Admin;
use crate::api::Api;
use crate::limits::ApiLimits;
use crate::log::LogSettings;
use crate::members::Member;
use crate::quic::Quic;
use crate::raft::RaftSettings;
use crate::secrets::SecretFiles;

/// All settings of a controller.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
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
    #[schemars(extend("format" = "path"))]
    pub data_dir: PathBuf,
    /// An existing folder for model files, which get a subfolder there. Default: they are in `data_dir`.
    #[serde(default)]
    #[schemars(extend("format" = "path"))]
    pub models_dir: Option<PathBuf>,
    /// This node's certificate for QUIC, issued by the cluster's CA (`izar pki issue`).
    pub tls: tls::Files,
    pub quic: Quic,
    /// The controllers that the site starts or is restored with, the same in every file. After a change with
    /// `izar controllers`, they only serve to find the current ones.
    pub members: Vec<Member>,
    /// The other site. Default: none.
    #[serde(default)]
    pub partner: Option<partner::Settings>,
    pub api: Api,
    pub admin: Admin,
    #[serde(default)]
    pub secrets: SecretFiles,
    /// Limits for clients. docs/limits.md also has the fixed ones.
    #[serde(default)]
    pub limits: ApiLimits,
    #[serde(default)]
    pub raft: RaftSettings,
    #[serde(default)]
    pub audit: audit::AuditSettings,
    /// The KMS that wraps the keys of models and tenants. Default: none.
    #[serde(default)]
    pub kms: Option<kms::Settings>,
    /// The object store for uploaded files and model files. Default: none.
    #[serde(default)]
    pub objects: Option<objects::Settings>,
    /// Hosted services that routes may lead to, by name. Default: none.
    #[serde(default)]
    pub providers: BTreeMap<String, providers::Settings>,
    #[serde(default)]
    pub cache: cache::AnswerCacheSettings,
    /// The services that may guard projects, by name. Default: none.
    #[serde(default)]
    pub guards: BTreeMap<String, guards::Settings>,
    #[serde(default)]
    pub reader: reader::ReaderSettings,
    #[serde(default)]
    pub log: LogSettings,
    /// How stored files are checked in the background.
    #[serde(default)]
    pub scrub: izar_common::scrub::DiskScrubSettings,
    #[serde(default)]
    pub console: console::ConsoleSettings,
    #[serde(default)]
    pub alerts: alerts::AlertSettings,
    /// Where spans are sent. Default: nowhere.
    #[serde(default)]
    pub traces: Option<traces::Settings>,
}

impl Config {
    /// Reads and checks the file. Relative paths are relative to its folder, and `credential:NAME`
    /// is a systemd credential. The settings of a copy for a drill are isolated.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        Self::load_with_data_dir(path, None)
    }

    /// Like [`Config::load`], with another data directory if one is given.
    pub fn load_with_data_dir(path: &Path, data_dir: Option<PathBuf>) -> anyhow::Result<Self> {
        let mut config: Self = config::load(path)?;
        let base = path.parent().unwrap_or(Path::new("."));
        let credentials = config::credentials_dir();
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
            *file = config::resolve_path(base, file, credentials.as_deref());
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
        .chain(
            config
                .guards
                .values_mut()
                .flat_map(guards::Settings::paths_mut),
        )
        .chain(config.cache.redis_password_file.as_mut())
        .chain(config.providers.values_mut().flat_map(|provider| {
            provider
                .secret_file
                .iter_mut()
                .chain(&mut provider.proxy_password_file)
                .chain([&mut provider.ca])
        }))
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
        .chain(config.alerts.paths_mut())
        .chain(config.models_dir.as_mut())
        {
            *file = config::resolve_path(base, file, credentials.as_deref());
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
        let identity = NodeIdentity {
            cluster: self.cluster.clone(),
            site: self.site.clone(),
            role: NodeRole::Controller,
            node: self.node.clone(),
        };
        izar_common::blob::models_folder(&self.data_dir, self.models_dir.as_deref(), &identity)
    }

    fn check(&self) -> anyhow::Result<()> {
        self.cache.check()?;
        guards::check(&self.guards)?;
        members::check(&self.members, &self.node)?;
        self.api.check_listeners()?;
        if let Some(oidc) = &self.admin.oidc {
            oidc.check()?;
        }
        if let Some(partner) = &self.partner {
            partner.check(&self.site, self.quic.listen)?;
        }
        if let Some(objects) = &self.objects {
            objects.check()?;
        }
        for (name, provider) in &self.providers {
            provider
                .check(name)
                .with_context(|| format!("providers.{name}"))?;
        }
        self.api.check_origins()?;
        self.console.check().context("console.controllers")?;
        self.alerts.check()?;
        self.limits
            .check()
            .map_err(anyhow::Error::msg)
            .context("limits")?;
        self.raft.check_ranges()?;
        self.audit.check()?;
        self.raft.check_election()
    }
}

/// The system's bundle of CAs, the default of every `ca` setting. Without one, errors name Debian's.
pub fn system_ca() -> PathBuf {
    const DEBIAN_CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
    const RED_HAT_CA_BUNDLE: &str = "/etc/pki/tls/certs/ca-bundle.crt";
    let found = [DEBIAN_CA_BUNDLE, RED_HAT_CA_BUNDLE]
        .into_iter()
        .find(|path| Path::new(path).exists());
    found.unwrap_or(DEBIAN_CA_BUNDLE).into()
}
