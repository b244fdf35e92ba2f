//! Finds the best passages of some knowledge bases.

use std::collections::HashSet;
use std::sync::Arc;

use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::gate::{Purpose, Reach};
use izar_inference::input::Retrieval;
use izar_inference::output::Source;
use izar_inference::request_context::RequestContext;
use izar_state::access::policy::Operation;
use izar_state::items::Kind;

use super::lookup::{Findings, Lookup};
use super::{Base, Knowledge, filter, follow_up, ranking};

/// The longest query, in bytes. An embedding model reads less.
const QUERY_BYTES: usize = 8 << 10;

/// Returns the best passages, best first. `earlier` has the questions before the query, newest first. `reach` is
/// that of the model that will read the passages.
pub async fn search(
    knowledge: &Knowledge,
    caller: &Caller,
    ctx: &RequestContext,
    wanted: &Retrieval,
    query: &str,
    earlier: &[String],
    reach: Reach,
) -> Result<Vec<Source>, Error> {
    caller.check_in(Operation::Search, ctx)?;
    let (mut query, mut earlier) = (query.trim().to_owned(), earlier.to_vec());
    let gate = knowledge
        .inference
        .gate(caller, ctx.turn, None, Purpose::Search(reach))
        .await?;
    let asked = earlier.iter_mut().rev().chain([&mut query]).collect();
    gate.texts("query", asked).await?;
    // Only now, because the word list would not know half of a number.
    let query = query[..query.floor_char_boundary(QUERY_BYTES)].trim();
    let texts = follow_up::texts(query, &earlier);
    let Some(name) = &wanted.reranker else {
        return Ok(retrieve(knowledge, caller, ctx, wanted, &texts)
            .await?
            .sources);
    };
    let model = ranking::reranker(knowledge, caller, name)?;
    let candidates = Retrieval {
        limit: wanted.limit.max(ranking::RERANKED),
        threshold: 0.0,
        ..wanted.clone()
    };
    let Findings { sources, text } = retrieve(knowledge, caller, ctx, &candidates, &texts).await?;
    let reranked = ranking::rerank(knowledge, caller, ctx, model, &texts[text], sources);
    let mut found = Box::pin(reranked).await?;
    found.retain(|source| source.score >= wanted.threshold);
    found.truncate(wanted.limit);
    Ok(found)
}

/// Searches by words and by meaning.
async fn retrieve(
    knowledge: &Knowledge,
    caller: &Caller,
    ctx: &RequestContext,
    wanted: &Retrieval,
    texts: &[String],
) -> Result<Findings, Error> {
    let mut memory = knowledge.budget.open(&caller.tenant, &caller.key.id);
    let read = |json| filter::read(json, &mut memory).map(Arc::new);
    let conditions = wanted
        .filter
        .as_deref()
        .filter(|json| !filter::is_empty(json));
    let filter = conditions.map(read).transpose()?;
    if texts[0].is_empty() {
        return Err(Error::invalid("query", "there is no text to search for"));
    }
    // A document that another controller has just removed must not be found.
    if let Err(unavailable) = knowledge.raft.read_index().await
        && !caller.project.available
    {
        return Err(unavailable.into());
    }
    knowledge
        .keys
        .recheck(caller)?
        .check_in(Operation::Search, ctx)?;

    let mut all = Findings::default();
    for id in &wanted.stores {
        let item = knowledge
            .items
            .find(&caller.project.id, *id, |kind| *kind == Kind::Store)?;
        let base = Base::load(knowledge, item).await?;
        let model = Box::pin(base.embedder_for_queries(knowledge, caller, ctx)).await?;
        let prefix = &base.label.query_prefix;
        let prefixed = texts.iter().map(|text| format!("{prefix}{text}")).collect();
        let name = base.label.model.as_str();
        let vectors = knowledge.inference.embed(caller, ctx, name, prefixed);
        let lookup = Lookup {
            knowledge,
            key: &caller.key.id,
            base: &base,
            model,
            wanted,
            queries: texts.iter().cloned().zip(vectors.await?).collect(),
            filter: filter.clone(),
        };
        all.merge(Box::pin(lookup.run()).await?);
    }
    let found = &mut all.sources;
    found.retain(|source| source.score >= wanted.threshold);
    // A file can be in several stores.
    let mut seen = HashSet::new();
    found.retain(|source| seen.insert((source.file, source.passage.page, source.passage.titled())));
    found.truncate(wanted.limit);
    Ok(all)
}
