//! `izar`: the operator's command line. It is a thin client of a controller's admin API, and it
//! also runs a whole cluster on one machine (`izar dev`, `izar chat`, `izar bench`).
//!
//! Controllers make the decisions. This program sends them requests and shows the response as a short table or, with
//! `--json`, exactly as the controller sent it.
//!
//! It takes the admin API's requests, responses and limits from `izar-admin-types`. It uses the controller's other
//! crates only for work that it does itself: backups, restores, migrations, audit exports, files that it reads before
//! an upload, sizing, settings, the system's CAs, hub downloads and benchmarks. It never uses `izar-admin`, `izar-api`
//! or `izar-controller`.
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
mod consent;
mod controllers;
mod doctor;
mod drain;
mod duration;
mod end_users;
mod erase;
mod filters;
mod global_args;
mod gpus;
mod guards;
mod history;
mod hub;
mod keys;
mod knowledge;
mod legal_holds;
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
mod project_restore;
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
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use izar_documents::reader;
use izar_terminal::{printable, show};

use global_args::GlobalArgs;

/// Operate an Izar cluster, or run one on this machine (`izar dev`).
#[derive(Debug, Parser)]
#[command(version, max_term_width = 110)]
struct CommandLineArgs {
    #[command(flatten)]
    globals: GlobalArgs,
    #[command(subcommand)]
    command: TopLevelCommand,
}

#[derive(Debug, Subcommand)]
enum TopLevelCommand {
    /// Say whether all is well, and show this controller, its deployments and its agents
    Status,
    /// Watch the site live, and cordon or drain agents
    Top,
    /// Show a week of requests, refusals and latency, with the changes of deployments
    History(history::TrafficHistoryArgs),
    /// List and silence alerts, and test their receivers
    #[command(subcommand)]
    Alerts(alerts::AlertsCommand),
    /// Show the link to the other site, declare that site lost, or run a drill
    Sites(sites::SitesArgs),
    /// Manage API keys and key pairs, with their scopes and quotas
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Manage tenants, their shares and their storage
    #[command(subcommand)]
    Tenants(tenants::TenantsCommand),
    /// Manage projects: their tenant, scopes, quotas and urgency
    #[command(subcommand)]
    Projects(tenants::ProjectsCommand),
    /// Manage the word lists that filter the prompts and answers of projects
    #[command(subcommand)]
    Filters(filters::WordFiltersCommand),
    /// Manage the guard services that judge the prompts and answers of projects
    #[command(subcommand)]
    Guards(guards::GuardsCommand),
    /// Show calls and tokens by day, project, key and model
    Usage(usage::UsageArgs),
    /// List and erase stored conversations
    #[command(subcommand)]
    Contexts(usage::ConversationsCommand),
    /// Show your name and roles as an administrator
    Whoami,
    /// List what administrators changed, newest first; needs the audit role
    Acts(acts::AdminActsArgs),
    /// Search, export and verify the audit trail; needs the audit role
    #[command(subcommand)]
    Audit(audit::AuditTrailCommand),
    /// Download, import and deploy models
    #[command(subcommand)]
    Models(models::ModelsCommand),
    /// Give one name several models, with weights and fall-backs
    Routes {
        #[command(subcommand)]
        command: Option<routes::RoutesCommand>,
    },
    /// Decide which projects may reach hosted models
    Providers {
        #[command(subcommand)]
        command: Option<providers::ProvidersCommand>,
    },
    /// List, add, move and remove controllers
    #[command(subcommand)]
    Controllers(controllers::ControllersCommand),
    /// List, cordon and drain agents
    #[command(subcommand)]
    Agents(listings::AgentsCommand),
    /// List GPUs with their state and the repair they need, or release one
    Gpus(gpus::GpusArgs),
    /// List the requests running on this controller
    #[command(subcommand)]
    Requests(listings::RunningRequestsCommand),
    /// Show what happened to a request: where it waited, and why it was placed, moved or refused
    Explain {
        /// Request id, from the X-Request-Id header, an answer or a listing
        request: String,
    },
    /// List recorded requests
    #[command(subcommand)]
    Turns(listings::TurnsCommand),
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
        command: Option<clock::ClockCommand>,
    },
    /// Empty the answer cache
    #[command(subcommand)]
    Cache(cache::AnswerCacheCommand),
    /// Show the object store, or adopt its objects after a restore
    Objects {
        #[command(subcommand)]
        command: Option<objects::ObjectStoreCommand>,
    },
    /// Show the feature level, hold it during an upgrade, or release it
    Level {
        #[command(subcommand)]
        command: Option<level::FeatureLevelCommand>,
    },
    /// Show how far the replacement of the master key is
    MasterKey,
    /// Create, list and verify backups
    Backup(backup::BackupArgs),
    Restore(restore::RestoreArgs),
    Recover(restore::QuorumLossRecoveryArgs),
    Migrate(migrate::DataDirMigrateArgs),
    Doctor(doctor::DoctorArgs),
    SupportBundle(bundle::SupportBundleArgs),
    /// Chat with a model in the terminal
    Chat(chat::ChatArgs),
    /// Keep documents that models answer from
    Knowledge(knowledge::KnowledgeArgs),
    /// Train adapters on your own records
    Tune(tune::TuneArgs),
    /// Manage the private CA and node certificates
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Measure the API or the engine
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Run a whole cluster on this machine until Ctrl-C
    Dev(izar_dev::DevArgs),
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
    izar_common::secrecy::disable_core_dumps();
    let result = match std::env::args_os().next() {
        Some(name) if name == reader::READER_PROGRAM_NAME => {
            reader::main().map(|()| ExitCode::SUCCESS)
        }
        _ => run(parse_args(std::env::args_os()).unwrap_or_else(|error| error.exit())),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            show::print_error(&error);
            ExitCode::FAILURE
        }
    }
}

