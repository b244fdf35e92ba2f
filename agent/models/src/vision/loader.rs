//! Reads the tensors of vision layers, and counts their memory.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use burn::tensor::Tensor;
use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::vision::NormKind;
use izar_formats::model::weights::WeightSource;
use izar_kernels::{DeviceOps, LayerNorm, Linear, LinearInput, PackedWeightFormat, WeightRow};

use crate::quant_loss::QuantLossCheck;
use crate::{Error, ModelOptions, memory, packed_format_of};

pub struct VisionLayerLoader<'a> {
    pub ops: &'a DeviceOps,
    pub device: ComputeDevice,
    source: &'a WeightSource,
    format: PackedWeightFormat,
    limits_rounding_loss: bool,
    loaded_bytes: AtomicUsize,
}

pub enum VisionNorm {
    Layer(Box<LayerNorm>),
    /// The weight and the epsilon.
    Rms(Box<Tensor<1>>, f32),
}

impl<'a> VisionLayerLoader<'a> {
    pub fn new(source: &'a WeightSource, ops: &'a DeviceOps, options: &ModelOptions) -> Self {
        let quant =
            izar_sizing::vision_quant(memory::engine_options(options).quant, options.device);
        Self {
            ops,
            device: options.device,
            source,
            format: packed_format_of(quant),
            limits_rounding_loss: options.limits_rounding_loss,
            loaded_bytes: AtomicUsize::new(0),
        }
    }

    /// The memory of all that was read so far.
    pub fn loaded_bytes(&self) -> usize {
        self.loaded_bytes.load(Relaxed)
    }

    /// Reads a tensor that stays in f32.
    pub fn read_f32(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        let values = self.source.read_encoder_f32(name, shape)?;
        self.loaded_bytes
            .fetch_add(size_of_val(&values[..]), Relaxed);
        Ok(values)
    }

    /// Reads projections of the same input as one layer. Each `{name}.weight` has `shape`, with the
    /// outputs first; a convolution's other axes are its inputs.
    pub fn load_linear(
        &self,
        names: &[impl AsRef<str>],
        shape: &[usize],
        has_bias: bool,
    ) -> Result<Linear, Error> {
        let inputs = shape[1..].iter().product();
        let loss_check = QuantLossCheck {
            ops: self.ops,
            format: self.format,
            is_enforced: self.limits_rounding_loss,
        };
        let mut weights = Vec::new();
        let mut bias = Vec::new();
        for name in names.iter().map(AsRef::as_ref) {
            let part_weights = self
                .source
                .read_encoder_f32(&format!("{name}.weight"), shape)?;
            loss_check.check_with_uniform_inputs(name, &part_weights, inputs)?;
            weights.extend(part_weights);
            if has_bias {
                bias.extend(self.read_f32(&format!("{name}.bias"), &shape[..1])?);
            }
        }
        Ok(self.pack_linear(&weights, inputs, has_bias.then_some(bias)))
    }

    /// Makes a layer of `weights`, `[outputs, inputs]`.
    pub fn pack_linear(&self, weights: &[f32], inputs: usize, bias: Option<Vec<f32>>) -> Linear {
        let row = |output: usize| WeightRow::F32(&weights[output * inputs..][..inputs]);
        let outputs = weights.len() / inputs;
        let layer = self.ops.linear(self.format, outputs, inputs, row, bias, 1);
        self.loaded_bytes.fetch_add(layer.bytes(), Relaxed);
        layer
    }

    pub fn load_norm(
        &self,
        name: &str,
        kind: NormKind,
        dim: usize,
        epsilon: f32,
    ) -> Result<VisionNorm, Error> {
        let part = |part: &str| {
            let values = self.read_f32(&format!("{name}.{part}"), &[dim])?;
            Ok::<_, Error>(self.ops.tensor(values, [dim]))
        };
        let weight = part("weight")?;
        Ok(match kind {
            NormKind::Rms => VisionNorm::Rms(weight.into(), epsilon),
            NormKind::Layer => VisionNorm::Layer(Box::new(LayerNorm {
                weight,
                bias: part("bias")?,
                epsilon,
            })),
        })
    }
}

impl VisionNorm {
    /// Normalizes each row, for a linear layer or for [`LinearInput::into_tensor`].
    pub fn forward(&self, ops: &DeviceOps, x: Tensor<2>) -> LinearInput {
        match self {
            Self::Layer(norm) => ops.layer_norm(x, norm).into(),
            Self::Rms(weight, epsilon) => ops.normed_input(x, weight, *epsilon),
        }
    }
}
