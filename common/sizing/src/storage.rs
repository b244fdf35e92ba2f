//! Decides which quantized matrices a deployment keeps as they are, and what becomes of the others.
//! Workers load by these rules, and their memory is planned by them.

use izar_common::wire::agent::{Device, EngineOptions, Quant};
use izar_formats::model::config::Config;
use izar_formats::model::quantized::{BLOCK, Code, Factors, Scheme};
use izar_formats::model::weights::Source;

/// Bits of a weight in Izar's own formats, with its share of the scales.
pub(crate) const INT8_BITS: f64 = 8.5;
pub(crate) const INT4_BITS: f64 = 5.0;

/// How a deployment stores the matrices of a checkpoint.
#[derive(Debug, Clone, Copy)]
pub struct Storage {
    quant: Quant,
    /// The format of routed experts.
    routed: Quant,
    on_card: bool,
    is_for_tables: bool,
    precision: Precision,
}

/// What most of the weights in a checkpoint's layers are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precision {
    Floats,
    Quantized,
    /// Some have 4 bits, and most at most 5: `Q4_K_M` gives that many to rows of some lengths.
    FourBits,
}

impl Storage {
    pub fn new(config: &Config, source: &Source, engine: &EngineOptions) -> Self {
        let precision = Precision::of(config, |name, shape| source.scheme(config, name, shape));
        Self::of(precision, engine.quant, engine.device)
    }

    pub(crate) fn of(precision: Precision, quant: Quant, device: Device) -> Self {
        let on_card = device != Device::Cpu || quant == Quant::Native;
        let (quant, routed) = match quant {
            Quant::Int4Experts => (Quant::Int8, Quant::Int4),
            other => (other, other),
        };
        Self {
            quant,
            routed,
            on_card,
            is_for_tables: false,
            precision,
        }
    }

    /// Whether a matrix with this many inputs is kept.
    pub fn keeps(self, scheme: Scheme, inputs: usize) -> bool {
        // Smaller groups would mostly be padding. A card looks up embeddings without an order.
        if scheme.group < BLOCK / 2
            || self.on_card && self.is_for_tables && scheme.needs_order(inputs)
        {
            return false;
        }
        let fits = |bits| self.row_bits(scheme, inputs, inputs) <= bits * inputs as f64;
        match self.others() {
            Quant::F32 | Quant::F16 | Quant::Int16 => false,
            // A card has `native` to keep everything, so these two are there to limit its memory.
            Quant::Int8 if self.on_card => fits(INT8_BITS),
            Quant::Int4 if self.on_card => fits(INT4_BITS),
            Quant::Int4 => scheme.code == Code::Integer(4),
            Quant::Int8 | Quant::Int4Experts | Quant::Native => true,
        }
    }

    /// The format of matrices that are not kept. What the publisher of a 4-bit checkpoint has left more
    /// precise is not rounded to 4 bits.
    pub fn others(self) -> Quant {
        match (self.quant, self.precision) {
            (Quant::Int4, Precision::FourBits) if !self.on_card => Quant::Int8,
            _ => self.quant,
        }
    }

    /// The rules for the embedding and the output layer. Rounding errors matter most in these two,
    /// because one is the input of everything, and the other decides between tokens.
    pub fn for_tables(self) -> Self {
        let quant = match self.quant {
            Quant::Int4 => Quant::Int8,
            other => other,
        };
        Self {
            quant,
            is_for_tables: true,
            ..self
        }
    }

    /// The rules for routed experts. They are nearly all of a large mixture's weights, but a token meets
    /// only a few of them, so their errors matter least.
    pub fn for_routed_experts(self) -> Self {
        Self {
            quant: self.routed,
            ..self
        }
    }

    /// The format of the matrices that latent attention derives, which have lost their groups.
    pub fn derived(self) -> Quant {
        match self.others() {
            Quant::Native => Quant::F16,
            Quant::Int8 if !self.on_card && self.precision != Precision::Floats => Quant::F16,
            other => other,
        }
    }

    /// The memory of a kept row, in a process that has `own` of its `inputs`.
    pub(crate) fn row_bits(self, scheme: Scheme, inputs: usize, own: usize) -> f64 {
        let bits = scheme.code.bits();
        if scheme.factors == Factors::Own {
            return own as f64 * if bits == 4 { INT4_BITS } else { INT8_BITS };
        }
        // A part of a scattered row has some inputs of every group. On average, half a block pads them.
        let is_ragged = scheme.is_scattered && own < inputs && scheme.group < inputs;
        let groups = if is_ragged { inputs } else { own }.div_ceil(scheme.group);
        let columns = match is_ragged {
            true => groups * BLOCK.max(own / groups + BLOCK / 2),
            false => own + (groups - 1) * (scheme.group.next_multiple_of(BLOCK) - scheme.group),
        };

        if self.on_card {
            let is_even =
                |size| !is_ragged && scheme.group.is_multiple_of(size) && own.is_multiple_of(size);
            let group = scheme.even_group(|size| groups == 1 || is_even(size));
            let bits = if bits == 4 && group >= BLOCK { 4 } else { 8 };
            let factor_bits = if scheme.code == Code::E4m3 { 32 } else { 64 };
            return (columns.div_ceil(group) * (group * bits + factor_bits)) as f64;
        }
        let numbers = if scheme.factors == Factors::Short {
            1
        } else {
            2
        };
        let runs = scheme.run.map_or(0, |run| columns / run);
        (columns.next_multiple_of(BLOCK) * bits + numbers * (32 * groups + 8 * runs)) as f64
    }
}

impl Precision {
    pub(crate) fn of(config: &Config, scheme: impl Fn(&str, [usize; 2]) -> Option<Scheme>) -> Self {
        // The number of weights for each number of bits; floats count as 16.
        let mut weights = [0.0; 17];
        for tensor in config.tensors() {
            if let [outputs, inputs] = tensor.shape[..]
                && tensor.name.contains("layers.")
            {
                let scheme = scheme(&tensor.name, [outputs, inputs]);
                weights[scheme.map_or(16, |scheme| scheme.code.bits())] +=
                    outputs as f64 * inputs as f64;
            }
        }
        let up_to = |bits: usize| weights[..=bits].iter().sum::<f64>();
        if up_to(4) > 0.0 && 2.0 * up_to(5) > up_to(16) {
            Self::FourBits
        } else if 2.0 * up_to(8) > up_to(16) {
            Self::Quantized
        } else {
            Self::Floats
        }
    }
}
