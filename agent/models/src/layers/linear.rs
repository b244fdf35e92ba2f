//! Reads the matrices of a linear layer, each in the form that the deployment keeps it in.

use izar_common::wire::agent::ActivationPrecision;
use izar_formats::gguf::GgmlType;
use izar_formats::model::quantized::{GroupScaleFormat, QUANT_BLOCK_SIZE, QuantizedMatrix};
use izar_formats::model::weights::{GgmlMatrix, MatrixReader, NativeDtypeMatrix};
use izar_kernels::cpu::memory::{recycle_buffer, take_buffer};
use izar_kernels::{Linear, PackedWeightFormat, WeightRow, dry_run};
use izar_sizing::WeightStoragePolicy;

use super::deferred::zero_linear;
use super::strips::{LazyRows, read_kept};
use super::{AxisShard, LayerLoader, dry_run_weights};
use crate::importance::MatrixKey;
use crate::{Error, packed_format_of, quant_loss};

/// What a layer is for, as far as that affects how it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinearRole {
    Projection,
    /// Part of a routed expert. On a GPU it must be one matrix, to be stacked.
    RoutedExpert,
    /// Part of another MLP that has a SwiGLU limit. On a GPU it must be one matrix, too.
    ClampedMlp,
    /// The embedding or the LM head.
    TokenTable,
    /// It has this format in every deployment.
    FixedFormat(PackedWeightFormat),
}

/// This rank's rows of one projection of a fused linear layer.
enum ProjectionWeights {
    /// They are read while they are rounded.
    Floats(FloatProjection),
    /// This many rows, with all of their inputs.
    Rows(CheckpointWeightMatrix, usize),
    /// In the checkpoint's own quantization, with this rank's inputs.
    Prequantized(QuantizedMatrix),
}

struct FloatProjection {
    layer: String,
    outputs: AxisShard,
}

enum CheckpointWeightMatrix {
    /// Quantized blocks of ggml that are used without conversion.
    Ggml(GgmlMatrix),
    /// Floats that a GPU uses without conversion.
    Raw(NativeDtypeMatrix),
}

