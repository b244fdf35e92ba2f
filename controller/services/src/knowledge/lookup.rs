//! Searches the index of one knowledge base, and reads the passages of the hits.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use izar_common::id::{ApiKeyId, ItemId, TurnId};
use izar_documents::embedded_passages::{self, MAX_NEIGHBOUR_PASSAGE_BYTES};
use izar_documents::passage::{Passage, with_keywords};
use izar_inference::error::Error;
use izar_inference::input::RetrievalOptions;
use izar_inference::models::ResolvedModel;
use izar_inference::output::PassageSearchHit;
use izar_search::{Filter, SearchHit, SearchIndex, SearchQuery, UnrankedSearchCandidates};
use izar_state::ReplicatedState;
use izar_state::items::{MAX_ITEM_PART_BYTES, ProjectItem};

use super::indexes::{OrphanedIndexHits, index_unavailable};
use super::{
    DocumentMetadata, IngestedPassagesMetadata, KnowledgeBase, KnowledgeService, file_of,
    follow_up, internal_error, ranking, reindex, warnings,
};

/// How often a search is tried while it meets damage, or documents that were just removed.
const MAX_SEARCH_ATTEMPTS: usize = 4;

/// A search in one knowledge base.
pub struct KnowledgeBaseSearch<'a> {
    pub knowledge_service: &'a KnowledgeService,
    pub key: &'a ApiKeyId,
    pub base: &'a KnowledgeBase,
    pub model: ResolvedModel,
    pub retrieval: &'a RetrievalOptions,
    /// The `follow_up::query_texts`, with their vectors.
    pub queries: Arc<[EmbeddedQuery]>,
    pub filter: Option<Arc<Filter>>,
}

/// A query text and its vector.
pub struct EmbeddedQuery {
    pub text: String,
    pub vector: Vec<f32>,
}

/// The best passages, best first.
#[derive(Default)]
pub struct RankedPassages {
    pub sources: Vec<PassageSearchHit>,
    /// The index of the query text that matches the first passage best.
    pub best_query: usize,
}

/// The part of stored passages that was read last.
struct CachedItemPart {
    item: ItemId,
    index: usize,
    bytes: Vec<u8>,
}

impl RankedPassages {
    pub fn merge(&mut self, other: Self) {
        let best = |ranked: &Self| ranked.sources.first().map(|source| source.score);
        if best(&other) > best(self) {
            self.best_query = other.best_query;
        }
        self.sources.extend(other.sources);
        self.sources.sort_by(|a, b| b.score.total_cmp(&a.score));
    }
}

