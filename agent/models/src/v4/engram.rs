//! V4.1's n-gram memory (Engram): the last few tokens select rows of huge tables, which are added to the residual
//! streams.
//!
//! `crate::ngram_tables` holds the tables. A replica looks each row up once: on CPUs, rank 0 does so and passes the
//! rows on; GPUs share them, and get them with the tokens. The rows depend only on the tokens, so a disk fetches them
//! all at once.
//!
//! The tokens of an image have no memory, and an n-gram ends before them as at the start of a text.

use std::sync::Arc;

use izar_common::image::is_placeholder;
use izar_formats::model::config::EngramConfig;
use izar_kernels::Linear;
use izar_kernels::cpu::pool;
use izar_kernels::host::streams::add_memory;

use super::V4StepState;
use super::vector::HostDeviceVector;
use crate::Error;
use crate::layers::{AxisShard, LayerLoader};
use crate::ngram_tables::{NgramRowIds, NgramTables};
use crate::tensor_parallel::TensorParallelGroup;

/// The token class of an image's placeholders.
const ENGRAM_IMAGE_TOKEN_CLASS: f32 = -1.0;

/// The n-gram memories of all layers.
pub struct EngramMemory {
    config: EngramConfig,
    hidden_size: usize,
    token_classes: Vec<u32>,
    tables: Vec<EngramTable>,
    embeddings: Arc<NgramTables>,
}

/// The n-gram memory of one layer.
pub struct EngramTable {
    /// From a token's rows to a key for each stream, and one value.
    pub projection: Linear,
    /// `[streams, hidden]`: the product of the norm weights of stream and key.
    pub gate: HostDeviceVector,
}

/// The row ids that a step needs from each table, `[tokens, columns]`. Those of an image are `None`.
pub struct EngramLookup<'a> {
    engram: &'a EngramMemory,
    row_ids: Vec<NgramRowIds>,
}

impl EngramMemory {
    pub fn load(
        loader: &LayerLoader<'_>,
        shape: &EngramConfig,
        streams: usize,
    ) -> Result<Self, Error> {
        let hidden_size = loader.config.hidden_size;
        let shared = loader.options.ngram_tables.clone();
        let embeddings = shared.unwrap_or_else(|| Arc::new(NgramTables::new(1)));
        embeddings.attach(loader.source.ngram_tables(shape)?, shape.table_sizes());

        let mut tables = Vec::new();
        for hashing in &shape.tables {
            let name = |part| format!("layers.{}.engram.{part}", hashing.layer);
            let weight = |part| loader.read_f32(&name(part), &[streams, hidden_size]);
            let weight_pairs = weight("q_weight")?.into_iter().zip(weight("k_weight")?);
            tables.push(EngramTable {
                projection: loader.load_projection(
                    &name("wkv"),
                    AxisShard::full((streams + 1) * hidden_size),
                    AxisShard::full(shape.columns() * shape.head_dim),
                )?,
                gate: HostDeviceVector::new(loader, weight_pairs.map(|(q, k)| q * k).collect()),
            });
        }
        let mut token_classes = loader.source.token_classes(shape)?;
        // A model may have more tokens than its tokenizer.
        token_classes.resize(
            token_classes.len().max(loader.config.vocab_size),
            token_classes[shape.pad_token],
        );
        Ok(Self {
            config: shape.clone(),
            hidden_size,
            token_classes,
            tables,
            embeddings,
        })
    }

    /// Finds the rows for a step.
    pub fn find_rows(&self, step: &mut V4StepState<'_>) -> EngramLookup<'_> {
        // Windows hold f32, in which a class is exact.
        let classes: Vec<_> = step
            .rows
            .iter()
            .map(|row| {
                if is_placeholder(row.token) {
                    ENGRAM_IMAGE_TOKEN_CLASS
                } else {
                    self.token_classes[row.token as usize] as f32
                }
            })
            .collect();
        let histories = step
            .windows
            .extend(&step.rows, &classes, self.config.max_ngram_size - 1);
        let mut row_ids = vec![Vec::new(); self.tables.len()];
        for row in &step.rows {
            let last = histories[row.chunk_index]
                .rows_before(self.config.max_ngram_size, row.position + 1);
            let text = last
                .iter()
                .rev()
                .take_while(|class| class[0] != ENGRAM_IMAGE_TOKEN_CLASS);
            let mut ngram: Vec<_> = text.map(|class| class[0] as u64).collect();
            let is_text = !ngram.is_empty();
            ngram.resize(
                self.config.max_ngram_size,
                self.token_classes[self.config.pad_token].into(),
            );
            for (table, row_ids) in row_ids.iter_mut().enumerate() {
                let ids = self.config.row_ids(table, &ngram).into_iter();
                row_ids.extend(ids.map(|row| is_text.then_some(row)));
            }
        }
        EngramLookup {
            engram: self,
            row_ids,
        }
    }

    pub fn weight_bytes(&self) -> usize {
        self.tables
            .iter()
            .map(|table| table.projection.bytes())
            .sum()
    }
}

impl EngramLookup<'_> {
    /// Starts to fetch the rows, if the tables are on disk and this rank reads them.
    pub fn prefetch(&self, group: &TensorParallelGroup) {
        if group.is_first_rank() {
            self.engram.embeddings.prefetch(&self.row_ids);
        }
    }

    /// Adds the memory of a layer, if it has one, to `streams`, `[rows, streams, hidden]`. All ranks must call this.
    pub fn add_to_streams(
        &self,
        step: &V4StepState<'_>,
        group: &TensorParallelGroup,
        layer: usize,
        streams: &mut [f32],
    ) {
        let Some(index) = self.table_index(layer) else {
            return;
        };
        let row_ids = &self.row_ids[index];
        let head_dim = self.engram.config.head_dim;
        let mut embeddings = if group.is_first_rank() {
            self.engram.embeddings.read(index, row_ids, head_dim)
        } else {
            vec![0.0; row_ids.len() * head_dim]
        };
        // Adding zeros is exact, so this gives every rank the rows of the first.
        group.all_reduce_in_place(&mut embeddings);

        let table = &self.engram.tables[index];
        let projected = table.projection.forward_on_host(step.ops, &embeddings);
        let width = table.gate.len() + self.engram.hidden_size;
        pool::for_each_chunk(streams, table.gate.len(), |row, streams| {
            add_memory(
                streams,
                &projected[row * width..][..width],
                &table.gate,
                step.norm_epsilon,
            );
        });
    }

    /// For each of the model's `layers`: its table, if it has one, and the step's rows of it. Every GPU must call this
    /// once in each step.
    #[cfg(feature = "gpu")]
    pub fn read_for_gpu(&self, layers: usize) -> Vec<Option<(&EngramTable, Vec<f32>)>> {
        let engram = self.engram;
        let shared = engram
            .embeddings
            .read_once(&self.row_ids, engram.config.head_dim);
        let of_layer = |layer: usize| {
            let index = self.table_index(layer)?;
            // A dry run's zeros cost nothing unless they are touched.
            let embeddings = if izar_kernels::dry_run::is_on() {
                vec![0.0; shared[index].len()]
            } else {
                shared[index].clone()
            };
            Some((&engram.tables[index], embeddings))
        };
        (0..layers).map(of_layer).collect()
    }

    fn table_index(&self, layer: usize) -> Option<usize> {
        let tables = &self.engram.config.tables;
        tables.iter().position(|table| table.layer == layer)
    }
}
