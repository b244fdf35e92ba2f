//! Measures the search in 100,000 passages, and compares its results with those of an exact search in f32.
//!
//!     cargo run --release -p izar-documents --example search
//!
//! Words follow Zipf's law. Vectors have 384 numbers and lie in 1,000 clusters, like those of related texts.

use std::time::Instant;

use izar_documents::index::{Embedded, Index, Query};
use izar_documents::passage::Passage;
use rand::prelude::*;

const DOCUMENTS: usize = 1000;
const PASSAGES: usize = 100;
const DIMENSIONS: usize = 384;
const QUERIES: usize = 300;
const RESULTS: usize = 10;

fn main() {
    let random = &mut StdRng::seed_from_u64(1);
    let centres: Vec<_> = (0..DOCUMENTS)
        .map(|_| near(&[0.0; DIMENSIONS], random))
        .collect();
    let (mut documents, mut vectors) = (Vec::new(), Vec::new());
    for id in 0..DOCUMENTS {
        let mut embedded = Embedded::default();
        for _ in 0..PASSAGES {
            let (heading, page) = (String::new(), Some(vectors.len() as u32));
            let vector = near(centres.choose(random).expect("there are some"), random);
            embedded.push(
                Passage {
                    heading,
                    page,
                    text: words(120, random),
                    read_by: None,
                },
                &vector,
            );
            vectors.push(vector);
        }
        documents.push((id as u128, embedded));
    }
    let (began, mut index) = (Instant::now(), Index::new().expect("an index"));
    index.update(&[], documents).expect("an update");
    println!(
        "indexed {} passages in {:.1?}",
        vectors.len(),
        began.elapsed()
    );

    let queries: Vec<_> = (0..QUERIES)
        .map(|at| (words(10, random), near(&centres[at], random)))
        .collect();
    let search = |(text, vector): &(String, Vec<f32>), word_weight| {
        let query = Query {
            text,
            vector,
            word_weight,
            limit: RESULTS,
            only: None,
        };
        index.search(&query).expect("a search")
    };
    for (kind, word_weight) in [("vectors", 0.0), ("words", 1.0), ("both", 0.4)] {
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
    for query in &queries {
        let mut exact: Vec<_> = vectors
            .iter()
            .map(|vector| dot(vector, &query.1))
            .zip(0..)
            .collect();
        exact.select_nth_unstable_by(RESULTS, |a, b| b.0.total_cmp(&a.0));
        let is_best = |page| exact[..RESULTS].iter().any(|(_, best)| Some(*best) == page);
        found += search(query, 0.0)
            .iter()
            .filter(|hit| is_best(hit.passage.page))
            .count();
    }
    println!(
        "found {:.1} % of the exact results",
        100.0 * found as f64 / (QUERIES * RESULTS) as f64
    );
}

/// A unit vector. It is half `centre` and half noise.
fn near(centre: &[f32], random: &mut StdRng) -> Vec<f32> {
    let mut normal = || {
        (0..4)
            .map(|_| random.random_range(-0.866..0.866))
            .sum::<f32>()
    };
    let vector: Vec<f32> = centre
        .iter()
        .map(|x| x + normal() / (DIMENSIONS as f32).sqrt())
        .collect();
    let length = dot(&vector, &vector).sqrt();
    vector.iter().map(|x| x / length).collect()
}

fn words(count: usize, random: &mut StdRng) -> String {
    (0..count)
        .map(|_| format!("w{} ", 50_000_f64.powf(random.random()) as u32))
        .collect()
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}
