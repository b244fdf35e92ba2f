//! Canonical tensors from a GGUF file, which names, orders and stacks some of them differently.

use half::f16;

use super::Blocks;
use super::stored::{Form, Stored};
use crate::gguf::{self, GgmlType};
use crate::model::Error;
use crate::model::config::{Attention, Config, Engram, LayerSpec, family};
use crate::model::gguf::blocks::{self, dequantize};
use crate::model::gguf::{Place, uninterleave};
use crate::model::quantized::{Quantized, Scheme};

/// A GGUF file, and its name in errors.
pub(super) struct Container<'a> {
    pub name: &'a str,
    pub file: &'a gguf::File,
}

impl Container<'_> {
    fn bad(&self, tensor: &str, reason: String) -> Error {
        Error::Tensor {
            file: self.name.to_owned(),
            tensor: tensor.to_owned(),
            reason,
        }
    }

    pub fn has(&self, canonical: &str) -> bool {
        let mut places = family::ALL
            .iter()
            .filter_map(|family| (family.layout.gguf_place)(canonical));
        places.any(|place| self.file.tensor(&place.name).is_some())
            || split_name(canonical, "attn_k_b")
                .is_some_and(|name| self.file.tensor(&name).is_some())
    }

    pub fn rows(
        &self,
        config: &Config,
        canonical: &str,
        shape: &[usize],
    ) -> Result<Vec<f32>, Error> {
        if let (Some(k), Some(v)) = (
            split_name(canonical, "attn_k_b"),
            split_name(canonical, "attn_v_b"),
        ) && self.file.tensor(&k).is_some()
        {
            return self.joined(config, &k, &v, shape);
        }
        if canonical.ends_with(".engram.k_weight") {
            // The converter has multiplied it into `q_weight`.
            return Ok(vec![1.0; shape.iter().product()]);
        }
        let (kind, bytes) = self.stored(config, canonical, shape)?;
        Ok(dequantize(kind, &bytes))
    }

    pub fn scheme(&self, config: &Config, canonical: &str) -> Option<Scheme> {
        let place = (config.family.layout.gguf_place)(canonical)?;
        blocks::scheme(self.file.tensor(&place.name)?.ggml_type)
    }

    pub fn quantized(
        &self,
        config: &Config,
        canonical: &str,
        shape: [usize; 2],
    ) -> Result<Option<Quantized>, Error> {
        let (kind, bytes) = self.stored(config, canonical, &shape)?;
        Ok(blocks::unpack(kind, &bytes, shape[1]))
    }

    pub fn blocks(
        &self,
        config: &Config,
        canonical: &str,
        shape: &[usize],
    ) -> Result<Option<Blocks>, Error> {
        let Some(tensor) = (config.family.layout.gguf_place)(canonical)
            .and_then(|place| self.file.tensor(&place.name))
        else {
            return Ok(None);
        };
        // The positions of the f16 numbers with which all values of a block are multiplied or to
        // which they are added.
        let halves: &[usize] = match tensor.ggml_type {
            GgmlType::Q4_0 | GgmlType::Q8_0 => &[0],
            GgmlType::Q4_1 => &[0, 2],
            _ => return Ok(None),
        };
        let (kind, bytes) = self.stored(config, canonical, shape)?;
        let good = |block: &[u8]| {
            halves
                .iter()
                .all(|at| f16::from_le_bytes([block[*at], block[at + 1]]).is_finite())
        };
        match bytes
            .chunks_exact(kind.block_bytes() as usize)
            .position(|block| !good(block))
        {
            Some(block) => Err(self.bad(
                canonical,
                format!("has a scale that is not finite in block {block}"),
            )),
            None => Ok(Some(Blocks { kind, bytes })),
        }
    }

    /// One tensor holds the n-gram tables of all layers.
    pub fn ngram_tables(&self, engram: &Engram) -> Result<Vec<Stored>, Error> {
        let rows = engram.sizes().iter().sum();
        let tensor = self.find(
            &whole("per_layer_token_embd.weight"),
            &[rows, engram.dim],
            0,
        )?;
        let (mut extent, row_bytes) = (self.file.extent(tensor), tensor.bytes / rows as u64);
        let mut tables = Vec::new();
        for rows in engram.sizes() {
            tables.push(Stored {
                extent: extent.clone(),
                form: Form::Ggml(tensor.ggml_type),
                row_bytes,
                scales: None,
            });
            extent.offset += rows as u64 * row_bytes;
        }
        Ok(tables)
    }

    /// Reads a tensor by ggml's own name.
    pub fn values(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        let (kind, bytes) = self.read(&whole(name), shape, 0)?;
        Ok(dequantize(kind, &bytes))
    }

    /// Checks that a tensor exists and has the requested shape and a supported format.
    pub fn check(&self, config: &Config, canonical: &str, shape: &[usize]) -> Result<(), Error> {
        match (
            split_name(canonical, "attn_k_b"),
            split_name(canonical, "attn_v_b"),
        ) {
            (Some(k), Some(v)) if self.file.tensor(&k).is_some() => {
                let [keys, values] = self.halves(config, &k, shape)?;
                self.find(&whole(&k), &keys, 0)?;
                self.find(&whole(&v), &values, 0)?;
            }
            _ => {
                self.locate(config, canonical, shape)?;
            }
        }
        Ok(())
    }

    /// Finds a tensor by its canonical name. If its rows must be reordered, also returns the number
    /// of heads and the bytes in a row.
    fn locate(
        &self,
        config: &Config,
        canonical: &str,
        shape: &[usize],
    ) -> Result<(Place, Option<(usize, usize)>), Error> {
        let place =
            (config.family.layout.gguf_place)(canonical).unwrap_or_else(|| whole(canonical));
        let kind = self.find(&place, shape, experts(config))?.ggml_type;
        let heads = match layer_of(config, &place.name) {
            _ if !config.family.layout.gguf_interleaves => return Ok((place, None)),
            Some(layer) if canonical.contains("self_attn.q_proj.") => layer.heads,
            Some(layer) if canonical.contains("self_attn.k_proj.") => layer.kv_heads(),
            _ => return Ok((place, None)),
        };
        let columns = shape.get(1).copied().unwrap_or(1);
        if !columns.is_multiple_of(kind.block_elements() as usize) {
            return Err(self.bad(
                canonical,
                format!("is stored as {kind}, which cannot be put in order row by row"),
            ));
        }
        let row = columns / kind.block_elements() as usize * kind.block_bytes() as usize;
        Ok((place, Some((heads, row))))
    }

    /// Reads a tensor as it is stored, its rows in canonical order.
    fn stored(
        &self,
        config: &Config,
        canonical: &str,
        shape: &[usize],
    ) -> Result<(GgmlType, Vec<u8>), Error> {
        let (place, order) = self.locate(config, canonical, shape)?;
        let (kind, bytes) = self.read(&place, shape, experts(config))?;
        match order {
            Some((heads, row)) => Ok((kind, uninterleave(&bytes, heads, row))),
            None => Ok((kind, bytes)),
        }
    }

    /// Finds the tensor at `place`. `shape` is ours, with the outermost axis first.
    fn find(&self, place: &Place, shape: &[usize], experts: usize) -> Result<&gguf::Tensor, Error> {
        let tensor = self
            .file
            .tensor(&place.name)
            .ok_or_else(|| self.bad(&place.name, "is missing".into()))?;
        let found: Vec<usize> = tensor.dims.iter().rev().map(|d| *d as usize).collect();
        let wanted = if place.expert.is_some() {
            [&[experts], shape].concat()
        } else {
            shape.to_vec()
        };
        // ggml's converter drops some axes of length 1.
        let is_long = |length: &&usize| **length != 1;
        if found
            .iter()
            .filter(is_long)
            .ne(wanted.iter().filter(is_long))
        {
            let reason = format!("has shape {found:?}, the configuration asks for {wanted:?}");
            return Err(self.bad(&place.name, reason));
        }
        match place.expert {
            Some(expert) if expert >= experts => {
                Err(self.bad(&place.name, format!("has no expert {expert}")))
            }
            _ => Ok(tensor),
        }
    }

    /// Reads a tensor, or one expert's part of it.
    fn read(
        &self,
        place: &Place,
        shape: &[usize],
        experts: usize,
    ) -> Result<(GgmlType, Vec<u8>), Error> {
        self.find(place, shape, experts)?;
        let read = match place.expert {
            Some(expert) => self.file.part(&place.name, expert as u64, experts as u64),
            None => self.file.data(&place.name),
        };
        let (tensor, bytes) = read.map_err(|source| Error::Gguf {
            file: self.name.to_owned(),
            source,
        })?;
        Ok((tensor.ggml_type, bytes))
    }

    /// The shapes of the projections to keys, `[heads, rank, key]`, and to values, `[heads, value,
    /// rank]`, which newer files store separately. `shape` is that of both together.
    fn halves(&self, config: &Config, k: &str, shape: &[usize]) -> Result<[[usize; 3]; 2], Error> {
        let Some(&LayerSpec {
            heads,
            attention: Attention::Latent(latent),
            ..
        }) = layer_of(config, k)
        else {
            return Err(self.bad(
                k,
                "belongs to latent attention, which the model does not have".into(),
            ));
        };
        let (rank, nope, value) = (latent.kv_rank, latent.nope_dim, latent.value_dim);
        if shape != [heads * (nope + value), rank] {
            return Err(self.bad(k, format!("makes no matrix of shape {shape:?}")));
        }
        Ok([[heads, rank, nope], [heads, value, rank]])
    }

    /// Joins what newer files store separately: the projections from the latent vector to keys and
    /// to values.
    ///
    /// The key projection is stored transposed, because ggml uses it in the other direction. Each
    /// head's rows are first keys, then values.
    fn joined(
        &self,
        config: &Config,
        k: &str,
        v: &str,
        shape: &[usize],
    ) -> Result<Vec<f32>, Error> {
        let [keys_shape, values_shape] = self.halves(config, k, shape)?;
        let ([_, rank, nope], [_, value, _]) = (keys_shape, values_shape);
        let keys = self.values(k, &keys_shape)?;
        let values = self.values(v, &values_shape)?;
        let mut out = Vec::with_capacity(keys.len() + values.len());
        for (keys, values) in keys
            .chunks_exact(rank * nope)
            .zip(values.chunks_exact(value * rank))
        {
            for row in 0..nope {
                out.extend((0..rank).map(|column| keys[column * nope + row]));
            }
            out.extend_from_slice(values);
        }
        Ok(out)
    }
}

/// A tensor that is requested as a whole.
fn whole(name: &str) -> Place {
    Place {
        name: name.to_owned(),
        expert: None,
    }
}

fn experts(config: &Config) -> usize {
    config.mixture().map_or(0, |experts| experts.count)
}

/// The name of one half of a tensor whose canonical name means both.
fn split_name(canonical: &str, half: &str) -> Option<String> {
    let layer = canonical
        .strip_prefix("model.layers.")?
        .strip_suffix(".self_attn.kv_b_proj.weight")?;
    Some(format!("blk.{layer}.{half}.weight"))
}

/// The layer that a tensor belongs to, by ggml's name.
fn layer_of<'a>(config: &'a Config, name: &str) -> Option<&'a LayerSpec> {
    let (index, _) = name.strip_prefix("blk.")?.split_once('.')?;
    config.layers.get(index.parse::<usize>().ok()?)
}
