//! The search by meaning. It compares all allowed vectors if they are few, and otherwise those in the
//! lists with the nearest centroids.

use std::io;
use std::ops::Range;

use super::scope::{Best, Place, Scope};
use crate::sizes::Sizes;
use crate::vectors::{HEADER_BYTES, Probe, Record, quantized};

/// A segment offers this many times its share of the lists, because a topic may be in few segments.
const OFFERED_FACTOR: f64 = 4.0;

/// How many times more lists a search reads if its filter excludes most of the nearest ones.
const WIDENING: usize = 4;

/// A list that a search may read.
struct Offer<'a> {
    scope: &'a Scope<'a>,
    span: Range<u32>,
    cosine: f32,
    /// It is read whatever other segments offer. Small segments have coarser lists with lower cosines.
    is_reserved: bool,
}

/// Returns the cosines, places and spans of the nearest passages.
pub fn search(
    scopes: &[Scope<'_>],
    vector: &[f32],
    wanted: usize,
    sizes: &Sizes,
) -> io::Result<Vec<(f32, Place, Range<u32>)>> {
    if scopes
        .iter()
        .any(|scope| scope.segment.meta.record_bytes != HEADER_BYTES + vector.len())
    {
        return Err(io::Error::other(
            "the query's vector and the stored ones differ in length",
        ));
    }
    let probe = Probe::new(vector);
    let (clustered, mut scanned): (Vec<_>, Vec<_>) = scopes
        .iter()
        .filter(|scope| scope.passages > 0)
        .partition(|scope| scope.segment.has_lists());
    let mut best = search_lists(&clustered, vector, wanted, sizes)?.unwrap_or_else(|| {
        scanned.extend(clustered);
        Best::new(wanted)
    });
    for scope in scanned {
        for run in &scope.runs {
            scope.segment.visit_rows(run.clone(), |record| {
                best.offer(probe.cosine(record), scope, record.number(), record.span());
            })?;
        }
    }
    Ok(best.finish())
}

/// Returns `None` if it is cheaper to compare all allowed vectors.
fn search_lists(
    scopes: &[&Scope<'_>],
    vector: &[f32],
    wanted: usize,
    sizes: &Sizes,
) -> io::Result<Option<Best<Range<u32>>>> {
    let probe = Probe::new(vector);
    let allowed: usize = scopes.iter().map(|scope| scope.passages).sum();
    let stored: usize = scopes.iter().map(|scope| scope.segment.passages()).sum();
    let usual_budget = sizes.compared(allowed);

    // Lists also have the vectors that a filter excludes, so they cost `budget * stored / allowed`.
    let mut budget = usual_budget;
    while budget * stored < allowed * allowed {
        let mut best = Best::new(wanted);
        let mut compared = 0;
        for offer in offers(scopes, vector, budget)? {
            if compared >= budget && !offer.is_reserved {
                break;
            }
            let scope = offer.scope;
            let bytes = scope.segment.list(offer.span)?;
            let records = scope.segment.records(&bytes).iter();
            for record in records.filter(|record| scope.allows(record.number())) {
                best.offer(probe.cosine(record), scope, record.number(), record.span());
                compared += 1;
            }
        }
        if compared > usual_budget / 2 {
            return Ok(Some(best));
        }
        budget *= WIDENING;
    }
    Ok(None)
}

/// The nearest lists of all segments, in the order in which to read them.
fn offers<'a>(
    scopes: &[&'a Scope<'a>],
    vector: &[f32],
    budget: usize,
) -> io::Result<Vec<Offer<'a>>> {
    let mut query = Vec::new();
    Record::write(0, &(0..0), &quantized(vector), &mut query);
    let weight = |scope: &&Scope<'_>| (scope.passages as f64).sqrt();
    let total: f64 = scopes.iter().map(weight).sum();

    let mut offers = Vec::new();
    for scope in scopes {
        let centroids = scope.segment.centroids()?;
        let fraction = budget as f64 * weight(scope) / total / scope.passages as f64;
        let share = fraction * centroids.records().count() as f64;
        let nearest =
            centroids.nearest(Record(&query), (OFFERED_FACTOR * share).ceil() as usize)?;
        offers.extend(
            nearest
                .into_iter()
                .enumerate()
                .map(|(rank, (cosine, number))| Offer {
                    scope,
                    span: centroids.records().get(number).span(),
                    cosine,
                    is_reserved: (rank as f64) < share / 2.0,
                }),
        );
    }
    offers.sort_by(|a, b| {
        b.is_reserved
            .cmp(&a.is_reserved)
            .then(b.cosine.total_cmp(&a.cosine))
    });
    Ok(offers)
}
