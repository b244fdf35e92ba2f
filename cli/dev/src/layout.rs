//! The folder of a cluster: its nodes, ports, certificates and configuration files.
//!
//! ```text
//! cluster.json       nodes and ports, for the next run with the same --dir
//! pki/ api/          the private CA and the nodes' certificates; the API's certificate, and its host
//! pepper master.key  secrets that all controllers share
//! metrics-token      the token for the controllers' `/metrics`
//! c1/ a1/ …          configuration, data and admin socket of each daemon (with two sites: a-c1/ …)
//! logs/              <id>.log of each daemon
//! ```

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use izar_common::config::overlay::ConfigOverlay;
use izar_common::id::{ClusterId, Hash, NodeId, NodeIdentity, NodeRole, SiteId};
use izar_common::tls::pki;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::children::DaemonSpec;
use crate::listen::ListenHost;
use crate::ports::{PortProtocol, PortReservations};
use crate::ready_file;
use crate::ready_file::write_private;
use izar_client::programs;

const DEV_CLUSTER_NAME: &str = "dev";
/// The site names for a cluster with one site, and with two.
const SITE_NAMES: [&[&str]; 2] = [&["local"], &["a", "b"]];

/// The file with the token for the controllers' `/metrics`.
const METRICS_TOKEN_FILE: &str = "metrics-token";

/// The log levels that a daemon may be given.
pub const LOG_LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];

/// The API keys of a kept folder. Only a folder whose cluster has run has this file.
pub const KEY_FILE_NAME: &str = "key.json";

/// The hosts in every certificate.
const LOOPBACK_HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "::1"];

/// Longest path of a Unix socket on Linux.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// The cluster to prepare.
#[derive(Debug, Clone)]
pub struct DevClusterSpec {
    pub sites: usize,
    /// The number at each site, like `agents`.
    pub controllers: usize,
    pub agents: usize,
    pub plaintext: bool,
    pub api_host: ListenHost,
    pub api_port: Option<u16>,
    pub default_port: u16,
    pub threads_per_agent: usize,
    pub log_level: String,
    /// The tables of external engines, as TOML.
    pub engines_toml: String,
    /// The URL of the object store.
    pub object_store_url: Option<String>,
    /// What `--config` adds to each controller's settings.
    pub extra_settings: Option<ConfigOverlay>,
}

/// A prepared folder. It is locked, so that only one `izar dev` uses it.
#[derive(Debug)]
pub struct DevClusterLayout {
    pub dir: PathBuf,
    pub controllers: Vec<ControllerAddresses>,
    pub agents: Vec<DevNode>,
    pub sites: &'static [&'static str],
    /// The lock and the reserved ports are released when the layout is dropped.
    _lock: File,
    _ports: PortReservations,
}

/// A controller or an agent, and its site.
#[derive(Debug, PartialEq, Eq)]
pub struct DevNode {
    pub site: &'static str,
    pub id: String,
}

/// A controller and its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerAddresses {
    pub id: String,
    pub site: &'static str,
    pub link: Option<SiteLinkPorts>,
    pub quic_port: u16,
    pub api_host: ListenHost,
    pub api_port: u16,
    pub plaintext_port: Option<u16>,
    pub admin_socket: PathBuf,
}

/// The ports through which the other site reaches a controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SiteLinkPorts {
    pub partner: &'static str,
    pub relay_port: u16,
    pub listen_port: u16,
}

impl DevClusterSpec {
    /// The nodes of one kind, with `count` at each site.
    fn nodes(&self, letter: char, count: usize) -> Vec<DevNode> {
        let name = |site, number| match self.sites {
            1 => format!("{letter}{number}"),
            _ => format!("{site}-{letter}{number}"),
        };
        let of_site = |&site| {
            (1..=count).map(move |number| DevNode {
                site,
                id: name(site, number),
            })
        };
        SITE_NAMES[self.sites - 1]
            .iter()
            .flat_map(of_site)
            .collect()
    }
}

impl ControllerAddresses {
    pub fn endpoint(&self) -> String {
        self.api_host.endpoint(self.api_port)
    }
    pub fn plaintext_endpoint(&self) -> Option<String> {
        self.plaintext_port
            .map(|port| format!("http://127.0.0.1:{port}"))
    }
}

