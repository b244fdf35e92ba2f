//! Searches the index of one store, and reads the passages that it names.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use izar_common::id::{ItemId, KeyId, TurnId};
use izar_documents::embedded::{self, NEIGHBOUR_BYTES};
use izar_documents::passage::{Passage, with_keywords};
use izar_inference::error::Error;
use izar_inference::input::Retrieval;
use izar_inference::models::Served;
use izar_inference::output::Source;
use izar_search::{Filter, Found, Hit, Index, Query};
use izar_state::State;
use izar_state::items::{Item, PART_BYTES};

use super::indexes::{Stale, unavailable};
use super::{
    Base, Document, Knowledge, Outcome, failed, file_of, follow_up, ranking, readings, warnings,
};

/// How often a search is tried while it meets damage, or documents that were just removed.
const ATTEMPTS: usize = 4;

/// A search in one store.
pub struct Lookup<'a> {
    pub knowledge: &'a Knowledge,
    pub key: &'a KeyId,
    pub base: &'a Base,
    pub model: Served,
    pub wanted: &'a Retrieval,
    /// The `follow_up::texts`, with their vectors.
    pub queries: Arc<[(String, Vec<f32>)]>,
    pub filter: Option<Arc<Filter>>,
}

/// The best passages, best first.
#[derive(Default)]
pub struct Findings {
    pub sources: Vec<Source>,
    /// Which of the queries fits the first one best.
    pub text: usize,
}

/// The part of stored passages that was read last, with its item and its index.
type LastPart = Option<((ItemId, usize), Vec<u8>)>;

impl Findings {
    pub fn merge(&mut self, other: Self) {
        let best = |findings: &Self| findings.sources.first().map(|source| source.score);
        if best(&other) > best(self) {
            self.text = other.text;
        }
        self.sources.extend(other.sources);
        self.sources.sort_by(|a, b| b.score.total_cmp(&a.score));
    }
}

