//! Attention of one token to all keys of one sequence, without rotation and without paging, on any device.

use burn::tensor::Tensor;

use crate::cpu::isa::Isa;
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::{Backend, Grouped, Ops, cpu, values};

/// The keys and values of a layer.
#[derive(Debug)]
pub struct Recall {
    shape: Grouped,
    stored: Stored,
}

#[derive(Debug)]
enum Stored {
    Host(cpu::attention::Recall),
    /// With the number of positions so far.
    #[cfg(feature = "gpu")]
    Card(Box<cuda::Cache>, usize),
}

impl Recall {
    /// Has room for `positions`. Each head has its own keys, and a multiple of 16 channels.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn new(ops: &Ops, shape: Grouped, positions: usize) -> Self {
        let stored = match &ops.backend {
            Backend::Reference | Backend::Cpu(_) => {
                Stored::Host(cpu::attention::Recall::new(shape.heads, shape.dim))
            }
            #[cfg(feature = "gpu")]
            Backend::Card(card) => {
                Stored::Card(cuda::Cache::unpaged(card, shape, positions).into(), 0)
            }
        };
        Self { shape, stored }
    }

    /// Adds positions: `[positions, 2 * heads * dim]` with keys, then values, or one row that ends with those.
    pub fn extend(&mut self, rows: Tensor<2>) {
        match &mut self.stored {
            Stored::Host(recall) => {
                let keys = rows.dims()[1] - 2 * self.shape.heads * self.shape.dim;
                recall.extend(&values(rows)[keys..]);
            }
            #[cfg(feature = "gpu")]
            Stored::Card(cache, positions) => {
                cache.put_from(self.shape, *positions, rows.clone());
                *positions += rows.dims()[0];
            }
        }
    }

    /// Attends the query with which a single `row` begins to all positions. Returns `[1, heads * dim]`.
    pub fn attend(&self, ops: &Ops, row: Tensor<2>) -> Tensor<2> {
        match &self.stored {
            Stored::Host(recall) => {
                let width = self.shape.heads * self.shape.dim;
                ops.tensor(
                    recall.attend(Isa::best(), &values(row)[..width]),
                    [1, width],
                )
            }
            #[cfg(feature = "gpu")]
            Stored::Card(cache, positions) => {
                cache.attend_runs(self.shape, row, [(1, *positions)].into_iter())
            }
        }
    }
}
