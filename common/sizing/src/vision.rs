//! The memory of the vision encoder. In a split model, rank 0 has all of it.

use izar_common::wire::agent::{ComputeDevice, WeightQuantization};
use izar_formats::model::vision::VisionConfig;

use crate::weights::INT16_BITS_PER_WEIGHT;

/// A worker's memory for the features of recent images: a hundred of SmolVLM's, or five of a large model's.
pub const IMAGE_FEATURE_CACHE_BYTES: usize = 256 << 20;

/// The hidden states of a view, its queries, keys and values, and a copy of the last two.
const VIT_ACTIVATION_TENSOR_COUNT: usize = 6;

/// The format of the vision encoder's matrices in a deployment with `quant`. They are a small part of a large model,
/// and quantizing them to fewer than 16 bits blurs small print.
pub fn vision_quant(quant: WeightQuantization, device: ComputeDevice) -> WeightQuantization {
    match quant {
        WeightQuantization::F32 => WeightQuantization::F32,
        WeightQuantization::F16 | WeightQuantization::Native => WeightQuantization::F16,
        // On a CPU, this is also the fastest format for many rows.
        _ if device == ComputeDevice::Cpu => WeightQuantization::Int16,
        _ => WeightQuantization::F16,
    }
}

pub fn weight_bytes(
    vision: &VisionConfig,
    quant: WeightQuantization,
    device: ComputeDevice,
) -> u64 {
    let matrix_bits = match vision_quant(quant, device) {
        WeightQuantization::F32 => 32.0,
        WeightQuantization::Int16 => INT16_BITS_PER_WEIGHT,
        _ => 16.0,
    };
    let tensors = vision.tensors();
    let bits = tensors.iter().map(|tensor| {
        // Position embeddings stay in f32.
        let is_table = ["pos_embed", "position_embed"].map(|word| tensor.name.contains(word));
        let is_matrix = tensor.shape.len() > 1 && !is_table.contains(&true);
        let elements: f64 = tensor.shape.iter().map(|size| *size as f64).product();
        elements * if is_matrix { matrix_bits } else { 32.0 }
    });
    (bits.sum::<f64>() / 8.0) as u64
}

/// The memory that encoding the largest view needs.
pub fn step_bytes(vision: &VisionConfig) -> u64 {
    let stack = vision.vit();
    // SAM's heads are three times as wide in attention, and also kept narrow.
    let copies = if matches!(vision, VisionConfig::DeepSeekOcr2(_)) {
        4
    } else {
        1
    };
    (4 * VIT_ACTIVATION_TENSOR_COUNT * copies * stack.max_patches * stack.hidden_size) as u64
}
