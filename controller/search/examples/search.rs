//! Measures the index alone, and compares its results with those of an exact search in f32.
//!
//!     cargo run --release -p izar-search --example search [PASSAGES [CLUSTERS]]
//!
//! Words follow Zipf's law. Vectors have 384 numbers and lie in clusters, like those of related texts. By
//! default, there are 100,000 passages and 1,000 clusters.

use std::io;
use std::time::{Duration, Instant};

use izar_search::{Cache, Document, Index, Passage, Query, Sizes};
use rand::prelude::*;

const DOCUMENT_PASSAGES: usize = 20;
const BATCH_DOCUMENTS: usize = 250;
const DIMENSIONS: usize = 384;
const QUERIES: usize = 300;
/// How many of the queries are also searched exactly.
const CHECKED: usize = 50;
const RESULTS: usize = 10;

fn main() -> io::Result<()> {
    let mut arguments = std::env::args()
        .skip(1)
        .map(|word| word.parse().expect("a number"));
    let passages: usize = arguments.next().unwrap_or(100_000);
    let clusters = arguments.next().unwrap_or(1000);
    let random = &mut SmallRng::seed_from_u64(1);
    let centres: Vec<_> = (0..clusters)
        .map(|_| near(&[0.0; DIMENSIONS], random))
        .collect();
    let vector = |random: &mut SmallRng| near(&centres[random.random_range(0..clusters)], random);
    let vectors: Vec<_> = (0..passages).map(|_| vector(random)).collect();
    let queries: Vec<_> = (0..QUERIES)
        .map(|_| (words(10, random), vector(random)))
        .collect();

    let dir = tempfile::tempdir()?;
    let open = |manifest: &[u8], cache| {
        Index::open(dir.path().into(), None, manifest, cache, Sizes::default())
    };
    let manifest = fill(&open(&[], Cache::new(1 << 30))?, &vectors, random)?;

    let began = Instant::now();
    let cache = Cache::new(2 << 30);
    let index = open(&manifest, cache.clone())?;
    let search = |(text, vector): &(String, Vec<f32>), word_weight| {
        let query = Query {
            text,
            vector,
            word_weight,
            limit: RESULTS,
            filter: None,
        };
        index
            .search(&query)
            .expect("a search")
            .best(word_weight, RESULTS)
    };
    search(&queries[0], 0.4);
    println!(
        "opening and the first search: {:.1?}, {} MiB",
        began.elapsed(),
        cache.trim() >> 20
    );
    for (kind, word_weight) in [
        ("both, cold", 0.4),
        ("both", 0.4),
        ("vectors", 0.0),
        ("words", 1.0),
    ] {
        let time = |query| {
            let began = Instant::now();
            search(query, word_weight);
            began.elapsed()
        };
        let mut times: Vec<_> = queries.iter().map(time).collect();
        times.sort();
        println!(
            "{kind}: p50 {:.1?}, p99 {:.1?}",
            times[QUERIES / 2],
            times[QUERIES * 99 / 100]
        );
    }

    let mut found = 0;
    for query in &queries[..CHECKED] {
        let mut exact: Vec<_> = vectors
            .iter()
            .map(|vector| dot(vector, &query.1))
            .zip(0..)
            .collect();
        exact.select_nth_unstable_by(RESULTS, |a, b| b.0.total_cmp(&a.0));
        let is_best = |number: u32| exact[..RESULTS].iter().any(|(_, best)| *best == number);
        found += search(query, 0.0)
            .iter()
            .filter(|hit| is_best(hit.span.start))
            .count();
    }
    println!(
        "found {:.1} % of the exact results",
        100.0 * found as f64 / (CHECKED * RESULTS) as f64
    );
    Ok(())
}

/// Returns the manifest.
fn fill(index: &Index, vectors: &[Vec<f32>], random: &mut SmallRng) -> io::Result<Vec<u8>> {
    let mut documents = (0..)
        .step_by(DOCUMENT_PASSAGES)
        .zip(vectors.chunks(DOCUMENT_PASSAGES));
    let mut adding = Duration::ZERO;
    let mut merging = Duration::ZERO;
    let mut saved = Vec::new();
    index.set_position(Some([0, 0]));
    while let Some(manifest) = index.unsaved() {
        index.mark_saved(&manifest);
        index.delete_unused()?;
        saved = manifest.bytes;

        let batch = documents.by_ref().take(BATCH_DOCUMENTS);
        let batch = batch
            .map(|(first, vectors)| document(first, vectors, random))
            .collect();
        let began = Instant::now();
        index.add(batch, None)?;
        adding += began.elapsed();
        let began = Instant::now();
        index.rewrite(None)?;
        merging += began.elapsed();
    }
    println!(
        "added {} passages in {adding:.1?}, merged them in {merging:.1?}",
        vectors.len()
    );
    Ok(saved)
}

fn document(first: u32, vectors: &[Vec<f32>], random: &mut SmallRng) -> Document {
    let passage = |number| Passage {
        text: words(120, random),
        span: number..number + 1,
    };
    let rounded = vectors.iter().flat_map(|vector| {
        let largest = vector.iter().fold(0.0_f32, |most, x| most.max(x.abs()));
        vector
            .iter()
            .map(move |x| (x / largest * 127.0).round() as i8)
    });
    Document {
        id: first.into(),
        source: 0,
        attributes: Default::default(),
        is_verbatim: false,
        passages: (first..).take(vectors.len()).map(passage).collect(),
        vectors: rounded.collect(),
    }
}

/// A unit vector. It is half `centre` and half noise.
fn near(centre: &[f32], random: &mut SmallRng) -> Vec<f32> {
    let reach = (3.0 / DIMENSIONS as f32).sqrt();
    let vector: Vec<f32> = centre
        .iter()
        .map(|x| x + random.random_range(-reach..reach))
        .collect();
    let length = dot(&vector, &vector).sqrt();
    vector.iter().map(|x| x / length).collect()
}

fn words(count: usize, random: &mut SmallRng) -> String {
    (0..count)
        .map(|_| format!("w{} ", 50_000_f64.powf(random.random()) as u32))
        .collect()
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}
