//! Linear layers on every backend. A GPU fuses the norm before a layer, and the SwiGLU or the residual after it, into
//! the layer's kernel, so these are part of the interface.

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::{DType, Device, Tensor, s};
use izar_common::chat::TokenId;

use super::cpu::isa::Isa;
use super::cpu::pack::PackedWeights;
#[cfg(feature = "gpu")]
use super::cuda::{self, MatmulEpilogue};
use super::{AttentionMetadata, DeferredLayer, DeviceOps, cpu, reference, values};

/// A linear layer, `y = x W + b`.
#[derive(Debug, Clone)]
pub enum Linear {
    Cpu {
        isa: Isa,
        layer: Arc<cpu::PackedLinear>,
    },
    Reference {
        linear: Box<reference::ReferenceLinear>,
        packed: Arc<PackedWeights>,
    },
    #[cfg(feature = "gpu")]
    Gpu(Box<cuda::GpuMatrix>),
    /// Layers in different formats, whose outputs follow each other.
    Concatenated(Vec<Linear>),
    Deferred(DeferredLayer<Linear>),
}

/// The input of a linear layer: a tensor, or the result of [`DeviceOps::normed_input`].
#[derive(Debug, Clone)]
pub struct LinearInput {
    /// `[rows, inputs]`.
    pub(super) rows: Tensor<2>,
    /// Only on a GPU.
    pub(super) norm: Option<PendingNorm>,
}

/// A norm that is still to be applied to a [`LinearInput`].
#[derive(Debug, Clone)]
pub(super) struct PendingNorm {
    pub weight: Tensor<1>,
    pub epsilon: f32,
    /// All clones of the input share it, so the norm is computed once for all layers that read them.
    #[cfg(feature = "gpu")]
    pub casts: cuda::CastInputs,
}

/// A linear layer for each head.
#[derive(Debug)]
pub enum PerHeadLinear {
    Separate(Vec<Linear>),
    /// Its inputs are all numbers of all heads.
    Deferred(DeferredLayer<PerHeadLinear>),
    #[cfg(feature = "gpu")]
    Stacked(Box<cuda::GpuMatrix>),
}

/// A gated feed-forward block, `down(silu(gate x) * up x)`.
#[derive(Debug)]
pub struct GatedMlp {
    /// The outputs of gate, followed by those of up.
    pub gate_up: Linear,
    pub down: Linear,
    /// The upper limit for the gate, and for the magnitude of the up projection.
    pub swiglu_limit: Option<f32>,
}

impl DeviceOps {
    /// Makes a tensor of rows with `width` elements. A GPU adds rows of zeros until they fill a bucket.
    pub fn padded_tensor(&self, mut numbers: Vec<f32>, width: usize) -> Tensor<2> {
        let rows = self.padded_rows(numbers.len() / width);
        numbers.resize(rows * width, 0.0);
        self.tensor(numbers, [rows, width])
    }
}

impl Linear {
    pub(super) fn reference(
        packed: PackedWeights,
        bias: Option<Vec<f32>>,
        device: &Device,
    ) -> Self {
        let layout = if *device == Device::flex() {
            reference::ReferenceLinearLayout::per_thread(rayon::current_num_threads())
        } else {
            reference::ReferenceLinearLayout::single_matrix()
        };
        let linear = reference::ReferenceLinear::new(
            &packed.unpacked(),
            packed.outputs(),
            packed.inputs(),
            layout,
            device,
        );
        let linear = match bias {
            Some(bias) => linear.with_bias(bias, device),
            None => linear,
        };
        // Embeddings are looked up in the packed weights, which take the least memory.
        Self::Reference {
            linear: Box::new(linear),
            packed: Arc::new(packed),
        }
    }

    pub(super) fn cpu(
        isa: Isa,
        weights: PackedWeights,
        bias: Option<Vec<f32>>,
        activation_terms: usize,
    ) -> Self {
        let layer = Arc::new(cpu::PackedLinear {
            weights,
            bias,
            activation_terms,
        });
        Self::Cpu { isa, layer }
    }

    /// Concatenates the outputs of layers with the same inputs, at least one.
    pub fn concat(mut layers: Vec<Self>) -> Self {
        match layers.len() {
            1 => layers.remove(0),
            _ => Self::Concatenated(layers),
        }
    }