/// The content of `cluster.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedClusterPorts {
    controllers: Vec<SavedControllerPorts>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct SavedControllerPorts {
    quic: u16,
    api: u16,
    plaintext: Option<u16>,
}

impl DevClusterLayout {
    /// Creates what is missing in the folder, and rewrites all configuration files.
    pub fn prepare(dir: &Path, spec: &DevClusterSpec) -> anyhow::Result<Self> {
        let lock = lock_folder(dir)?;
        let saved = read_saved_ports(&dir.join("cluster.json"))?;
        if let Some(saved) = &saved {
            ensure!(
                saved.controllers.len() == spec.sites * spec.controllers,
                "{} holds a cluster of {} controllers; use the same number, or another --dir",
                dir.display(),
                saved.controllers.len(),
            );
        }
        let mut ports = PortReservations::default();
        let controllers = choose_ports(&mut ports, dir, spec, saved.as_ref())?;
        let longest_socket_path = controllers
            .iter()
            .map(|c| c.admin_socket.as_os_str().len())
            .max()
            .unwrap_or(0);
        ensure!(
            longest_socket_path <= MAX_SOCKET_PATH_BYTES,
            "--dir: {} is too long, because it will hold Unix sockets; use a shorter path",
            dir.display()
        );

        let layout = Self {
            dir: dir.to_owned(),
            controllers,
            agents: spec.nodes('a', spec.agents),
            sites: SITE_NAMES[spec.sites - 1],
            _lock: lock,
            _ports: ports,
        };
        layout
            .create_certificates()
            .context("create certificates")?;
        layout
            .create_api_certificate(&spec.api_host)
            .context("create the API's certificate")?;
        layout.create_secrets()?;
        layout.write_configs(spec)?;
        layout.save_ports()?;
        Ok(layout)
    }

    pub fn controllers_of(&self, site: &str) -> impl Iterator<Item = &ControllerAddresses> {
        self.controllers
            .iter()
            .filter(move |controller| controller.site == site)
    }

