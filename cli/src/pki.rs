//! `izar pki`: the private CA of a cluster, which needs no controller, and the certificates that a
//! running cluster has revoked. Keep the folder with `ca.key` in a safe place.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use izar_admin_types::access::{Revocations, Revoke};
use izar_common::id::{ClusterId, Identity, NodeId, Role, SiteId};
use izar_common::tls::{Revocation, pki};
use serde_json::json;

use crate::{Common, show};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create the CA of a cluster: copy ca.pem to every node, and keep ca.key in a safe place
    Init {
        /// Folder for the CA's files; existing files are not overwritten
        #[arg(long, default_value = "pki")]
        dir: PathBuf,
        /// Name of the cluster, as in the nodes' configurations
        #[arg(long)]
        cluster: String,
    },
    /// Issue a certificate and key for a node, or for the API (--role api)
    Issue(Issue),
    /// Permanently revoke all certificates of a node that are older than its newest one
    Revoke {
        /// Newest certificate of the node (PEM), which stays valid; `-` reads standard input
        newest: PathBuf,
    },
    /// List the nodes whose older certificates are revoked
    Revoked,
}

#[derive(Debug, Args)]
pub struct Issue {
    /// Folder with the CA's files
    #[arg(long, default_value = "pki")]
    dir: PathBuf,
    /// Name of the cluster, as in the nodes' configurations
    #[arg(long)]
    cluster: String,
    /// Site of the controller or agent
    #[arg(long, required_if_eq_any([("role", "controller"), ("role", "agent")]))]
    site: Option<String>,
    /// What the certificate is for
    #[arg(long, value_enum)]
    role: Kind,
    /// Name of the node, and of the files
    #[arg(long)]
    node: String,
    /// Host name or IP address of the node; repeatable
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Folder for <node>.pem and <node>.key [default: the CA's folder]
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Kind {
    Controller,
    Agent,
    Api,
}

pub async fn run(command: Command, common: &Common) -> anyhow::Result<()> {
    let as_json = common.json;
    match command {
        Command::Init { dir, cluster } => {
            let cluster = ClusterId::new(&cluster).context("--cluster")?;
            pki::init(&dir, &cluster)?;
            let made = json!({ "ca": dir.join("ca.pem"), "key": dir.join("ca.key") });
            show::print(as_json, &made, |_| {
                format!("created the CA of {cluster} in {}\n", dir.display())
            })
        }
        Command::Issue(issue) => self::issue(issue, as_json),
        Command::Revoke { newest } => {
            let order = Revoke {
                newest: read(&newest)?,
            };
            let revoked: Revocation = common.admin().post("/v1/revocations", &order).await?;
            show::print(as_json, &revoked, |Revocation { role, node, .. }| {
                format!("{role} {node}: all certificates older than this one are revoked\n")
            })
        }
        Command::Revoked => show::print(
            as_json,
            &common
                .admin()
                .get::<Revocations>(&common.listing("/v1/revocations"))
                .await?,
            human,
        ),
    }
}

fn read(certificate: &Path) -> anyhow::Result<String> {
    let mut pem = String::new();
    let read = match certificate.to_str() {
        Some("-") => std::io::stdin().read_to_string(&mut pem),
        _ => std::fs::File::open(certificate).and_then(|mut file| file.read_to_string(&mut pem)),
    };
    read.with_context(|| format!("read the certificate {}", certificate.display()))?;
    Ok(pem)
}

fn human(revocations: &Revocations) -> String {
    let row = |one: &Revocation| {
        let before_ms = u64::try_from(one.before_s).unwrap_or(0) * 1000;
        vec![
            one.role.to_string(),
            one.node.to_string(),
            show::time(before_ms),
        ]
    };
    let rows: Vec<_> = revocations.revocations.iter().map(row).collect();
    show::table(&["ROLE", "NODE", "VALID BEFORE (UTC)"], &rows)
}

fn issue(issue: Issue, as_json: bool) -> anyhow::Result<()> {
    let node = NodeId::new(&issue.node).context("--node")?;
    let out = issue.out.unwrap_or_else(|| issue.dir.clone());
    let role = match issue.role {
        Kind::Controller => Some(Role::Controller),
        Kind::Agent => Some(Role::Agent),
        Kind::Api => None,
    };
    let whose = if let Some(role) = role {
        let cluster = ClusterId::new(&issue.cluster).context("--cluster")?;
        let site = SiteId::new(issue.site.as_deref().unwrap_or_default()).context("--site")?;
        let identity = Identity {
            cluster,
            site,
            role,
            node: node.clone(),
        };
        pki::issue(&issue.dir, &identity, &issue.hosts, &out)?;
        identity.to_string()
    } else {
        anyhow::ensure!(
            !issue.hosts.is_empty(),
            "--host is missing: an API certificate needs the host names that clients use"
        );
        pki::issue_server(&issue.dir, node.as_str(), &issue.hosts, &out)?;
        issue.hosts.join(", ")
    };
    let (cert, key) = (
        out.join(format!("{node}.pem")),
        out.join(format!("{node}.key")),
    );
    let made = json!({ "cert": cert, "key": key });
    show::print(as_json, &made, |_| {
        format!("{whose}: {} and {}\n", cert.display(), key.display())
    })
}
