//! Gives the tensors of a checkpoint their canonical names, so that nothing else has to know how it
//! nests or stacks them.
//!
//! A checkpoint with vision layers has its language model under a prefix. Newer ones also store all
//! experts of a layer in one tensor; each expert's matrix is a range of its bytes, or in
//! Qwen3-VL a range of its columns.

use crate::model::vision::deepseek_ocr2;
use crate::safetensors::{Checkpoint, Tensor};

/// The prefixes of nested language models, and what replaces them, in turn. transformers saves Kimi's
/// layers as `blocks`.
const PREFIXES: [(&str, &str); 5] = [
    ("visual.", "model.visual."),
    ("model.text_model.", "model."),
    ("model.language_model.", "model."),
    ("language_model.", ""),
    ("model.blocks.", "model.layers."),
];

/// The most matrices that are cut out of stacks, because each needs memory. It is ten times what the
/// largest models have. Further stacks stay whole, so their experts are reported as missing.
const MATRIX_LIMIT: u64 = 1_000_000;

pub(super) fn rename(checkpoint: Checkpoint) -> Checkpoint {
    let mut room = MATRIX_LIMIT;
    let is_transposed = has_transposed_stacks(&checkpoint);
    checkpoint.replace_tensors(|mut tensor| {
        for (nested, canonical) in PREFIXES {
            if let Some(rest) = tensor.name.strip_prefix(nested) {
                tensor.name = format!("{canonical}{rest}");
            }
        }
        tensor.name = deepseek_ocr2::canonical(&tensor.name).unwrap_or(tensor.name);
        unstack(&tensor, is_transposed, &mut room).unwrap_or_else(|| vec![tensor])
    })
}

/// Whether stacks are `[experts, columns, rows]`. One alone may be square, but both of a layer tell.
fn has_transposed_stacks(checkpoint: &Checkpoint) -> bool {
    let is_transposed = |gate_up: &Tensor| {
        let experts = gate_up.name.strip_suffix(".gate_up_proj")?;
        let (_, down) = checkpoint.tensor(&format!("{experts}.down_proj"))?;
        let ([_, hidden, both], [_, inner, outputs]) = (&gate_up.shape[..], &down.shape[..]) else {
            return None;
        };
        Some(hidden == outputs && both / 2 == *inner)
    };
    checkpoint.tensors().find_map(is_transposed) == Some(true)
}

/// The matrices in a stack of experts, `[experts, rows, columns]`. `None` for any other tensor.
fn unstack(stack: &Tensor, is_transposed: bool, room: &mut u64) -> Option<Vec<Tensor>> {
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
    let each = parts.len() as u64;
    let count = each.checked_mul(experts).filter(|_| rows % each == 0)?;
    *room = room.checked_sub(count)?;

    let bytes = stack.bytes.checked_div(count)?;
    // The columns of an expert's transposed matrices take turns.
    let part_bytes = bytes.checked_div(if is_transposed { columns } else { 1 })?;
    let matrix = |(index, part)| Tensor {
        name: format!(
            "{model}.layers.{layer}.mlp.experts.{}.{part}.weight",
            index / each
        ),
        dtype: stack.dtype,
        shape: vec![rows / each, columns],
        offset: stack.offset + index / each * each * bytes + index % each * part_bytes,
        bytes,
        column_stride: is_transposed.then_some(rows),
    };
    Some((0..count).zip(parts.iter().cycle()).map(matrix).collect())
}
