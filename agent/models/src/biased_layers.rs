//! What BERT and Whisper share: layers with biases, and multi-head attention, in which each head has its own keys.

use izar_formats::model::weights::WeightSource;
use izar_kernels::{DeviceOps, GqaShape, LayerNorm, Linear, PackedWeightFormat, WeightRow};

use super::Error;
use super::quant_loss::QuantLossCheck;

/// Loads the linear layers and layer norms of BERT and Whisper from a checkpoint.
pub struct BertWhisperLayerLoader<'a> {
    pub source: &'a WeightSource,
    pub ops: &'a DeviceOps,
    /// What the names of all tensors begin with.
    pub prefix: &'static str,
    pub format: PackedWeightFormat,
    pub limits_rounding_loss: bool,
    /// See [`DeviceOps::linear`].
    pub activation_terms: usize,
    pub hidden_size: usize,
    pub norm_epsilon: f32,
}

impl BertWhisperLayerLoader<'_> {
    pub fn read_f32(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        Ok(self
            .source
            .read_encoder_f32(&[self.prefix, name].concat(), shape)?)
    }

    pub fn load_norm(&self, name: &str) -> Result<LayerNorm, Error> {
        let part = |part: &str| {
            let values = self.read_f32(&format!("{name}.{part}"), &[self.hidden_size])?;
            Ok::<_, Error>(self.ops.tensor(values, [self.hidden_size]))
        };
        Ok(LayerNorm {
            weight: part("weight")?,
            bias: part("bias")?,
            epsilon: self.norm_epsilon,
        })
    }

    /// Reads projections of the same input, each with `outputs`, as one layer. Whisper's keys have no bias.
    pub fn load_linear(
        &self,
        prefix: &str,
        parts: &[&str],
        outputs: usize,
        inputs: usize,
    ) -> Result<Linear, Error> {
        let loss_check = QuantLossCheck {
            ops: self.ops,
            format: self.format,
            is_enforced: self.limits_rounding_loss,
        };
        let mut weights = Vec::new();
        let mut bias = Vec::new();
        for part in parts {
            let name = format!("{prefix}{part}");
            let part_weights = self.read_f32(&format!("{name}.weight"), &[outputs, inputs])?;
            loss_check.check_with_uniform_inputs(&name, &part_weights, inputs)?;
            weights.extend(part_weights);
            bias.extend(match *part {
                "k_proj" => vec![0.0; outputs],
                _ => self.read_f32(&format!("{prefix}{part}.bias"), &[outputs])?,
            });
        }
        Ok(self.pack_linear(&weights, inputs, Some(bias)))
    }

    pub fn pack_linear(&self, weights: &[f32], inputs: usize, bias: Option<Vec<f32>>) -> Linear {
        let row = |output: usize| WeightRow::F32(&weights[output * inputs..][..inputs]);
        self.ops.linear(
            self.format,
            weights.len() / inputs,
            inputs,
            row,
            bias,
            self.activation_terms,
        )
    }
}

pub fn mha_shape(hidden_size: usize, heads: usize) -> GqaShape {
    let head_dim = hidden_size / heads;
    GqaShape {
        heads,
        kv_heads: heads,
        head_dim,
        scale: 1.0 / (head_dim as f32).sqrt(),
    }
}