    /// Applies the layer. Returns `[rows, outputs]`.
    pub fn forward(&self, x: impl Into<LinearInput>) -> Tensor<2> {
        let x = x.into();
        match self {
            Self::Cpu { isa, layer } => cpu::linear(*isa, x.rows, None, layer),
            Self::Reference { linear, .. } => linear.forward(x.rows),
            #[cfg(feature = "gpu")]
            Self::Gpu(matrix) => matrix.forward(x, MatmulEpilogue::None),
            Self::Concatenated(layers) => {
                let outputs = layers.iter().map(|layer| layer.forward(x.clone()));
                Tensor::cat(outputs.collect(), 1)
            }
            Self::Deferred(layer) => layer.load_for(&x.rows).forward(x),
        }
    }

    /// The type in which this layer takes its input without converting it. Only a GPU has other types than f32.
    pub fn input_dtype(&self) -> DType {
        match self {
            #[cfg(feature = "gpu")]
            Self::Gpu(matrix) => matrix.input_dtype(),
            _ => DType::F32,
        }
    }

    /// Like [`Linear::forward`], for a next layer with this [`Linear::input_dtype`]. The result has that type or f32.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn forward_as(&self, x: LinearInput, dtype: DType) -> Tensor<2> {
        match self {
            #[cfg(feature = "gpu")]
            Self::Gpu(matrix) => matrix.forward_as(x, MatmulEpilogue::None, dtype),
            _ => self.forward(x),
        }
    }

    /// Like [`Linear::forward`], for numbers in host memory.
    pub fn forward_on_host(&self, ops: &DeviceOps, x: &[f32]) -> Vec<f32> {
        let inputs = match self {
            _ if x.is_empty() => return Vec::new(),
            Self::Cpu { isa, layer } => return layer.forward(*isa, x, None),
            _ => self.inputs(),
        };
        let y = self.forward(ops.padded_tensor(x.to_vec(), inputs));
        let outputs = y.dims()[1];
        let mut y = values(y);
        y.truncate(x.len() / inputs * outputs);
        y
    }

    /// Applies the layer and adds the result to `residual`, `[rows, outputs]`.
    pub fn forward_add_residual(&self, x: Tensor<2>, residual: Tensor<2>) -> Tensor<2> {
        match self {
            Self::Cpu { isa, layer } => cpu::linear(*isa, x, Some(residual), layer),
            Self::Reference { linear, .. } => linear.forward(x) + residual,
            #[cfg(feature = "gpu")]
            Self::Gpu(matrix) => matrix.forward(x.into(), MatmulEpilogue::Residual(residual)),
            Self::Concatenated(_) => self.forward(x) + residual,
            Self::Deferred(layer) => layer.load_for(&x).forward_add_residual(x, residual),
        }
    }

    /// Applies the layer, then [`DeviceOps::swiglu`]. `limit` is the upper limit for the gate, and for the magnitude of
    /// the up projection.
    pub fn forward_swiglu(&self, ops: &DeviceOps, x: LinearInput, limit: Option<f32>) -> Tensor<2> {
        #[cfg(feature = "gpu")]
        if let Self::Gpu(matrix) = self {
            return matrix.forward(x, MatmulEpilogue::SwiGlu(limit));
        }
        let gate_up = self.forward(x);
        let Some(limit) = limit else {
            return ops.swiglu(gate_up);
        };
        let shape = gate_up.dims();
        let mut gate_up_values = values(gate_up);
        cpu::rows::clamp_gate_up(&mut gate_up_values, shape[1] / 2, limit);
        ops.swiglu(ops.tensor(gate_up_values, shape))
    }

    /// Looks up rows of the weights, as embeddings. Returns `[indices, inputs]`.
    pub fn embed(
        &self,
        ops: &DeviceOps,
        indices: impl ExactSizeIterator<Item = usize>,
    ) -> Tensor<2> {
        let weights = match self {
            Self::Cpu { layer, .. } => &layer.weights,
            Self::Reference { packed, .. } => packed,
            Self::Concatenated(_) | Self::Deferred(_) => {
                unreachable!("a table is one matrix in memory")
            }
            #[cfg(feature = "gpu")]
            Self::Gpu(matrix) => {
                let indices = indices.map(|index| index as u32).collect();
                return matrix.embed(&matrix.gpu().upload_words(indices), 0);
            }
        };
        let count = indices.len();
        let width = weights.inputs();
        let mut out = vec![0.0; count * width];
        indices
            .zip(out.chunks_exact_mut(width))
            .for_each(|(index, out)| weights.unpack_row(index, out));
        ops.tensor(out, [count, width])
    }

    /// Like [`Linear::embed`], for a table that has only the tokens in `vocab_shard`. Others get zeros. Within
    /// [`super::DeviceStepRunner::run`], pass the `metadata`: it has a GPU's copy of the tokens. A GPU adds rows until they
    /// fill a bucket.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn embed_tokens(
        &self,
        ops: &DeviceOps,
        tokens: &[TokenId],
        metadata: Option<&AttentionMetadata>,
        vocab_shard: &Range<usize>,
    ) -> Tensor<2> {
        #[cfg(feature = "gpu")]
        if let Self::Gpu(matrix) = self {
            if let Some(metadata) = metadata {
                return matrix.embed(&metadata.on_gpu().tokens, vocab_shard.start);
            }
            let mut tokens = tokens.to_vec();
            tokens.resize(ops.padded_rows(tokens.len()), 0);
            return matrix.embed(&matrix.gpu().upload_words(tokens), vocab_shard.start);
        }
        let shard_index = |token: &TokenId| {
            vocab_shard
                .contains(&(*token as usize))
                .then(|| *token as usize - vocab_shard.start)
        };
        let x = self.embed(
            ops,
            tokens.iter().map(|token| shard_index(token).unwrap_or(0)),
        );
        if tokens.iter().all(|token| shard_index(token).is_some()) {
            return x;
        }
        let shape = x.dims();
        let mut x = values(x);
        for (row, token) in x.chunks_exact_mut(shape[1]).zip(tokens) {
            if shard_index(token).is_none() {
                row.fill(0.0);
            }
        }
        ops.tensor(x, shape)
    }

    /// The weights of a layer that is one matrix for the CPU's kernels.
    pub(super) fn on_cpu(&self) -> Option<&Arc<cpu::PackedLinear>> {
        match self {
            Self::Cpu { layer, .. } => Some(layer),
            _ => None,
        }
    }

    /// The weights of a layer that is on a GPU.
    #[cfg(feature = "gpu")]
    pub fn on_gpu(&self) -> &cuda::GpuMatrix {
        match self {
            Self::Gpu(matrix) => matrix,
            _ => unreachable!("a model has layers of its own backend"),
        }
    }

    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Cpu { layer, .. } => layer.weights.bytes(),
            Self::Reference { linear, .. } => linear.bytes(),
            #[cfg(feature = "gpu")]
            Self::Gpu(matrix) => matrix.bytes(),
            Self::Concatenated(layers) => layers.iter().map(Self::bytes).sum(),
            Self::Deferred(_) => 0,
        }
    }

    fn inputs(&self) -> usize {
        match self {
            Self::Cpu { layer, .. } => layer.weights.inputs(),
            Self::Reference { packed, .. } => packed.inputs(),
            #[cfg(feature = "gpu")]
            Self::Gpu(matrix) => matrix.inputs(),
            Self::Concatenated(layers) => layers[0].inputs(),
            Self::Deferred(layer) => layer.inputs,
        }
    }
}

