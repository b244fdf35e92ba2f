//! Canonical tensors from a GGUF file, which names, orders and stacks some of them differently.

use std::io;
use std::ops::Range;

use super::disk_matrix::{OnDiskDtype, OnDiskMatrix};
use crate::byte_source::TensorExtent;
use crate::gguf::{self, GgmlType};
use crate::model::Error;
use crate::model::config::{AttentionSpec, DecoderConfig, EngramConfig, LayerSpec, family};
use crate::model::gguf::blocks::{self, dequantize};
use crate::model::gguf::{GgufTensorRef, uninterleave};
use crate::model::quantized::QuantScheme;

/// A GGUF file, and its name in errors.
pub(super) struct GgufWeights<'a> {
    pub name: &'a str,
    pub file: &'a gguf::GgufFile,
}

/// The layout of a projection whose rows must be reordered. See [`uninterleave`].
struct RowInterleaving {
    heads: usize,
    row_bytes: usize,
}

/// Where the rows of a matrix are.
pub(super) struct GgufMatrix {
    pub ggml_type: GgmlType,
    pub row_bytes: usize,
    extent: TensorExtent,
    /// The rows of a head, if they must be reordered. See [`uninterleave`].
    interleaved_head_dim: Option<usize>,
}

impl GgufMatrix {
    /// Reads some rows as they are stored, in canonical order.
    pub fn read(&self, rows: Range<usize>) -> io::Result<Vec<u8>> {
        let Some(head_dim) = self.interleaved_head_dim else {
            return self.extent.read_rows(rows, self.row_bytes as u64);
        };
        let heads = rows.start / head_dim..rows.end.div_ceil(head_dim);
        let first_row = heads.start * head_dim;
        let stored = self
            .extent
            .read_rows(first_row..heads.end * head_dim, self.row_bytes as u64)?;
        let ordered = uninterleave(&stored, heads.len(), self.row_bytes);
        let skipped = (rows.start - first_row) * self.row_bytes;
        Ok(ordered[skipped..][..rows.len() * self.row_bytes].to_vec())
    }
}

