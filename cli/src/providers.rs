//! `izar providers`: which projects may reach which hosted services.

mod model_test;

use clap::Subcommand;
use izar_admin_types::routes::{AllowProviderRequest, ProviderView};
use izar_client::admin::percent_encode;

use crate::consent::{ConsentArgs, Loss};
use crate::{GlobalArgs, show};

#[derive(Debug, Subcommand)]
pub enum ProvidersCommand {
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
        /// Let the provider read identity, card and mobile numbers and email addresses, unless the project's word list
        /// hides them; by default it gets placeholders
        #[arg(long)]
        real_numbers: bool,
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Withdraw a project's permission; answers that have begun still finish
    Deny {
        /// Name of the provider
        provider: String,
        /// Name of the project
        project: String,
    },
}

pub async fn run(command: Option<ProvidersCommand>, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = |provider: &str, project: &str| {
        format!(
            "/v1/providers/{}/projects/{}",
            percent_encode(provider),
            percent_encode(project)
        )
    };
    let providers: Vec<ProviderView> = match command.unwrap_or(ProvidersCommand::List) {
        ProvidersCommand::List => globals.get_listing("/v1/providers").await?,
        ProvidersCommand::Test { provider } => {
            return model_test::run(provider.as_deref(), globals).await;
        }
        ProvidersCommand::Allow {
            provider,
            project,
            documents,
            real_numbers,
            consent,
        } => {
            let request = AllowProviderRequest {
                documents,
                real_numbers,
            };
            let providers: Vec<ProviderView> = globals.admin().get("/v1/providers").await?;
            if let Some(loss) = loss_by_omission(&providers, &provider, &project, &request) {
                consent.require(loss, globals.json).await?;
            }
            let path = path(&provider, &project);
            globals.admin().put(&path, &request).await?
        }
        ProvidersCommand::Deny { provider, project } => {
            globals.admin().delete(&path(&provider, &project)).await?
        }
    };
    show::print(globals.json, &providers, |providers| {
        let rows: Vec<_> = providers.iter().map(provider_row).collect();
        show::table(&["PROVIDER", "URL", "MODELS", "PROJECTS"], &rows)
    })
}

/// What a new permission takes away. Keeping an option that was left out would let texts leave against the user's will.
fn loss_by_omission(
    providers: &[ProviderView],
    provider: &str,
    project: &str,
    request: &AllowProviderRequest,
) -> Option<Loss> {
    let permissions = &providers.iter().find(|one| one.name == provider)?.projects;
    let old = permissions
        .iter()
        .find(|one| one.project.as_str() == project)?;
    let options = [
        ("--documents", old.documents && !request.documents),
        ("--real-numbers", old.real_numbers && !request.real_numbers),
    ];
    let withdrawn: Vec<_> = options
        .into_iter()
        .filter_map(|(flag, is_withdrawn)| is_withdrawn.then_some(flag))
        .collect();
    (!withdrawn.is_empty()).then(|| {
        Loss::new(format!(
            "withdraws {} from project {project} at {provider}; to keep an option, repeat it",
            withdrawn.join(" and ")
        ))
    })
}

fn provider_row(provider: &ProviderView) -> Vec<String> {
    let list = |names: Vec<String>| show::or_dash((!names.is_empty()).then(|| names.join(", ")));
    let projects = provider.projects.iter().map(|permission| {
        let project = &permission.project;
        match (permission.documents, permission.real_numbers) {
            (true, true) => format!("{project} (with documents and real numbers)"),
            (true, false) => format!("{project} (with documents)"),
            (false, true) => format!("{project} (with real numbers)"),
            (false, false) => project.to_string(),
        }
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