impl KnowledgeBaseSearch<'_> {
    pub async fn run(&self) -> Result<RankedPassages, Error> {
        let mut stale = OrphanedIndexHits::default();
        let mut result = Ok(RankedPassages::default());
        for _ in 0..MAX_SEARCH_ATTEMPTS {
            let index = self
                .knowledge_service
                .synced_index(&self.base.item, std::mem::take(&mut stale))
                .await?;
            result = match self.search_index(index).await? {
                Ok((own_results, joint)) => Ok(self.rank(own_results, joint, &mut stale).await?),
                Err(error) => Err(index_unavailable(error)),
            };
            if result.is_ok() && stale.documents.is_empty() {
                break;
            }
        }
        result
    }

    /// The inner error is that of the index, which another attempt may repair.
    async fn search_index(
        &self,
        index: Arc<SearchIndex>,
    ) -> Result<io::Result<(UnrankedSearchCandidates, Vec<UnrankedSearchCandidates>)>, Error> {
        let queries = self.queries.clone();
        let filter = self.filter.clone();
        let keyword_weight = self
            .retrieval
            .keyword_weight
            .unwrap_or(ranking::DEFAULT_KEYWORD_WEIGHT);
        let limit = self.retrieval.max_passages;
        let space = self.base.embedding_space.map(|id| id.0.0);
        self.offload(move || {
            let texts = Vec::from_iter(queries.iter().map(|query| with_keywords(&query.text)));
            let pairs = texts.iter().zip(queries.iter());
            let queries = Vec::from_iter(pairs.map(|(text, query)| SearchQuery {
                text,
                vector: &query.vector,
                keyword_weight,
                limit,
                filter: filter.as_deref(),
            }));
            let results = index.search_with_others(&queries[0], &queries[1..])?;
            if index.embedding_space() == space {
                Ok(results)
            } else {
                Err(io::Error::other("its model has just changed"))
            }
        })
        .await
    }

    async fn rank(
        &self,
        own_results: UnrankedSearchCandidates,
        joint: Vec<UnrankedSearchCandidates>,
        stale: &mut OrphanedIndexHits,
    ) -> Result<RankedPassages, Error> {
        let weight = self.keyword_weight(&own_results, stale).await?;
        let all_hits = |results: &UnrankedSearchCandidates| results.top_hits(weight, usize::MAX);
        let (mut hits, best_query) = follow_up::rank(
            all_hits(&own_results),
            &Vec::from_iter(joint.iter().map(all_hits)),
        );
        hits.truncate(self.retrieval.max_passages);
        let sources = self.load_sources(hits, stale).await?;
        Ok(RankedPassages {
            sources,
            best_query,
        })
    }

    async fn keyword_weight(
        &self,
        results: &UnrankedSearchCandidates,
        stale: &mut OrphanedIndexHits,
    ) -> Result<f32, Error> {
        if self.retrieval.keyword_weight.is_none() && results.has_folded_documents {
            let samples = self
                .load_sources(
                    results.top_hits(1.0, ranking::LANGUAGE_SUPPORT_SAMPLE_PASSAGES),
                    stale,
                )
                .await?;
            let model = self.model.clone();
            let text = self.queries[0].text.clone();
            if !self
                .offload(move || ranking::can_read_script(&model, &text, &samples))
                .await?
            {
                return Ok(ranking::UNSUPPORTED_LANGUAGE_KEYWORD_WEIGHT);
            }
        }
        Ok(self
            .retrieval
            .keyword_weight
            .unwrap_or(ranking::DEFAULT_KEYWORD_WEIGHT))
    }

    async fn load_sources(
        &self,
        mut hits: Vec<SearchHit>,
        stale: &mut OrphanedIndexHits,
    ) -> Result<Vec<PassageSearchHit>, Error> {
        // In this order, each part is decrypted once. It is also the order of equal scores.
        hits.sort_by_key(|hit| (hit.document, hit.span.start));
        let mut last_part = None;
        let mut sources = Vec::new();
        for hit in hits {
            match self.load_source(&hit, &mut last_part).await {
                Ok(source) => sources.push(source),
                Err(Error::UnknownItem { .. }) => {
                    stale.documents.insert(hit.document);
                    stale.needs_reconcile |= self.find_item(hit.document).is_ok();
                }
                Err(error) => return Err(error),
            }
        }
        sources.sort_by(|a, b| b.score.total_cmp(&a.score));
        Ok(sources)
    }

    async fn load_source(
        &self,
        hit: &SearchHit,
        last_part: &mut Option<CachedItemPart>,
    ) -> Result<PassageSearchHit, Error> {
        let ids = [hit.document, hit.source].map(|id| ItemId(TurnId(id)));
        let find = |state: &ReplicatedState| state.find_searchable(&self.base.item.project, ids);
        let file = self.knowledge_service.raft.state().read(find);
        let file = file.ok_or_else(|| Error::UnknownItem {
            id: ids[0].to_string(),
        })?;
        let span = hit.span.start as usize..hit.span.end as usize;
        let (metadata, outcome, passage) = tokio::try_join!(
            DocumentMetadata::load(
                self.knowledge_service,
                &file.document,
                file.attributes.as_ref()
            ),
            IngestedPassagesMetadata::load(self.knowledge_service, &file.passages),
            self.read_passage(&file.passages, span, last_part)
        )?;
        Ok(PassageSearchHit {
            file: file_of(&file.document),
            document: reindex::original_of(&file.document),
            filename: metadata.filename,
            attributes: metadata.attributes,
            score: hit.score,
            warnings: Some(warnings::for_page(outcome.warnings, passage.page)),
            passage,
            is_titled: metadata.edition.is_some(),
            reranked: None,
        })
    }

    /// Reads a passage, and repairs its cuts if the project has a word list.
    async fn read_passage(
        &self,
        item: &ProjectItem,
        span: Range<usize>,
        last_part: &mut Option<CachedItemPart>,
    ) -> Result<Passage, Error> {
        let Some(list) = self
            .knowledge_service
            .inference
            .word_list(&item.project)
            .await?
        else {
            return embedded_passages::parse_passage(
                &self.read_range(item, span, last_part).await?,
            )
            .map_err(internal_error);
        };
        let start = span.start.saturating_sub(MAX_NEIGHBOUR_PASSAGE_BYTES);
        let end = (item.bytes as usize).clamp(span.end, span.end + MAX_NEIGHBOUR_PASSAGE_BYTES);
        let bytes = self.read_range(item, start..end, last_part).await?;
        let passage_range = span.start - start..span.end - start;
        let mut passage = embedded_passages::parse_passage(&bytes[passage_range.clone()])
            .map_err(internal_error)?;
        let opening = match passage.subject.as_deref() {
            None | Some("") => Vec::new(),
            Some(_) => {
                self.read_range(item, 0..end.min(MAX_NEIGHBOUR_PASSAGE_BYTES), last_part)
                    .await?
            }
        };
        self.offload(move || {
            let previous = embedded_passages::previous_passage(&bytes[..passage_range.start]);
            let next = embedded_passages::next_passage(&bytes[passage_range.end..]);
            passage.repair_cuts(
                &list,
                [previous, next],
                &embedded_passages::opening_text(&opening),
            );
            passage
        })
        .await
    }

    /// Reads a range of an item's content, which may lie in several parts.
    async fn read_range(
        &self,
        item: &ProjectItem,
        span: Range<usize>,
        last_part: &mut Option<CachedItemPart>,
    ) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        for index in span.start / MAX_ITEM_PART_BYTES..span.end.div_ceil(MAX_ITEM_PART_BYTES) {
            let part = match last_part.take() {
                Some(cached) if cached.item == item.id && cached.index == index => cached.bytes,
                _ => {
                    self.knowledge_service
                        .items
                        .read_part(item, 1 + index as u16)
                        .await?
                }
            };
            let part_start = index * MAX_ITEM_PART_BYTES;
            let within = span.start.saturating_sub(part_start)
                ..MAX_ITEM_PART_BYTES.min(span.end - part_start);
            bytes.extend_from_slice(
                part.get(within)
                    .ok_or_else(|| internal_error(embedded_passages::DamagedPassagesError))?,
            );
            *last_part = Some(CachedItemPart {
                item: item.id,
                index,
                bytes: part,
            });
        }
        Ok(bytes)
    }

    fn find_item(&self, id: u128) -> Result<ProjectItem, Error> {
        self.knowledge_service
            .items
            .find(&self.base.item.project, ItemId(TurnId(id)), |_| true)
    }

    async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let done = self
            .knowledge_service
            .budget
            .run_blocking(self.key, None, work)
            .await?;
        done.ok_or_else(|| internal_error("the search failed"))
    }
}
