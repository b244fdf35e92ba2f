//! Retrieval from knowledge bases: how a search, a chat or a response asks for passages, and how the passages and their
//! citations are returned.

use std::sync::Arc;

use axum::Router;
use axum::routing::post;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler};
use izar_gateway::{Gateway, body};
use izar_inference::error::Error;
use izar_inference::input::{RetrievalOptions, check_range};
use izar_inference::offload::offload_if_large;
use izar_inference::output::PassageSearchHit;
use izar_services::knowledge;
use izar_state::access::policy::ApiOperationScope;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::VectorStoreRouteDeps;
use crate::openai::OpenAiChatDialect;
use crate::openai::objects::{
    self, FILE_ID_PREFIX, HandlerResult, VECTOR_STORE_ID_PREFIX, json_response,
};

/// The most knowledge bases that a request searches, and the most results.
const MAX_SEARCHED_VECTOR_STORES: usize = 8;
const MAX_SEARCH_RESULTS: usize = 50;

/// The longest query of a direct search. A chat's question may be longer.
const MAX_SEARCH_QUERY_BYTES: usize = 8 << 10;

/// The most texts in a query. They are joined.
const MAX_TEXTS_PER_SEARCH_QUERY: usize = 1024;

/// The default number of results that a search returns, and of passages that a model gets in its prompt.
const DEFAULT_SEARCH_RESULTS: usize = 10;
const DEFAULT_PROMPT_PASSAGES: usize = 5;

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
#[serde(deny_unknown_fields)]
pub struct Ranking {
    #[serde(skip_serializing_if = "Option::is_none")]
    score_threshold: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hybrid_search: Option<Weights>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reranker: Option<String>,
    /// OpenAI's `ranker` names its own models, and is ignored.
    #[serde(rename = "ranker", skip_serializing)]
    #[schemars(skip)]
    _ranker: Option<IgnoredAny>,
}

#[derive(Debug, Clone, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Weights {
    embedding_weight: f32,
    text_weight: f32,
}

/// Unknown fields are refused, because a misspelt filter would widen the search.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Search {
    query: Option<Box<RawValue>>,
    max_num_results: Option<usize>,
    filters: Option<Box<RawValue>>,
    ranking_options: Option<Ranking>,
    /// OpenAI's permission to rewrite the query. Izar never does, as `search_query` in the response shows.
    #[serde(rename = "rewrite_query")]
    _rewrite_query: Option<bool>,
}

pub fn routes(router: Router<Gateway>, deps: Arc<VectorStoreRouteDeps>) -> Router<Gateway> {
    let endpoint =
        AuthorizingRouteHandler::new(&OpenAiChatDialect, ApiOperationScope::Search, &deps, search)
            .available_without_quorum();
    router.route("/v1/vector_stores/{id}/search", post(endpoint))
}

impl FileSearch {
    pub fn into_retrieval(self) -> Result<RetrievalOptions, Error> {
        if !(1..=MAX_SEARCHED_VECTOR_STORES).contains(&self.vector_store_ids.len()) {
            return Err(Error::invalid(
                "vector_store_ids",
                format!("`vector_store_ids` must have 1 to {MAX_SEARCHED_VECTOR_STORES} ids"),
            ));
        }
        let max_passages = self.max_num_results.unwrap_or(DEFAULT_PROMPT_PASSAGES);
        if !(1..=MAX_SEARCH_RESULTS).contains(&max_passages) {
            return Err(Error::invalid(
                "max_num_results",
                format!("`max_num_results` must be from 1 to {MAX_SEARCH_RESULTS}"),
            ));
        }
        let ranking = self.ranking_options.unwrap_or_default();
        let text_share = |weights: Weights| {
            weights.text_weight / (weights.text_weight + weights.embedding_weight)
        };
        let keyword_weight = ranking.hybrid_search.map(text_share);
        if keyword_weight.is_some_and(|text_share| !(0.0..=1.0).contains(&text_share)) {
            return Err(Error::invalid(
                "hybrid_search",
                "the weights in `hybrid_search` must not be negative, or both 0",
            ));
        }
        let stores = self
            .vector_store_ids
            .iter()
            .map(|id| objects::parse_id(VECTOR_STORE_ID_PREFIX, id));
        Ok(RetrievalOptions {
            knowledge_bases: stores.collect::<Result<_, _>>()?,
            max_passages,
            filter: self.filters.map(Into::into),
            min_score: check_range("score_threshold", ranking.score_threshold, 0.0..=1.0)?
                .unwrap_or(0.0),
            keyword_weight,
            reranker: ranking.reranker,
        })
    }
}

