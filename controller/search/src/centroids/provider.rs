//! The storage behind a DiskANN graph. The library has the algorithms, and reaches vectors and edges only
//! through these traits, so it never writes a file of its own.

use std::convert::Infallible;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use diskann::graph::AdjacencyList;
use diskann::graph::glue::{
    HybridPredicate, InsertStrategy, PruneAccessor, PruneStrategy, SearchAccessor, SearchStrategy,
};
use diskann::graph::workingset::View;
use diskann::provider::{
    DataProvider, DefaultContext, HasId, NeighborAccessor, NeighborAccessorMut, NoopGuard,
    SetElement,
};
use diskann::{ANNError, ANNResult};
use diskann_vector::DistanceFunction;
use diskann_vector::distance::{Distance, Metric};

use crate::vectors::{VectorRecord, VectorRecordSlice};

/// The most neighbors of a node.
pub const MAX_GRAPH_DEGREE: usize = 32;

/// The node at which every graph search begins.
const GRAPH_ENTRY_NODE: u32 = 0;

/// Pads the neighbors of a node.
const NO_NEIGHBOR: u32 = u32::MAX;

pub struct GraphNodeStore {
    records: Vec<u8>,
    record_bytes: usize,
    /// `[nodes, DEGREE]`. One thread builds the graph, but through a shared reference.
    edges: Vec<AtomicU32>,
    /// Gives the negated inner product, with the best instructions of this processor.
    inner_product: Distance<i8, i8>,
}

pub struct DiskAnnStrategy;

/// One search through the graph.
pub struct GraphSearchAccessor<'a> {
    nodes: &'a GraphNodeStore,
    query: VectorRecord<'a>,
}

impl GraphNodeStore {
    pub fn unlinked(mut records: Vec<u8>, record_bytes: usize) -> Self {
        records.extend(
            NO_NEIGHBOR
                .to_le_bytes()
                .repeat(records.len() / record_bytes * MAX_GRAPH_DEGREE),
        );
        Self::from_bytes(records, record_bytes)
    }

    pub fn from_bytes(bytes: Vec<u8>, record_bytes: usize) -> Self {
        let count = bytes.len() / (record_bytes + MAX_GRAPH_DEGREE * size_of::<u32>());
        let (records, edges) = bytes.split_at(count * record_bytes);
        let edges = edges
            .as_chunks()
            .0
            .iter()
            .map(|edge| u32::from_le_bytes(*edge));
        Self {
            records: records.to_vec(),
            record_bytes,
            edges: edges.map(AtomicU32::new).collect(),
            inner_product: Distance::new(Metric::InnerProduct, None),
        }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.records.clone();
        bytes.extend(
            self.edges
                .iter()
                .flat_map(|edge| edge.load(Relaxed).to_le_bytes()),
        );
        bytes
    }

    pub fn records(&self) -> VectorRecordSlice<'_> {
        VectorRecordSlice {
            bytes: &self.records,
            record_bytes: self.record_bytes,
        }
    }

    pub fn cosine(&self, a: VectorRecord<'_>, b: VectorRecord<'_>) -> f32 {
        -self.inner_product.call(a.vector(), b.vector()) * a.scale() * b.scale()
    }

    fn edge_slots(&self, node: u32) -> &[AtomicU32] {
        &self.edges[node as usize * MAX_GRAPH_DEGREE..][..MAX_GRAPH_DEGREE]
    }

    fn edges(&self, node: u32) -> impl Iterator<Item = u32> {
        let slots = self.edge_slots(node).iter().map(|slot| slot.load(Relaxed));
        slots.take_while(|edge| *edge != NO_NEIGHBOR)
    }

    /// Replaces a node's neighbors after the first `kept`.
    fn replace_neighbors(&self, node: u32, kept: usize, neighbors: &[u32]) {
        for (at, slot) in self.edge_slots(node)[kept..].iter().enumerate() {
            slot.store(neighbors.get(at).copied().unwrap_or(NO_NEIGHBOR), Relaxed);
        }
    }
}

impl GraphSearchAccessor<'_> {
    fn distance(&self, node: u32) -> f32 {
        self.nodes
            .evaluate_similarity(self.query.0, self.nodes.records().get(node).0)
    }
}

impl DataProvider for GraphNodeStore {
    type Context = DefaultContext;
    type InternalId = u32;
    type ExternalId = u32;
    type Error = ANNError;
    type Guard = NoopGuard<u32>;

    fn to_internal_id(&self, _: &DefaultContext, node: &u32) -> ANNResult<u32> {
        Ok(*node)
    }

    fn to_external_id(&self, _: &DefaultContext, node: u32) -> ANNResult<u32> {
        Ok(node)
    }
}

/// All records are there from the beginning.
impl<'a> SetElement<VectorRecord<'a>> for GraphNodeStore {
    type SetError = ANNError;