impl LinearInput {
    /// Returns the rows, with their norm applied.
    pub fn into_tensor(self) -> Tensor<2> {
        match self.norm {
            Some(norm) => reference::rms_norm(self.rows, &norm.weight, norm.epsilon),
            None => self.rows,
        }
    }
}

#[cfg(feature = "gpu")]
impl PendingNorm {
    pub fn new(weight: Tensor<1>, epsilon: f32) -> Self {
        Self {
            weight,
            epsilon,
            casts: cuda::CastInputs::default(),
        }
    }
}

impl From<Tensor<2>> for LinearInput {
    fn from(rows: Tensor<2>) -> Self {
        Self { rows, norm: None }
    }
}

impl PerHeadLinear {
    /// Takes layers of one shape and format, at least one.
    pub fn new(heads: Vec<Linear>) -> Self {
        #[cfg(feature = "gpu")]
        if let Linear::Gpu(_) = heads[0] {
            let mut stack = cuda::MatrixStackBuilder::new(heads.len());
            for head in &heads {
                stack
                    .push(head.on_gpu())
                    .expect("heads are small and alike");
            }
            return Self::Stacked(stack.finish().expect("there is a head").into());
        }
        Self::Separate(heads)
    }

    /// Multiplies the first `inputs` numbers of each head by the head's own weights. `x` is `[rows,
    /// heads, width]`. Returns `[rows, heads, outputs]`.
    pub fn forward(&self, x: Tensor<3>, inputs: usize) -> Tensor<3> {
        self.forward_as(x, inputs, DType::F32)
    }

