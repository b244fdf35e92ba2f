//! Finds the best passages of some knowledge bases.

use std::collections::HashSet;
use std::sync::Arc;

use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::gate::{GatedTextPurpose, ModelLocation};
use izar_inference::input::RetrievalOptions;
use izar_inference::output::PassageSearchHit;
use izar_inference::request_context::RequestContext;
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::ItemKind;

use super::lookup::{EmbeddedQuery, KnowledgeBaseSearch, RankedPassages};
use super::{KnowledgeBase, KnowledgeService, filter, follow_up, ranking};

/// Returns the best passages as a client may read them. Only one that may open the originals gets them unmasked.
pub async fn search_for_client(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    ctx: &RequestContext,
    retrieval: &RetrievalOptions,
    query: &str,
) -> Result<Vec<PassageSearchHit>, Error> {
    let mut sources = search(
        knowledge_service,
        caller,
        ctx,
        retrieval,
        query,
        &[],
        ModelLocation::Local,
    )
    .await?;
    if !sources.is_empty() && !caller.is_allowed(ApiOperationScope::Documents) {
        let gate = knowledge_service
            .inference
            .content_gate(caller, ctx.turn_id, None, GatedTextPurpose::SearchResults)
            .await?;
        gate.check_sources(&mut sources, None).await?;
    }
    Ok(sources)
}

/// Returns the best passages, best first. `earlier` has the questions before the query, newest first. `location` is
/// that of the model that will read the passages.
pub(super) async fn search(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    ctx: &RequestContext,
    retrieval: &RetrievalOptions,
    query: &str,
    earlier: &[String],
    location: ModelLocation,
) -> Result<Vec<PassageSearchHit>, Error> {
    caller.check_request_scopes(ApiOperationScope::Search, ctx)?;
    let mut query = query.trim().to_owned();
    let mut earlier = earlier.to_vec();
    let gate = knowledge_service
        .inference
        .content_gate(
            caller,
            ctx.turn_id,
            None,
            GatedTextPurpose::Search(location),
        )
        .await?;
    let questions = earlier.iter_mut().rev().chain([&mut query]).collect();
    gate.check_texts("query", questions).await?;
    let texts = follow_up::query_texts(query.trim(), &earlier);
    let Some(name) = &retrieval.reranker else {
        return Ok(retrieve(knowledge_service, caller, ctx, retrieval, &texts)
            .await?
            .sources);
    };
    let model = ranking::find_reranker(knowledge_service, caller, name)?;
    let candidates = RetrievalOptions {
        max_passages: retrieval.max_passages.max(ranking::MIN_RERANK_CANDIDATES),
        min_score: 0.0,
        ..retrieval.clone()
    };
    let RankedPassages {
        sources,
        best_query,
    } = retrieve(knowledge_service, caller, ctx, &candidates, &texts).await?;
    let reranked = ranking::rerank(
        knowledge_service,
        caller,
        ctx,
        model,
        &texts[best_query],
        sources,
    );
    let mut results = Box::pin(reranked).await?;
    results.retain(|source| source.score >= retrieval.min_score);
    results.truncate(retrieval.max_passages);
    Ok(results)
}

/// Runs a hybrid search, by keywords and by vectors, in each knowledge base.
async fn retrieve(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    ctx: &RequestContext,
    retrieval: &RetrievalOptions,
    texts: &[String],
) -> Result<RankedPassages, Error> {
    let mut memory = knowledge_service
        .budget
        .new_reservation(&caller.tenant, &caller.key.id);
    let parse_filter = |json| filter::parse(json, &mut memory).map(Arc::new);
    let conditions = retrieval
        .filter
        .as_deref()
        .filter(|json| !filter::is_empty(json));
    let filter = conditions.map(parse_filter).transpose()?;
    if texts[0].is_empty() {
        return Err(Error::invalid("query", "there is no text to search for"));
    }
    // A document that another controller has just removed must not be found.
    if let Err(unavailable) = knowledge_service.raft.read_index().await
        && !caller.project.available
    {
        return Err(unavailable.into());
    }
    knowledge_service
        .keys
        .recheck_caller(caller)?
        .check_request_scopes(ApiOperationScope::Search, ctx)?;

    let mut ranked = RankedPassages::default();
    for id in &retrieval.knowledge_bases {
        let item = knowledge_service
            .items
            .find(&caller.project.id, *id, |kind| *kind == ItemKind::Store)?;
        let base = KnowledgeBase::load(knowledge_service, item).await?;
        let model = Box::pin(base.embedder_for_queries(knowledge_service, caller, ctx)).await?;
        let prefix = &base.settings.query_prefix;
        let prefixed = texts.iter().map(|text| format!("{prefix}{text}")).collect();
        let name = base.settings.model.as_str();
        let vectors = knowledge_service
            .inference
            .embed(caller, ctx, name, prefixed);
        let base_search = KnowledgeBaseSearch {
            knowledge_service,
            key: &caller.key.id,
            base: &base,
            model,
            retrieval,
            queries: texts
                .iter()
                .cloned()
                .zip(vectors.await?)
                .map(|(text, vector)| EmbeddedQuery { text, vector })
                .collect(),
            filter: filter.clone(),
        };
        ranked.merge(Box::pin(base_search.run()).await?);
    }
    let found = &mut ranked.sources;
    found.retain(|source| source.score >= retrieval.min_score);
    // A file can be in several knowledge bases.
    let mut seen = HashSet::new();
    found.retain(|source| {
        seen.insert((
            source.file,
            source.passage.page,
            source.passage.text_with_heading(),
        ))
    });
    found.truncate(retrieval.max_passages);
    Ok(ranked)
}