async fn search(deps: Arc<VectorStoreRouteDeps>, request: AuthorizedRequest) -> HandlerResult {
    let Search {
        query,
        max_num_results,
        filters,
        ranking_options,
        ..
    } = body::parse_json(&request.body)?;
    let query = query.ok_or_else(|| Error::required("query"))?;
    let queries = offload_if_large(query.get().len(), || parse_queries(query.get()))?;
    let query = queries.join("\n");
    if query.trim().len() > MAX_SEARCH_QUERY_BYTES {
        let message = format!("`query` is longer than {MAX_SEARCH_QUERY_BYTES} bytes; shorten it");
        return Err(Error::invalid("query", message));
    }
    let file_search = FileSearch {
        vector_store_ids: vec![objects::path_segment(&request, 1).to_owned()],
        max_num_results: max_num_results.or(Some(DEFAULT_SEARCH_RESULTS)),
        filters,
        ranking_options,
    };
    let sources = knowledge::search_for_client(
        &deps.knowledge_service,
        &request.caller,
        &request.ctx,
        &file_search.into_retrieval()?,
        &query,
    )
    .await?;
    let result = |source: &PassageSearchHit| {
        let mut result = result_json(source);
        result["content"] = json!([{"type": "text", "text": passage_text(source)}]);
        result
    };
    let data: Vec<Value> = sources.iter().map(result).collect();
    json_response(&json!({
        "object": "vector_store.search_results.page", "search_query": queries, "data": data,
        "has_more": false, "next_page": null,
    }))
}

fn parse_queries(json: &str) -> Result<Vec<String>, Error> {
    let count = serde_json::from_str::<Vec<IgnoredAny>>(json).map(|list| list.len());
    let queries = match count {
        Ok(..=MAX_TEXTS_PER_SEARCH_QUERY) => serde_json::from_str(json),
        _ => serde_json::from_str(json).map(|query| vec![query]),
    };
    let message = || {
        format!("`query` must be a text, or a list of at most {MAX_TEXTS_PER_SEARCH_QUERY} texts")
    };
    queries.map_err(|_| Error::invalid("query", message()))
}

/// The passages that a model was given. It cites each by its `index`.
pub fn numbered_sources(sources: &[PassageSearchHit]) -> Value {
    let to_json = |(index, source): (usize, &PassageSearchHit)| {
        let mut result = result_json(source);
        result["index"] = index.into();
        result["text"] = passage_text(source).into();
        result
    };
    (1..).zip(sources).map(to_json).collect()
}

fn passage_text(source: &PassageSearchHit) -> String {
    if source.is_titled {
        source.passage.text_with_heading()
    } else {
        source.passage.text.clone()
    }
}

fn result_json(source: &PassageSearchHit) -> Value {
    let mut result = json!({
        "file_id": format!("{FILE_ID_PREFIX}{}", source.file), "filename": source.filename, "score": source.score,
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
pub fn citations(text: &str, sources: &[PassageSearchHit]) -> Value {
    let mut cited = Vec::new();
    let mut char_offset = 0;
    let mut counted_bytes = 0;
    for (at, _) in text.match_indices('[').filter(|_| !sources.is_empty()) {
        char_offset += text[std::mem::replace(&mut counted_bytes, at)..at]
            .chars()
            .count();
        let inside = text[at + 1..].split([']', '[']).next().unwrap_or_default();
        let numbers = inside
            .split(',')
            .filter_map(|number| number.trim().parse::<usize>().ok());
        cited.extend(
            numbers.filter_map(|number| Some((char_offset, sources.get(number.checked_sub(1)?)?))),
        );
    }
    if cited.is_empty() {
        for source in sources {
            if cited.iter().all(|(_, other)| other.file != source.file) {
                cited.push((text.chars().count(), source));
            }
        }
    }
    let to_citation = |(index, source): (usize, &PassageSearchHit)| {
        let mut citation = json!({"type": "file_citation", "file_id": format!("{FILE_ID_PREFIX}{}", source.file), "filename": source.filename, "index": index});
        if let Some(model) = &source.passage.read_by {
            citation["read_by"] = model.as_str().into();
            citation["page"] = source.passage.page.into();
        }
        citation
    };
    cited.into_iter().map(to_citation).collect()
}

#[cfg(test)]
mod tests {
    use izar_common::id::{ItemId, TurnId};
    use izar_documents::passage::Passage;

    use super::*;

    #[test]
    fn marks_become_citations_at_their_characters() {
        let source = |number| PassageSearchHit {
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
            let all = citations(text, &[source(1), source(2), source(1)]);
            let one =
                |one: &Value| format!("{}@{}", one["filename"].as_str().unwrap(), one["index"]);
            all.as_array().unwrap().iter().map(one).collect::<Vec<_>>()
        };
        assert_eq!(cited("两次[2]。a[0] [9] [1, 2]"), ["2@2", "1@15", "2@15"]);
        assert_eq!(cited("Twice."), ["1@6", "2@6"]);
    }
}