impl LayerLoader<'_> {
    /// Reads several projections of the same input as one layer. A calibration defers that until the layer is used.
    pub(super) fn load_fused_linear(
        &self,
        role: LinearRole,
        projections: &[(&str, AxisShard)],
        inputs: &AxisShard,
        has_bias: bool,
    ) -> Result<Linear, Error> {
        let Some(deferred) = self.deferred else {
            return self.read_fused_linear(role, projections, inputs, has_bias);
        };
        let owned: Vec<_> = projections
            .iter()
            .map(|(name, outputs)| ((*name).to_owned(), outputs.clone()))
            .collect();
        let outputs: usize = projections.iter().map(|(_, rows)| rows.range.len()).sum();
        let width = inputs.range.len();
        let inputs = inputs.clone();
        Ok(Linear::Deferred(deferred.defer(
            importance_key(projections),
            width,
            move |loader| {
                let projections: Vec<_> = owned
                    .iter()
                    .map(|(name, outputs)| (name.as_str(), outputs.clone()))
                    .collect();
                loader.read_fused_linear(role, &projections, &inputs, has_bias)
            },
            move |ops| zero_linear(ops, outputs, width),
        )))
    }

    fn read_fused_linear(
        &self,
        role: LinearRole,
        projections: &[(&str, AxisShard)],
        inputs: &AxisShard,
        has_bias: bool,
    ) -> Result<Linear, Error> {
        let mut parts = Vec::with_capacity(projections.len());
        let mut bias = Vec::new();
        for (name, outputs) in projections {
            match (
                parts.last_mut(),
                self.read_projection(role, name, outputs, inputs)?,
            ) {
                (
                    Some(ProjectionWeights::Prequantized(last)),
                    ProjectionWeights::Prequantized(next),
                ) if last.is_compatible(&next) => last.append(&next),
                (_, part) => parts.push(part),
            }
            if has_bias {
                bias.extend(
                    &self.read_f32(&format!("{name}.bias"), &[outputs.full_len])?
                        [outputs.range.clone()],
                );
            }
        }
        let is_one_matrix =
            matches!(role, LinearRole::RoutedExpert | LinearRole::ClampedMlp) && self.ops.has_gpu();
        let needs_one_kernel = is_one_matrix || parts.iter().all(ProjectionWeights::has_floats);
        if needs_one_kernel && parts.chunk_by(ProjectionWeights::shares_kernel).count() > 1 {
            parts = projections
                .iter()
                .map(|(name, outputs)| ProjectionWeights::floats(name, outputs))
                .collect();
        }

        let key = importance_key(projections);
        let importance = self.importance(self.format_for(role), &key, inputs);
        let linears = parts
            .chunk_by(ProjectionWeights::shares_kernel)
            .map(|parts| {
                let outputs: usize = parts.iter().map(ProjectionWeights::outputs).sum();
                let bias = has_bias.then(|| bias.drain(..outputs).collect());
                self.build_linear(role, parts, inputs, importance.as_deref(), bias)
            });
        Ok(Linear::concat(linears.collect::<Result<_, _>>()?))
    }

    fn read_projection(
        &self,
        role: LinearRole,
        layer: &str,
        outputs: &AxisShard,
        inputs: &AxisShard,
    ) -> Result<ProjectionWeights, Error> {
        let name = format!("{layer}.weight");
        let shape = [outputs.full_len, inputs.full_len];
        let storage = self.storage_for(role);
        let starts_at = |size| inputs.range.start.is_multiple_of(size);
        let rows = &outputs.range;
        let with_rows = |matrix| ProjectionWeights::Rows(matrix, rows.len());
        let open = || MatrixReader::open(self.source, self.config, &name, shape);
        let part = match self.source.scheme(self.config, &name, shape) {
            _ if matches!(role, LinearRole::FixedFormat(_)) => None,
            Some(scheme) if !storage.keeps_scheme(scheme, inputs.full_len) => None,
            Some(scheme) if scheme.scale_format != GroupScaleFormat::Builtin => {
                let reader = open()?;
                let read = |rows| reader.read_quantized(rows, inputs.range.clone());
                read_kept(&reader, rows, read)?.map(ProjectionWeights::Prequantized)
            }
            Some(_)
                if starts_at(QUANT_BLOCK_SIZE)
                    && inputs.range.end.is_multiple_of(QUANT_BLOCK_SIZE) =>
            {
                let reader = open()?;
                let blocks = read_kept(&reader, rows, |rows| reader.read_ggml(rows))?;
                blocks.map(CheckpointWeightMatrix::Ggml).map(with_rows)
            }
            None if self.options.keeps_native_format => {
                // Kernels read eight weights at once, with one scale.
                let is_aligned = |raw: &NativeDtypeMatrix| {
                    raw.scales.is_empty()
                        || raw.group_size.is_multiple_of(8) && starts_at(raw.group_size)
                };
                let read = || {
                    let reader = open()?;
                    read_kept(&reader, rows, |rows| reader.read_raw(rows))
                };
                let raw = if dry_run::is_on() {
                    dry_run_weights::read_raw(&name, [rows.len(), inputs.full_len], read)?
                } else {
                    read()?
                };
                raw.filter(is_aligned)
                    .map(CheckpointWeightMatrix::Raw)
                    .map(with_rows)
            }
            _ => None,
        };
        Ok(part.unwrap_or_else(|| ProjectionWeights::floats(layer, outputs)))
    }

    fn storage_for(&self, role: LinearRole) -> WeightStoragePolicy {
        match role {
            LinearRole::TokenTable => self.storage.for_embeddings(),
            LinearRole::RoutedExpert => self.storage.for_routed_experts(),
            _ => self.storage,
        }
    }

    /// The format to which floats are quantized.
    fn format_for(&self, role: LinearRole) -> PackedWeightFormat {
        match role {
            LinearRole::FixedFormat(format) => format,
            _ => packed_format_of(self.storage_for(role).fallback_quant()),
        }
    }

    /// Creates a layer from parts that share a kernel.
    fn build_linear(
        &self,
        role: LinearRole,
        parts: &[ProjectionWeights],
        inputs: &AxisShard,
        importance: Option<&[f32]>,
        bias: Option<Vec<f32>>,
    ) -> Result<Linear, Error> {
        let activation_terms = match (self.options.activations, self.options.weight_format) {
            (ActivationPrecision::Int16, _) => 2,
            // With a scale for 32 inputs instead of 8, one term would cost more precision than int8 allows.
            (ActivationPrecision::Auto, PackedWeightFormat::Int8)
                if matches!(parts[0], ProjectionWeights::Prequantized(_)) =>
            {
                2
            }
            _ if role == LinearRole::TokenTable => 2,
            _ => 1,
        };
        let format = match &parts[0] {
            ProjectionWeights::Prequantized(matrix) => {
                return Ok(self
                    .ops
                    .linear_from_quantized(matrix, bias, activation_terms));
            }
            ProjectionWeights::Floats(_) => {
                let parts: Vec<_> = parts
                    .iter()
                    .filter_map(ProjectionWeights::as_floats)
                    .collect();
                return self.round_floats(role, &parts, inputs, importance, bias, activation_terms);
            }
            ProjectionWeights::Rows(CheckpointWeightMatrix::Ggml(blocks), _) => {
                format_of_blocks(blocks)
            }
            ProjectionWeights::Rows(..) => self.format_for(role),
        };
        let mut rows = Vec::new();
        for part in parts {
            if let ProjectionWeights::Rows(matrix, outputs) = part {
                rows.extend((0..*outputs).map(|output| matrix.row(output, inputs)));
            }
        }
        Ok(self.ops.linear(
            format,
            rows.len(),
            inputs.range.len(),
            |output| rows[output],
            bias,
            activation_terms,
        ))
    }

    /// Creates a layer from floats. The threads that round its rows also read them.
    fn round_floats(
        &self,
        role: LinearRole,
        parts: &[&FloatProjection],
        inputs: &AxisShard,
        importance: Option<&[f32]>,
        bias: Option<Vec<f32>>,
        activation_terms: usize,
    ) -> Result<Linear, Error> {
        let format = self.format_for(role);
        let width = inputs.range.len();
        // The part and the row of each output.
        let mut places = Vec::new();
        for (index, part) in parts.iter().enumerate() {
            places.extend((0..part.outputs.range.len()).map(|row| (index, row)));
        }
        let outputs = places.len();
        if dry_run::is_on() {
            let zeros = vec![0.0; width];
            let row = |_| WeightRow::F32(&zeros);
            return Ok(self
                .ops
                .linear(format, outputs, width, row, bias, activation_terms));
        }

        let mut readers = Vec::new();
        for part in parts {
            let name = format!("{}.weight", part.layer);
            let shape = [part.outputs.full_len, inputs.full_len];
            readers.push(MatrixReader::open(self.source, self.config, &name, shape)?);
        }
        // A calibration reads thousands of experts of one size. The free buffers end with its thread.
        let reuses_buffers = role == LinearRole::RoutedExpert && self.deferred.is_some();
        let mut buffers = vec![Vec::new(); parts.len()];
        if reuses_buffers {
            for (buffer, part) in buffers.iter_mut().zip(parts) {
                *buffer = take_buffer(part.outputs.range.len() * width);
            }
        }
        let mut matrices = Vec::new();
        for ((part, reader), buffer) in parts.iter().zip(&readers).zip(&mut buffers) {
            let rows = part.outputs.range.clone();
            matrices.push(LazyRows::new(reader, rows, inputs.range.clone(), buffer));
        }
        let row = |output: usize| {
            let (part, row) = places[output];
            WeightRow::from_floats(matrices[part].row(row), importance)
        };
        let linear = self
            .ops
            .linear(format, outputs, width, row, bias, activation_terms);

        for (part, matrix) in parts.iter().zip(matrices) {
            let sample: Vec<_> = quant_loss::sampled_rows(part.outputs.range.len())
                .map(|row| matrix.row(row))
                .collect();
            matrix.finish()?;
            self.check_quantization_loss(
                &part.layer,
                format,
                &sample.concat(),
                inputs,
                importance,
            )?;
        }
        if reuses_buffers {
            buffers.into_iter().for_each(recycle_buffer);
        }
        Ok(linear)
    }
}

