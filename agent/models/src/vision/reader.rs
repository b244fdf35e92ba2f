//! Reads the tensors of vision layers, and counts their memory.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_common::wire::agent::Device;
use izar_formats::model::vision::Norm as Kind;
use izar_formats::model::weights::Source;
use izar_kernels::{Format, Input, LayerNorm, Linear, Ops, Row};

use crate::{Error, Options, format_of, memory};

pub struct Reader<'a> {
    pub ops: &'a Ops,
    pub device: Device,
    source: &'a Source,
    format: Format,
    bytes: AtomicUsize,
}

pub enum Norm {
    Layer(Box<LayerNorm>),
    /// The weight and the epsilon.
    Rms(Box<Tensor<1>>, f32),
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a Source, ops: &'a Ops, options: &Options) -> Self {
        let quant = izar_sizing::quant_of_vision(memory::engine(options).quant, options.device);
        Self {
            ops,
            device: options.device,
            source,
            format: format_of(quant),
            bytes: AtomicUsize::new(0),
        }
    }

    /// The memory of all that was read so far.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Reads a tensor that stays in f32.
    pub fn values(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        let values = self.source.encoder_rows(name, shape)?;
        self.bytes.fetch_add(size_of_val(&values[..]), Relaxed);
        Ok(values)
    }

    /// Reads projections of the same input as one layer. Each `{name}.weight` has `shape`, with the
    /// outputs first; a convolution's other axes are its inputs.
    pub fn linear(
        &self,
        names: &[impl AsRef<str>],
        shape: &[usize],
        is_biased: bool,
    ) -> Result<Linear, Error> {
        let inputs = shape[1..].iter().product();
        let (mut weights, mut bias) = (Vec::new(), Vec::new());
        for name in names.iter().map(AsRef::as_ref) {
            let own = self.source.encoder_rows(&format!("{name}.weight"), shape)?;
            crate::rounding::check_plain(self.ops, name, self.format, &own, inputs);
            weights.extend(own);
            if is_biased {
                bias.extend(self.values(&format!("{name}.bias"), &shape[..1])?);
            }
        }
        Ok(self.pack(&weights, inputs, is_biased.then_some(bias)))
    }

    /// Makes a layer of `weights`, `[outputs, inputs]`.
    pub fn pack(&self, weights: &[f32], inputs: usize, bias: Option<Vec<f32>>) -> Linear {
        let row = |output: usize| Row::F32(&weights[output * inputs..][..inputs]);
        let outputs = weights.len() / inputs;
        let layer = self.ops.linear(self.format, outputs, inputs, row, bias, 1);
        self.bytes.fetch_add(layer.bytes(), Relaxed);
        layer
    }

    pub fn norm(&self, name: &str, kind: Kind, width: usize, epsilon: f32) -> Result<Norm, Error> {
        let part = |part: &str| {
            let values = self.values(&format!("{name}.{part}"), &[width])?;
            Ok::<_, Error>(self.ops.tensor(values, [width]))
        };
        let weight = part("weight")?;
        Ok(match kind {
            Kind::Rms => Norm::Rms(weight.into(), epsilon),
            Kind::Layer => Norm::Layer(Box::new(LayerNorm {
                weight,
                bias: part("bias")?,
                epsilon,
            })),
        })
    }
}

impl Norm {
    /// Normalizes each row, for a linear layer or for [`Input::into_tensor`].
    pub fn apply(&self, ops: &Ops, x: Tensor<2>) -> Input {
        match self {
            Self::Layer(norm) => ops.layer_norm(x, norm).into(),
            Self::Rms(weight, epsilon) => ops.normed(x, weight, *epsilon),
        }
    }
}