    /// See [`Linear::input_dtype`].
    pub fn input_dtype(&self) -> DType {
        match self {
            #[cfg(feature = "gpu")]
            Self::Stacked(matrix) => matrix.input_dtype(),
            _ => DType::F32,
        }
    }

    /// Like [`PerHeadLinear::forward`]; see [`Linear::forward_as`].
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn forward_as(&self, x: Tensor<3>, inputs: usize, dtype: DType) -> Tensor<3> {
        match self {
            Self::Separate(heads) => forward_per_head(heads, x, inputs),
            Self::Deferred(layer) => {
                let [rows, heads, width] = x.dims();
                let loaded = layer.load_for(&x.clone().reshape([rows, heads * width]));
                loaded.forward(x, inputs)
            }
            #[cfg(feature = "gpu")]
            Self::Stacked(matrix) => matrix.forward_per_head(x, dtype),
        }
    }

    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Separate(heads) => heads.iter().map(Linear::bytes).sum(),
            Self::Deferred(_) => 0,
            #[cfg(feature = "gpu")]
            Self::Stacked(matrix) => matrix.bytes(),
        }
    }
}

impl GatedMlp {
    /// Like [`GatedMlp::forward_add_residual`], in host memory. Other threads would wait while tensors are made and taken
    /// apart.
    pub(crate) fn forward_add_residual_on_host(
        &self,
        ops: &DeviceOps,
        x: &[f32],
        residual: Vec<f32>,
    ) -> Vec<f32> {
        let hidden = self.gate_up.inputs();
        let Linear::Cpu { isa, layer: down } = &self.down else {
            let [x, residual] = [x.to_vec(), residual].map(|rows| ops.padded_tensor(rows, hidden));
            return values(self.forward_add_residual(ops, x.into(), residual));
        };
        let width = down.weights.inputs();
        let mut gate_up_values = self.gate_up.forward_on_host(ops, x);
        if let Some(limit) = self.swiglu_limit {
            cpu::rows::clamp_gate_up(&mut gate_up_values, width, limit);
        }
        let mut activated = cpu::memory::take_buffer(gate_up_values.len() / 2);
        cpu::rows::swiglu(*isa, &gate_up_values, width, &mut activated);
        let sum = down.forward(*isa, &activated, Some(&residual));
        [gate_up_values, activated, residual]
            .into_iter()
            .for_each(cpu::memory::recycle_buffer);
        sum
    }

    pub fn forward(&self, ops: &DeviceOps, x: impl Into<LinearInput>) -> Tensor<2> {
        self.down.forward(self.activate(ops, x.into()))
    }
    /// Computes the block and adds it to `residual`.
    pub fn forward_add_residual(
        &self,
        ops: &DeviceOps,
        x: LinearInput,
        residual: Tensor<2>,
    ) -> Tensor<2> {
        self.down
            .forward_add_residual(self.activate(ops, x), residual)
    }

    pub fn bytes(&self) -> usize {
        self.gate_up.bytes() + self.down.bytes()
    }

    fn activate(&self, ops: &DeviceOps, x: LinearInput) -> Tensor<2> {
        #[cfg(feature = "gpu")]
        if let Linear::Gpu(matrix) = &self.gate_up {
            let epilogue = MatmulEpilogue::SwiGlu(self.swiglu_limit);
            return matrix.forward_as(x, epilogue, self.down.input_dtype());
        }
        self.gate_up.forward_swiglu(ops, x, self.swiglu_limit)
    }
}

fn forward_per_head(heads: &[Linear], x: Tensor<3>, inputs: usize) -> Tensor<3> {
    let packed = heads.iter().map(|head| head.on_cpu().cloned());
    if let (Linear::Cpu { isa, .. }, Some(packed)) = (&heads[0], packed.collect()) {
        return cpu::mla_heads::matmul_per_head(*isa, packed, x);
    }
    let rows = x.dims()[0];
    let forward_head = |(head, linear): (usize, &Linear)| {
        let x = x.clone().slice(s![.., head..head + 1, 0..inputs]);
        let y = linear.forward(x.reshape([rows, inputs]));
        let outputs = y.dims()[1];
        y.reshape([rows, 1, outputs])
    };
    Tensor::cat(heads.iter().enumerate().map(forward_head).collect(), 1)
}
