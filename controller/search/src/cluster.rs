//! Sorts the vectors of a segment into lists of similar ones, by spherical k-means.
//!
//! A search reads a few whole lists. A graph over all vectors would cost a read and a decryption for each
//! vector that it visits, because a sealed file cannot be mapped into memory.

use std::io;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::index::sample;

use crate::centroids::Centroids;
use crate::vectors::{HEADER_BYTES, Record, Records, quantized};

/// How often the centroids move before all vectors are assigned.
const ROUNDS: usize = 5;

/// A round looks at this part of the vectors. With all of them, each would cling to the centroid that it
/// has a share in.
const SAMPLED_PART: usize = 3;

/// A list is cut at this many times the mean length. Many equal vectors would make one without a limit.
const LONGEST_FACTOR: usize = 8;

/// The rows of each list.
pub type Lists = Vec<Vec<u32>>;

/// Returns lists with `length` rows on average. None is empty.
pub fn lists(rows: Records<'_>, length: usize) -> io::Result<Lists> {
    let count = rows.count();
    let mut random = StdRng::seed_from_u64(count as u64);
    let mut some = |amount: usize| {
        let chosen = sample(&mut random, count, amount);
        chosen.into_iter().map(|row| row as u32)
    };
    let mut lists: Lists = some(count.div_ceil(length)).map(|row| vec![row]).collect();
    for _ in 0..ROUNDS {
        lists = assign(rows, &lists, some(count.div_ceil(SAMPLED_PART)))?;
    }
    let lists = assign(rows, &lists, 0..count as u32)?;
    let cut = lists
        .iter()
        .flat_map(|list| list.chunks(LONGEST_FACTOR * length));
    Ok(cut.map(<[u32]>::to_vec).collect())
}

/// The mean direction of each list.
pub fn centroids(rows: Records<'_>, lists: &[Vec<u32>]) -> io::Result<Centroids> {
    let mut records = Vec::with_capacity(lists.len() * rows.size);
    let mut span = 0..0;
    for (number, list) in (0..).zip(lists) {
        let mut sums = vec![0.0; rows.size - HEADER_BYTES];
        for record in list.iter().map(|row| rows.get(*row)) {
            let scale = record.scale();
            for (sum, x) in sums.iter_mut().zip(record.vector()) {
                *sum += f32::from(*x) * scale;
            }
        }
        span = span.end..span.end + list.len() as u32;
        Record::write(number, &span, &quantized(&sums), &mut records);
    }
    Centroids::build(records, rows.size)
}

/// Groups some rows by the nearest centroid of the `previous` lists.
fn assign(
    rows: Records<'_>,
    previous: &[Vec<u32>],
    some: impl Iterator<Item = u32>,
) -> io::Result<Lists> {
    let centroids = centroids(rows, previous)?;
    let mut lists = vec![Vec::new(); previous.len()];
    for row in some {
        let (_, nearest) = centroids.nearest(rows.get(row), 1)?[0];
        lists[nearest as usize].push(row);
    }
    lists.retain(|list| !list.is_empty());
    Ok(lists)
}
