//! How clients ask for passages, in a search, a chat or a response, and how they get them.

use std::sync::Arc;

use axum::Router;
use axum::routing::post;
use izar_gateway::request::{Endpoint, Taken};
use izar_gateway::{Gateway, body};
use izar_inference::aside::at_length;
use izar_inference::error::Error;
use izar_inference::gate::Reach;
use izar_inference::input::{Retrieval, within};
use izar_inference::output::Source;
use izar_services::knowledge;
use izar_state::access::policy::Operation;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::Handles;
use crate::openai::Chat;
use crate::openai::objects::{self, Answered, FILE, STORE, answer};

/// The most stores of a request, and the most results.
const STORES: usize = 8;
const RESULTS: usize = 50;

/// The most texts in a query. They are joined, and only their first 8 KiB count.
const QUERIES: usize = 1024;

/// The number of results that a search returns, and that a model gets, unless the client decides.
const LISTED: usize = 10;
const PROMPTED: usize = 5;

/// The fields of the tool `file_search`. A chat has them in its field of that name.
#[derive(Debug, Clone, Default, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FileSearch {
    pub vector_store_ids: Vec<String>,
    pub max_num_results: Option<usize>,
    pub filters: Option<Box<RawValue>>,
    pub ranking_options: Option<Ranking>,
}

#[derive(Debug, Clone, Default, Deserialize, Serialize, JsonSchema)]
pub struct Ranking {
    #[serde(skip_serializing_if = "Option::is_none")]
    score_threshold: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hybrid_search: Option<Weights>,
    /// OpenAI's `ranker` names its own models, and is ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    reranker: Option<String>,
}

#[derive(Debug, Clone, Deserialize, Serialize, JsonSchema)]
struct Weights {
    embedding_weight: f32,
    text_weight: f32,
}

#[derive(Deserialize)]
struct Search {
    query: Option<Box<RawValue>>,
    max_num_results: Option<usize>,
    filters: Option<Box<RawValue>>,
    ranking_options: Option<Ranking>,
}

pub fn routes(router: Router<Gateway>, handles: Arc<Handles>) -> Router<Gateway> {
    let endpoint = Endpoint::new(&Chat, Operation::Search, &handles, search).available();
    router.route("/v1/vector_stores/{id}/search", post(endpoint))
}

impl FileSearch {
    pub fn read(self) -> Result<Retrieval, Error> {
        if !(1..=STORES).contains(&self.vector_store_ids.len()) {
            return Err(Error::invalid(
                "vector_store_ids",
                format!("`vector_store_ids` must have 1 to {STORES} ids"),
            ));
        }
        let limit = self.max_num_results.unwrap_or(PROMPTED);
        if !(1..=RESULTS).contains(&limit) {
            return Err(Error::invalid(
                "max_num_results",
                format!("`max_num_results` must be from 1 to {RESULTS}"),
            ));
        }
        let ranking = self.ranking_options.unwrap_or_default();
        let share = |weights: Weights| {
            weights.text_weight / (weights.text_weight + weights.embedding_weight)
        };
        let word_weight = ranking.hybrid_search.map(share);
        if word_weight.is_some_and(|share| !(0.0..=1.0).contains(&share)) {
            return Err(Error::invalid(
                "hybrid_search",
                "the weights in `hybrid_search` must not be negative, or both 0",
            ));
        }
        let stores = self
            .vector_store_ids
            .iter()
            .map(|id| objects::id(STORE, id));
        Ok(Retrieval {
            stores: stores.collect::<Result<_, _>>()?,
            limit,
            filter: self.filters.map(Into::into),
            threshold: within("score_threshold", ranking.score_threshold, 0.0..=1.0)?
                .unwrap_or(0.0),
            word_weight,
            reranker: ranking.reranker,
        })
    }
}

async fn search(handles: Arc<Handles>, taken: Taken) -> Answered {
    let Search {
        query,
        max_num_results,
        filters,
        ranking_options,
    } = body::parse(&taken.body)?;
    let query = query.ok_or_else(|| Error::required("query"))?;
    let queries = at_length(query.get().len(), || read_queries(query.get()))?;
    let wanted = FileSearch {
        vector_store_ids: vec![objects::segment(&taken, 1).to_owned()],
        max_num_results: max_num_results.or(Some(LISTED)),
        filters,
        ranking_options,
    };
    let found = knowledge::search(
        &handles.knowledge,
        &taken.caller,
        &taken.ctx,
        &wanted.read()?,
        &queries.join("\n"),
        &[],
        Reach::Site,
    )
    .await?;
    let result = |source: &Source| {
        let mut result = result(source);
        result["content"] = json!([{"type": "text", "text": text(source)}]);
        result
    };
    let data: Vec<Value> = found.iter().map(result).collect();
    answer(&json!({
        "object": "vector_store.search_results.page", "search_query": queries, "data": data,
        "has_more": false, "next_page": null,
    }))
}

