//! `izar`: the operator's command line. It is a thin client of a controller's admin socket, and it
//! also runs a whole cluster on one machine (`izar dev`, `izar chat`, `izar bench`).
//!
//! Controllers make the decisions. This program asks them and shows the answer as a short table or,
//! with `--json`, exactly as the controller sent it.
#![forbid(unsafe_code)]

mod acts;
mod alerts;
mod api;
mod audit;
mod backup;
mod bench;
mod bundle;
mod cache;
mod chat;
mod dev;
mod doctor;
mod drain;
mod erase;
mod filters;
mod gpus;
mod hub;
mod keys;
mod knowledge;
mod level;
mod listings;
mod migrate;
mod models;
mod pki;
mod policy;
mod programs;
mod ready;
mod restore;
mod running;
mod sites;
mod status;
mod tenants;
mod top;
mod tune;
mod usage;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Parser, Subcommand};
use izar_client::admin;
use izar_documents::reader;
use izar_terminal::{printable, show};

/// Operate an Izar cluster, or run one on this machine (`izar dev`).
#[derive(Debug, Parser)]
#[command(version, max_term_width = 110)]
struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(subcommand)]
    command: Command,
}

/// Options of every command.
#[derive(Debug, Clone, Args)]
pub struct Common {
    /// Admin socket of the controller [default: $IZAR_SOCKET, else /run/izar/admin.sock, else the
    /// socket of `izar dev`]
    #[arg(long, global = true, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Print JSON instead of a table
    #[arg(long, global = true)]
    pub json: bool,
    /// Show this controller's own data, which may be out of date but needs no quorum
    #[arg(long, global = true)]
    stale: bool,
}

impl Common {
    /// Adds `--stale` to the path of a listing, if it was given.
    pub fn listing(&self, path: &str) -> String {
        let separator = if path.contains('?') { '&' } else { '?' };
        if self.stale {
            format!("{path}{separator}stale=true")
        } else {
            path.to_owned()
        }
    }

    /// A client of the chosen controller.
    pub fn admin(&self) -> admin::Admin {
        let service = Path::new(admin::DEFAULT_SOCKET);
        // Without the service, the user means the cluster of `izar dev`.
        let dev = (!service.exists()).then(running::socket).flatten();
        self.admin_of(dev.as_deref().unwrap_or(service))
    }

