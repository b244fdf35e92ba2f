//! `izar`: the operator's command line. It is a thin client of a controller's admin API, and it
//! also runs a whole cluster on one machine (`izar dev`, `izar chat`, `izar bench`).
//!
//! Controllers make the decisions. This program asks them and shows the answer as a short table or,
//! with `--json`, exactly as the controller sent it.
//!
//! It takes the admin API's requests, answers and limits from `izar-admin-types`. It uses the
//! controller's other crates only for work that it does itself: backups, restores, migrations, audit
//! exports, files that it reads before an upload, sizing, settings, the system's CAs, hub downloads
//! and benchmarks. It never uses `izar-admin`, `izar-api` or `izar-controller`.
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
mod clock;
mod common;
mod controllers;
mod doctor;
mod drain;
mod duration;
mod end_users;
mod erase;
mod filters;
mod gpus;
mod guards;
mod history;
mod hub;
mod keys;
mod knowledge;
mod level;
mod listings;
mod manual;
mod master_key;
mod metrics;
mod migrate;
mod models;
mod names;
mod objects;
mod period;
mod pki;
mod policy;
mod providers;
mod restore;
mod routes;
mod sites;
mod status;
mod tenants;
mod top;
mod tune;
mod usage;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use izar_documents::reader;
use izar_terminal::{printable, show};

use common::Common;

/// Operate an Izar cluster, or run one on this machine (`izar dev`).
#[derive(Debug, Parser)]
#[command(version, max_term_width = 110)]
struct Arguments {
    #[command(flatten)]
    common: Common,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the state of this controller, its deployments and its agents
    Status,
    /// Watch the site live, and cordon or drain agents
    Top,
    /// Show a week of requests, refusals and latency, with the changes of deployments
    History(history::Options),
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
    /// Manage the guard services that judge the prompts and answers of projects
    #[command(subcommand)]
    Guards(guards::Command),
    /// Show calls and tokens by day, project, key and model
    Usage(usage::Options),
    /// List and erase stored conversations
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
    /// Give one name several models, with weights and fall-backs
    Routes {
        #[command(subcommand)]
        command: Option<routes::Command>,
    },
    /// Decide which projects may reach hosted models
    Providers {
        #[command(subcommand)]
        command: Option<providers::Command>,
    },
    /// List, add, move and remove controllers
    #[command(subcommand)]
    Controllers(controllers::Command),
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
    /// Show the date by which data expires, or confirm it
    Clock {
        #[command(subcommand)]
        command: Option<clock::Command>,
    },
    /// Empty the answer cache
    #[command(subcommand)]
    Cache(cache::Command),
    /// Show the object store, or adopt its objects after a restore
    Objects {
        #[command(subcommand)]
        command: Option<objects::Command>,
    },
    /// Show the feature level, hold it during an upgrade, or release it
    Level {
        #[command(subcommand)]
        command: Option<level::Command>,
    },
    /// Show how far the replacement of the master key is
    MasterKey,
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
    Dev(izar_dev::Options),
    /// Print the script that completes commands in a shell
    Completions {
        /// The shell; in bash, try `source <(izar completions bash)`
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    ManPages {
        /// Folder for the pages, such as /usr/local/share/man/man1
        dir: PathBuf,
    },
}

fn main() -> ExitCode {
    izar_common::secrecy::no_core_files();
    let result = match std::env::args_os().next() {
        Some(name) if name == reader::PROGRAM => reader::main().map(|()| ExitCode::SUCCESS),
        _ => run(parse(std::env::args_os()).unwrap_or_else(|error| error.exit())),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            show::error(&error);
            ExitCode::FAILURE
        }
    }
}

fn command() -> clap::Command {
    let root = Common::add_credentials(Arguments::command());
    manual::grouped(manual::with_examples(root))
}

fn parse(words: impl Iterator<Item = OsString>) -> Result<Arguments, clap::Error> {
    let matches = command().try_get_matches_from(words)?;
    let mut arguments = Arguments::from_arg_matches(&matches)?;
    arguments.common.read_credentials(&matches);
    match conflict(&arguments) {
        Some(message) => Err(command().error(ErrorKind::ArgumentConflict, message)),
        None => Ok(arguments),
    }
}

