//! `izar knowledge search` and `izar knowledge ask`: finds passages, and has a model answer from them.

use anyhow::ensure;
use serde_json::{Value, json};

use super::pairs::AttributeFilterArgs;
use super::{find_store_id, sources};
use crate::api::{InferenceApiClient, json_text};
use crate::show;

/// Which documents are searched, and how the passages are sorted.
pub struct KnowledgeSearchOptions {
    pub reranker: Option<String>,
    pub attribute_filter: AttributeFilterArgs,
}

/// Prints the passages of the knowledge base `name` that fit `query` best.
pub async fn run(
    api: &InferenceApiClient,
    name: &str,
    query: &str,
    limit: u32,
    options: &KnowledgeSearchOptions,
    as_json: bool,
) -> anyhow::Result<()> {
    let store = find_store_id(api, name).await?;
    let filters = options.attribute_filter.search_filter(api, &store).await?;
    let body = json!({
        "query": query, "max_num_results": limit, "filters": filters,
        "ranking_options": {"reranker": options.reranker},
    });
    let found = api
        .post(&format!("/v1/vector_stores/{store}/search"), &body)
        .await?;
    show::print(as_json, &found["data"], |found| {
        let format_hit = |hit: &Value| {
            format!(
                "{:.2}  {}\n{}\n\n",
                hit["score"].as_f64().unwrap_or(0.0),
                sources::describe_source(hit),
                sources::passage_text(hit)
            )
        };
        found
            .as_array()
            .into_iter()
            .flatten()
            .map(format_hit)
            .collect()
    })?;
    require_reranked(&found["data"])
}

/// Prints a model's answer from the knowledge base `name`, and its sources.
pub async fn ask(
    api: &InferenceApiClient,
    name: &str,
    question: &str,
    model: Option<String>,
    options: &KnowledgeSearchOptions,
    as_json: bool,
) -> anyhow::Result<()> {
    let model = match model {
        Some(model) => model,
        None => crate::chat::default_model(&api.get("/v1/models").await?)?,
    };
    let store = find_store_id(api, name).await?;
    let filters = options.attribute_filter.search_filter(api, &store).await?;
    let search = json!({
        "vector_store_ids": [store], "filters": filters,
        "ranking_options": {"reranker": options.reranker},
    });
    let messages = json!([{"role": "user", "content": question}]);
    let body =
        json!({"model": model, "messages": messages, "temperature": 0, "file_search": search});
    let answer = api.post("/v1/chat/completions", &body).await?;
    show::print(as_json, &answer, |answer| {
        let sources = answer["sources"].as_array().into_iter().flatten();
        let sources: String = sources
            .map(|source| {
                format!(
                    "[{}] {}\n",
                    source["index"],
                    sources::describe_source(source)
                )
            })
            .collect();
        format!(
            "{}\n\n{sources}",
            json_text(&answer["choices"][0]["message"]["content"])
        )
    })?;
    let finish_reason = json_text(&answer["choices"][0]["finish_reason"]);
    ensure!(
        finish_reason == "stop",
        "the answer is incomplete: it ended with `{finish_reason}`"
    );
    require_reranked(&answer["sources"])
}

fn require_reranked(hits: &Value) -> anyhow::Result<()> {
    ensure!(
        hits[0]["reranked"] != false,
        "the reranker was skipped, because it cannot read this script; deploy one that knows the language"
    );
    Ok(())
}
