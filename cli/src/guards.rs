//! `izar guards`: the external services that check the prompts and answers of projects.

use clap::Subcommand;
use izar_admin_types::guards::{GuardListing, GuardTestResult, ProjectGuard};
use izar_client::admin::percent_encode;
use serde_json::{Value, json};

use crate::names::ResourceKind;
use crate::{GlobalArgs, show};

#[derive(Debug, Subcommand)]
pub enum GuardsCommand {
    /// Give a project a guard, or replace its guard and both options
    Set {
        /// Name of the project
        project: String,
        /// Name of a guard service in the controllers' settings
        service: String,
        /// Also check answers; a stream then arrives all at once, after the verdict
        #[arg(long)]
        answers: bool,
        /// Let requests pass unchecked while the guard gives no verdict
        #[arg(long)]
        fail_open: bool,
    },
    /// List the projects that have a guard, and this controller's guard services
    List,
    /// Remove a project's guard
    Remove {
        /// Name of the project
        project: String,
    },
    /// Have the controller send a text to a guard service, and show the verdict
    Test {
        /// Name of a guard service in the controller's settings
        service: String,
        /// Text to check as a prompt
        text: String,
    },
}

pub async fn run(command: GuardsCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = |project: &str| format!("/v1/guards/{}", percent_encode(project));
    match command {
        GuardsCommand::Set {
            project,
            service,
            answers,
            fail_open,
        } => {
            let body =
                json!({"service": service, "checks_answers": answers, "fails_open": fail_open});
            let previous_guards = ResourceKind::GUARD.list(&globals.admin()).await;
            let updated: ProjectGuard = globals.admin().put(&path(&project), &body).await?;
            show::print(globals.json, &updated, |guard| {
                previous_guards.describe_outcome(&project, guard)
                    + &format_guards(std::slice::from_ref(guard))
            })
        }
        GuardsCommand::List => {
            let all: GuardListing = globals
                .admin()
                .get(&globals.listing_path("/v1/guards"))
                .await?;
            show::print(globals.json, &all, |all| {
                let services = Some(all.services.join(", ")).filter(|names| !names.is_empty());
                format!(
                    "{}services: {}\n",
                    format_guards(&all.guards),
                    show::or_dash(services)
                )
            })
        }
        GuardsCommand::Remove { project } => {
            let removed: Value = globals.admin().delete(&path(&project)).await?;
            show::print(globals.json, &removed, |_| {
                format!("removed the guard of {project}\n")
            })
        }
        GuardsCommand::Test { service, text } => {
            let body = json!({"service": service, "text": text});
            let result: GuardTestResult = globals.admin().post("/v1/guard-test", &body).await?;
            show::print(globals.json, &result, |result| {
                format!("{}: {}{}\n", result.verdict, result.text, result.reason)
            })
        }
    }
}

fn format_guards(guards: &[ProjectGuard]) -> String {
    let row = |guard: &ProjectGuard| {
        let checks = if guard.checks_answers {
            "prompts, answers"
        } else {
            "prompts"
        };
        let fails = if guard.fails_open { "open" } else { "closed" };
        vec![
            guard.project.to_string(),
            guard.service.clone(),
            checks.to_owned(),
            fails.to_owned(),
        ]
    };
    let rows: Vec<_> = guards.iter().map(row).collect();
    show::table(&["PROJECT", "SERVICE", "CHECKS", "FAILS"], &rows)
}
