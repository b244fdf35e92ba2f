//! `/v1/filters`: the word lists of projects.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::filters::{WordListSummaries, WordListSummary, WordListTestResult};
use izar_common::id::ProjectId;
use izar_documents::word_list::{self, NormalizedWordList};
use izar_state::access::filters::ProjectWordList;
use izar_state::command::{Command, CommandRejection};
use izar_state::filter::{FilterDirection, MAX_WORD_LIST_BYTES, WordList};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ControlApiState;
use super::error::Error;
use super::listings::{QueryParams, StaleReadQuery, parse_query};
use super::proposals::{UnreadJsonBody, read_json_up_to};

/// Enough for the longest list, even if a client escapes every character of it.
const MAX_WORD_LIST_BODY_BYTES: usize = 8 * MAX_WORD_LIST_BYTES;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PutFilter {
    text: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TestFilter {
    list: String,
    text: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct FilterOrGuardRemovalResponse {
    pub removed: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct TestWordFilterResponse {
    terms: usize,
    /// The kinds of personal numbers that the list looks for.
    numbers: Vec<&'static str>,
    warnings: Vec<String>,
    input: WordListTestResult,
    output: WordListTestResult,
}

pub(super) async fn list(
    State(control): ControlApiState,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<WordListSummaries>, Error> {
    let config = control.read_config(parse_query(query)?.stale).await?;
    let filters = config.filters.values().map(summarize).collect();
    Ok(Json(WordListSummaries { filters }))
}

pub(super) async fn show(
    State(control): ControlApiState,
    Path(name): Path<String>,
    query: QueryParams<StaleReadQuery>,
) -> Result<Json<ProjectWordList>, Error> {
    let project = parse_project_id(&name)?;
    let config = control.read_config(parse_query(query)?.stale).await?;
    let filter = config.filters.get(&project).cloned();
    Ok(Json(
        filter.ok_or(CommandRejection::UnknownFilter(project))?,
    ))
}

pub(super) async fn put(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<PutFilter>,
) -> Result<Json<WordListSummary>, Error> {
    let project = parse_project_id(&name)?;
    let PutFilter { text } = read_json_up_to(body, MAX_WORD_LIST_BODY_BYTES).await?;
    let (normalized, _) = tokio::task::block_in_place(|| parse_word_list(&text))?;

    let filter = ProjectWordList::new(project, &normalized.text);
    let summary = WordListSummary {
        warnings: normalized.warnings(),
        ..summarize(&filter)
    };
    control.propose(Command::PutFilter(filter)).await?;
    log::info!(project:% = summary.project, version:% = summary.version; "word list changed");
    Ok(Json(summary))
}

pub(super) async fn remove(
    State(control): ControlApiState,
    Path(name): Path<String>,
) -> Result<Json<FilterOrGuardRemovalResponse>, Error> {
    let project = parse_project_id(&name)?;
    control
        .propose(Command::RemoveFilter(project.clone()))
        .await?;
    log::info!(project:%; "word list removed");
    Ok(Json(FilterOrGuardRemovalResponse {
        removed: project.into(),
    }))
}

/// `POST /v1/filter-test`: like `izar filters test`. It stores nothing.
pub(super) async fn test(
    body: UnreadJsonBody<TestFilter>,
) -> Result<Json<TestWordFilterResponse>, Error> {
    let TestFilter { list, text } = read_json_up_to(body, MAX_WORD_LIST_BODY_BYTES).await?;
    tokio::task::block_in_place(|| {
        let (normalized, list) = parse_word_list(&list)?;
        let list = Arc::new(list);
        Ok(Json(TestWordFilterResponse {
            terms: list.term_count(),
            numbers: list.pii_kind_names(),
            warnings: normalized.warnings(),
            input: WordListTestResult::new(&list, FilterDirection::Input, &text),
            output: WordListTestResult::new(&list, FilterDirection::Output, &text),
        }))
    })
}

fn parse_word_list(text: &str) -> Result<(NormalizedWordList, WordList), Error> {
    WordList::check_size(text).map_err(refusal)?;
    let normalized = word_list::normalize(text);
    let list = WordList::parse_with_line_numbers(&normalized.text, &normalized.source_lines)
        .map_err(refusal)?;
    normalized.check_doubts().map_err(refusal)?;
    Ok((normalized, list))
}

fn refusal(errors: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("the list was not accepted:\n{errors}"))
}

pub(super) fn parse_project_id(name: &str) -> Result<ProjectId, Error> {
    ProjectId::new(name).map_err(|error| Error::Invalid(format!("name: {error}")))
}

fn summarize(filter: &ProjectWordList) -> WordListSummary {
    WordListSummary {
        project: filter.project.clone(),
        version: filter.version,
        bytes: filter.text.len() as u64,
        warnings: Vec::new(),
    }
}
