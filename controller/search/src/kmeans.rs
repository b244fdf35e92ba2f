//! Clusters the vectors of a segment into the inverted lists of an IVF index, by spherical k-means.
//!
//! A search reads a few whole lists. A graph over all vectors would cost a read and a decryption for each
//! vector that it visits, because a sealed file cannot be mapped into memory.

use std::io;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::index::sample;

use crate::centroids::CentroidGraph;
use crate::vectors::{VECTOR_RECORD_HEADER_BYTES, VectorRecord, VectorRecordSlice, quantize};

/// How often the centroids move before all vectors are assigned.
const KMEANS_ITERATIONS: usize = 5;

/// An iteration samples one in this many vectors. With all of them, each would stay with the centroid that it has
/// contributed to.
const KMEANS_SAMPLE_DIVISOR: usize = 3;

/// A list is cut at this many times the mean length. Many equal vectors would make one without a limit.
const MAX_IVF_LIST_LENGTH_FACTOR: usize = 8;

/// The rows of each list.
pub type IvfLists = Vec<Vec<u32>>;

/// Returns lists with `mean_length` rows on average. None is empty.
pub fn build_lists(rows: VectorRecordSlice<'_>, mean_length: usize) -> io::Result<IvfLists> {
    let count = rows.count();
    let mut rng = StdRng::seed_from_u64(count as u64);
    let mut sample_rows = |amount: usize| {
        let chosen = sample(&mut rng, count, amount);
        chosen.into_iter().map(|row| row as u32)
    };
    let mut lists: IvfLists = sample_rows(count.div_ceil(mean_length))
        .map(|row| vec![row])
        .collect();
    for _ in 0..KMEANS_ITERATIONS {
        lists = assign_to_centroids(
            rows,
            &lists,
            sample_rows(count.div_ceil(KMEANS_SAMPLE_DIVISOR)),
        )?;
    }
    let lists = assign_to_centroids(rows, &lists, 0..count as u32)?;
    let cut = lists
        .iter()
        .flat_map(|list| list.chunks(MAX_IVF_LIST_LENGTH_FACTOR * mean_length));
    Ok(cut.map(<[u32]>::to_vec).collect())
}

/// The mean direction of each list.
pub fn compute_centroids(
    rows: VectorRecordSlice<'_>,
    lists: &[Vec<u32>],
) -> io::Result<CentroidGraph> {
    let mut records = Vec::with_capacity(lists.len() * rows.record_bytes);
    let mut span = 0..0;
    for (number, list) in (0..).zip(lists) {
        let mut sums = vec![0.0; rows.record_bytes - VECTOR_RECORD_HEADER_BYTES];
        for record in list.iter().map(|row| rows.get(*row)) {
            let scale = record.scale();
            for (sum, x) in sums.iter_mut().zip(record.vector()) {
                *sum += f32::from(*x) * scale;
            }
        }
        span = span.end..span.end + list.len() as u32;
        VectorRecord::write(number, &span, &quantize(&sums), &mut records);
    }
    CentroidGraph::build(records, rows.record_bytes)
}

/// Groups some rows by the nearest centroid of the `previous` lists.
fn assign_to_centroids(
    rows: VectorRecordSlice<'_>,
    previous: &[Vec<u32>],
    selected_rows: impl Iterator<Item = u32>,
) -> io::Result<IvfLists> {
    let centroids = compute_centroids(rows, previous)?;
    let mut lists = vec![Vec::new(); previous.len()];
    for row in selected_rows {
        let nearest = centroids.nearest(rows.get(row), 1)?[0];
        lists[nearest.number as usize].push(row);
    }
    lists.retain(|list| !list.is_empty());
    Ok(lists)
}
