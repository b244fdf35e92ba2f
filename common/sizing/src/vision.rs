//! The memory of vision layers. In a split model, the first part has all of them.

use izar_common::wire::agent::{Device, Quant};
use izar_formats::model::vision::Vision;

use crate::weights::INT16_BITS;

/// A worker's memory for the features of recent images: a hundred of SmolVLM's, or five of a large model's.
pub const FEATURE_BYTES: usize = 256 << 20;

/// The hidden states of a view, its queries, keys and values, and a copy of the last two.
const STATES: usize = 6;

/// The format of their matrices in a deployment with `quant`. They are a small part of a large model,
/// and rounding them to fewer than 16 bits blurs small print.
pub fn quant_of_vision(quant: Quant, device: Device) -> Quant {
    match quant {
        Quant::F32 => Quant::F32,
        Quant::F16 | Quant::Native => Quant::F16,
        // On a CPU, this is also the fastest format for many rows.
        _ if device == Device::Cpu => Quant::Int16,
        _ => Quant::F16,
    }
}

pub fn weight_bytes(vision: &Vision, quant: Quant, device: Device) -> u64 {
    let matrix_bits = match quant_of_vision(quant, device) {
        Quant::F32 => 32.0,
        Quant::Int16 => INT16_BITS,
        _ => 16.0,
    };
    let tensors = vision.tensors();
    let bits = tensors.iter().map(|tensor| {
        // Tables of positions stay in f32.
        let is_table = ["pos_embed", "position_embed"].map(|word| tensor.name.contains(word));
        let is_matrix = tensor.shape.len() > 1 && !is_table.contains(&true);
        let elements: f64 = tensor.shape.iter().map(|size| *size as f64).product();
        elements * if is_matrix { matrix_bits } else { 32.0 }
    });
    (bits.sum::<f64>() / 8.0) as u64
}

/// The memory that encoding the largest view needs.
pub fn step_bytes(vision: &Vision) -> u64 {
    let stack = vision.stack();
    // SAM's heads are three times as wide in attention, and also kept narrow.
    let copies = if matches!(vision, Vision::DeepSeekOcr2(_)) {
        4
    } else {
        1
    };
    (4 * STATES * copies * stack.most_rows * stack.hidden) as u64
}
