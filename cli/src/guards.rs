//! `izar guards`: the external services that check the prompts and answers of projects.

use clap::Subcommand;
use izar_admin_types::guards::{GuardListing, GuardTestResult, ProjectGuard, PutGuard};
use izar_client::admin::percent_encode;
use serde_json::{Value, json};

use crate::consent::{ConsentArgs, Loss};
use crate::names::ResourceKind;
use crate::{GlobalArgs, show};

#[derive(Debug, Subcommand)]
pub enum GuardsCommand {
    /// Give a project a guard, or change it; options that are not given stay unchanged
    Set {
        /// Name of the project
        project: String,
        /// Name of a guard service in the controllers' settings
        service: String,
        /// Also check answers; a stream then arrives all at once, after the verdict; `--answers=false` ends that
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        answers: Option<bool>,
        /// Let requests pass unchecked while the guard gives no verdict; `--fail-open=false` ends that
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        fail_open: Option<bool>,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// List the projects that have a guard, and this controller's guard services
    List,
    /// Remove a project's guard
    Remove {
        /// Name of the project
        project: String,
        #[command(flatten)]
        consent: ConsentArgs,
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
            consent,
        } => {
            let previous_guards = ResourceKind::GUARD.read(&globals.admin()).await?;
            if let Some(old) = previous_guards.parse::<ProjectGuard>(&project)?
                && old.service != service
            {
                let effect = format!("replaces {}, the guard of project {project}", old.service);
                consent.require(Loss::new(effect), globals.json).await?;
            }
            let body = PutGuard {
                service,
                checks_answers: answers,
                fails_open: fail_open,
            };
            let updated: ProjectGuard = globals.admin().put(&path(&project), &body).await?;
            show::print(globals.json, &updated, |guard| {
                previous_guards.describe_outcome(&project, guard)
                    + &format_guards(std::slice::from_ref(guard))
            })
        }
        GuardsCommand::List => {
            let all: GuardListing = globals.get_listing("/v1/guards").await?;
            show::print(globals.json, &all, |all| {
                let services = Some(all.services.join(", ")).filter(|names| !names.is_empty());
                format!(
                    "{}services: {}\n",
                    format_guards(&all.guards),
                    show::or_dash(services)
                )
            })
        }
        GuardsCommand::Remove { project, consent } => {
            let guards = ResourceKind::GUARD.read(&globals.admin()).await?;
            if guards.find(&project).is_some() {
                let effect = format!("lets the texts of project {project} pass without a guard");
                consent.require(Loss::new(effect), globals.json).await?;
            }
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