    /// Like `admin`, with another default socket, for example from a configuration file.
    pub fn admin_of(&self, default: &Path) -> admin::Admin {
        let socket = self
            .socket
            .clone()
            .or_else(|| std::env::var_os("IZAR_SOCKET").map(PathBuf::from));
        admin::Admin::new(socket.unwrap_or_else(|| default.to_owned()))
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the state of this controller, its deployments and its agents
    Status,
    /// Watch the site live, and cordon or drain agents
    Top,
    /// List and silence alerts, and test their receivers
    #[command(subcommand)]
    Alerts(alerts::Command),
    /// Show the link to the other site, declare that site lost, or run a drill
    Sites(sites::Command),
    /// Manage API keys and key pairs, with their scopes and quotas
    #[command(subcommand)]
    Keys(keys::Command),
    /// Manage tenants, their shares and their storage
    #[command(subcommand)]
    Tenants(tenants::Tenants),
    /// Manage projects: their tenant, scopes, quotas and urgency
    #[command(subcommand)]
    Projects(tenants::Projects),
    /// Manage the word lists that filter the prompts and answers of projects
    #[command(subcommand)]
    Filters(filters::Command),
    /// Show calls and tokens by day, project, key and model
    Usage(usage::Options),
    /// List and delete stored conversations
    #[command(subcommand)]
    Contexts(usage::Contexts),
    /// Show your name and roles as an administrator
    Whoami,
    /// List what administrators changed, newest first; needs the audit role
    Acts(acts::Options),
    /// Search, export and verify the audit trail; needs the audit role
    #[command(subcommand)]
    Audit(audit::Command),
    /// Download, import and deploy models
    #[command(subcommand)]
    Models(models::Command),
    /// List, cordon and drain agents
    #[command(subcommand)]
    Agents(listings::Agents),
    /// List GPUs with their state and the repair they need, or release one
    Gpus(gpus::Command),
    /// List the requests running on this controller
    #[command(subcommand)]
    Requests(listings::Requests),
    /// Show what happened to a request: where it waited, and why it was placed, moved or refused
    Explain {
        /// Request id, from the X-Request-Id header, an answer or a listing
        request: String,
    },
    /// List recorded requests
    #[command(subcommand)]
    Turns(listings::Turns),
    /// Show the controller's metrics in Prometheus format
    Metrics,
    /// Prepare to stop this controller: clients and leadership move to other controllers
    Drain {
        /// Drain even if no other controller can serve the clients
        #[arg(long)]
        force: bool,
    },
    /// Cancel a drain
    Undrain,
    /// Empty the answer cache
    #[command(subcommand)]
    Cache(cache::Command),
    /// Show the feature level, hold it during an upgrade, or release it
    Level {
        #[command(subcommand)]
        command: Option<level::Command>,
    },
    /// Create, list and verify backups
    Backup(backup::Backup),
    Restore(restore::Restore),
    Recover(restore::Recover),
    Migrate(migrate::Migrate),
    Doctor(doctor::Doctor),
    SupportBundle(bundle::Bundle),
    /// Chat with a model in the terminal
    Chat(chat::Options),
    /// Keep documents that models answer from
    Knowledge(knowledge::Options),
    /// Train adapters on your own records
    Tune(tune::Options),
    /// Manage the private CA and node certificates
    #[command(subcommand)]
    Pki(pki::Command),
    /// Measure the API or the engine
    #[command(subcommand)]
    Bench(bench::Command),
    /// Run a whole cluster on this machine until Ctrl-C
    Dev(dev::Options),
}

fn main() -> ExitCode {
    izar_common::secrecy::no_core_files();
    let result = match std::env::args_os().next() {
        Some(name) if name == reader::PROGRAM => reader::main().map(|()| ExitCode::SUCCESS),
        _ => run(Arguments::parse()),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            show::error(&error);
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let common = arguments.common;
    let command = match arguments.command {
        // A benchmark starts its own threads.
        Command::Bench(command) => {
            return bench::run(command, common.json).map(|()| ExitCode::SUCCESS);
        }
        other => other,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    // On the heap, because it holds the state of every command.
    let result = runtime.block_on(Box::pin(async {
        let done = match command {
            Command::Pki(command) => pki::run(command, &common).await,
            Command::Doctor(command) => return doctor::run(command, &common).await,
            Command::SupportBundle(command) => bundle::run(command, &common).await,
            Command::Status => status::run(&common).await,
            Command::Top => top::run(&common).await,
            Command::Alerts(command) => alerts::run(command, &common).await,
            Command::Sites(command) => sites::run(command, &common).await,
            Command::Keys(command) => keys::run(command, &common).await,
            Command::Tenants(command) => tenants::tenants(command, &common).await,
            Command::Projects(command) => tenants::projects(command, &common).await,
            Command::Filters(command) => filters::run(command, &common).await,
            Command::Usage(options) => usage::usage(options, &common).await,
            Command::Contexts(command) => usage::contexts(command, &common).await,
            Command::Whoami => acts::whoami(&common).await,
            Command::Acts(options) => acts::list(options, &common).await,
            Command::Audit(command) => audit::run(command, &common).await,
            Command::Models(command) => models::run(command, &common).await,
            Command::Agents(command) => listings::agents(command, &common).await,
            Command::Gpus(command) => gpus::run(command, &common).await,
            Command::Requests(command) => listings::requests(command, &common).await,
            Command::Explain { request } => listings::explain(&request, &common).await,
            Command::Turns(command) => listings::turns(command, &common).await,
            Command::Metrics => common.admin().metrics().await.map(|page| print!("{page}")),
            Command::Drain { force } => drain::drain(force, &common).await,
            Command::Cache(command) => cache::run(command, &common).await,
            Command::Level { command } => level::run(command, &common).await,
            Command::Undrain => drain::undrain(&common).await,
            Command::Backup(command) => backup::run(command, &common).await,
            Command::Restore(command) => restore::restore(command, &common).await,
            Command::Recover(command) => restore::recover(command, &common).await,
            Command::Migrate(command) => migrate::run(&command, &common),
            Command::Chat(options) => chat::run(options).await,
            Command::Knowledge(options) => knowledge::run(options, common.json).await,
            Command::Tune(options) => tune::run(options, common.json).await,
            Command::Dev(options) => dev::run(options).await,
            Command::Bench(_) => unreachable!("returned above"),
        };
        done.map(|()| ExitCode::SUCCESS)
    }));
    // A thread may still wait for standard input. It must not keep the program alive.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut commands = vec![Arguments::command()];
        let mut missing = Vec::new();
        while let Some(command) = commands.pop() {
            assert!(command.get_about().is_some(), "{command}");
            let bare = command
                .get_arguments()
                .filter(|arg| arg.get_help().is_none() && !arg.is_hide_set());
            missing.extend(bare.map(|arg| format!("{command} {}", arg.get_id())));
            commands.extend(
                command
                    .get_subcommands()
                    .filter(|sub| !sub.is_hide_set())
                    .cloned(),
            );
        }
        assert!(missing.is_empty(), "{missing:#?}");
    }

    #[test]
    fn global_flags_work_in_any_position() {
        let arguments =
            Arguments::try_parse_from(["izar", "keys", "list", "--json", "--socket", "/s"])
                .unwrap();
        assert!(arguments.common.json);
        assert_eq!(arguments.common.socket.unwrap(), PathBuf::from("/s"));
    }

    #[test]
    fn listings_are_stale_only_on_request() {
        let common = |stale| Common {
            socket: None,
            json: false,
            stale,
        };
        assert_eq!(common(false).listing("/v1/keys"), "/v1/keys");
        assert_eq!(common(true).listing("/v1/keys"), "/v1/keys?stale=true");
        assert_eq!(
            common(true).listing("/v1/turns?limit=5"),
            "/v1/turns?limit=5&stale=true"
        );
    }
}
