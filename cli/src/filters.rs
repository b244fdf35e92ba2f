//! `izar filters`: the word lists of projects.

mod weakening;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, anyhow};
use clap::{Args, Subcommand};
use izar_admin_types::filters::{
    CategoryHitCount, ProjectWordList, WordListSummaries, WordListSummary, WordListTestResult,
};
use izar_client::admin::percent_encode;
use izar_documents::encoding::{self, Encoding};
use izar_documents::word_list;
use izar_state::filter::{FilterDirection, WordList};
use serde_json::{Value, json};

use crate::consent::{ConsentArgs, Loss};
use crate::names::ResourceKind;
use crate::{GlobalArgs, show};

/// How much of a line shows whether its encoding is right.
const MAX_SAMPLE_CHARS: usize = 40;

#[derive(Debug, Subcommand)]
pub enum WordFiltersCommand {
    /// Give a project a word list, or replace its list; running answers keep the old one
    Set {
        /// Name of the project
        project: String,
        #[command(flatten)]
        list: WordListFileArgs,
        #[command(flatten)]
        consent: ConsentArgs,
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
        #[command(flatten)]
        consent: ConsentArgs,
    },
    /// Check a word list and show what it does to a text; needs no cluster
    Test {
        #[command(flatten)]
        list: WordListFileArgs,
        /// Text to filter; without it, only the list is checked
        text: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct WordListFileArgs {
    /// File with the word list
    file: PathBuf,
    /// Encoding of the word list, such as GBK or Big5; needed unless it is UTF-8 or has a byte order mark
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
}

pub async fn run(command: WordFiltersCommand, globals: &GlobalArgs) -> anyhow::Result<()> {
    let path = |project: &str| format!("/v1/filters/{}", percent_encode(project));
    match command {
        WordFiltersCommand::Set {
            project,
            list,
            consent,
        } => {
            let (text, _) = read_word_list(&list)?;
            let previous_lists = ResourceKind::WORD_LIST.read(&globals.admin()).await?;
            if !consent.is_given() && previous_lists.find(&project).is_some() {
                let old: ProjectWordList = globals.admin().get(&path(&project)).await?;
                let headings = Vec::from_iter(weakening::weakened_headings(&old.text, &text));
                if !headings.is_empty() {
                    let effect = format!(
                        "may let texts pass that project {project} filters now, because it changes {}",
                        headings.join(", ")
                    );
                    consent.require(Loss::new(effect), globals.json).await?;
                }
            }
            let body = json!({ "text": text });
            let summary: WordListSummary = globals.admin().put(&path(&project), &body).await?;
            show::print(globals.json, &summary, |summary| {
                previous_lists.describe_outcome(&project, summary)
                    + &format_word_lists(std::slice::from_ref(summary))
            })
        }
        WordFiltersCommand::List => {
            let all: WordListSummaries = globals.get_listing("/v1/filters").await?;
            show::print(globals.json, &all, |all| format_word_lists(&all.filters))
        }
        WordFiltersCommand::Show { project } => {
            let filter: ProjectWordList = globals.get_listing(&path(&project)).await?;
            show::print(globals.json, &filter, |filter| filter.text.to_string())
        }
        WordFiltersCommand::Remove { project, consent } => {
            let lists = ResourceKind::WORD_LIST.read(&globals.admin()).await?;
            if lists.find(&project).is_some() {
                let effect = format!(
                    "deletes the word list of project {project}, whose texts then pass unfiltered"
                );
                consent.require(Loss::new(effect), globals.json).await?;
            }
            let removed: Value = globals.admin().delete(&path(&project)).await?;
            show::print(globals.json, &removed, |_| {
                format!("removed the word list of {project}\n")
            })
        }
        WordFiltersCommand::Test { list, text } => {
            test_word_list(read_word_list(&list)?.1, text, globals)
        }
    }
}

/// Reads and checks a word list, and warns of lines whose meaning had to be guessed. Returns its normalized text and
/// the parsed list.
pub fn read_word_list(args: &WordListFileArgs) -> anyhow::Result<(String, Arc<WordList>)> {
    let name = args.file.display();
    let bytes = std::fs::read(&args.file).with_context(|| format!("read {name}"))?;
    let text = word_list::decode(&bytes, args.encoding).with_context(|| format!("read {name}"))?;
    // The guess can be wrong too, so only the user can tell.
    let guess = encoding::guess(&bytes);
    if let Some(named) = args.encoding
        && encoding::decode_as(&bytes, guess).is_ok_and(|guessed| guessed != text)
    {
        let sample = text
            .lines()
            .find(|line| !line.is_ascii())
            .unwrap_or_default();
        eprintln!(
            "izar: warning: {name} looks like {}; read as {}, it has the line \"{}\". If that is wrong, name another encoding",
            guess.name(),
            named.name(),
            sample
                .chars()
                .take(MAX_SAMPLE_CHARS)
                .collect::<String>()
                .escape_debug()
        );
    }
    WordList::check_size(&text).with_context(|| format!("read {name}"))?;
    let normalized = word_list::normalize(&text);
    let list = WordList::parse_with_line_numbers(&normalized.text, &normalized.source_lines)
        .map_err(|errors| anyhow!("{name} is not a valid word list:\n{errors}"))?;
    normalized
        .check_doubts()
        .map_err(|doubts| anyhow!("{name} is not a valid word list:\n{doubts}"))?;
    for warning in normalized.warnings() {
        eprintln!("izar: warning: {name}, {warning}");
    }
    Ok((normalized.text, list.into()))
}

fn parse_encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or("expected a name such as GBK, Big5, UTF-16LE or windows-1252")
}

fn test_word_list(
    list: Arc<WordList>,
    text: Option<String>,
    globals: &GlobalArgs,
) -> anyhow::Result<()> {
    let mut report = json!({ "terms": list.term_count(), "numbers": list.pii_kind_names() });
    let mut rows = Vec::new();
    for (name, direction) in [
        ("input", FilterDirection::Input),
        ("output", FilterDirection::Output),
    ] {
        let Some(text) = &text else { break };
        let result = WordListTestResult::new(&list, direction, text);
        report[name] = json!(result);
        rows.push(vec![
            name.to_owned(),
            describe_hits(&result.hits),
            result.passed,
        ]);
        rows.extend(
            result
                .hosted
                .map(|sent| vec!["hosted".to_owned(), describe_hits(&result.hits), sent]),
        );
    }
    show::print(globals.json, &report, |_| match text {
        Some(_) => show::table(&["AS", "FOUND", "WHAT PASSES"], &rows),
        None if list.pii_kind_names().is_empty() => {
            format!("the list is valid; terms: {}\n", list.term_count())
        }
        None => format!(
            "the list is valid; terms: {}; numbers: {}\n",
            list.term_count(),
            list.pii_kind_names().join(", ")
        ),
    })
}

/// Lists categories with their verdicts and counts.
pub fn describe_hits(hits: &[CategoryHitCount]) -> String {
    match hits {
        [] => "nothing".to_owned(),
        _ => hits
            .iter()
            .map(CategoryHitCount::to_string)
            .collect::<Vec<_>>()
            .join(", "),
    }
}

fn format_word_lists(filters: &[WordListSummary]) -> String {
    let row = |filter: &WordListSummary| {
        vec![
            filter.project.to_string(),
            show::short_hash(&filter.version),
            show::bytes(filter.bytes),
        ]
    };
    let rows: Vec<_> = filters.iter().map(row).collect();
    show::table(&["PROJECT", "VERSION", "SIZE"], &rows)
}
