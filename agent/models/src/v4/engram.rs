//! V4.1's n-gram memory: the last few tokens select rows of huge tables, which are added to the streams.
//!
//! The tables are never loaded. The rows depend only on the tokens, so the disk fetches them all at once
//! while the earlier layers are computed. A card gets them with the tokens.
//!
//! The tokens of an image have no memory, and an n-gram ends before them as at the start of a text.

use izar_common::image::is_placeholder;
use izar_formats::model::config::Engram;
use izar_formats::model::weights::Stored;
use izar_kernels::cpu::pool;
use izar_kernels::host::streams::remember;
use izar_kernels::{Linear, dry_run};

use super::Step;
use super::vector::Vector;
use crate::Error;
use crate::layers::{Cut, Loading};

/// The class of an image's tokens.
const IMAGE: f32 = -1.0;

/// The memories of all layers.
pub struct Memory {
    shape: Engram,
    hidden: usize,
    classes: Vec<u32>,
    tables: Vec<Table>,
}

/// The memory of one layer.
pub struct Table {
    rows: Stored,
    /// From a token's rows to a key for each stream, and one value.
    pub projection: Linear,
    /// `[streams, hidden]`: the product of the norm weights of stream and key.
    pub gate: Vector,
}

/// The rows that a step needs from each table, `[tokens, columns]`. Those of an image are `None`.
pub struct Lookup<'a> {
    memory: &'a Memory,
    rows: Vec<Vec<Option<u64>>>,
}

impl Memory {
    pub fn load(loading: &Loading<'_>, shape: &Engram, streams: usize) -> Result<Self, Error> {
        let (hidden, mut tables) = (loading.config.hidden, Vec::new());
        for (hashing, rows) in shape.tables.iter().zip(loading.source.ngram_tables(shape)?) {
            let name = |part| format!("layers.{}.engram.{part}", hashing.layer);
            let weight = |part| loading.rows(&name(part), &[streams, hidden]);
            let both = weight("q_weight")?.into_iter().zip(weight("k_weight")?);
            tables.push(Table {
                rows,
                projection: loading.projection(
                    &name("wkv"),
                    Cut::whole((streams + 1) * hidden),
                    Cut::whole(shape.columns() * shape.dim),
                )?,
                gate: Vector::new(loading, both.map(|(q, k)| q * k).collect()),
            });
        }
        let mut classes = loading.source.token_classes(shape)?;
        // A model may have more tokens than its tokenizer.
        classes.resize(
            classes.len().max(loading.config.vocabulary),
            classes[shape.pad],
        );
        Ok(Self {
            shape: shape.clone(),
            hidden,
            classes,
            tables,
        })
    }

    /// Finds the rows for a step, and has the kernel fetch them.
    pub fn prefetch(&self, step: &mut Step<'_>) -> Lookup<'_> {
        // Windows hold f32, in which a class is exact.
        let classes: Vec<_> = step
            .rows
            .iter()
            .map(|row| match is_placeholder(row.token) {
                true => IMAGE,
                false => self.classes[row.token as usize] as f32,
            })
            .collect();
        let histories = step
            .windows
            .extend(&step.rows, &classes, self.shape.ngram - 1);
        let mut rows = vec![Vec::new(); self.tables.len()];
        for row in &step.rows {
            let last = histories[row.chunk].last(self.shape.ngram, row.position + 1);
            let text = last.iter().rev().take_while(|class| class[0] != IMAGE);
            let mut ngram: Vec<_> = text.map(|class| class[0] as u64).collect();
            let is_text = !ngram.is_empty();
            ngram.resize(self.shape.ngram, self.classes[self.shape.pad].into());
            for (table, rows) in rows.iter_mut().enumerate() {
                let own = self.shape.rows(table, &ngram).into_iter();
                rows.extend(own.map(|row| is_text.then_some(row)));
            }
        }
        if dry_run::is_on() {
            return Lookup { memory: self, rows };
        }
        for (table, rows) in self.tables.iter().zip(&rows) {
            rows.iter()
                .flatten()
                .for_each(|row| table.rows.prefetch(*row));
        }
        Lookup { memory: self, rows }
    }

    pub fn bytes(&self) -> usize {
        self.tables
            .iter()
            .map(|table| table.projection.bytes())
            .sum()
    }
}

impl Lookup<'_> {
    /// Adds the memory of a layer, if it has one, to `streams`, `[rows, streams, hidden]`.
    pub fn add(&self, step: &Step<'_>, layer: usize, streams: &mut [f32]) {
        let Some((table, read)) = self.read(layer) else {
            return;
        };
        let projected = table.projection.apply(step.ops, &read);
        let width = table.gate.len() + self.memory.hidden;
        pool::chunks(streams, table.gate.len(), |row, streams| {
            remember(
                streams,
                &projected[row * width..][..width],
                &table.gate,
                step.epsilon,
            );
        });
    }

    /// The table of a layer, if it has one, and the step's rows of it. Panics if the disk fails, which
    /// restarts the worker.
    pub fn read(&self, layer: usize) -> Option<(&Table, Vec<f32>)> {
        let Memory { shape, tables, .. } = self.memory;
        let index = shape.tables.iter().position(|table| table.layer == layer)?;
        let (table, wanted) = (&tables[index], &self.rows[index]);
        let mut read = vec![0.0; wanted.len() * shape.dim];
        if dry_run::is_on() {
            return Some((table, read));
        }
        pool::chunks(&mut read, shape.dim, |at, row| {
            // Zeros are projected to zeros, which leave the streams as they are.
            let Some(wanted) = wanted[at] else { return };
            match table.rows.row(wanted) {
                Ok(values) => row.copy_from_slice(&values),
                Err(error) => panic!("cannot read the n-gram table of layer {layer}: {error}"),
            }
        });
        Some((table, read))
    }
}