fn build_cli() -> clap::Command {
    let root = GlobalArgs::add_credential_flags(CommandLineArgs::command());
    manual::with_grouped_help(manual::with_examples(root))
}

fn parse_args(words: impl Iterator<Item = OsString>) -> Result<CommandLineArgs, clap::Error> {
    let matches = build_cli()
        .try_get_matches_from(words)
        .map_err(suggest_models_command)?;
    let mut arguments = CommandLineArgs::from_arg_matches(&matches)?;
    arguments.globals.read_credential_flags(&matches);
    match find_conflict(&arguments) {
        Some(message) => Err(build_cli().error(ErrorKind::ArgumentConflict, message)),
        None => Ok(arguments),
    }
}

/// Other tools have these commands at the top level.
fn suggest_models_command(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand)
        && matches!(name.as_str(), "deploy" | "pull")
    {
        let command = ContextValue::String(format!("izar models {name}"));
        error.insert(ContextKind::SuggestedSubcommand, command);
    }
    error
}

/// Finds conflicting options that clap misses: it does not compare those before a command with those after it.
fn find_conflict(CommandLineArgs { globals, command }: &CommandLineArgs) -> Option<&'static str> {
    match command {
        TopLevelCommand::Usage(usage::UsageArgs { csv: true, .. })
        | TopLevelCommand::Audit(audit::AuditTrailCommand::Search(audit::AuditSearchArgs {
            csv: true,
            ..
        })) if globals.json => Some("use either --csv or --json"),
        _ if globals.address.is_none() => None,
        _ if globals.socket.is_some() => Some("use either --address or --socket"),
        TopLevelCommand::Dev(_)
        | TopLevelCommand::Restore(_)
        | TopLevelCommand::Recover(_)
        | TopLevelCommand::Migrate(_) => {
            Some("this command works only on this machine; leave out --address")
        }
        TopLevelCommand::Bench(_) => {
            Some("izar bench takes no --address; izar bench api has --endpoint")
        }
        _ => None,
    }
}