    /// The first controller of each site.
    pub fn first_controllers(&self) -> impl Iterator<Item = &ControllerAddresses> {
        self.sites
            .iter()
            .filter_map(|site| self.controllers_of(site).next())
    }

    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("pki/ca.pem")
    }

    pub fn log_file(&self, id: &str) -> PathBuf {
        self.dir.join(format!("logs/{id}.log"))
    }

    /// The file with the API key for the next run.
    pub fn key_file(&self) -> PathBuf {
        self.dir.join(KEY_FILE_NAME)
    }

    /// The daemons to start, controllers first.
    pub fn daemon_specs(&self) -> anyhow::Result<Vec<DaemonSpec>> {
        let controller = programs::find_sibling("izar-controller")?;
        let agent = programs::find_sibling("izar-agent")?;
        let spec = |site, id: &str, role, program: &Path, config: &str| DaemonSpec {
            site,
            id: id.to_owned(),
            role,
            program: program.to_owned(),
            config: self.dir.join(id).join(config),
            log: self.log_file(id),
        };
        let controllers = self.controllers.iter().map(|c| {
            spec(
                c.site,
                &c.id,
                ready_file::ProcessRole::Controller,
                &controller,
                "controller.toml",
            )
        });
        let agents = self.agents.iter().map(|DevNode { site, id }| {
            spec(
                site,
                id,
                ready_file::ProcessRole::Agent,
                &agent,
                "agent.toml",
            )
        });
        Ok(controllers.chain(agents).collect())
    }

    fn create_certificates(&self) -> anyhow::Result<()> {
        let pki = self.dir.join("pki");
        let cluster = ClusterId::new(DEV_CLUSTER_NAME)?;
        if !pki.join("ca.pem").exists() {
            pki::init(&pki, &cluster)?;
        }
        let hosts = LOOPBACK_HOSTS.map(str::to_owned);
        let nodes = self
            .controllers
            .iter()
            .map(|c| (c.site, c.id.as_str(), NodeRole::Controller));
        for (site, id, role) in nodes.chain(
            self.agents
                .iter()
                .map(|agent| (agent.site, agent.id.as_str(), NodeRole::Agent)),
        ) {
            if !pki.join(format!("{id}.pem")).exists() {
                let identity = NodeIdentity {
                    cluster: cluster.clone(),
                    site: SiteId::new(site)?,
                    role,
                    node: NodeId::new(id)?,
                };
                pki::issue(&pki, &identity, &hosts, &pki)?;
            }
        }
        Ok(())
    }

    /// Keeps the certificate while the host stays the same, because a browser's exception holds for only one.
    fn create_api_certificate(&self, host: &ListenHost) -> anyhow::Result<()> {
        let api = self.dir.join("api");
        let host_file = api.join("host");
        // Folders from before `--listen` have no such file.
        let issued_for =
            std::fs::read_to_string(&host_file).unwrap_or_else(|_| ListenHost::default().name);
        if api.join("api.pem").exists() && issued_for == host.name {
            return Ok(());
        }
        let mut hosts = LOOPBACK_HOSTS.map(str::to_owned).to_vec();
        if !hosts.contains(&host.name) {
            hosts.push(host.name.clone());
        }
        std::fs::create_dir_all(&api).with_context(|| format!("create {}", api.display()))?;
        // If this run ends halfway, the next one issues it again.
        write_private(&host_file, b"")?;
        pki::issue_server(&self.dir.join("pki"), "api", &hosts, &api)?;
        write_private(&host_file, host.name.as_bytes())
    }

    fn metrics_token_sha256(&self) -> anyhow::Result<Hash> {
        let path = self.dir.join(METRICS_TOKEN_FILE);
        let token = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        Ok(izar_common::blob::hash(&token))
    }

    fn create_secrets(&self) -> anyhow::Result<()> {
        for name in ["pepper", "master.key", METRICS_TOKEN_FILE] {
            let path = self.dir.join(name);
            if !path.exists() {
                let secret = Hash(rand::random()).to_string();
                write_private(&path, secret.as_bytes())?;
            }
        }
        Ok(())
    }

    fn write_configs(&self, spec: &DevClusterSpec) -> anyhow::Result<()> {
        let logs = self.dir.join("logs");
        std::fs::create_dir_all(&logs).with_context(|| format!("create {}", logs.display()))?;
        let metrics_token_hash = self.metrics_token_sha256()?;
        for controller in &self.controllers {
            let mut text = self.controller_toml(controller, spec, metrics_token_hash);
            if let Some(url) = &spec.object_store_url {
                text += &super::objects::settings_toml(url, controller.site, &self.dir)
                    .context("--objects")?;
            }
            if let Some(settings) = &spec.extra_settings {
                text = settings.merge_into(&text).context("--config")?;
            }
            self.write_config(&controller.id, "controller.toml", &text)?;
        }
        for DevNode { site, id } in &self.agents {
            self.write_config(id, "agent.toml", &self.agent_toml(site, id, spec))?;
        }
        Ok(())
    }

    fn write_config(&self, id: &str, name: &str, text: &str) -> anyhow::Result<()> {
        let folder = self.dir.join(id);
        std::fs::create_dir_all(&folder).with_context(|| format!("create {}", folder.display()))?;
        let path = folder.join(name);
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    }

    fn controller_toml(
        &self,
        controller: &ControllerAddresses,
        spec: &DevClusterSpec,
        metrics_token_hash: Hash,
    ) -> String {
        let mut text = self.node_toml(controller.site, &controller.id);
        text += &format!(
            "[quic]\nlisten = \"127.0.0.1:{}\"\n\n",
            controller.quic_port
        );
        for (i, member) in self.controllers_of(controller.site).enumerate() {
            text += &format!(
                "[[members]]\nid = {}\nnode = \"{}\"\naddress = \"127.0.0.1:{}\"\n\n",
                i + 1,
                member.id,
                member.quic_port
            );
        }
        if let Some(SiteLinkPorts {
            partner,
            listen_port,
            ..
        }) = controller.link
        {
            let relay =
                |other: &ControllerAddresses| Some(format!("127.0.0.1:{}", other.link?.relay_port));
            let relays: Vec<_> = self.controllers_of(partner).filter_map(relay).collect();
            text +=
                &format!("[partner]\nsite = \"{partner}\"\nlisten = \"127.0.0.1:{listen_port}\"\n");
            // Slow enough to watch the small model cross the link.
            text += &format!("controllers = {relays:?}\ndrills = true\nmodel_mbit = 50\n\n");
        }
        let file = |name: &str| toml_string(&self.dir.join(name));
        let listen = SocketAddr::new(controller.api_host.bind_address, controller.api_port);
        text += &format!("[api]\nlisten = \"{listen}\"\n");
        text += &format!(
            "cert = {}\nkey = {}\n",
            file("api/api.pem"),
            file("api/api.key")
        );
        text += &format!("metrics_token_sha256 = \"{metrics_token_hash}\"\n");
        if let Some(port) = controller.plaintext_port {
            text += &format!("plaintext_listen = \"127.0.0.1:{port}\"\n");
        }
        let origins: Vec<String> = self
            .controllers_of(controller.site)
            .flat_map(|member| [Some(member.endpoint()), member.plaintext_endpoint()])
            .flatten()
            // Browsers leave the default port out of an origin.
            .map(|url| url.strip_suffix(":443").unwrap_or(&url).to_owned())
            .collect();
        text += &format!("\n[console]\ncontrollers = {origins:?}\n");
        text += &format!(
            "\n[admin]\nsocket = {}\n",
            toml_string(&controller.admin_socket)
        );
        text += &format!(
            "\n[secrets]\npepper = {}\nmaster_key = {}\n",
            file("pepper"),
            file("master.key")
        );
        text + &format!("\n[log]\nlevel = \"{}\"\n", spec.log_level)
    }

    fn agent_toml(&self, site: &str, id: &str, spec: &DevClusterSpec) -> String {
        let addresses: Vec<String> = self
            .controllers_of(site)
            .map(|c| format!("\"127.0.0.1:{}\"", c.quic_port))
            .collect();
        format!("controllers = [{}]\n", addresses.join(", "))
            + &self.node_toml(site, id)
            + &format!(
                "[engine]\nthreads = {}\n\n[log]\nlevel = \"{}\"\n",
                spec.threads_per_agent, spec.log_level
            )
            + &spec.engines_toml
    }

    /// The part that both daemons' configurations have in common.
    fn node_toml(&self, site: &str, id: &str) -> String {
        let file = |name: &str| toml_string(&self.dir.join(name));
        format!(
            "cluster = \"{DEV_CLUSTER_NAME}\"\nsite = \"{site}\"\nnode = \"{id}\"\ndata_dir = {}\n\n\
             [tls]\nca = {}\ncert = {}\nkey = {}\n\n",
            file(&format!("{id}/data")),
            file("pki/ca.pem"),
            file(&format!("pki/{id}.pem")),
            file(&format!("pki/{id}.key")),
        )
    }

    fn save_ports(&self) -> anyhow::Result<()> {
        let controllers: Vec<_> = self
            .controllers
            .iter()
            .map(|c| json!({ "quic": c.quic_port, "api": c.api_port, "plaintext": c.plaintext_port }))
            .collect();
        let text = serde_json::to_vec_pretty(&json!({ "controllers": controllers }))?;
        write_private(&self.dir.join("cluster.json"), &text)
    }
}

