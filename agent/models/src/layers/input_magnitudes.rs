//! Estimates the relative magnitudes of a matrix's inputs from the weights before it, for the check of quantization
//! loss.

use izar_kernels::cpu::pool;

use super::{AxisShard, LayerLoader};

/// Matrices that read a norm: a part of their names, and the name of that norm from there on.
const INPUT_NORM_BY_MATRIX: [(&str, &str); 16] = [
    ("self_attn.q_b_proj", "self_attn.q_a_layernorm"),
    ("self_attn.indexer.wq_b", "self_attn.q_a_layernorm"),
    ("self_attn.kv_b_proj", "self_attn.kv_a_layernorm"),
    ("self_attn.", "input_layernorm"),
    ("linear_attn.in_proj", "input_layernorm"),
    ("mlp.", "post_attention_layernorm"),
    ("lm_head", "model.norm"),
    ("embed_tokens", "norm"),
    ("attn.wq_b", "attn.q_norm"),
    ("attn.indexer.wq_b", "attn.q_norm"),
    ("attn.indexer.", "attn_norm"),
    ("attn.compressor.", "attn_norm"),
    ("attn.wq_a", "attn_norm"),
    ("attn.wkv", "attn_norm"),
    ("ffn.", "ffn_norm"),
    ("head", "norm"),
];

impl LayerLoader<'_> {
    /// Returns a magnitude for each of these `inputs` of the matrix `name`, or `None` if they are unknown.
    pub(super) fn input_magnitudes(&self, name: &str, inputs: &AxisShard) -> Option<Vec<f32>> {
        let [gate, up, down] = self.config.family.layout.mlp_names;
        if let Some(block) = name.strip_suffix(down) {
            let gates = self.row_norms(&format!("{block}{gate}"), inputs)?;
            let ups = self.row_norms(&format!("{block}{up}"), inputs)?;
            return Some(gates.iter().zip(ups).map(|(gate, up)| gate * up).collect());
        }
        if name.ends_with("o_proj") {
            return None;
        }
        let norm = |(part, norm): &(&str, &str)| {
            Some(format!("{}{norm}.weight", name.split_once(*part)?.0))
        };
        let norm = INPUT_NORM_BY_MATRIX.iter().find_map(norm)?;
        let weights = self.read_f32(&norm, &[inputs.full_len]).ok()?;
        Some(weights[inputs.range.clone()].to_vec())
    }

    fn row_norms(&self, name: &str, outputs: &AxisShard) -> Option<Vec<f32>> {
        let hidden = self.config.hidden_size;
        let weights = self
            .read_rows(&format!("{name}.weight"), outputs, hidden)
            .ok()?;
        let l2_norm = |row: &[f32]| row.iter().map(|x| x * x).sum::<f32>().sqrt();
        Some(pool::map(weights.chunks(hidden), l2_norm))
    }
}
