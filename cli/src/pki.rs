//! `izar pki`: the private CA of a cluster, which needs no controller, and the certificates that a
//! running cluster has revoked. Keep the folder with `ca.key` in a safe place.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use izar_admin_types::access::{CertificateRevocationResult, Revoke, RevokedCertificates};
use izar_common::id::{ClusterId, NodeId, NodeIdentity, NodeRole, SiteId};
use izar_common::tls::{Revocation, pki};
use serde_json::json;

use crate::sites::require_revoked_everywhere;
use crate::{GlobalArgs, show};

#[derive(Debug, Subcommand)]
pub enum PkiCommand {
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
    Issue(IssueCertificateArgs),
    /// Permanently revoke all certificates of a node that are older than its newest one
    Revoke {
        /// Newest certificate of the node (PEM), which stays valid; `-` reads standard input
        newest: PathBuf,
    },
    /// List the nodes whose older certificates are revoked
    Revoked,
}

#[derive(Debug, Args)]
pub struct IssueCertificateArgs {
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
    role: CertificateRole,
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
enum CertificateRole {
    Controller,
    Agent,
    Api,
}

pub async fn run(command: PkiCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let as_json = globals.json;
    match command {
        PkiCommand::Init { dir, cluster } => {
            let cluster = ClusterId::new(&cluster).context("--cluster")?;
            pki::init(&dir, &cluster)?;
            let paths = json!({ "ca": dir.join("ca.pem"), "key": dir.join("ca.key") });
            show::print(as_json, &paths, |_| {
                format!("created the CA of {cluster} in {}\n", dir.display())
            })
        }
        PkiCommand::Issue(args) => self::issue_certificate(args, as_json),
        PkiCommand::Revoke { newest } => {
            let request = Revoke {
                newest: read_certificate(&newest)?,
            };
            let admin = globals.admin();
            let revoked: CertificateRevocationResult =
                admin.post("/v1/revocations", &request).await?;
            let Revocation { role, node, .. } = &revoked.revocation;
            show::print(as_json, &revoked, |_| {
                format!("{role} {node}: all certificates older than this one are revoked\n")
            })?;
            require_revoked_everywhere(revoked.pending_at.as_ref(), &admin).await
        }
        PkiCommand::Revoked => show::print(
            as_json,
            &globals
                .get_listing::<RevokedCertificates>("/v1/revocations")
                .await?,
            format_revocations,
        ),
    }
}

fn read_certificate(certificate: &Path) -> anyhow::Result<String> {
    let mut pem = String::new();
    let read = match certificate.to_str() {
        Some("-") => std::io::stdin().read_to_string(&mut pem),
        _ => std::fs::File::open(certificate).and_then(|mut file| file.read_to_string(&mut pem)),
    };
    read.with_context(|| format!("read the certificate {}", certificate.display()))?;
    Ok(pem)
}

fn format_revocations(revocations: &RevokedCertificates) -> String {
    let row = |revocation: &Revocation| {
        let before_ms = u64::try_from(revocation.before_s).unwrap_or(0) * 1000;
        vec![
            revocation.role.to_string(),
            revocation.node.to_string(),
            show::time(before_ms),
        ]
    };
    let rows: Vec<_> = revocations.revocations.iter().map(row).collect();
    show::table(&["ROLE", "NODE", "VALID BEFORE (UTC)"], &rows)
}

fn issue_certificate(args: IssueCertificateArgs, as_json: bool) -> anyhow::Result<()> {
    let node = NodeId::new(&args.node).context("--node")?;
    let out = args.out.unwrap_or_else(|| args.dir.clone());
    let role = match args.role {
        CertificateRole::Controller => Some(NodeRole::Controller),
        CertificateRole::Agent => Some(NodeRole::Agent),
        CertificateRole::Api => None,
    };
    let subject = if let Some(role) = role {
        let cluster = ClusterId::new(&args.cluster).context("--cluster")?;
        let site = SiteId::new(args.site.as_deref().unwrap_or_default()).context("--site")?;
        let identity = NodeIdentity {
            cluster,
            site,
            role,
            node: node.clone(),
        };
        pki::issue(&args.dir, &identity, &args.hosts, &out)?;
        identity.to_string()
    } else {
        anyhow::ensure!(
            !args.hosts.is_empty(),
            "--host is missing: an API certificate needs the host names that clients use"
        );
        pki::issue_server(&args.dir, node.as_str(), &args.hosts, &out)?;
        args.hosts.join(", ")
    };
    let cert = out.join(format!("{node}.pem"));
    let key = out.join(format!("{node}.key"));
    let paths = json!({ "cert": cert, "key": key });
    show::print(as_json, &paths, |_| {
        format!("{subject}: {} and {}\n", cert.display(), key.display())
    })
}
