//! Reads the matrices of a linear layer, each in the form that the deployment keeps it in.

use std::ops::Range;

use izar_common::wire::agent::ActivationPrecision;
use izar_formats::gguf::GgmlType;
use izar_formats::model::quantized::{GroupScaleFormat, QUANT_BLOCK_SIZE, QuantizedMatrix};
use izar_formats::model::weights::{GgmlMatrix, NativeDtypeMatrix};
use izar_kernels::{Linear, PackedWeightFormat, WeightRow, dry_run};
use izar_sizing::WeightStoragePolicy;

use super::{AxisShard, LayerLoader, dry_run_weights};
use crate::{Error, packed_format_of};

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

/// The weights of one projection of a fused linear layer.
enum ProjectionWeights {
    /// These rows of a whole matrix.
    Rows(CheckpointWeightMatrix, Range<usize>),
    /// In the checkpoint's own quantization, and already sharded.
    Prequantized(QuantizedMatrix),
}

enum CheckpointWeightMatrix {
    Floats(Vec<f32>),
    /// Quantized blocks of ggml that are used without conversion.
    Ggml(GgmlMatrix),
    /// Floats that a GPU uses without conversion.
    Raw(NativeDtypeMatrix),
}

impl LayerLoader<'_> {
    /// Reads several projections of the same input as one layer.
    pub(super) fn load_fused_linear(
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
            let floats = projections
                .iter()
                .map(|(name, outputs)| self.read_projection_f32(role, name, outputs, inputs));
            parts = floats.collect::<Result<_, _>>()?;
        }

        let linears = parts
            .chunk_by(ProjectionWeights::shares_kernel)
            .map(|parts| {
                let outputs: usize = parts.iter().map(ProjectionWeights::outputs).sum();
                let bias = has_bias.then(|| bias.drain(..outputs).collect());
                self.build_linear(role, parts, inputs, bias)
            });
        Ok(Linear::concat(linears.collect()))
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
        let select_rows = |matrix| ProjectionWeights::Rows(matrix, outputs.range.clone());
        let part = match self.source.scheme(self.config, &name, shape) {
            _ if matches!(role, LinearRole::FixedFormat(_)) => None,
            Some(scheme) if !storage.keeps_scheme(scheme, inputs.full_len) => None,
            Some(scheme) if scheme.scale_format != GroupScaleFormat::Builtin => self
                .source
                .read_quantized(self.config, &name, shape)?
                .and_then(|full| full.slice(outputs.range.clone(), inputs.range.clone()))
                .map(ProjectionWeights::Prequantized),
            Some(_)
                if starts_at(QUANT_BLOCK_SIZE)
                    && inputs.range.end.is_multiple_of(QUANT_BLOCK_SIZE) =>
            {
                let blocks = self.source.read_ggml(self.config, &name, &shape)?;
                blocks.map(CheckpointWeightMatrix::Ggml).map(select_rows)
            }
            None if self.options.keeps_native_format => {
                // Kernels read eight weights at once, with one scale.
                let is_aligned = |raw: &NativeDtypeMatrix| {
                    raw.scales.is_empty() || raw.tile[1].is_multiple_of(8) && starts_at(raw.tile[1])
                };
                let raw = if dry_run::is_on() {
                    dry_run_weights::read_raw(self.source, &name, shape)?
                } else {
                    self.source.read_raw(&name, shape)?
                };
                raw.filter(is_aligned)
                    .map(CheckpointWeightMatrix::Raw)
                    .map(select_rows)
            }
            _ => None,
        };
        part.map_or_else(
            || self.read_projection_f32(role, layer, outputs, inputs),
            Ok,
        )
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

    fn read_projection_f32(
        &self,
        role: LinearRole,
        layer: &str,
        outputs: &AxisShard,
        inputs: &AxisShard,
    ) -> Result<ProjectionWeights, Error> {
        let floats = self.read_f32(
            &format!("{layer}.weight"),
            &[outputs.full_len, inputs.full_len],
        )?;
        self.check_quantization_loss(layer, self.format_for(role), &floats, inputs.full_len);
        Ok(ProjectionWeights::Rows(
            CheckpointWeightMatrix::Floats(floats),
            outputs.range.clone(),
        ))
    }

    /// Creates a layer from parts that share a kernel.
    fn build_linear(
        &self,
        role: LinearRole,
        parts: &[ProjectionWeights],
        inputs: &AxisShard,
        bias: Option<Vec<f32>>,
    ) -> Linear {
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
                return self
                    .ops
                    .linear_from_quantized(matrix, bias, activation_terms);
            }
            ProjectionWeights::Rows(CheckpointWeightMatrix::Ggml(blocks), _) => {
                format_of_blocks(blocks)
            }
            ProjectionWeights::Rows(..) => self.format_for(role),
        };
        let mut rows = Vec::new();
        for part in parts {
            if let ProjectionWeights::Rows(matrix, outputs) = part {
                rows.extend(outputs.clone().map(|output| matrix.row(output, inputs)));
            }
        }
        self.ops.linear(
            format,
            rows.len(),
            inputs.range.len(),
            |output| rows[output],
            bias,
            activation_terms,
        )
    }
}

impl ProjectionWeights {
    fn outputs(&self) -> usize {
        match self {
            Self::Rows(_, outputs) => outputs.len(),
            Self::Prequantized(matrix) => matrix.rows(),
        }
    }

    fn has_floats(&self) -> bool {
        matches!(
            self,
            Self::Rows(
                CheckpointWeightMatrix::Floats(_) | CheckpointWeightMatrix::Raw(_),
                _
            )
        )
    }

    /// Prequantized parts that could share a kernel have already been appended to each other.
    fn shares_kernel(&self, other: &Self) -> bool {
        let (Self::Rows(matrix, _), Self::Rows(other, _)) = (self, other) else {
            return false;
        };
        match (matrix, other) {
            (CheckpointWeightMatrix::Floats(_), CheckpointWeightMatrix::Floats(_)) => true,
            (CheckpointWeightMatrix::Ggml(a), CheckpointWeightMatrix::Ggml(b)) => {
                format_of_blocks(a) == format_of_blocks(b)
            }
            (CheckpointWeightMatrix::Raw(a), CheckpointWeightMatrix::Raw(b)) => {
                a.dtype == b.dtype && a.tile[1] == b.tile[1]
            }
            _ => false,
        }
    }
}

impl CheckpointWeightMatrix {
    fn row(&self, index: usize, inputs: &AxisShard) -> WeightRow<'_> {
        match self {
            Self::Floats(rows) => {
                WeightRow::F32(&rows[index * inputs.full_len..][inputs.range.clone()])
            }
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
                let [height, width] = raw.tile;
                let at = |input| (index * inputs.full_len + input) * raw.dtype.bits() / 8;
                let first = index / height * inputs.full_len.div_ceil(width);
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

fn format_of_blocks(blocks: &GgmlMatrix) -> PackedWeightFormat {
    match blocks.ggml_type {
        GgmlType::Q8_0 => PackedWeightFormat::Int8,
        _ => PackedWeightFormat::Int4,
    }
}