    async fn set_element(
        &self,
        _: &DefaultContext,
        node: &u32,
        _: VectorRecord<'a>,
    ) -> ANNResult<Self::Guard> {
        Ok(NoopGuard::new(*node))
    }
}

impl HasId for GraphNodeStore {
    type Id = u32;
}

impl NeighborAccessor for &GraphNodeStore {
    async fn get_neighbors(&mut self, node: u32, out: &mut AdjacencyList<u32>) -> ANNResult<()> {
        out.overwrite_trusted(&self.edges(node).collect::<Vec<_>>());
        Ok(())
    }
}

impl NeighborAccessorMut for &GraphNodeStore {
    async fn set_neighbors(&mut self, node: u32, neighbors: &[u32]) -> ANNResult<()> {
        self.replace_neighbors(node, 0, neighbors);
        Ok(())
    }

    async fn append_vector(&mut self, node: u32, neighbors: &[u32]) -> ANNResult<()> {
        self.replace_neighbors(node, self.edges(node).count(), neighbors);
        Ok(())
    }
}

impl View<u32> for &GraphNodeStore {
    type ElementRef<'a> = &'a [u8];
    type Element<'a>
        = &'a [u8]
    where
        Self: 'a;

    fn get(&self, node: u32) -> Option<&[u8]> {
        Some(self.records().get(node).0)
    }
}

impl DistanceFunction<&[u8], &[u8], f32> for GraphNodeStore {
    fn evaluate_similarity(&self, a: &[u8], b: &[u8]) -> f32 {
        (1.0 - self.cosine(VectorRecord(a), VectorRecord(b))).max(0.0)
    }
}

impl PruneAccessor for &GraphNodeStore {
    type ElementRef<'a> = &'a [u8];
    type Neighbors<'a>
        = &'a GraphNodeStore
    where
        Self: 'a;
    type View<'a>
        = &'a GraphNodeStore
    where
        Self: 'a;
    type Distance<'a>
        = &'a GraphNodeStore
    where
        Self: 'a;

    fn neighbors(&mut self) -> &GraphNodeStore {
        self
    }

    async fn fill<I>(&mut self, _: I) -> ANNResult<(Self::View<'_>, Self::Distance<'_>)>
    where
        I: ExactSizeIterator<Item = u32> + Clone + Send + Sync,
    {
        Ok((*self, *self))
    }
}

impl HasId for GraphSearchAccessor<'_> {
    type Id = u32;
}

impl SearchAccessor for GraphSearchAccessor<'_> {
    async fn starting_points(&self) -> ANNResult<Vec<u32>> {
        Ok(vec![GRAPH_ENTRY_NODE])
    }

    async fn start_point_distances<F>(&mut self, mut visit: F) -> ANNResult<()>
    where
        F: FnMut(u32, f32) + Send,
    {
        visit(GRAPH_ENTRY_NODE, self.distance(GRAPH_ENTRY_NODE));
        Ok(())
    }

    async fn expand_beam<I, P, F>(&mut self, beam: I, mut is_new: P, mut visit: F) -> ANNResult<()>
    where
        I: Iterator<Item = u32> + Send,
        P: HybridPredicate<u32> + Send + Sync,
        F: FnMut(u32, f32) + Send,
    {
        for node in beam.flat_map(|node| self.nodes.edges(node)) {
            if is_new.eval_mut(&node) {
                visit(node, self.distance(node));
            }
        }
        Ok(())
    }
}

impl<'a> SearchStrategy<'a, GraphNodeStore, VectorRecord<'a>> for DiskAnnStrategy {
    type SearchAccessor = GraphSearchAccessor<'a>;
    type SearchAccessorError = Infallible;

    fn search_accessor(
        &'a self,
        nodes: &'a GraphNodeStore,
        _: &'a DefaultContext,
        query: VectorRecord<'a>,
    ) -> Result<GraphSearchAccessor<'a>, Infallible> {
        Ok(GraphSearchAccessor { nodes, query })
    }
}

impl<'a> InsertStrategy<'a, GraphNodeStore, VectorRecord<'a>> for DiskAnnStrategy {
    type SearchAccessor = GraphSearchAccessor<'a>;
    type SearchAccessorError = Infallible;
    type PruneStrategy = Self;

    fn insert_search_accessor(
        &'a self,
        nodes: &'a GraphNodeStore,
        _: &'a DefaultContext,
        query: VectorRecord<'a>,
    ) -> Result<GraphSearchAccessor<'a>, Infallible> {
        Ok(GraphSearchAccessor { nodes, query })
    }

    fn prune_strategy(&self) -> Self {
        Self
    }
}

impl PruneStrategy<GraphNodeStore> for DiskAnnStrategy {
    type PruneAccessor<'a> = &'a GraphNodeStore;
    type PruneAccessorError = Infallible;

    fn prune_accessor<'a>(
        &'a self,
        nodes: &'a GraphNodeStore,
        _: &'a DefaultContext,
        _: usize,
    ) -> Result<&'a GraphNodeStore, Infallible> {
        Ok(nodes)
    }
}
