//! Reads the matrices of a linear layer, each in the form that the deployment keeps it in.

use std::ops::Range;

use izar_common::wire::agent::Activations;
use izar_formats::gguf::GgmlType;
use izar_formats::model::quantized::{BLOCK, Factors, Quantized};
use izar_formats::model::weights::{Blocks, Raw};
use izar_kernels::{Format, Linear, Row, dry_run};
use izar_sizing::Storage;

use super::{Cut, Loading, blank};
use crate::{Error, format_of};

/// What a layer is for, as far as that affects how it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Projection,
    /// Part of a routed expert. On a card it must be one matrix, to be stacked.
    Routed,
    /// Part of another block whose gate has a limit. On a card it must be one matrix, too.
    Limited,
    /// The embedding or the output layer.
    Table,
    /// It has this format in every deployment.
    Fixed(Format),
}

/// Some outputs of a layer.
enum Part {
    /// These rows of a whole matrix.
    Rows(Matrix, Range<usize>),
    /// Already cut.
    Kept(Quantized),
}

enum Matrix {
    Floats(Vec<f32>),
    /// Quantized blocks of ggml that are used without conversion.
    Blocks(Blocks),
    /// Floats that a card uses without conversion.
    Raw(Raw),
}

impl Loading<'_> {
    /// Reads several projections of the same input as one layer.
    pub(super) fn layer(
        &self,
        role: Role,
        projections: &[(&str, Cut)],
        inputs: &Cut,
        biased: bool,
    ) -> Result<Linear, Error> {
        let mut parts = Vec::with_capacity(projections.len());
        let mut bias = Vec::new();
        for (name, outputs) in projections {
            match (parts.last_mut(), self.part(role, name, outputs, inputs)?) {
                (Some(Part::Kept(last)), Part::Kept(next)) if last.is_like(&next) => {
                    last.append(&next)
                }
                (_, part) => parts.push(part),
            }
            if biased {
                bias.extend(
                    &self.rows(&format!("{name}.bias"), &[outputs.of])?[outputs.kept.clone()],
                );
            }
        }
        let is_one_matrix = matches!(role, Role::Routed | Role::Limited) && self.ops.has_card();
        let needs_one_kernel = is_one_matrix || parts.iter().all(Part::has_floats);
        if needs_one_kernel && parts.chunk_by(Part::shares_kernel).count() > 1 {
            let floats = projections
                .iter()
                .map(|(name, outputs)| self.floats(role, name, outputs, inputs));
            parts = floats.collect::<Result<_, _>>()?;
        }

        let pieces = parts.chunk_by(Part::shares_kernel).map(|parts| {
            let outputs: usize = parts.iter().map(Part::outputs).sum();
            let bias = biased.then(|| bias.drain(..outputs).collect());
            self.piece(role, parts, inputs, bias)
        });
        Ok(Linear::join(pieces.collect()))
    }

    fn part(&self, role: Role, layer: &str, outputs: &Cut, inputs: &Cut) -> Result<Part, Error> {
        let name = format!("{layer}.weight");
        let shape = [outputs.of, inputs.of];
        let storage = self.storage_for(role);
        let starts_at = |size| inputs.kept.start.is_multiple_of(size);
        let rows = |matrix| Part::Rows(matrix, outputs.kept.clone());
        let part = match self.source.scheme(self.config, &name, shape) {
            _ if matches!(role, Role::Fixed(_)) => None,
            Some(scheme) if !storage.keeps(scheme, inputs.of) => None,
            Some(scheme) if scheme.factors != Factors::Own => self
                .source
                .quantized(self.config, &name, shape)?
                .and_then(|whole| whole.cut(outputs.kept.clone(), inputs.kept.clone()))
                .map(Part::Kept),
            Some(_) if starts_at(BLOCK) && inputs.kept.end.is_multiple_of(BLOCK) => {
                let blocks = self.source.blocks(self.config, &name, &shape)?;
                blocks.map(Matrix::Blocks).map(rows)
            }
            None if self.options.is_native => {
                // Kernels read eight weights at once, with one scale.
                let is_aligned = |raw: &Raw| {
                    raw.scales.is_empty() || raw.tile[1].is_multiple_of(8) && starts_at(raw.tile[1])
                };
                let raw = match dry_run::is_on() {
                    true => blank::raw(self.source, &name, shape)?,
                    false => self.source.raw(&name, shape)?,
                };
                raw.filter(is_aligned).map(Matrix::Raw).map(rows)
            }
            _ => None,
        };
        part.map_or_else(|| self.floats(role, layer, outputs, inputs), Ok)
    }

    fn storage_for(&self, role: Role) -> Storage {
        match role {
            Role::Table => self.storage.for_tables(),
            Role::Routed => self.storage.for_routed_experts(),
            _ => self.storage,
        }
    }

    /// The format to which floats are rounded.
    fn format_for(&self, role: Role) -> Format {
        match role {
            Role::Fixed(format) => format,
            _ => format_of(self.storage_for(role).others()),
        }
    }

    fn floats(&self, role: Role, layer: &str, outputs: &Cut, inputs: &Cut) -> Result<Part, Error> {
        let floats = self.rows(&format!("{layer}.weight"), &[outputs.of, inputs.of])?;
        self.check_rounding(layer, self.format_for(role), &floats, inputs.of);
        Ok(Part::Rows(Matrix::Floats(floats), outputs.kept.clone()))
    }

    /// Creates a layer from parts that share a kernel.
    fn piece(&self, role: Role, parts: &[Part], inputs: &Cut, bias: Option<Vec<f32>>) -> Linear {
        let terms = match (self.options.activations, self.options.format) {
            (Activations::Int16, _) => 2,
            // With a scale for 32 inputs instead of 8, one term would cost more precision than int8 allows.
            (Activations::Auto, Format::Int8) if matches!(parts[0], Part::Kept(_)) => 2,
            _ if role == Role::Table => 2,
            _ => 1,
        };
        let format = match &parts[0] {
            Part::Kept(matrix) => return self.ops.keep(matrix, bias, terms),
            Part::Rows(Matrix::Blocks(blocks), _) => format_of_blocks(blocks),
            Part::Rows(..) => self.format_for(role),
        };
        let mut rows = Vec::new();
        for part in parts {
            if let Part::Rows(matrix, outputs) = part {
                rows.extend(outputs.clone().map(|output| matrix.row(output, inputs)));
            }
        }
        self.ops.linear(
            format,
            rows.len(),
            inputs.kept.len(),
            |output| rows[output],
            bias,
            terms,
        )
    }
}