impl ProjectionWeights {
    fn floats(layer: &str, outputs: &AxisShard) -> Self {
        Self::Floats(FloatProjection {
            layer: layer.to_owned(),
            outputs: outputs.clone(),
        })
    }

    fn as_floats(&self) -> Option<&FloatProjection> {
        match self {
            Self::Floats(projection) => Some(projection),
            _ => None,
        }
    }

    fn outputs(&self) -> usize {
        match self {
            Self::Floats(projection) => projection.outputs.range.len(),
            Self::Rows(_, outputs) => *outputs,
            Self::Prequantized(matrix) => matrix.rows(),
        }
    }

    fn has_floats(&self) -> bool {
        matches!(
            self,
            Self::Floats(_) | Self::Rows(CheckpointWeightMatrix::Raw(_), _)
        )
    }

    /// Prequantized parts that could share a kernel have already been appended to each other.
    fn shares_kernel(&self, other: &Self) -> bool {
        use CheckpointWeightMatrix::{Ggml, Raw};
        match (self, other) {
            (Self::Floats(_), Self::Floats(_)) => true,
            (Self::Rows(Ggml(a), _), Self::Rows(Ggml(b), _)) => {
                format_of_blocks(a) == format_of_blocks(b)
            }
            (Self::Rows(Raw(a), _), Self::Rows(Raw(b), _)) => {
                a.dtype == b.dtype && a.group_size == b.group_size
            }
            _ => false,
        }
    }
}