fn run(arguments: CommandLineArgs) -> anyhow::Result<ExitCode> {
    let globals = arguments.globals;
    let command = match arguments.command {
        // A benchmark starts its own threads.
        TopLevelCommand::Bench(command) => {
            return bench::run(command, globals.json).map(|()| ExitCode::SUCCESS);
        }
        other => other,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    // The future is boxed, because it holds the state of every command.
    let result = runtime.block_on(Box::pin(async {
        let outcome = match command {
            TopLevelCommand::Pki(command) => pki::run(command, &globals).await,
            TopLevelCommand::Doctor(command) => return doctor::run(command, &globals).await,
            TopLevelCommand::SupportBundle(command) => bundle::run(command, &globals).await,
            TopLevelCommand::Status => status::run(&globals).await,
            TopLevelCommand::Top => top::run(&globals).await,
            TopLevelCommand::History(options) => history::run(options, &globals).await,
            TopLevelCommand::Alerts(command) => alerts::run(command, &globals).await,
            TopLevelCommand::Sites(command) => sites::run(command, &globals).await,
            TopLevelCommand::Keys(command) => keys::run(command, &globals).await,
            TopLevelCommand::Tenants(command) => tenants::run_tenants(command, &globals).await,
            TopLevelCommand::Projects(command) => tenants::run_projects(command, &globals).await,
            TopLevelCommand::Filters(command) => filters::run(command, &globals).await,
            TopLevelCommand::Guards(command) => guards::run(command, &globals).await,
            TopLevelCommand::Usage(options) => usage::run_usage(options, &globals).await,
            TopLevelCommand::Contexts(command) => usage::run_contexts(command, &globals).await,
            TopLevelCommand::Whoami => acts::whoami(&globals).await,
            TopLevelCommand::Acts(options) => acts::list(options, &globals).await,
            TopLevelCommand::Audit(command) => audit::run(command, &globals).await,
            TopLevelCommand::Routes { command } => routes::run(command, &globals).await,
            TopLevelCommand::Providers { command } => providers::run(command, &globals).await,
            TopLevelCommand::Models(command) => models::run(command, &globals).await,
            TopLevelCommand::Controllers(command) => controllers::run(command, &globals).await,
            TopLevelCommand::Agents(command) => listings::run_agents(command, &globals).await,
            TopLevelCommand::Gpus(command) => gpus::run(command, &globals).await,
            TopLevelCommand::Requests(command) => listings::run_requests(command, &globals).await,
            TopLevelCommand::Explain { request } => listings::explain(&request, &globals).await,
            TopLevelCommand::Turns(command) => listings::run_turns(command, &globals).await,
            TopLevelCommand::Metrics => metrics::run(&globals).await,
            TopLevelCommand::Drain { force } => drain::drain(force, &globals).await,
            TopLevelCommand::Clock { command } => clock::run(command, &globals).await,
            TopLevelCommand::Cache(command) => cache::run(command, &globals).await,
            TopLevelCommand::Objects { command } => objects::run(command, &globals).await,
            TopLevelCommand::Level { command } => level::run(command, &globals).await,
            TopLevelCommand::MasterKey => master_key::run(&globals).await,
            TopLevelCommand::Undrain => drain::undrain(&globals).await,
            TopLevelCommand::Backup(command) => backup::run(command, &globals).await,
            TopLevelCommand::Restore(command) => restore::restore(command, &globals).await,
            TopLevelCommand::Recover(command) => restore::recover(command, &globals).await,
            TopLevelCommand::Migrate(command) => migrate::run(&command, &globals),
            TopLevelCommand::Chat(options) => chat::run(options, &globals).await,
            TopLevelCommand::Knowledge(options) => knowledge::run(options, &globals).await,
            TopLevelCommand::Tune(options) => tune::run(options, &globals).await,
            TopLevelCommand::Dev(options) => izar_dev::run(options, globals.json).await,
            TopLevelCommand::Completions { shell } => {
                manual::print_completions(self::build_cli(), shell, globals.json)
            }
            TopLevelCommand::ManPages { dir } => {
                manual::write_man_pages(self::build_cli(), &dir, globals.json)
            }
            TopLevelCommand::Bench(_) => unreachable!("returned above"),
        };
        match outcome {
            Ok(()) => Ok(ExitCode::SUCCESS),
            Err(error) => Err(names::with_hint(error, &globals).await),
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
        build_cli().debug_assert();
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut commands = vec![build_cli()];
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
        let root = build_cli();
        let mut all: Vec<_> = root.get_subcommands().map(|one| one.get_name()).collect();
        let mut grouped: Vec<_> = manual::HELP_COMMAND_GROUPS
            .iter()
            .flat_map(|(_, names)| names.split(' '))
            .collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(all, grouped);
    }

    #[test]
    fn deploy_and_pull_lead_to_the_models_command() {
        for name in ["deploy", "pull"] {
            let error = parse_args(["izar", name, "a/b"].into_iter().map(Into::into)).unwrap_err();
            let text = error.to_string();
            assert!(text.contains(&format!("izar models {name}")), "{text}");
        }
    }

    #[test]
    fn global_flags_work_in_any_position() {
        let globals = |line: &str| parse_args(line.split(' ').map(Into::into)).unwrap().globals;
        let late = globals("izar keys list --json --socket /s --key k");
        assert_eq!(
            (late.json, late.socket, late.key),
            (true, Some("/s".into()), Some("k".into()))
        );
        assert_eq!(
            globals("izar --key k audit search --key other")
                .key
                .unwrap(),
            "k"
        );
        assert_eq!(globals("izar audit search --key other").key, None);
    }
}
