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

use crate::vectors::{Record, Records};

/// The most neighbors of a node.
pub const DEGREE: usize = 32;

/// Where every walk begins.
const START: u32 = 0;

/// Pads the neighbors of a node.
const NONE: u32 = u32::MAX;

pub struct Nodes {
    records: Vec<u8>,
    size: usize,
    /// `[nodes, DEGREE]`. One thread builds the graph, but through a shared reference.
    edges: Vec<AtomicU32>,
    /// Gives the negated product, with the best instructions of this processor.
    product: Distance<i8, i8>,
}

pub struct Strategy;

/// One search through the graph.
pub struct Walk<'a> {
    nodes: &'a Nodes,
    query: Record<'a>,
}

impl Nodes {
    pub fn unlinked(mut records: Vec<u8>, size: usize) -> Self {
        records.extend(NONE.to_le_bytes().repeat(records.len() / size * DEGREE));
        Self::from_bytes(records, size)
    }

    pub fn from_bytes(bytes: Vec<u8>, size: usize) -> Self {
        let count = bytes.len() / (size + DEGREE * size_of::<u32>());
        let (records, edges) = bytes.split_at(count * size);
        let edges = edges
            .as_chunks()
            .0
            .iter()
            .map(|edge| u32::from_le_bytes(*edge));
        Self {
            records: records.to_vec(),
            size,
            edges: edges.map(AtomicU32::new).collect(),
            product: Distance::new(Metric::InnerProduct, None),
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

    pub fn records(&self) -> Records<'_> {
        Records {
            bytes: &self.records,
            size: self.size,
        }
    }

    pub fn cosine(&self, a: Record<'_>, b: Record<'_>) -> f32 {
        -self.product.call(a.vector(), b.vector()) * a.scale() * b.scale()
    }

    fn slots(&self, node: u32) -> &[AtomicU32] {
        &self.edges[node as usize * DEGREE..][..DEGREE]
    }

    fn edges(&self, node: u32) -> impl Iterator<Item = u32> {
        let slots = self.slots(node).iter().map(|slot| slot.load(Relaxed));
        slots.take_while(|edge| *edge != NONE)
    }

    /// Replaces a node's neighbors after the first `kept`.
    fn link(&self, node: u32, kept: usize, neighbors: &[u32]) {
        for (place, slot) in self.slots(node)[kept..].iter().enumerate() {
            slot.store(neighbors.get(place).copied().unwrap_or(NONE), Relaxed);
        }
    }
}

impl Walk<'_> {
    fn distance(&self, node: u32) -> f32 {
        self.nodes
            .evaluate_similarity(self.query.0, self.nodes.records().get(node).0)
    }
}

impl DataProvider for Nodes {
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
impl<'a> SetElement<Record<'a>> for Nodes {
    type SetError = ANNError;

    async fn set_element(
        &self,
        _: &DefaultContext,
        node: &u32,
        _: Record<'a>,
    ) -> ANNResult<Self::Guard> {
        Ok(NoopGuard::new(*node))
    }
}

impl HasId for Nodes {
    type Id = u32;
}

impl NeighborAccessor for &Nodes {
    async fn get_neighbors(&mut self, node: u32, out: &mut AdjacencyList<u32>) -> ANNResult<()> {
        out.overwrite_trusted(&self.edges(node).collect::<Vec<_>>());
        Ok(())
    }
}

impl NeighborAccessorMut for &Nodes {
    async fn set_neighbors(&mut self, node: u32, neighbors: &[u32]) -> ANNResult<()> {
        self.link(node, 0, neighbors);
        Ok(())
    }

    async fn append_vector(&mut self, node: u32, neighbors: &[u32]) -> ANNResult<()> {
        self.link(node, self.edges(node).count(), neighbors);
        Ok(())
    }
}

impl View<u32> for &Nodes {
    type ElementRef<'a> = &'a [u8];
    type Element<'a>
        = &'a [u8]
    where
        Self: 'a;

    fn get(&self, node: u32) -> Option<&[u8]> {
        Some(self.records().get(node).0)
    }
}

impl DistanceFunction<&[u8], &[u8], f32> for Nodes {
    fn evaluate_similarity(&self, a: &[u8], b: &[u8]) -> f32 {
        (1.0 - self.cosine(Record(a), Record(b))).max(0.0)
    }
}

impl PruneAccessor for &Nodes {
    type ElementRef<'a> = &'a [u8];
    type Neighbors<'a>
        = &'a Nodes
    where
        Self: 'a;
    type View<'a>
        = &'a Nodes
    where
        Self: 'a;
    type Distance<'a>
        = &'a Nodes
    where
        Self: 'a;

    fn neighbors(&mut self) -> &Nodes {
        self
    }

    async fn fill<I>(&mut self, _: I) -> ANNResult<(Self::View<'_>, Self::Distance<'_>)>
    where
        I: ExactSizeIterator<Item = u32> + Clone + Send + Sync,
    {
        Ok((*self, *self))
    }
}

impl HasId for Walk<'_> {
    type Id = u32;
}

impl SearchAccessor for Walk<'_> {
    async fn starting_points(&self) -> ANNResult<Vec<u32>> {
        Ok(vec![START])
    }

    async fn start_point_distances<F>(&mut self, mut visit: F) -> ANNResult<()>
    where
        F: FnMut(u32, f32) + Send,
    {
        visit(START, self.distance(START));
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

impl<'a> SearchStrategy<'a, Nodes, Record<'a>> for Strategy {
    type SearchAccessor = Walk<'a>;
    type SearchAccessorError = Infallible;

    fn search_accessor(
        &'a self,
        nodes: &'a Nodes,
        _: &'a DefaultContext,
        query: Record<'a>,
    ) -> Result<Walk<'a>, Infallible> {
        Ok(Walk { nodes, query })
    }
}

impl<'a> InsertStrategy<'a, Nodes, Record<'a>> for Strategy {
    type SearchAccessor = Walk<'a>;
    type SearchAccessorError = Infallible;
    type PruneStrategy = Self;

    fn insert_search_accessor(
        &'a self,
        nodes: &'a Nodes,
        _: &'a DefaultContext,
        query: Record<'a>,
    ) -> Result<Walk<'a>, Infallible> {
        Ok(Walk { nodes, query })
    }

    fn prune_strategy(&self) -> Self {
        Self
    }
}

impl PruneStrategy<Nodes> for Strategy {
    type PruneAccessor<'a> = &'a Nodes;
    type PruneAccessorError = Infallible;

    fn prune_accessor<'a>(
        &'a self,
        nodes: &'a Nodes,
        _: &'a DefaultContext,
        _: usize,
    ) -> Result<&'a Nodes, Infallible> {
        Ok(nodes)
    }
}