/// clap does not compare the options before a command with those after it.
fn conflict(Arguments { common, command }: &Arguments) -> Option<&'static str> {
    match command {
        Command::Usage(usage::Options { csv: true, .. })
        | Command::Audit(audit::Command::Search { csv: true, .. })
            if common.json =>
        {
            Some("use either --csv or --json")
        }
        _ if common.address.is_none() => None,
        _ if common.socket.is_some() => Some("use either --address or --socket"),
        Command::Dev(_) | Command::Restore(_) | Command::Recover(_) | Command::Migrate(_) => {
            Some("this command works only on this machine; leave out --address")
        }
        Command::Bench(_) => Some("izar bench takes no --address; izar bench api has --endpoint"),
        _ => None,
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
            Command::History(options) => history::run(options, &common).await,
            Command::Alerts(command) => alerts::run(command, &common).await,
            Command::Sites(command) => sites::run(command, &common).await,
            Command::Keys(command) => keys::run(command, &common).await,
            Command::Tenants(command) => tenants::tenants(command, &common).await,
            Command::Projects(command) => tenants::projects(command, &common).await,
            Command::Filters(command) => filters::run(command, &common).await,
            Command::Guards(command) => guards::run(command, &common).await,
            Command::Usage(options) => usage::usage(options, &common).await,
            Command::Contexts(command) => usage::contexts(command, &common).await,
            Command::Whoami => acts::whoami(&common).await,
            Command::Acts(options) => acts::list(options, &common).await,
            Command::Audit(command) => audit::run(command, &common).await,
            Command::Routes { command } => routes::run(command, &common).await,
            Command::Providers { command } => providers::run(command, &common).await,
            Command::Models(command) => models::run(command, &common).await,
            Command::Controllers(command) => controllers::run(command, &common).await,
            Command::Agents(command) => listings::agents(command, &common).await,
            Command::Gpus(command) => gpus::run(command, &common).await,
            Command::Requests(command) => listings::requests(command, &common).await,
            Command::Explain { request } => listings::explain(&request, &common).await,
            Command::Turns(command) => listings::turns(command, &common).await,
            Command::Metrics => metrics::run(&common).await,
            Command::Drain { force } => drain::drain(force, &common).await,
            Command::Clock { command } => clock::run(command, &common).await,
            Command::Cache(command) => cache::run(command, &common).await,
            Command::Objects { command } => objects::run(command, &common).await,
            Command::Level { command } => level::run(command, &common).await,
            Command::MasterKey => master_key::run(&common).await,
            Command::Undrain => drain::undrain(&common).await,
            Command::Backup(command) => backup::run(command, &common).await,
            Command::Restore(command) => restore::restore(command, &common).await,
            Command::Recover(command) => restore::recover(command, &common).await,
            Command::Migrate(command) => migrate::run(&command, &common),
            Command::Chat(options) => chat::run(options, &common).await,
            Command::Knowledge(options) => knowledge::run(options, &common).await,
            Command::Tune(options) => tune::run(options, &common).await,
            Command::Dev(options) => izar_dev::run(options, common.json).await,
            Command::Completions { shell } => {
                manual::completions(self::command(), shell, common.json)
            }
            Command::ManPages { dir } => manual::man_pages(self::command(), &dir, common.json),
            Command::Bench(_) => unreachable!("returned above"),
        };
        match done {
            Ok(()) => Ok(ExitCode::SUCCESS),
            Err(error) => Err(names::with_hint(error, &common).await),
        }
    }));
    // A thread may still wait for standard input. It must not keep the program alive.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut commands = vec![command()];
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
    fn every_command_is_in_one_group() {
        let root = command();
        let mut all: Vec<_> = root.get_subcommands().map(|one| one.get_name()).collect();
        let mut grouped: Vec<_> = manual::GROUPS
            .iter()
            .flat_map(|(_, names)| names.split(' '))
            .collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(all, grouped);
    }

    #[test]
    fn global_flags_work_in_any_position() {
        let common = |line: &str| parse(line.split(' ').map(Into::into)).unwrap().common;
        let late = common("izar keys list --json --socket /s --key k");
        assert_eq!(
            (late.json, late.socket, late.key),
            (true, Some("/s".into()), Some("k".into()))
        );
        assert_eq!(
            common("izar --key k audit search --key other").key.unwrap(),
            "k"
        );
        assert_eq!(common("izar audit search --key other").key, None);
    }
}
