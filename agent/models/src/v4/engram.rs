//! V4.1's n-gram memory (Engram): the last few tokens select rows of huge tables, which are added to the residual
//! streams.
//!
//! The tables are never loaded. The rows depend only on the tokens, so the disk fetches them all at once
//! while the earlier layers are computed. A GPU gets them with the tokens.
//!
//! The tokens of an image have no memory, and an n-gram ends before them as at the start of a text.

use izar_common::image::is_placeholder;
use izar_formats::model::config::EngramConfig;
use izar_formats::model::weights::OnDiskMatrix;
use izar_kernels::cpu::pool;
use izar_kernels::host::streams::add_memory;
use izar_kernels::{Linear, dry_run};

use super::V4StepState;
use super::vector::HostDeviceVector;
use crate::Error;
use crate::layers::{AxisShard, LayerLoader};

/// The token class of an image's placeholders.
const ENGRAM_IMAGE_TOKEN_CLASS: f32 = -1.0;

/// The n-gram memories of all layers.
pub struct EngramMemory {
    config: EngramConfig,
    hidden_size: usize,
    token_classes: Vec<u32>,
    tables: Vec<EngramTable>,
}

/// The n-gram memory of one layer.
pub struct EngramTable {
    embeddings: OnDiskMatrix,
    /// From a token's rows to a key for each stream, and one value.
    pub projection: Linear,
    /// `[streams, hidden]`: the product of the norm weights of stream and key.
    pub gate: HostDeviceVector,
}

/// The row ids that a step needs from each table, `[tokens, columns]`. Those of an image are `None`.
pub struct EngramLookup<'a> {
    engram: &'a EngramMemory,
    row_ids: Vec<Vec<Option<u64>>>,
}

impl EngramMemory {
    pub fn load(
        loader: &LayerLoader<'_>,
        shape: &EngramConfig,
        streams: usize,
    ) -> Result<Self, Error> {
        let hidden_size = loader.config.hidden_size;
        let mut tables = Vec::new();
        for (hashing, embeddings) in shape.tables.iter().zip(loader.source.ngram_tables(shape)?) {
            let name = |part| format!("layers.{}.engram.{part}", hashing.layer);
            let weight = |part| loader.read_f32(&name(part), &[streams, hidden_size]);
            let weight_pairs = weight("q_weight")?.into_iter().zip(weight("k_weight")?);
            tables.push(EngramTable {
                embeddings,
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
        })
    }

    /// Finds the rows for a step, and has the operating system prefetch them.
    pub fn prefetch(&self, step: &mut V4StepState<'_>) -> EngramLookup<'_> {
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
        if dry_run::is_on() {
            return EngramLookup {
                engram: self,
                row_ids,
            };
        }
        for (table, row_ids) in self.tables.iter().zip(&row_ids) {
            row_ids
                .iter()
                .flatten()
                .for_each(|row| table.embeddings.prefetch(*row));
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
    /// Adds the memory of a layer, if it has one, to `streams`, `[rows, streams, hidden]`.
    pub fn add_to_streams(&self, step: &V4StepState<'_>, layer: usize, streams: &mut [f32]) {
        let Some((table, embeddings)) = self.read_embeddings(layer) else {
            return;
        };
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

    /// The table of a layer, if it has one, and the step's rows of it. Panics if the disk fails, which
    /// restarts the worker.
    pub fn read_embeddings(&self, layer: usize) -> Option<(&EngramTable, Vec<f32>)> {
        let EngramMemory { config, tables, .. } = self.engram;
        let index = config
            .tables
            .iter()
            .position(|table| table.layer == layer)?;
        let table = &tables[index];
        let row_ids = &self.row_ids[index];
        let mut embeddings = vec![0.0; row_ids.len() * config.head_dim];
        if dry_run::is_on() {
            return Some((table, embeddings));
        }
        pool::for_each_chunk(&mut embeddings, config.head_dim, |at, row| {
            // Zeros are projected to zeros, which leave the streams as they are.
            let Some(row_ids) = row_ids[at] else { return };
            match table.embeddings.read_row(row_ids) {
                Ok(values) => row.copy_from_slice(&values),
                Err(error) => panic!("cannot read the n-gram table of layer {layer}: {error}"),
            }
        });
        Some((table, embeddings))
    }
}
