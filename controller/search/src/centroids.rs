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

use crate::vectors::{VectorRecord, VectorRecordSlice};
use provider::{DiskAnnStrategy, GraphNodeStore, MAX_GRAPH_DEGREE};

/// The neighbors that a node keeps when it would exceed [`MAX_GRAPH_DEGREE`].
const PRUNED_GRAPH_DEGREE: usize = 24;

/// The candidates that a graph search keeps besides its results.
const SEARCH_BEAM_WIDTH: usize = 32;

/// A graph search costs about as much as comparing this many centroids for each of its candidates.
const GRAPH_SEARCH_COST_FACTOR: usize = 32;

pub struct CentroidGraph(DiskANNIndex<GraphNodeStore>);

/// A centroid, and how near it is to a query.
#[derive(Clone, Copy)]
pub struct ScoredCentroid {
    pub cosine: f32,
    pub number: u32,
}

impl CentroidGraph {
    /// Takes at least one record of `record_bytes` bytes, numbered from 0.
    pub fn build(bytes: Vec<u8>, record_bytes: usize) -> io::Result<Self> {
        let centroids = Self::from_nodes(GraphNodeStore::unlinked(bytes, record_bytes))?;
        if centroids.is_graph_search_cheaper(1) {
            for record in centroids.records().iter() {
                resolve_now(centroids.0.insert(
                    &DiskAnnStrategy,
                    &DefaultContext,
                    &record.number(),
                    record,
                ))?;
            }
        }
        Ok(centroids)
    }

    pub fn from_bytes(bytes: Vec<u8>, record_bytes: usize) -> io::Result<Self> {
        Self::from_nodes(GraphNodeStore::from_bytes(bytes, record_bytes))
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.provider().to_bytes()
    }

    pub fn records(&self) -> VectorRecordSlice<'_> {
        self.0.provider().records()
    }

    /// Returns from one to `count` centroids, best first.
    pub fn nearest(
        &self,
        query: VectorRecord<'_>,
        count: usize,
    ) -> io::Result<Vec<ScoredCentroid>> {
        if !self.is_graph_search_cheaper(count) {
            return Ok(self.nearest_by_scan(query, count));
        }
        let mut numbers = vec![0; count];
        let mut distances = vec![0.0; count];
        let mut out = IdDistance::new(&mut numbers, &mut distances);
        let beam = Knn::new_default(count + SEARCH_BEAM_WIDTH).map_err(io::Error::other)?;
        let stats = resolve_now(self.0.search_with(
            beam,
            &DiskAnnStrategy,
            CopyIds,
            &DefaultContext,
            query,
            &mut out,
        ))?;
        let cosines = distances.iter().map(|distance| 1.0 - distance);
        Ok(cosines
            .zip(numbers)
            .take(stats.result_count as usize)
            .map(|(cosine, number)| ScoredCentroid { cosine, number })
            .collect())
    }

    fn from_nodes(nodes: GraphNodeStore) -> io::Result<Self> {
        let config = Builder::new(
            PRUNED_GRAPH_DEGREE,
            MaxDegree::new(MAX_GRAPH_DEGREE),
            2 * SEARCH_BEAM_WIDTH,
            PruneKind::TriangleInequality,
        );
        let config = config.build().map_err(io::Error::other)?;
        Ok(Self(DiskANNIndex::new(
            config,
            nodes,
            Some(NonZeroUsize::MIN),
        )))
    }

    fn is_graph_search_cheaper(&self, count: usize) -> bool {
        (count + SEARCH_BEAM_WIDTH) * GRAPH_SEARCH_COST_FACTOR < self.records().count()
    }

    fn nearest_by_scan(&self, query: VectorRecord<'_>, count: usize) -> Vec<ScoredCentroid> {
        let nodes = self.0.provider();
        let centroids = self.records().iter();
        let mut scored: Vec<_> = centroids
            .map(|centroid| ScoredCentroid {
                cosine: nodes.cosine(query, centroid),
                number: centroid.number(),
            })
            .collect();
        let best_first = |a: &ScoredCentroid, b: &ScoredCentroid| b.cosine.total_cmp(&a.cosine);
        if count < scored.len() {
            scored.select_nth_unstable_by(count - 1, best_first);
            scored.truncate(count);
        }
        scored.sort_unstable_by(best_first);
        scored
    }
}

fn resolve_now<T>(work: impl Future<Output = ANNResult<T>>) -> io::Result<T> {
    let result = work.now_or_never().expect("nodes in memory never wait");
    result.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;
    use crate::vectors::VECTOR_RECORD_HEADER_BYTES;

    /// Unrelated topics are the hardest case, because no neighbor points the way to another.
    #[test]
    fn a_noisy_vector_finds_its_centroid_among_unrelated_ones() {
        let mut random = SmallRng::seed_from_u64(2);
        let mut noisy = |number: u32, vector: &[i8]| {
            let add = |x: &i8| *x + random.random_range(-60..=60_i8);
            let vector: Vec<i8> = vector.iter().map(add).collect();
            let mut bytes = Vec::new();
            VectorRecord::write(number, &(0..0), &vector, &mut bytes);
            bytes
        };
        let bytes: Vec<u8> = (0..3000)
            .flat_map(|number| noisy(number, &[0; 384]))
            .collect();
        let centroids = CentroidGraph::build(bytes, VECTOR_RECORD_HEADER_BYTES + 384).unwrap();

        let mut found = 0;
        for centroid in centroids.records().iter().step_by(3) {
            let query = noisy(0, centroid.vector());
            let nearest = centroids.nearest(VectorRecord(&query), 1).unwrap();
            found += usize::from(nearest[0].number == centroid.number());
        }
        assert!(found >= 985, "{found} of 1000");
    }

    #[test]
    fn a_stored_graph_finds_what_a_scan_finds() {
        let mut random = StdRng::seed_from_u64(1);
        let mut record = |number| {
            let mut bytes = Vec::new();
            VectorRecord::write(number, &(0..0), &random.random::<[i8; 32]>(), &mut bytes);
            bytes
        };
        let record_bytes = VECTOR_RECORD_HEADER_BYTES + 32;
        let built =
            CentroidGraph::build((0..2000).flat_map(&mut record).collect(), record_bytes).unwrap();
        let read = CentroidGraph::from_bytes(built.to_bytes(), record_bytes).unwrap();
        assert!(read.is_graph_search_cheaper(5));

        let mut same = 0;
        for query in (0..40).map(record) {
            let exact = built.nearest_by_scan(VectorRecord(&query), 5);
            for ScoredCentroid { cosine, number } in read.nearest(VectorRecord(&query), 5).unwrap()
            {
                same += exact
                    .iter()
                    .filter(|one| one.number == number && (one.cosine - cosine).abs() < 1e-5)
                    .count();
            }
        }
        assert!(same >= 190, "{same} of 200");
    }
}