fn read_queries(json: &str) -> Result<Vec<String>, Error> {
    let count = serde_json::from_str::<Vec<IgnoredAny>>(json).map(|list| list.len());
    let queries = match count {
        Ok(..=QUERIES) => serde_json::from_str(json),
        _ => serde_json::from_str(json).map(|one| vec![one]),
    };
    let message = || format!("`query` must be a text, or a list of at most {QUERIES} texts");
    queries.map_err(|_| Error::invalid("query", message()))
}

/// The passages that a model was given. It cites each by its `index`.
pub fn numbered(sources: &[Source]) -> Value {
    let one = |(index, source): (usize, &Source)| {
        let mut result = result(source);
        result["index"] = index.into();
        result["text"] = text(source).into();
        result
    };
    (1..).zip(sources).map(one).collect()
}

fn text(source: &Source) -> String {
    match source.is_titled {
        true => source.passage.titled(),
        false => source.passage.text.clone(),
    }
}

fn result(source: &Source) -> Value {
    let mut result = json!({
        "file_id": format!("{FILE}{}", source.file), "filename": source.filename, "score": source.score,
        "attributes": source.attributes, "heading": source.passage.heading, "page": source.passage.page,
        "created_at": source.document.0.ms() / 1000, "warnings": source.warnings,
    });
    if let Some(subject) = source
        .passage
        .subject
        .as_deref()
        .filter(|text| !text.is_empty())
    {
        result["subject"] = subject.into();
    }
    if let Some(reranked) = source.reranked {
        result["reranked"] = reranked.into();
    }
    if let Some(model) = &source.passage.read_by {
        result["read_by"] = model.as_str().into();
    }
    result
}

/// A `file_citation` for each mark such as `[1]` in an answer. An answer without marks cites all files
/// that the model was given, at its end.
pub fn annotations(text: &str, sources: &[Source]) -> Value {
    let mut cited = Vec::new();
    let (mut characters, mut counted) = (0, 0);
    for (at, _) in text.match_indices('[').filter(|_| !sources.is_empty()) {
        characters += text[std::mem::replace(&mut counted, at)..at]
            .chars()
            .count();
        let inside = text[at + 1..].split([']', '[']).next().unwrap_or_default();
        let numbers = inside
            .split(',')
            .filter_map(|number| number.trim().parse::<usize>().ok());
        cited.extend(
            numbers.filter_map(|number| Some((characters, sources.get(number.checked_sub(1)?)?))),
        );
    }
    if cited.is_empty() {
        for source in sources {
            if cited.iter().all(|(_, other)| other.file != source.file) {
                cited.push((text.chars().count(), source));
            }
        }
    }
    let one = |(index, source): (usize, &Source)| {
        let mut citation = json!({"type": "file_citation", "file_id": format!("{FILE}{}", source.file), "filename": source.filename, "index": index});
        if let Some(model) = &source.passage.read_by {
            citation["read_by"] = model.as_str().into();
            citation["page"] = source.passage.page.into();
        }
        citation
    };
    cited.into_iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use izar_common::id::{ItemId, TurnId};
    use izar_documents::passage::Passage;

    use super::*;

    #[test]
    fn marks_become_citations_at_their_characters() {
        let source = |number| Source {
            file: ItemId(TurnId(number)),
            document: ItemId(TurnId(number)),
            filename: number.to_string(),
            attributes: Default::default(),
            score: 1.0,
            is_titled: false,
            reranked: None,
            warnings: None,
            passage: Passage::default(),
        };
        let cited = |text| {
            let all = annotations(text, &[source(1), source(2), source(1)]);
            let one =
                |one: &Value| format!("{}@{}", one["filename"].as_str().unwrap(), one["index"]);
            all.as_array().unwrap().iter().map(one).collect::<Vec<_>>()
        };
        assert_eq!(cited("两次[2]。a[0] [9] [1, 2]"), ["2@2", "1@15", "2@15"]);
        assert_eq!(cited("Twice."), ["1@6", "2@6"]);
    }
}