impl GgufWeights<'_> {
    fn tensor_error(&self, tensor: &str, reason: String) -> Error {
        Error::Tensor {
            file: self.name.to_owned(),
            tensor: tensor.to_owned(),
            reason,
        }
    }

    pub fn has_tensor(&self, canonical: &str) -> bool {
        let mut candidates = family::MODEL_FAMILIES
            .iter()
            .filter_map(|family| (family.layout.locate_in_gguf)(canonical));
        candidates.any(|tensor_ref| self.file.tensor(&tensor_ref.name).is_some())
            || kv_b_half_name(canonical, "attn_k_b")
                .is_some_and(|name| self.file.tensor(&name).is_some())
    }

    pub fn read_f32(
        &self,
        config: &DecoderConfig,
        canonical: &str,
        shape: &[usize],
    ) -> Result<Vec<f32>, Error> {
        if let (Some(k), Some(v)) = (
            kv_b_half_name(canonical, "attn_k_b"),
            kv_b_half_name(canonical, "attn_v_b"),
        ) && self.file.tensor(&k).is_some()
        {
            return self.read_joined_kv_b(config, &k, &v, shape);
        }
        if canonical.ends_with(".engram.k_weight") {
            // The converter has multiplied it into `q_weight`.
            return Ok(vec![1.0; shape.iter().product()]);
        }
        let (ggml_type, bytes) = self.read_bytes(config, canonical, shape)?;
        Ok(dequantize(ggml_type, &bytes))
    }

    pub fn scheme(&self, config: &DecoderConfig, canonical: &str) -> Option<QuantScheme> {
        let tensor_ref = (config.family.layout.locate_in_gguf)(canonical)?;
        blocks::scheme(self.file.tensor(&tensor_ref.name)?.ggml_type)
    }

    /// Returns `None` for a matrix that is not stored row by row, which only [`GgufWeights::read_f32`] reads.
    pub fn find_matrix(
        &self,
        config: &DecoderConfig,
        canonical: &str,
        shape: [usize; 2],
    ) -> Result<Option<GgufMatrix>, Error> {
        let keys = kv_b_half_name(canonical, "attn_k_b");
        if keys.is_some_and(|name| self.file.tensor(&name).is_some()) {
            return Ok(None);
        }
        let (tensor_ref, interleaving) = self.locate(config, canonical, &shape)?;
        let tensor = self.find(&tensor_ref, &shape, expert_count(config))?;
        let [rows, columns] = shape;
        let block_elements = tensor.ggml_type.block_elements() as usize;
        if !columns.is_multiple_of(block_elements) {
            return Ok(None);
        }
        let row_bytes = columns / block_elements * tensor.ggml_type.block_bytes() as usize;
        let mut extent = self.file.extent(tensor);
        extent.offset += (tensor_ref.expert.unwrap_or(0) * rows * row_bytes) as u64;
        Ok(Some(GgufMatrix {
            ggml_type: tensor.ggml_type,
            row_bytes,
            extent,
            interleaved_head_dim: interleaving.map(|interleaving| rows / interleaving.heads),
        }))
    }

    /// One tensor holds the n-gram tables of all layers.
    pub fn ngram_tables(&self, engram: &EngramConfig) -> Result<Vec<OnDiskMatrix>, Error> {
        let rows = engram.table_sizes().iter().sum();
        let tensor = self.find(
            &whole_tensor("per_layer_token_embd.weight"),
            &[rows, engram.head_dim],
            0,
        )?;
        let mut extent = self.file.extent(tensor);
        let row_bytes = tensor.bytes / rows as u64;
        let mut tables = Vec::new();
        for rows in engram.table_sizes() {
            tables.push(OnDiskMatrix {
                extent: extent.clone(),
                dtype: OnDiskDtype::Ggml(tensor.ggml_type),
                row_bytes,
                scales: None,
            });
            extent.offset += rows as u64 * row_bytes;
        }
        Ok(tables)
    }

    /// Reads a tensor by ggml's own name.
    pub fn read_by_ggml_name(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        let (ggml_type, bytes) = self.read(&whole_tensor(name), shape, 0)?;
        Ok(dequantize(ggml_type, &bytes))
    }

    /// Checks that a tensor exists and has the requested shape and a supported format.
    pub fn check(
        &self,
        config: &DecoderConfig,
        canonical: &str,
        shape: &[usize],
    ) -> Result<(), Error> {
        match (
            kv_b_half_name(canonical, "attn_k_b"),
            kv_b_half_name(canonical, "attn_v_b"),
        ) {
            (Some(k), Some(v)) if self.file.tensor(&k).is_some() => {
                let [keys, values] = self.kv_b_shapes(config, &k, shape)?;
                self.find(&whole_tensor(&k), &keys, 0)?;
                self.find(&whole_tensor(&v), &values, 0)?;
            }
            _ => {
                self.locate(config, canonical, shape)?;
            }
        }
        Ok(())
    }

    /// Finds a tensor by its canonical name. If its rows must be reordered, also returns their layout.
    fn locate(
        &self,
        config: &DecoderConfig,
        canonical: &str,
        shape: &[usize],
    ) -> Result<(GgufTensorRef, Option<RowInterleaving>), Error> {
        let tensor_ref = (config.family.layout.locate_in_gguf)(canonical)
            .unwrap_or_else(|| whole_tensor(canonical));
        let ggml_type = self
            .find(&tensor_ref, shape, expert_count(config))?
            .ggml_type;
        let heads = match layer_of(config, &tensor_ref.name) {
            _ if !config.family.layout.gguf_interleaves => return Ok((tensor_ref, None)),
            Some(layer) if canonical.contains("self_attn.q_proj.") => layer.heads,
            Some(layer) if canonical.contains("self_attn.k_proj.") => layer.kv_heads(),
            _ => return Ok((tensor_ref, None)),
        };
        let columns = shape.get(1).copied().unwrap_or(1);
        if !columns.is_multiple_of(ggml_type.block_elements() as usize) {
            return Err(self.tensor_error(
                canonical,
                format!("is stored as {ggml_type}, which cannot be put in order row by row"),
            ));
        }
        let row_bytes =
            columns / ggml_type.block_elements() as usize * ggml_type.block_bytes() as usize;
        Ok((tensor_ref, Some(RowInterleaving { heads, row_bytes })))
    }

    /// Reads a tensor as it is stored, its rows in canonical order.
    fn read_bytes(
        &self,
        config: &DecoderConfig,
        canonical: &str,
        shape: &[usize],
    ) -> Result<(GgmlType, Vec<u8>), Error> {
        let (tensor_ref, interleaving) = self.locate(config, canonical, shape)?;
        let (ggml_type, bytes) = self.read(&tensor_ref, shape, expert_count(config))?;
        match interleaving {
            Some(RowInterleaving { heads, row_bytes }) => {
                Ok((ggml_type, uninterleave(&bytes, heads, row_bytes)))
            }
            None => Ok((ggml_type, bytes)),
        }
    }

    /// Finds the tensor that `tensor_ref` names. `shape` has the outermost axis first.
    fn find(
        &self,
        tensor_ref: &GgufTensorRef,
        shape: &[usize],
        experts: usize,
    ) -> Result<&gguf::GgufTensor, Error> {
        let tensor = self
            .file
            .tensor(&tensor_ref.name)
            .ok_or_else(|| self.tensor_error(&tensor_ref.name, "is missing".into()))?;
        let found: Vec<usize> = tensor.dims.iter().rev().map(|d| *d as usize).collect();
        let expected = if tensor_ref.expert.is_some() {
            [&[experts], shape].concat()
        } else {
            shape.to_vec()
        };
        // ggml's converter drops some axes of length 1.
        let is_long = |length: &&usize| **length != 1;
        if found
            .iter()
            .filter(is_long)
            .ne(expected.iter().filter(is_long))
        {
            let reason = format!("has shape {found:?}, the configuration asks for {expected:?}");
            return Err(self.tensor_error(&tensor_ref.name, reason));
        }
        match tensor_ref.expert {
            Some(expert) if expert >= experts => {
                Err(self.tensor_error(&tensor_ref.name, format!("has no expert {expert}")))
            }
            _ => Ok(tensor),
        }
    }

    /// Reads a tensor, or one expert's part of it.
    fn read(
        &self,
        tensor_ref: &GgufTensorRef,
        shape: &[usize],
        experts: usize,
    ) -> Result<(GgmlType, Vec<u8>), Error> {
        self.find(tensor_ref, shape, experts)?;
        let read = match tensor_ref.expert {
            Some(expert) => self
                .file
                .read_slice(&tensor_ref.name, expert as u64, experts as u64),
            None => self.file.read_tensor(&tensor_ref.name),
        };
        let (tensor, bytes) = read.map_err(|source| Error::Gguf {
            file: self.name.to_owned(),
            source,
        })?;
        Ok((tensor.ggml_type, bytes))
    }

    /// The shapes of the projections to keys, `[heads, rank, key]`, and to values, `[heads, value,
    /// rank]`, which newer files store separately. `shape` is that of both together.
    fn kv_b_shapes(
        &self,
        config: &DecoderConfig,
        k: &str,
        shape: &[usize],
    ) -> Result<[[usize; 3]; 2], Error> {
        let Some(&LayerSpec {
            heads,
            attention: AttentionSpec::Mla(mla),
            ..
        }) = layer_of(config, k)
        else {
            return Err(self.tensor_error(
                k,
                "belongs to latent attention, which the model does not have".into(),
            ));
        };
        let rank = mla.kv_lora_rank;
        let nope = mla.nope_dim;
        let value = mla.value_dim;
        if shape != [heads * (nope + value), rank] {
            return Err(self.tensor_error(k, format!("makes no matrix of shape {shape:?}")));
        }
        Ok([[heads, rank, nope], [heads, value, rank]])
    }

    /// Joins what newer files store separately: the projections from the latent vector to keys and
    /// to values.
    ///
    /// The key projection is stored transposed, because ggml uses it in the other direction. Each
    /// head's rows are first keys, then values.
    fn read_joined_kv_b(
        &self,
        config: &DecoderConfig,
        k: &str,
        v: &str,
        shape: &[usize],
    ) -> Result<Vec<f32>, Error> {
        let [keys_shape, values_shape] = self.kv_b_shapes(config, k, shape)?;
        let [_, rank, nope] = keys_shape;
        let [_, value, _] = values_shape;
        let keys = self.read_by_ggml_name(k, &keys_shape)?;
        let values = self.read_by_ggml_name(v, &values_shape)?;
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
fn whole_tensor(name: &str) -> GgufTensorRef {
    GgufTensorRef {
        name: name.to_owned(),
        expert: None,
    }
}

fn expert_count(config: &DecoderConfig) -> usize {
    config.moe().map_or(0, |experts| experts.count)
}

/// ggml's name for the key or the value half of `kv_b_proj`; `None` for any other tensor.
fn kv_b_half_name(canonical: &str, half: &str) -> Option<String> {
    let layer = canonical
        .strip_prefix("model.layers.")?
        .strip_suffix(".self_attn.kv_b_proj.weight")?;
    Some(format!("blk.{layer}.{half}.weight"))
}

/// The layer that a tensor belongs to, by ggml's name.
fn layer_of<'a>(config: &'a DecoderConfig, name: &str) -> Option<&'a LayerSpec> {
    let (index, _) = name.strip_prefix("blk.")?.split_once('.')?;
    config.layers.get(index.parse::<usize>().ok()?)
}
