//! What BERT and Whisper share: layers with biases, and attention in which each head has its own keys.

use izar_formats::model::weights::Source;
use izar_kernels::{Format, Grouped, LayerNorm, Linear, Ops, Row};

use super::{Error, rounding};

/// The context for reading such layers.
pub struct Reader<'a> {
    pub source: &'a Source,
    pub ops: &'a Ops,
    /// What the names of all tensors begin with.
    pub prefix: &'static str,
    pub format: Format,
    /// See [`Ops::linear`].
    pub terms: usize,
    pub hidden: usize,
    pub epsilon: f32,
}

impl Reader<'_> {
    pub fn read(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        Ok(self
            .source
            .encoder_rows(&[self.prefix, name].concat(), shape)?)
    }

    pub fn norm(&self, name: &str) -> Result<LayerNorm, Error> {
        let part = |part: &str| {
            let values = self.read(&format!("{name}.{part}"), &[self.hidden])?;
            Ok::<_, Error>(self.ops.tensor(values, [self.hidden]))
        };
        Ok(LayerNorm {
            weight: part("weight")?,
            bias: part("bias")?,
            epsilon: self.epsilon,
        })
    }

    /// Reads projections of the same input, each with `outputs`, as one layer. Whisper's keys have no bias.
    pub fn linear(
        &self,
        prefix: &str,
        parts: &[&str],
        outputs: usize,
        inputs: usize,
    ) -> Result<Linear, Error> {
        let (mut weights, mut bias) = (Vec::new(), Vec::new());
        for part in parts {
            let name = format!("{prefix}{part}");
            let own = self.read(&format!("{name}.weight"), &[outputs, inputs])?;
            rounding::check_plain(self.ops, &name, self.format, &own, inputs);
            weights.extend(own);
            bias.extend(match *part {
                "k_proj" => vec![0.0; outputs],
                _ => self.read(&format!("{prefix}{part}.bias"), &[outputs])?,
            });
        }
        Ok(self.pack(&weights, inputs, Some(bias)))
    }

    pub fn pack(&self, weights: &[f32], inputs: usize, bias: Option<Vec<f32>>) -> Linear {
        let row = |output: usize| Row::F32(&weights[output * inputs..][..inputs]);
        self.ops.linear(
            self.format,
            weights.len() / inputs,
            inputs,
            row,
            bias,
            self.terms,
        )
    }
}

pub fn attention(hidden: usize, heads: usize) -> Grouped {
    let dim = hidden / heads;
    Grouped {
        heads,
        kv_heads: heads,
        dim,
        scale: 1.0 / (dim as f32).sqrt(),
    }
}
