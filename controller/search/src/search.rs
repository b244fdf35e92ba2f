//! Searches all segments by vectors and by keywords, and mixes the two scores.

mod nearest;
mod scope;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::Range;

use crate::filter::Filter;
use crate::keywords::QueryTerms;
use crate::keywords::fold::fold;
use crate::params::IndexParams;
use crate::segment::SegmentWithDeletions;
use crate::vectors::{QuantizedQueryVector, VectorRecord};
use scope::{FilteredSegment, SegmentPassageId, TopKPassages};

/// How many passages each kind of search contributes, or more if more results are wanted.
const MIN_SEARCH_CANDIDATES: usize = 100;

/// What to search for.
#[derive(Clone, Copy)]
pub struct SearchQuery<'a> {
    pub text: &'a str,
    pub vector: &'a [f32],
    /// The weight of the keyword score. At 0, keywords are not searched; at 1, vectors are not.
    pub keyword_weight: f32,
    pub limit: usize,
    pub filter: Option<&'a Filter>,
}

/// The candidates of a search, which can be ranked with different weights.
pub struct UnrankedSearchCandidates {
    /// In the order of their documents, so that equal scores rank the same on every controller.
    candidates: Vec<SearchCandidate>,
    /// Whether the index has documents that are not verbatim.
    pub has_folded_documents: bool,
}

/// A passage that was found.
#[derive(Debug, Clone, PartialEq)]
pub struct SearchHit {
    pub document: u128,
    pub source: u128,
    pub span: Range<u32>,
    /// From 0 to 1. It mixes the cosine of the vectors with the keyword score.
    pub score: f32,
}

struct SearchCandidate {
    /// Its score is the cosine.
    hit: SearchHit,
    passage_id: SegmentPassageId,
    keyword_score: Option<f32>,
    /// Without a vector, the keyword score counts in full.
    has_vector: bool,
}

impl UnrankedSearchCandidates {
    /// The best passages, best first. `keyword_weight` is the share of the keyword score, from 0 to 1.
    pub fn top_hits(&self, keyword_weight: f32, limit: usize) -> Vec<SearchHit> {
        let mixed = |candidate: &SearchCandidate| {
            let weight = if candidate.has_vector {
                keyword_weight
            } else {
                1.0
            };
            SearchHit {
                score: candidate.hit.score
                    + weight * (candidate.keyword_score.unwrap_or(0.0) - candidate.hit.score),
                ..candidate.hit.clone()
            }
        };
        let is_ranked = |candidate: &&SearchCandidate| {
            keyword_weight < 1.0 || candidate.keyword_score.is_some()
        };
        let mut hits: Vec<_> = self
            .candidates
            .iter()
            .filter(is_ranked)
            .map(mixed)
            .collect();
        hits.sort_by(|a, b| b.score.total_cmp(&a.score));
        hits.truncate(limit);
        hits
    }
}

/// Runs a query. The candidates of `others`, which were found in the same segments, get a score too.
pub fn run(
    segments: &[SegmentWithDeletions],
    query: &SearchQuery<'_>,
    others: &[UnrankedSearchCandidates],
    params: &IndexParams,
) -> io::Result<UnrankedSearchCandidates> {
    let scopes = (0..)
        .zip(segments)
        .map(|(number, live)| FilteredSegment::new(number, live, query.filter));
    let scopes = scopes.collect::<io::Result<Vec<_>>>()?;
    let top_k = MIN_SEARCH_CANDIDATES.max(query.limit);
    let has_folded_documents = segments.iter().any(|live| live.segment.meta.has_folded);
    let has_verbatim = segments.iter().any(|live| live.segment.meta.has_verbatim);
    let query_vector = QuantizedQueryVector::new(query.vector);

    let cosine_and_span = |passage_id: SegmentPassageId| -> io::Result<_> {
        let bytes = scopes[passage_id.segment]
            .segment
            .read_row(passage_id.row)?;
        Ok((
            query_vector.cosine(VectorRecord(&bytes)),
            VectorRecord(&bytes).span(),
        ))
    };

    let mut candidates = BTreeMap::new();
    // The highest keyword score that any other passage can have.
    let mut keyword_score_bound = None;
    if query.keyword_weight < 1.0 {
        for passage in nearest::search(&scopes, query.vector, top_k, params)? {
            candidates.insert(passage.id, (passage.score, passage.value, None));
        }
    }
    if query.keyword_weight > 0.0 {
        // Search the text in each form in which documents are indexed. A word that is in both forms counts once.
        let text = match (has_verbatim, has_folded_documents) {
            (false, _) => fold(query.text).into_owned(),
            (true, false) => query.text.to_owned(),
            (true, true) => format!("{}\n{}", query.text, fold(query.text)),
        };
        let keyword_indexes = segments
            .iter()
            .map(|live| Ok((&live.segment.keyword_index, live.hidden_rows()?)));
        let terms = QueryTerms::new(&text, &keyword_indexes.collect::<io::Result<Vec<_>>>()?)?;
        let best = search_keywords(&scopes, &terms, top_k, params)?.finish();
        if best.len() >= top_k {
            let scores = best
                .iter()
                .map(|passage| terms.normalize_score(passage.score));
            keyword_score_bound = scores.reduce(f32::min);
        }
        for passage in best {
            let (cosine, span) = match candidates.remove(&passage.id) {
                Some((cosine, span, _)) => (cosine, span),
                None => cosine_and_span(passage.id)?,
            };
            let keyword_score = terms.normalize_score(passage.score);
            candidates.insert(passage.id, (cosine, span, Some(keyword_score)));
        }
    }
    for other in others.iter().flat_map(|results| &results.candidates) {
        if let Entry::Vacant(entry) = candidates.entry(other.passage_id) {
            let (cosine, span) = cosine_and_span(other.passage_id)?;
            entry.insert((cosine, span, keyword_score_bound));
        }
    }

    let candidates = candidates
        .into_iter()
        .map(|(passage_id, (cosine, span, keyword_score))| {
            let hit = SearchHit {
                document: passage_id.document,
                source: scopes[passage_id.segment]
                    .document_of_row(passage_id.row)
                    .source,
                span,
                score: cosine.clamp(0.0, 1.0),
            };
            SearchCandidate {
                hit,
                passage_id,
                keyword_score,
                has_vector: cosine != 0.0,
            }
        });
    Ok(UnrankedSearchCandidates {
        candidates: candidates.collect(),
        has_folded_documents,
    })
}

fn search_keywords(
    scopes: &[FilteredSegment<'_>],
    terms: &QueryTerms,
    top_k: usize,
    params: &IndexParams,
) -> io::Result<TopKPassages<()>> {
    // In a large index, visiting every tie would cost too much.
    let is_exact = scopes
        .iter()
        .map(|scope| scope.passage_count)
        .sum::<usize>()
        <= params.max_exact_passages;
    let threshold = |best: &TopKPassages<()>| {
        if is_exact {
            best.min_score.next_down()
        } else {
            best.min_score
        }
    };
    let mut best = TopKPassages::new(top_k);
    for scope in scopes.iter().filter(|scope| scope.passage_count > 0) {
        scope
            .segment
            .keyword_index
            .search(terms, threshold(&best), &mut |row, score| {
                if scope.allows(row) {
                    best.offer(score, scope, row, ());
                }
                threshold(&best)
            })?;
    }
    Ok(best)
}
