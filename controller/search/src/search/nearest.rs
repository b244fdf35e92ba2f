//! The vector search. It compares all allowed vectors if they are few, and otherwise probes the IVF lists with the
//! nearest centroids.

use std::io;
use std::ops::Range;

use super::scope::{FilteredSegment, ScoredPassage, TopKPassages};
use crate::centroids::ScoredCentroid;
use crate::params::IndexParams;
use crate::vectors::{QuantizedQueryVector, VECTOR_RECORD_HEADER_BYTES, VectorRecord, quantize};

/// A segment proposes this many times its share of the lists, because a topic may be in few segments.
const IVF_LIST_OVERSAMPLING_FACTOR: f64 = 4.0;

/// How many times more lists a search reads if its filter excludes most of the nearest ones.
const PROBE_BUDGET_GROWTH_FACTOR: usize = 4;

/// A list that a search may read.
struct CandidateIvfList<'a> {
    scope: &'a FilteredSegment<'a>,
    span: Range<u32>,
    cosine: f32,
    /// The list is read whatever other segments propose. Small segments have coarser lists with lower cosines.
    is_reserved: bool,
}

/// Returns the nearest passages. The score of each is its cosine, and the value is its span.
pub fn search(
    scopes: &[FilteredSegment<'_>],
    vector: &[f32],
    top_k: usize,
    params: &IndexParams,
) -> io::Result<Vec<ScoredPassage<Range<u32>>>> {
    if scopes
        .iter()
        .any(|scope| scope.segment.meta.record_bytes != VECTOR_RECORD_HEADER_BYTES + vector.len())
    {
        return Err(io::Error::other(
            "the query's vector and the stored ones differ in length",
        ));
    }
    let query_vector = QuantizedQueryVector::new(vector);
    let (clustered, mut scanned): (Vec<_>, Vec<_>) = scopes
        .iter()
        .filter(|scope| scope.passage_count > 0)
        .partition(|scope| scope.segment.has_lists());
    let mut best = search_lists(&clustered, vector, top_k, params)?.unwrap_or_else(|| {
        scanned.extend(clustered);
        TopKPassages::new(top_k)
    });
    for scope in scanned {
        for run in &scope.row_ranges {
            scope.segment.visit_rows(run.clone(), |record| {
                best.offer(
                    query_vector.cosine(record),
                    scope,
                    record.number(),
                    record.span(),
                );
            })?;
        }
    }
    Ok(best.finish())
}

/// Returns `None` if it is cheaper to compare all allowed vectors.
fn search_lists(
    scopes: &[&FilteredSegment<'_>],
    vector: &[f32],
    top_k: usize,
    params: &IndexParams,
) -> io::Result<Option<TopKPassages<Range<u32>>>> {
    let query_vector = QuantizedQueryVector::new(vector);
    let allowed: usize = scopes.iter().map(|scope| scope.passage_count).sum();
    let stored: usize = scopes
        .iter()
        .map(|scope| scope.segment.passage_count())
        .sum();
    let usual_budget = params.comparison_budget(allowed);

    // Lists also have the vectors that a filter excludes, so they cost `budget * stored / allowed`.
    let mut budget = usual_budget;
    while budget * stored < allowed * allowed {
        let mut best = TopKPassages::new(top_k);
        let mut compared = 0;
        for list in candidate_lists(scopes, vector, budget)? {
            if compared >= budget && !list.is_reserved {
                break;
            }
            let scope = list.scope;
            let bytes = scope.segment.read_list(list.span)?;
            let records = scope.segment.records(&bytes).iter();
            for record in records.filter(|record| scope.allows(record.number())) {
                best.offer(
                    query_vector.cosine(record),
                    scope,
                    record.number(),
                    record.span(),
                );
                compared += 1;
            }
        }
        if compared > usual_budget / 2 {
            return Ok(Some(best));
        }
        budget *= PROBE_BUDGET_GROWTH_FACTOR;
    }
    Ok(None)
}

/// The nearest lists of all segments, in the order in which to read them.
fn candidate_lists<'a>(
    scopes: &[&'a FilteredSegment<'a>],
    vector: &[f32],
    budget: usize,
) -> io::Result<Vec<CandidateIvfList<'a>>> {
    let mut query = Vec::new();
    VectorRecord::write(0, &(0..0), &quantize(vector), &mut query);
    let weight = |scope: &&FilteredSegment<'_>| (scope.passage_count as f64).sqrt();
    let total: f64 = scopes.iter().map(weight).sum();

    let mut lists = Vec::new();
    for scope in scopes {
        let centroids = scope.segment.centroids()?;
        let fraction = budget as f64 * weight(scope) / total / scope.passage_count as f64;
        let share = fraction * centroids.records().count() as f64;
        let nearest = centroids.nearest(
            VectorRecord(&query),
            (IVF_LIST_OVERSAMPLING_FACTOR * share).ceil() as usize,
        )?;
        lists.extend(nearest.into_iter().enumerate().map(
            |(rank, ScoredCentroid { cosine, number })| CandidateIvfList {
                scope,
                span: centroids.records().get(number).span(),
                cosine,
                is_reserved: (rank as f64) < share / 2.0,
            },
        ));
    }
    lists.sort_by(|a, b| {
        b.is_reserved
            .cmp(&a.is_reserved)
            .then(b.cosine.total_cmp(&a.cosine))
    });
    Ok(lists)
}
