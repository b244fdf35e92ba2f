//! `izar audit`: the audit trail of a running cluster. Its modules search it, export it and verify exports.

mod export;
mod filter;
mod search;

use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use izar_admin_types::audit::AuditedTurnTexts;
use izar_admin_types::audit::proof::AuditProofBundle;
use izar_client::admin::percent_encode;
use izar_common::blob;
use izar_common::id::TenantId;
use serde_json::Value;

use crate::names::require_known;
use crate::{GlobalArgs, legal_holds, show};
pub use search::AuditSearchArgs;

#[derive(Debug, Subcommand)]
pub enum AuditTrailCommand {
    /// List the requests and changes of both sites, newest first
    Search(AuditSearchArgs),
    /// Show the last records, and new ones as they are written, until Ctrl-C
    Tail {
        #[command(flatten)]
        filter: filter::AuditFilterArgs,
        /// Print the Common Event Format
        #[arg(long)]
        cef: bool,
    },
    /// Write the trail, or a period, tenant or project of it, to a folder, signed, so that it can be verified without the cluster
    Export(export::AuditExportArgs),
    /// Verify an export or a proof; needs no cluster
    Verify {
        /// The folder of an export, or a file with the output of `prove`
        path: PathBuf,
        /// The public key from `izar audit key`, or a file with it; without it, nothing is trusted
        #[arg(long)]
        key: Option<String>,
    },
    /// Print a proof that a request's records are in the trail; it shows no other records
    Prove {
        /// Request id, from the X-Request-Id header or an answer
        request: String,
    },
    /// Print the public key that verifies exports and proofs
    Key,
    /// Show the body and the answer of a request, if its project keeps them; this is recorded
    Texts {
        /// Request id, from the X-Request-Id header or a record
        request: String,
    },
    /// Print the digest that records have for a request body or an answer; this is recorded
    Digest {
        /// File with the request body or the answer
        file: PathBuf,
        /// Tenant whose records have the digest
        #[arg(long, default_value = "default")]
        tenant: TenantId,
    },
    /// Keep records from expiring, and audited texts from being erased
    Hold(legal_holds::PlaceHoldArgs),
    /// List legal holds
    Holds,
    /// End a legal hold
    Release(legal_holds::ReleaseHoldArgs),
}

pub async fn run(command: AuditTrailCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    match command {
        AuditTrailCommand::Search(args) => search::run(args, globals).await,
        AuditTrailCommand::Tail { filter, cef } => search::tail(filter, cef, globals).await,
        AuditTrailCommand::Export(args) => export::run(args, globals).await,
        AuditTrailCommand::Verify { path, key } => {
            export::verify(&path, key.as_deref(), globals.json)
        }
        AuditTrailCommand::Prove { request } => {
            let path = format!("/v1/audit/proofs/{}", percent_encode(&request));
            let proofs: AuditProofBundle = globals.admin().get(&path).await?;
            show::print(true, &proofs, |_| String::new())
        }
        AuditTrailCommand::Key => print_field("/v1/audit/key", "public_key", globals).await,
        AuditTrailCommand::Texts { request } => {
            let path = format!("/v1/audit/texts/{}", percent_encode(&request));
            let texts: AuditedTurnTexts = globals.admin().get(&path).await?;
            show::print(
                globals.json,
                &texts,
                |AuditedTurnTexts { request, answers }| {
                    let answers = answers
                        .iter()
                        .map(|response| format!("answer:  {response}\n"));
                    // Both are JSON, in which control characters only stand between values.
                    format!("request: {}\n", request.replace(char::is_control, " "))
                        + &answers.collect::<String>()
                },
            )
        }
        AuditTrailCommand::Digest { file, tenant } => {
            // A removed tenant still has digests.
            if let Err(error) = require_known("tenant", Some(tenant.as_str()), globals).await {
                eprintln!("warning: {error}");
            }
            let (sha256, _) =
                blob::hash_file(&file).with_context(|| format!("read {}", file.display()))?;
            let path = format!("/v1/audit/digest?tenant={tenant}&sha256={sha256}");
            let response: Value = globals.admin().get(&path).await?;
            show::print(globals.json, &response, |response| {
                // One for each master key that the cluster has had.
                let others = response["other_digests"].as_array().into_iter().flatten();
                let all = std::iter::once(&response["digest"]).chain(others);
                all.filter_map(Value::as_str).collect::<Vec<_>>().join("\n") + "\n"
            })
        }
        AuditTrailCommand::Hold(args) => legal_holds::place(args, globals).await,
        AuditTrailCommand::Holds => legal_holds::list(globals).await,
        AuditTrailCommand::Release(args) => legal_holds::release(args, globals).await,
    }
}

/// Prints the only field of a response.
async fn print_field(path: &str, name: &str, globals: &GlobalArgs) -> anyhow::Result<()> {
    let response: Value = globals.admin().get(path).await?;
    show::print(globals.json, &response, |response| {
        format!("{}\n", response[name].as_str().unwrap_or_default())
    })
}