impl Lookup<'_> {
    pub async fn run(&self) -> Result<Findings, Error> {
        let mut stale = Stale::default();
        let mut result = Ok(Findings::default());
        for _ in 0..ATTEMPTS {
            let index = self
                .knowledge
                .current(&self.base.item, std::mem::take(&mut stale))
                .await?;
            result = match self.search(index).await? {
                Ok((own, joint)) => Ok(self.rank(own, joint, &mut stale).await?),
                Err(error) => Err(unavailable(error)),
            };
            if result.is_ok() && stale.readings.is_empty() {
                break;
            }
        }
        result
    }

    /// The inner error is that of the index, which another attempt may mend.
    async fn search(&self, index: Arc<Index>) -> Result<io::Result<(Found, Vec<Found>)>, Error> {
        let (queries, filter) = (self.queries.clone(), self.filter.clone());
        let word_weight = self.wanted.word_weight.unwrap_or(ranking::WORD_WEIGHT);
        let (limit, space) = (self.wanted.limit, self.base.space.map(|id| id.0.0));
        self.compute(move || {
            let texts = Vec::from_iter(queries.iter().map(|(text, _)| with_keywords(text)));
            let pairs = texts.iter().zip(queries.iter());
            let queries = Vec::from_iter(pairs.map(|(text, (_, vector))| Query {
                text,
                vector,
                word_weight,
                limit,
                filter: filter.as_deref(),
            }));
            let found = index.search_beside(&queries[0], &queries[1..])?;
            match index.space() == space {
                true => Ok(found),
                false => Err(io::Error::other("its model has just changed")),
            }
        })
        .await
    }

    async fn rank(
        &self,
        own: Found,
        joint: Vec<Found>,
        stale: &mut Stale,
    ) -> Result<Findings, Error> {
        let weight = self.word_weight(&own, stale).await?;
        let all = |found: &Found| found.best(weight, usize::MAX);
        let (mut hits, text) = follow_up::rank(all(&own), &Vec::from_iter(joint.iter().map(all)));
        hits.truncate(self.wanted.limit);
        let sources = self.sources(hits, stale).await?;
        Ok(Findings { sources, text })
    }

    async fn word_weight(&self, found: &Found, stale: &mut Stale) -> Result<f32, Error> {
        if self.wanted.word_weight.is_none() && found.has_folded {
            let samples = self
                .sources(found.best(1.0, ranking::SAMPLES), stale)
                .await?;
            let model = self.model.clone();
            let text = self.queries[0].0.clone();
            if !self
                .compute(move || ranking::can_read(&model, &text, &samples))
                .await?
            {
                return Ok(ranking::WORDS_FIRST);
            }
        }
        Ok(self.wanted.word_weight.unwrap_or(ranking::WORD_WEIGHT))
    }

    async fn sources(&self, mut hits: Vec<Hit>, stale: &mut Stale) -> Result<Vec<Source>, Error> {
        // In this order, each part is decrypted once. It is also the order of equal scores.
        hits.sort_by_key(|hit| (hit.document, hit.span.start));
        let mut last_part = None;
        let mut sources = Vec::new();
        for hit in hits {
            match self.source(&hit, &mut last_part).await {
                Ok(source) => sources.push(source),
                Err(Error::UnknownItem { .. }) => {
                    stale.readings.insert(hit.document);
                    stale.needs_comparing |= self.item(hit.document).is_ok();
                }
                Err(error) => return Err(error),
            }
        }
        sources.sort_by(|a, b| b.score.total_cmp(&a.score));
        Ok(sources)
    }

    async fn source(&self, hit: &Hit, last_part: &mut LastPart) -> Result<Source, Error> {
        let ids = [hit.document, hit.source].map(|id| ItemId(TurnId(id)));
        let find = |state: &State| state.find_searchable(&self.base.item.project, ids);
        let found = self.knowledge.raft.state().read(find);
        let found = found.ok_or_else(|| Error::UnknownItem {
            id: ids[0].to_string(),
        })?;
        let span = hit.span.start as usize..hit.span.end as usize;
        let (label, outcome, passage) = tokio::try_join!(
            Document::of(self.knowledge, &found.reading, found.attributes.as_ref()),
            Outcome::of(self.knowledge, &found.passages),
            self.passage(&found.passages, span, last_part)
        )?;
        Ok(Source {
            file: file_of(&found.reading),
            document: readings::original_of(&found.reading),
            filename: label.filename,
            attributes: label.attributes,
            score: hit.score,
            warnings: Some(warnings::of_page(outcome.warnings, passage.page)),
            passage,
            is_titled: label.edition.is_some(),
            reranked: None,
        })
    }

    /// Reads a passage, and mends its cuts if the project has a word list.
    async fn passage(
        &self,
        item: &Item,
        span: Range<usize>,
        last_part: &mut LastPart,
    ) -> Result<Passage, Error> {
        let Some(list) = self.knowledge.inference.word_list(&item.project).await? else {
            return embedded::passage(&self.read(item, span, last_part).await?).map_err(failed);
        };
        let start = span.start.saturating_sub(NEIGHBOUR_BYTES);
        let end = (item.bytes as usize).clamp(span.end, span.end + NEIGHBOUR_BYTES);
        let bytes = self.read(item, start..end, last_part).await?;
        let own = span.start - start..span.end - start;
        let mut passage = embedded::passage(&bytes[own.clone()]).map_err(failed)?;
        let opening = match passage.subject.as_deref() {
            None | Some("") => Vec::new(),
            Some(_) => {
                self.read(item, 0..end.min(NEIGHBOUR_BYTES), last_part)
                    .await?
            }
        };
        self.compute(move || {
            let previous = embedded::previous(&bytes[..own.start]);
            let next = embedded::next(&bytes[own.end..]);
            passage.mend_cuts(&list, [previous, next], &embedded::opening(&opening));
            passage
        })
        .await
    }

    /// Reads a range of an item's content, which may lie in several parts.
    async fn read(
        &self,
        item: &Item,
        span: Range<usize>,
        last_part: &mut LastPart,
    ) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        for index in span.start / PART_BYTES..span.end.div_ceil(PART_BYTES) {
            let part = match last_part.take() {
                Some((name, part)) if name == (item.id, index) => part,
                _ => self.knowledge.items.part(item, 1 + index as u16).await?,
            };
            let first = index * PART_BYTES;
            let within = span.start.saturating_sub(first)..PART_BYTES.min(span.end - first);
            bytes.extend_from_slice(part.get(within).ok_or_else(|| failed(embedded::Damaged))?);
            *last_part = Some(((item.id, index), part));
        }
        Ok(bytes)
    }

    fn item(&self, id: u128) -> Result<Item, Error> {
        self.knowledge
            .items
            .find(&self.base.item.project, ItemId(TurnId(id)), |_| true)
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let done = self.knowledge.budget.compute(self.key, None, work).await?;
        done.ok_or_else(|| failed("the search failed"))
    }
}