fn lock_folder(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join("lock");
    let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            bail!("another izar dev is using {}", dir.display())
        }
        Err(std::fs::TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("lock {}", path.display()))
        }
    }
}

fn read_saved_ports(path: &Path) -> anyhow::Result<Option<SavedClusterPorts>> {
    match std::fs::read(path) {
        Ok(text) => serde_json::from_slice(&text)
            .map(Some)
            .with_context(|| format!("parse {}", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

fn choose_ports(
    ports: &mut PortReservations,
    dir: &Path,
    spec: &DevClusterSpec,
    saved: Option<&SavedClusterPorts>,
) -> anyhow::Result<Vec<ControllerAddresses>> {
    let https = PortProtocol::TcpOn(spec.api_host.bind_address);
    let mut controllers = Vec::new();
    for (i, DevNode { site, id }) in spec.nodes('c', spec.controllers).into_iter().enumerate() {
        let earlier = saved.and_then(|s| s.controllers.get(i)).copied();
        let api_port = match spec.api_port {
            Some(0) => ports.reserve_any(https)?,
            Some(first) => {
                let port = first
                    .checked_add(i as u16)
                    .context("--api-port: there are not enough ports after it")?;
                ports.reserve_exact(https, port)?
            }
            // The first controller uses the well-known port, if possible.
            None => ports.reserve_preferred(
                https,
                earlier
                    .map(|e| e.api)
                    .or((i == 0).then_some(spec.default_port)),
            )?,
        };
        let plaintext_port = if spec.plaintext {
            Some(ports.reserve_preferred(PortProtocol::Tcp, earlier.and_then(|e| e.plaintext))?)
        } else {
            None
        };
        let quic_port = ports.reserve_preferred(PortProtocol::Udp, earlier.map(|e| e.quic))?;
        let link = match SITE_NAMES[spec.sites - 1]
            .iter()
            .find(|other| **other != site)
        {
            Some(partner) => Some(SiteLinkPorts {
                partner,
                relay_port: ports.reserve_any(PortProtocol::Udp)?,
                listen_port: ports.reserve_any(PortProtocol::Udp)?,
            }),
            None => None,
        };
        let admin_socket = dir.join(&id).join("admin.sock");
        controllers.push(ControllerAddresses {
            id,
            site,
            link,
            quic_port,
            api_host: spec.api_host.clone(),
            api_port,
            plaintext_port,
            admin_socket,
        });
    }
    Ok(controllers)
}

/// A path as a TOML string, which has the same escapes as JSON.
fn toml_string(path: &Path) -> String {
    serde_json::Value::from(path.to_string_lossy().into_owned()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(controllers: usize) -> DevClusterSpec {
        DevClusterSpec {
            sites: 1,
            controllers,
            agents: 2,
            plaintext: true,
            api_host: ListenHost::default(),
            api_port: Some(0),
            default_port: 8443,
            threads_per_agent: 1,
            log_level: "info".into(),
            engines_toml: String::new(),
            object_store_url: None,
            extra_settings: None,
        }
    }

    #[test]
    fn a_folder_keeps_its_cluster_and_serves_one_run_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let first = DevClusterLayout::prepare(dir.path(), &wanted(3)).unwrap();
        let error = DevClusterLayout::prepare(dir.path(), &wanted(3))
            .unwrap_err()
            .to_string();
        assert!(error.contains("another izar dev"), "{error}");
        let ports: Vec<u16> = first.controllers.iter().map(|c| c.quic_port).collect();
        let ca = std::fs::read(first.ca_file()).unwrap();
        drop(first);
        let error = DevClusterLayout::prepare(dir.path(), &wanted(1))
            .unwrap_err()
            .to_string();
        assert!(error.contains("cluster of 3 controllers"), "{error}");
        let again = DevClusterLayout::prepare(dir.path(), &wanted(3)).unwrap();
        assert_eq!(
            again
                .controllers
                .iter()
                .map(|c| c.quic_port)
                .collect::<Vec<_>>(),
            ports
        );
        assert_eq!(std::fs::read(again.ca_file()).unwrap(), ca);
    }

    #[test]
    fn the_controller_accepts_the_written_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let layout = DevClusterLayout::prepare(dir.path(), &wanted(3)).unwrap();
        for controller in &layout.controllers {
            let path = dir.path().join(&controller.id).join("controller.toml");
            let config = izar_config::Config::load(&path).unwrap();
            assert_eq!(config.members.len(), 3);
            assert_eq!(config.admin.socket, controller.admin_socket);
            assert_eq!(config.api.listen.port(), controller.api_port);
        }
    }

    #[test]
    fn the_apis_certificate_changes_only_with_its_host() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = ["127.0.0.1", "a.example", "a.example", "127.0.0.1"].map(|name| {
            let mut spec = wanted(1);
            spec.api_host.name = name.to_owned();
            DevClusterLayout::prepare(dir.path(), &spec).unwrap();
            std::fs::read(dir.path().join("api/api.pem")).unwrap()
        });
        assert_ne!(certificates[0], certificates[1]);
        assert_eq!(certificates[1], certificates[2]);
        assert_ne!(certificates[2], certificates[3]);
    }

    #[test]
    fn a_path_that_is_too_long_for_sockets_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let long = dir.path().join("x".repeat(100));
        std::fs::create_dir(&long).unwrap();
        assert!(
            DevClusterLayout::prepare(&long, &wanted(1))
                .unwrap_err()
                .to_string()
                .contains("shorter path")
        );
    }
}
