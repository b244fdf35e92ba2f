//! Measures the index alone, and compares its results with those of an exact search in f32.
//!
//!     cargo run --release -p izar-search --example search [PASSAGES [CLUSTERS]]
//!
//! Words follow Zipf's law. Vectors have 384 numbers and lie in clusters, like those of related texts. By
//! default, there are 100,000 passages and 1,000 clusters.

use std::io;
use std::time::{Duration, Instant};

use izar_search::{
    IndexDocument, IndexParams, IndexPassage, SearchIndex, SearchQuery, SegmentCache,
};
use rand::prelude::*;

const PASSAGES_PER_DOCUMENT: usize = 20;
const DOCUMENTS_PER_BATCH: usize = 250;
const VECTOR_DIMENSIONS: usize = 384;
const QUERY_COUNT: usize = 300;
/// How many of the queries are also searched exactly.
const RECALL_QUERY_COUNT: usize = 50;
const RESULTS_PER_QUERY: usize = 10;

fn main() -> io::Result<()> {
    let mut arguments = std::env::args()
        .skip(1)
        .map(|word| word.parse().expect("a number"));
    let passages: usize = arguments.next().unwrap_or(100_000);
    let clusters = arguments.next().unwrap_or(1000);
    let rng = &mut SmallRng::seed_from_u64(1);
    let centres: Vec<_> = (0..clusters)
        .map(|_| random_vector_near(&[0.0; VECTOR_DIMENSIONS], rng))
        .collect();
    let vector =
        |rng: &mut SmallRng| random_vector_near(&centres[rng.random_range(0..clusters)], rng);
    let vectors: Vec<_> = (0..passages).map(|_| vector(rng)).collect();
    let queries: Vec<_> = (0..QUERY_COUNT)
        .map(|_| (random_words(10, rng), vector(rng)))
        .collect();

    let dir = tempfile::tempdir()?;
    let open = |manifest: &[u8], cache| {
        SearchIndex::open(
            dir.path().into(),
            None,
            manifest,
            cache,
            IndexParams::default(),
        )
    };
    let manifest = build_index(&open(&[], SegmentCache::new(1 << 30))?, &vectors, rng)?;

    let began = Instant::now();
    let cache = SegmentCache::new(2 << 30);
    let index = open(&manifest, cache.clone())?;
    let search = |(text, vector): &(String, Vec<f32>), keyword_weight| {
        let query = SearchQuery {
            text,
            vector,
            keyword_weight,
            limit: RESULTS_PER_QUERY,
            filter: None,
        };
        index
            .search(&query)
            .expect("a search")
            .top_hits(keyword_weight, RESULTS_PER_QUERY)
    };
    search(&queries[0], 0.4);
    println!(
        "opening and the first search: {:.1?}, {} MiB",
        began.elapsed(),
        cache.trim() >> 20
    );
    for (kind, keyword_weight) in [
        ("both, cold", 0.4),
        ("both", 0.4),
        ("vectors", 0.0),
        ("words", 1.0),
    ] {
        let time = |query| {
            let began = Instant::now();
            search(query, keyword_weight);
            began.elapsed()
        };
        let mut times: Vec<_> = queries.iter().map(time).collect();
        times.sort();
        println!(
            "{kind}: p50 {:.1?}, p99 {:.1?}",
            times[QUERY_COUNT / 2],
            times[QUERY_COUNT * 99 / 100]
        );
    }

    let mut true_hits = 0;
    for query in &queries[..RECALL_QUERY_COUNT] {
        let mut exact: Vec<_> = vectors
            .iter()
            .map(|vector| dot(vector, &query.1))
            .zip(0..)
            .collect();
        exact.select_nth_unstable_by(RESULTS_PER_QUERY, |a, b| b.0.total_cmp(&a.0));
        let is_best = |number: u32| {
            exact[..RESULTS_PER_QUERY]
                .iter()
                .any(|(_, best)| *best == number)
        };
        true_hits += search(query, 0.0)
            .iter()
            .filter(|hit| is_best(hit.span.start))
            .count();
    }
    println!(
        "found {:.1} % of the exact results",
        100.0 * true_hits as f64 / (RECALL_QUERY_COUNT * RESULTS_PER_QUERY) as f64
    );
    Ok(())
}

/// Adds documents with these vectors to the index, and returns the manifest.
fn build_index(
    index: &SearchIndex,
    vectors: &[Vec<f32>],
    rng: &mut SmallRng,
) -> io::Result<Vec<u8>> {
    let mut documents = (0..)
        .step_by(PASSAGES_PER_DOCUMENT)
        .zip(vectors.chunks(PASSAGES_PER_DOCUMENT));
    let mut adding = Duration::ZERO;
    let mut merging = Duration::ZERO;
    let mut saved = Vec::new();
    index.set_position(Some([0, 0]));
    while let Some(manifest) = index.unsaved_manifest() {
        index.mark_saved(&manifest);
        index.delete_unused()?;
        saved = manifest.bytes;

        let batch = documents.by_ref().take(DOCUMENTS_PER_BATCH);
        let batch = batch
            .map(|(first, vectors)| random_document(first, vectors, rng))
            .collect();
        let began = Instant::now();
        index.add(batch, None)?;
        adding += began.elapsed();
        let began = Instant::now();
        index.compact(None)?;
        merging += began.elapsed();
    }
    println!(
        "added {} passages in {adding:.1?}, merged them in {merging:.1?}",
        vectors.len()
    );
    Ok(saved)
}

fn random_document(first: u32, vectors: &[Vec<f32>], rng: &mut SmallRng) -> IndexDocument {
    let passage = |number| IndexPassage {
        text: random_words(120, rng),
        span: number..number + 1,
    };
    let quantized = vectors.iter().flat_map(|vector| {
        let largest = vector.iter().fold(0.0_f32, |most, x| most.max(x.abs()));
        vector
            .iter()
            .map(move |x| (x / largest * 127.0).round() as i8)
    });
    IndexDocument {
        id: first.into(),
        source: 0,
        attributes: Default::default(),
        is_verbatim: false,
        passages: (first..).take(vectors.len()).map(passage).collect(),
        vectors: quantized.collect(),
    }
}

/// A unit vector. It is half `centre` and half noise.
fn random_vector_near(centre: &[f32], rng: &mut SmallRng) -> Vec<f32> {
    let noise_bound = (3.0 / VECTOR_DIMENSIONS as f32).sqrt();
    let vector: Vec<f32> = centre
        .iter()
        .map(|x| x + rng.random_range(-noise_bound..noise_bound))
        .collect();
    let length = dot(&vector, &vector).sqrt();
    vector.iter().map(|x| x / length).collect()
}

fn random_words(count: usize, rng: &mut SmallRng) -> String {
    (0..count)
        .map(|_| format!("w{} ", 50_000_f64.powf(rng.random()) as u32))
        .collect()
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}
