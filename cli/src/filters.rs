//! `izar filters`: the word lists of projects.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow};
use clap::Subcommand;
use izar_admin_types::filters::{Filter, Filters, Hit, Summary, Trial};
use izar_client::admin::escape;
use izar_documents::word_list;
use izar_state::filter::{List, Side};
use serde_json::{Value, json};

use crate::names::Kind;
use crate::providers::unmasked;
use crate::{Common, show};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Give a project a word list, or replace its list; running answers keep the old one
    Set {
        /// Name of the project
        project: String,
        /// File with the word list
        file: PathBuf,
    },
    /// List the projects that have a word list
    List,
    /// Print a project's word list
    Show {
        /// Name of the project
        project: String,
    },
    /// Remove a project's word list
    Remove {
        /// Name of the project
        project: String,
    },
    /// Check a word list and show what it does to a text; needs no cluster
    Test {
        /// File with the word list
        file: PathBuf,
        /// Text to filter; without it, only the list is checked
        text: Option<String>,
    },
}

pub async fn run(command: Command, common: &Common) -> anyhow::Result<()> {
    let path = |project: &str| format!("/v1/filters/{}", escape(project));
    match command {
        Command::Set { project, file } => {
            let body = json!({ "text": read(&file)?.0 });
            let before = Kind::WORD_LIST.list(&common.admin()).await;
            let summary: Summary = common.admin().put(&path(&project), &body).await?;
            unmasked::warn(&common.admin(), &project).await;
            show::print(common.json, &summary, |one| {
                before.outcome(&project, one) + &table(std::slice::from_ref(one))
            })
        }
        Command::List => {
            let all: Filters = common.admin().get(&common.listing("/v1/filters")).await?;
            show::print(common.json, &all, |all| table(&all.filters))
        }
        Command::Show { project } => {
            let filter: Filter = common.admin().get(&common.listing(&path(&project))).await?;
            show::print(common.json, &filter, |filter| filter.text.to_string())
        }
        Command::Remove { project } => {
            let removed: Value = common.admin().delete(&path(&project)).await?;
            unmasked::warn(&common.admin(), &project).await;
            show::print(common.json, &removed, |_| {
                format!("removed the word list of {project}\n")
            })
        }
        Command::Test { file, text } => test(read(&file)?.1, text, common),
    }
}

/// Reads and checks a list, and prints what had to be guessed.
pub fn read(file: &Path) -> anyhow::Result<(String, Arc<List>)> {
    let name = file.display();
    let bytes = std::fs::read(file).with_context(|| format!("read {name}"))?;
    let text = word_list::decode(&bytes).with_context(|| format!("read {name}"))?;
    List::check_size(&text).with_context(|| format!("read {name}"))?;
    let tidy = word_list::tidy(&text);
    let list = List::parse_numbered(&tidy.text, &tidy.origins)
        .map_err(|mistakes| anyhow!("{name} is not a valid word list:\n{mistakes}"))?;
    for warning in tidy.warnings() {
        eprintln!("izar: warning: {name}, {warning}");
    }
    Ok((tidy.text, list.into()))
}

fn test(list: Arc<List>, text: Option<String>, common: &Common) -> anyhow::Result<()> {
    let mut report = json!({ "terms": list.count(), "numbers": list.numbers() });
    let mut rows = Vec::new();
    for (name, side) in [("input", Side::Input), ("output", Side::Output)] {
        let Some(text) = &text else { break };
        let trial = Trial::new(&list, side, text);
        report[name] = json!(trial);
        rows.push(vec![name.to_owned(), describe(&trial.hits), trial.passed]);
        rows.extend(
            trial
                .hosted
                .map(|sent| vec!["hosted".to_owned(), describe(&trial.hits), sent]),
        );
    }
    show::print(common.json, &report, |_| match text {
        Some(_) => show::table(&["AS", "FOUND", "WHAT PASSES"], &rows),
        None if list.numbers().is_empty() => {
            format!("the list is valid; terms: {}\n", list.count())
        }
        None => format!(
            "the list is valid; terms: {}; numbers: {}\n",
            list.count(),
            list.numbers().join(", ")
        ),
    })
}

/// Lists categories with their verdicts and counts.
pub fn describe(hits: &[Hit]) -> String {
    match hits {
        [] => "nothing".to_owned(),
        _ => hits
            .iter()
            .map(Hit::to_string)
            .collect::<Vec<_>>()
            .join(", "),
    }
}

fn table(filters: &[Summary]) -> String {
    let row = |filter: &Summary| {
        vec![
            filter.project.to_string(),
            show::short(&filter.version),
            show::bytes(filter.bytes),
        ]
    };
    let rows: Vec<_> = filters.iter().map(row).collect();
    show::table(&["PROJECT", "VERSION", "SIZE"], &rows)
}