impl CheckpointWeightMatrix {
    fn row(&self, index: usize, inputs: &AxisShard) -> WeightRow<'_> {
        match self {
            Self::Ggml(GgmlMatrix { ggml_type, bytes }) => {
                let at = |input| {
                    (index * inputs.full_len + input) / QUANT_BLOCK_SIZE
                        * ggml_type.block_bytes() as usize
                };
                let row = &bytes[at(inputs.range.start)..at(inputs.range.end)];
                match ggml_type {
                    GgmlType::Q4_0 => WeightRow::Q4_0(row),
                    GgmlType::Q4_1 => WeightRow::Q4_1(row),
                    _ => WeightRow::Q8_0(row),
                }
            }
            Self::Raw(raw) => {
                let kept = &inputs.range;
                let width = raw.group_size;
                let at = |input| (index * inputs.full_len + input) * raw.dtype.bits() / 8;
                let first = index * inputs.full_len.div_ceil(width);
                let scales = first + kept.start / width..first + kept.end.div_ceil(width);
                WeightRow::Raw {
                    number: raw.dtype,
                    bytes: &raw.bytes[at(kept.start)..at(kept.end)],
                    scales: raw.scales.get(scales).unwrap_or_default(),
                    group_size: width,
                }
            }
        }
    }
}

/// Fused projections have the same inputs, so they share the entry of the first in an importance matrix.
fn importance_key(projections: &[(&str, AxisShard)]) -> MatrixKey {
    let (name, outputs) = &projections[0];
    MatrixKey {
        name: (*name).to_owned(),
        first_output: outputs.range.start,
    }
}

fn format_of_blocks(blocks: &GgmlMatrix) -> PackedWeightFormat {
    match blocks.ggml_type {
        GgmlType::Q8_0 => PackedWeightFormat::Int8,
        _ => PackedWeightFormat::Int4,
    }
}