impl Part {
    fn outputs(&self) -> usize {
        match self {
            Self::Rows(_, outputs) => outputs.len(),
            Self::Kept(matrix) => matrix.rows(),
        }
    }

    fn has_floats(&self) -> bool {
        matches!(self, Self::Rows(Matrix::Floats(_) | Matrix::Raw(_), _))
    }

    /// Kept parts that could share one have been appended to each other.
    fn shares_kernel(&self, other: &Self) -> bool {
        let (Self::Rows(one, _), Self::Rows(other, _)) = (self, other) else {
            return false;
        };
        match (one, other) {
            (Matrix::Floats(_), Matrix::Floats(_)) => true,
            (Matrix::Blocks(a), Matrix::Blocks(b)) => format_of_blocks(a) == format_of_blocks(b),
            (Matrix::Raw(a), Matrix::Raw(b)) => a.number == b.number && a.tile[1] == b.tile[1],
            _ => false,
        }
    }
}

impl Matrix {
    fn row(&self, index: usize, inputs: &Cut) -> Row<'_> {
        match self {
            Self::Floats(rows) => Row::F32(&rows[index * inputs.of..][inputs.kept.clone()]),
            Self::Blocks(Blocks { kind, bytes }) => {
                let at = |input| (index * inputs.of + input) / BLOCK * kind.block_bytes() as usize;
                let row = &bytes[at(inputs.kept.start)..at(inputs.kept.end)];
                match kind {
                    GgmlType::Q4_0 => Row::Q4_0(row),
                    GgmlType::Q4_1 => Row::Q4_1(row),
                    _ => Row::Q8_0(row),
                }
            }
            Self::Raw(raw) => {
                let (kept, [height, width]) = (&inputs.kept, raw.tile);
                let at = |input| (index * inputs.of + input) * raw.number.bits() / 8;
                let first = index / height * inputs.of.div_ceil(width);
                let scales = first + kept.start / width..first + kept.end.div_ceil(width);
                Row::Raw {
                    number: raw.number,
                    bytes: &raw.bytes[at(kept.start)..at(kept.end)],
                    scales: raw.scales.get(scales).unwrap_or_default(),
                    group: width,
                }
            }
        }
    }
}

fn format_of_blocks(blocks: &Blocks) -> Format {
    match blocks.kind {
        GgmlType::Q8_0 => Format::Int8,
        _ => Format::Int4,
    }
}
