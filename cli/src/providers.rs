//! `izar providers`: which projects may reach which hosted services.

mod trial;
pub mod unmasked;

use clap::Subcommand;
use izar_admin_types::routes::{AllowProvider, ProviderInfo};
use izar_client::admin::escape;

use crate::{Common, show};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the providers in the controller's settings, and the projects that may reach them
    List,
    /// Check the network, the key, each model and what it supports, with up to six fixed questions that the provider bills
    Test {
        /// A provider, or one model as PROVIDER/MODEL; by default, all
        provider: Option<String>,
    },
    /// Let a project's messages leave the site for a provider; this replaces its earlier permission
    Allow {
        /// Name of the provider
        provider: String,
        /// Name of the project
        project: String,
        /// Also let passages of knowledge bases, stored history, images and attachments leave
        #[arg(long)]
        documents: bool,
    },
    /// Withdraw a project's permission; answers that have begun still finish
    Deny {
        /// Name of the provider
        provider: String,
        /// Name of the project
        project: String,
    },
}

pub async fn run(command: Option<Command>, common: &Common) -> anyhow::Result<()> {
    let path = |provider: &str, project: &str| {
        format!(
            "/v1/providers/{}/projects/{}",
            escape(provider),
            escape(project)
        )
    };
    let all: Vec<ProviderInfo> = match command.unwrap_or(Command::List) {
        Command::List => common.admin().get(&common.listing("/v1/providers")).await?,
        Command::Test { provider } => return trial::run(provider.as_deref(), common).await,
        Command::Allow {
            provider,
            project,
            documents,
        } => {
            let admin = common.admin();
            let all = admin
                .put(&path(&provider, &project), &AllowProvider { documents })
                .await?;
            unmasked::warn(&admin, &project).await;
            all
        }
        Command::Deny { provider, project } => {
            common.admin().delete(&path(&provider, &project)).await?
        }
    };
    show::print(common.json, &all, |all| {
        let rows: Vec<_> = all.iter().map(row).collect();
        show::table(&["PROVIDER", "URL", "MODELS", "PROJECTS"], &rows)
    })
}

fn row(provider: &ProviderInfo) -> Vec<String> {
    let list = |names: Vec<String>| show::or_dash((!names.is_empty()).then(|| names.join(", ")));
    let projects = provider.projects.iter().map(|one| match one.documents {
        true => format!("{} (with documents)", one.project),
        false => one.project.to_string(),
    });
    vec![
        provider.name.clone(),
        provider
            .url
            .as_deref()
            .unwrap_or("not in the settings")
            .into(),
        list(provider.models.iter().map(ToString::to_string).collect()),
        list(projects.collect()),
    ]
}
