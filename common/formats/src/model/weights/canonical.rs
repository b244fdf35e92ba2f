//! Gives the tensors of a checkpoint their canonical names, so that nothing else has to know how it
//! nests or stacks them.
//!
//! A checkpoint with vision layers has its language model under a prefix. Newer ones also store all
//! experts of a layer in one tensor; each expert's matrix is a range of its bytes, or in
//! Qwen3-VL a range of its columns.

use crate::model::vision::deepseek_ocr2;
use crate::safetensors::{CheckpointTensor, ShardedCheckpoint};

/// The prefixes of nested language models, and their replacements, which are applied in order. transformers saves
/// Kimi's layers as `blocks`.
const TENSOR_PREFIX_REPLACEMENTS: [(&str, &str); 5] = [
    ("visual.", "model.visual."),
    ("model.text_model.", "model."),
    ("model.language_model.", "model."),
    ("language_model.", ""),
    ("model.blocks.", "model.layers."),
];

/// The most matrices that are cut out of stacked expert tensors, because each needs memory. It is ten times what the
/// largest models have. Further stacks stay whole, so their experts are reported as missing.
const MAX_UNSTACKED_MATRICES: u64 = 1_000_000;

pub(super) fn canonicalize(checkpoint: ShardedCheckpoint) -> ShardedCheckpoint {
    let mut matrices_left = MAX_UNSTACKED_MATRICES;
    let is_transposed = has_transposed_stacks(&checkpoint);
    checkpoint.replace_tensors(|mut tensor| {
        for (nested, canonical) in TENSOR_PREFIX_REPLACEMENTS {
            if let Some(rest) = tensor.name.strip_prefix(nested) {
                tensor.name = format!("{canonical}{rest}");
            }
        }
        tensor.name = deepseek_ocr2::canonical_name(&tensor.name).unwrap_or(tensor.name);
        unstack(&tensor, is_transposed, &mut matrices_left).unwrap_or_else(|| vec![tensor])
    })
}

/// Whether stacked experts are `[experts, columns, rows]`. One stack alone may be square, so both stacks of a layer are
/// compared.
fn has_transposed_stacks(checkpoint: &ShardedCheckpoint) -> bool {
    let is_transposed = |gate_up: &CheckpointTensor| {
        let experts = gate_up.name.strip_suffix(".gate_up_proj")?;
        let (_, down) = checkpoint.tensor(&format!("{experts}.down_proj"))?;
        let ([_, hidden_size, gate_up_size], [_, intermediate_size, outputs]) =
            (&gate_up.shape[..], &down.shape[..])
        else {
            return None;
        };
        Some(hidden_size == outputs && gate_up_size / 2 == *intermediate_size)
    };
    checkpoint.tensors().find_map(is_transposed) == Some(true)
}

/// The matrices in a stack of experts, `[experts, rows, columns]`. `None` for any other tensor.
fn unstack(
    stack: &CheckpointTensor,
    is_transposed: bool,
    matrices_left: &mut u64,
) -> Option<Vec<CheckpointTensor>> {
    let (model, name) = stack.name.split_once(".layers.")?;
    let model = ["model", "mtp"].into_iter().find(|known| *known == model)?;
    let (layer, parts): (_, &[&str]) = match name.split_once(".mlp.experts.")? {
        (layer, "gate_up_proj") => (layer, &["gate_proj", "up_proj"]),
        (layer, "down_proj") => (layer, &["down_proj"]),
        _ => return None,
    };
    let layer: u32 = layer.parse().ok()?;
    let [experts, rows, columns] = match stack.shape[..] {
        [experts, columns, rows] if is_transposed => [experts, rows, columns],
        _ => stack.shape[..].try_into().ok()?,
    };
    let per_expert = parts.len() as u64;
    let count = per_expert
        .checked_mul(experts)
        .filter(|_| rows % per_expert == 0)?;
    *matrices_left = matrices_left.checked_sub(count)?;

    let bytes = stack.bytes.checked_div(count)?;
    // In a transposed stack, each stored row has the columns of the gate and then those of the up projection.
    let part_bytes = bytes.checked_div(if is_transposed { columns } else { 1 })?;
    let matrix = |(index, part)| CheckpointTensor {
        name: format!(
            "{model}.layers.{layer}.mlp.experts.{}.{part}.weight",
            index / per_expert
        ),
        dtype: stack.dtype,
        shape: vec![rows / per_expert, columns],
        offset: stack.offset
            + index / per_expert * per_expert * bytes
            + index % per_expert * part_bytes,
        bytes,
        column_stride: is_transposed.then_some(rows),
    };
    Some((0..count).zip(parts.iter().cycle()).map(matrix).collect())
}
