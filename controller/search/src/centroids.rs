//! Finds the centroids that are nearest to a vector, in a DiskANN graph.
//!
//! ```text
//! centroids: record … | for each record, its neighbors as u32, padded to one length
//! ```

mod provider;

use std::io;
use std::num::NonZeroUsize;

use diskann::ANNResult;
use diskann::graph::config::{Builder, MaxDegree, PruneKind};
use diskann::graph::glue::CopyIds;
use diskann::graph::search::Knn;
use diskann::graph::{DiskANNIndex, IdDistance};
use diskann::provider::DefaultContext;
use futures_util::FutureExt;

use crate::vectors::{Record, Records};
use provider::{DEGREE, Nodes, Strategy};

/// The neighbors that a node keeps when it would exceed [`DEGREE`].
const PRUNED_DEGREE: usize = 24;

/// The candidates that a walk through the graph keeps besides its results.
const BEAM: usize = 32;

/// A walk costs about as much as comparing this many centroids for each of its candidates.
const WALK_COST: usize = 32;

pub struct Centroids(DiskANNIndex<Nodes>);

impl Centroids {
    /// Takes at least one record of `size` bytes, numbered from 0.
    pub fn build(bytes: Vec<u8>, size: usize) -> io::Result<Self> {
        let centroids = Self::of(Nodes::unlinked(bytes, size))?;
        if centroids.is_worth_walking(1) {
            for record in centroids.records().iter() {
                finish(
                    centroids
                        .0
                        .insert(&Strategy, &DefaultContext, &record.number(), record),
                )?;
            }
        }
        Ok(centroids)
    }

    pub fn from_bytes(bytes: Vec<u8>, size: usize) -> io::Result<Self> {
        Self::of(Nodes::from_bytes(bytes, size))
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.provider().to_bytes()
    }

    pub fn records(&self) -> Records<'_> {
        self.0.provider().records()
    }

    /// Returns from one to `count` cosines with the numbers of their centroids, best first.
    pub fn nearest(&self, to: Record<'_>, count: usize) -> io::Result<Vec<(f32, u32)>> {
        if !self.is_worth_walking(count) {
            return Ok(self.scan(to, count));
        }
        let mut numbers = vec![0; count];
        let mut distances = vec![0.0; count];
        let mut out = IdDistance::new(&mut numbers, &mut distances);
        let beam = Knn::new_default(count + BEAM).map_err(io::Error::other)?;
        let stats =
            finish(
                self.0
                    .search_with(beam, &Strategy, CopyIds, &DefaultContext, to, &mut out),
            )?;
        let cosines = distances.iter().map(|distance| 1.0 - distance);
        Ok(cosines
            .zip(numbers)
            .take(stats.result_count as usize)
            .collect())
    }

    fn of(nodes: Nodes) -> io::Result<Self> {
        let config = Builder::new(
            PRUNED_DEGREE,
            MaxDegree::new(DEGREE),
            2 * BEAM,
            PruneKind::TriangleInequality,
        );
        let config = config.build().map_err(io::Error::other)?;
        Ok(Self(DiskANNIndex::new(
            config,
            nodes,
            Some(NonZeroUsize::MIN),
        )))
    }

    fn is_worth_walking(&self, count: usize) -> bool {
        (count + BEAM) * WALK_COST < self.records().count()
    }

    fn scan(&self, to: Record<'_>, count: usize) -> Vec<(f32, u32)> {
        let nodes = self.0.provider();
        let all = self.records().iter();
        let mut all: Vec<_> = all
            .map(|one| (nodes.cosine(to, one), one.number()))
            .collect();
        let order = |a: &(f32, u32), b: &(f32, u32)| b.0.total_cmp(&a.0);
        if count < all.len() {
            all.select_nth_unstable_by(count - 1, order);
            all.truncate(count);
        }
        all.sort_unstable_by(order);
        all
    }
}

fn finish<T>(work: impl Future<Output = ANNResult<T>>) -> io::Result<T> {
    let result = work.now_or_never().expect("nodes in memory never wait");
    result.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;
    use crate::vectors::HEADER_BYTES;

    /// Unrelated topics are the hardest case, because no neighbor points the way to another.
    #[test]
    fn a_noisy_vector_finds_its_centroid_among_unrelated_ones() {
        let mut random = SmallRng::seed_from_u64(2);
        let mut noisy = |number: u32, vector: &[i8]| {
            let add = |x: &i8| *x + random.random_range(-60..=60_i8);
            let vector: Vec<i8> = vector.iter().map(add).collect();
            let mut bytes = Vec::new();
            Record::write(number, &(0..0), &vector, &mut bytes);
            bytes
        };
        let bytes: Vec<u8> = (0..3000)
            .flat_map(|number| noisy(number, &[0; 384]))
            .collect();
        let centroids = Centroids::build(bytes, HEADER_BYTES + 384).unwrap();

        let mut found = 0;
        for centroid in centroids.records().iter().step_by(3) {
            let query = noisy(0, centroid.vector());
            let nearest = centroids.nearest(Record(&query), 1).unwrap();
            found += usize::from(nearest[0].1 == centroid.number());
        }
        assert!(found >= 985, "{found} of 1000");
    }

    #[test]
    fn a_stored_graph_finds_what_a_scan_finds() {
        let mut random = StdRng::seed_from_u64(1);
        let mut record = |number| {
            let mut bytes = Vec::new();
            Record::write(number, &(0..0), &random.random::<[i8; 32]>(), &mut bytes);
            bytes
        };
        let size = HEADER_BYTES + 32;
        let built = Centroids::build((0..2000).flat_map(&mut record).collect(), size).unwrap();
        let read = Centroids::from_bytes(built.to_bytes(), size).unwrap();
        assert!(read.is_worth_walking(5));

        let mut same = 0;
        for query in (0..40).map(record) {
            let exact = built.scan(Record(&query), 5);
            for (cosine, number) in read.nearest(Record(&query), 5).unwrap() {
                same += exact
                    .iter()
                    .filter(|one| one.1 == number && (one.0 - cosine).abs() < 1e-5)
                    .count();
            }
        }
        assert!(same >= 190, "{same} of 200");
    }
}
