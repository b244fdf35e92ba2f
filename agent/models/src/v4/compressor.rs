//! Compresses each group of tokens into one entry of the cache, and makes the entry's index key.

use izar_formats::model::config::family::deepseek_v4::V4;
use izar_formats::model::config::{Compression, LayerSpec};
use izar_kernels::Linear;
use izar_kernels::cpu::memory::spare;
use izar_kernels::cpu::pool;
use izar_kernels::host::entries::average;
use izar_kernels::host::{Angles, add_scaled, rms_norm};
use izar_kernels::sparse::Entries;

use super::vector::Vector;
use super::{Step, windowed};
use crate::layers::{Cut, Loading};
use crate::{Batch, Error};

/// The entries that one layer writes.
pub struct Compressed {
    pub compressor: Compressor,
    pub entries: Entries,
    pub index: Option<Index>,
}

/// The index keys of the entries.
pub struct Index {
    pub maker: KeyMaker,
    pub keys: Entries,
}

#[allow(clippy::large_enum_variant, reason = "a layer has only one")]
pub enum KeyMaker {
    /// V4 compresses the tokens a second time.
    Tokens(Compressor),
    /// V4.1 projects the entry before its rotation, and normalizes the result.
    Entry(Linear, Vector),
}

pub struct Compressor {
    pub shape: Compression,
    /// The outputs are values, then their gates, each `[groups, dim]`. At ratio 1 there are no gates.
    pub projection: Linear,
    /// Added to the gates, by the place in the group: `[ratio, groups, dim]`. Only in V4.
    pub place_bias: Option<Vector>,
    pub norm: Vector,
}

impl Compressed {
    /// `name` is that of the attention. Returns `None` for a layer that writes no entries.
    pub fn load(
        loading: &Loading<'_>,
        name: &str,
        spec: &LayerSpec,
    ) -> Result<Option<Self>, Error> {
        let shape = windowed(spec).compression;
        if !shape.compresses {
            return Ok(None);
        }
        let dim = spec.head_dim();
        let mut index = None;
        if let Some(indexer) = spec.indexer {
            let name = |part| format!("{name}.indexer.{part}");
            let maker = match *loading.config.family == V4 {
                true => KeyMaker::Tokens(Compressor::load(
                    loading,
                    &name("compressor"),
                    shape,
                    indexer.dim,
                )?),
                false => KeyMaker::Entry(
                    loading.projection(&name("wk"), Cut::whole(indexer.dim), Cut::whole(dim))?,
                    Vector::load(loading, &name("k_norm.weight"), &[indexer.dim])?,
                ),
            };
            index = Some(Index {
                maker,
                keys: loading.entries(shape.ratio, indexer.dim),
            });
        }
        Ok(Some(Self {
            compressor: Compressor::load(loading, &format!("{name}.compressor"), shape, dim)?,
            entries: loading.entries(shape.ratio, dim),
            index,
        }))
    }

    pub fn prepare(&mut self, batch: &Batch) {
        self.entries.prepare(&batch.cleared, &batch.copied);
        self.index
            .iter_mut()
            .for_each(|index| index.keys.prepare(&batch.cleared, &batch.copied));
    }

    /// Stores the entries of the groups that end in this step. `x` is `[rows, hidden]`.
    pub fn extend(&mut self, step: &mut Step<'_>, x: &[f32], frequencies: &[f32]) {
        let ratio = self.compressor.shape.ratio;
        let store = |step: &Step<'_>, to: &mut Entries, mut new: Vec<f32>| {
            let ends = step
                .rows
                .iter()
                .filter(|row| (row.position + 1).is_multiple_of(ratio));
            let mut places = Vec::new();
            for (row, new) in ends.zip(new.chunks_exact_mut(to.width)) {
                // An entry has the position of its group's first token.
                Angles::new(frequencies, row.position + 1 - ratio).rotate(new, to.width);
                places.push((row.blocks, row.position / ratio));
            }
            to.put(&places, &new);
        };
        let entries = self.compressor.compress(step, x);
        if let Some(Index { maker, keys }) = &mut self.index {
            let new = match maker {
                KeyMaker::Tokens(compressor) => compressor.compress(step, x),
                KeyMaker::Entry(projection, norm) => {
                    let mut keys = projection.apply(step.ops, &entries);
                    rms_norm(&mut keys, norm, step.epsilon);
                    keys
                }
            };
            store(step, keys, new);
        }
        store(step, &mut self.entries, entries);
        // The last choice was among another layer's entries.
        step.rows.iter_mut().for_each(|row| row.chosen = None);
    }

    pub fn bytes(&self) -> usize {
        let index = self.index.as_ref().map_or(0, |index| match &index.maker {
            KeyMaker::Tokens(Compressor { projection, .. }) | KeyMaker::Entry(projection, _) => {
                projection.bytes()
            }
        });
        self.compressor.projection.bytes() + index
    }
}

impl Compressor {
    fn load(
        loading: &Loading<'_>,
        name: &str,
        shape: Compression,
        dim: usize,
    ) -> Result<Self, Error> {
        let (config, width) = (loading.config, shape.groups() * dim);
        let [values, gates, bias, norm] =
            ["wkv", "wgate", "ape", "norm.weight"].map(|part| format!("{name}.{part}"));
        let projections = &[(&values[..], width), (&gates[..], width)][..shape.ratio.min(2)];
        let has_bias = *config.family == V4 && shape.ratio > 1;
        Ok(Self {
            shape,
            projection: loading.linear(
                loading.options.format,
                projections,
                config.hidden,
                false,
            )?,
            place_bias: has_bias
                .then(|| Vector::load(loading, &bias, &[shape.ratio, width]))
                .transpose()?,
            norm: Vector::load(loading, &norm, &[dim])?,
        })
    }

    /// Returns a normalized entry for each row that ends a group, `[groups, dim]`.
    fn compress(&self, step: &mut Step<'_>, x: &[f32]) -> Vec<f32> {
        let (ratio, dim) = (self.shape.ratio, self.norm.len());
        let (tokens, width) = (self.shape.groups() * ratio, self.shape.groups() * dim);
        let mut new = self.projection.apply(step.ops, x);
        if let Some(bias) = &self.place_bias {
            for (row, new) in step.rows.iter().zip(new.chunks_exact_mut(2 * width)) {
                add_scaled(
                    &mut new[width..],
                    1.0,
                    &bias[row.position % ratio * width..],
                );
            }
        }
        if ratio > 1 {
            let histories = step.windows.extend(&step.rows, &new, tokens - 1);
            let ends: Vec<_> = step
                .rows
                .iter()
                .filter(|row| (row.position + 1).is_multiple_of(ratio))
                .collect();
            spare(std::mem::replace(&mut new, vec![0.0; ends.len() * dim]));
            pool::chunks(&mut new, dim, |end, entry| {
                average(
                    self.shape,
                    histories[ends[end].chunk].last(tokens, ends[end].position + 1),
                    entry,
                );
            });
        }
        rms_norm(&mut new, &self.norm, step.epsilon);
        new
    }
}
