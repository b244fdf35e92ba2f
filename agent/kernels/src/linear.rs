//! Linear layers on every backend. A card computes the norm before a layer and the gate or the residual
//! after it in the layer's own kernel, so these are part of the interface.

use std::ops::Range;
use std::sync::Arc;

use burn::tensor::{Device, Tensor, s};
use izar_common::chat::Token;

use super::cpu::isa::Isa;
use super::cpu::pack::Packed;
#[cfg(feature = "gpu")]
use super::cuda::{self, Epilogue};
use super::{Ops, Plan, cpu, reference, values};

/// A linear layer, `y = x W + b`.
#[derive(Debug, Clone)]
pub enum Linear {
    Cpu {
        isa: Isa,
        layer: Arc<cpu::Layer>,
    },
    Reference {
        linear: Box<reference::Linear>,
        rows: Arc<Packed>,
    },
    #[cfg(feature = "gpu")]
    Card(Box<cuda::Matrix>),
    /// Layers in different formats, whose outputs follow each other.
    Joined(Vec<Linear>),
}

/// The input of a linear layer: a tensor, or the result of [`Ops::normed`].
#[derive(Debug, Clone)]
pub struct Input {
    /// `[rows, inputs]`.
    pub(super) rows: Tensor<2>,
    /// On a card, the weight and the epsilon of a norm that is still to be applied.
    pub(super) norm: Option<(Tensor<1>, f32)>,
}

/// A linear layer for each head.
#[derive(Debug)]
pub enum Heads {
    Each(Vec<Linear>),
    #[cfg(feature = "gpu")]
    Stacked(Box<cuda::Matrix>),
}

/// A gated feed-forward block, `down(silu(gate x) * up x)`.
#[derive(Debug)]
pub struct Mlp {
    /// The outputs of gate, followed by those of up.
    pub gate_up: Linear,
    pub down: Linear,
    /// The upper limit for the gate, and for the magnitude of the up projection.
    pub limit: Option<f32>,
}

impl Ops {
    /// Makes a tensor of rows with `width` numbers. A card adds rows of zeros until they fill a bucket.
    pub fn rows(&self, mut numbers: Vec<f32>, width: usize) -> Tensor<2> {
        let rows = self.padded(numbers.len() / width);
        numbers.resize(rows * width, 0.0);
        self.tensor(numbers, [rows, width])
    }
}

impl Linear {
    pub(super) fn reference(packed: Packed, bias: Option<Vec<f32>>, device: &Device) -> Self {
        let shape = if *device == Device::flex() {
            reference::Stacks::of_threads(rayon::current_num_threads())
        } else {
            reference::Stacks::one()
        };
        let linear = reference::Linear::new(
            &packed.unpacked(),
            packed.outputs(),
            packed.inputs(),
            shape,
            device,
        );
        let linear = match bias {
            Some(bias) => linear.with_bias(bias, device),
            None => linear,
        };
        // Embeddings are looked up in the packed weights, which take the least memory.
        Self::Reference {
            linear: Box::new(linear),
            rows: Arc::new(packed),
        }
    }

    pub(super) fn cpu(isa: Isa, weights: Packed, bias: Option<Vec<f32>>, terms: usize) -> Self {
        let layer = Arc::new(cpu::Layer {
            weights,
            bias,
            terms,
        });
        Self::Cpu { isa, layer }
    }

    /// Joins the outputs of layers with the same inputs, at least one.
    pub fn join(mut layers: Vec<Self>) -> Self {
        match layers.len() {
            1 => layers.remove(0),
            _ => Self::Joined(layers),
        }
    }

    /// Applies the layer. Returns `[rows, outputs]`.
    pub fn forward(&self, x: impl Into<Input>) -> Tensor<2> {
        let x = x.into();
        match self {
            Self::Cpu { isa, layer } => cpu::linear(*isa, x.rows, None, layer),
            Self::Reference { linear, .. } => linear.forward(x.rows),
            #[cfg(feature = "gpu")]
            Self::Card(matrix) => matrix.forward(x, Epilogue::None),
            Self::Joined(layers) => {
                let each = layers.iter().map(|layer| layer.forward(x.clone()));
                Tensor::cat(each.collect(), 1)
            }
        }
    }

    /// Like [`Linear::forward`], for numbers in host memory.
    pub fn apply(&self, ops: &Ops, x: &[f32]) -> Vec<f32> {
        let inputs = match self {
            _ if x.is_empty() => return Vec::new(),
            Self::Cpu { isa, layer } => return layer.product(*isa, x, None),
            _ => self.inputs(),
        };
        let y = self.forward(ops.rows(x.to_vec(), inputs));
        let outputs = y.dims()[1];
        let mut y = values(y);
        y.truncate(x.len() / inputs * outputs);
        y
    }

    /// Applies the layer and adds the result to `residual`, `[rows, outputs]`.
    pub fn forward_onto(&self, x: Tensor<2>, residual: Tensor<2>) -> Tensor<2> {
        match self {
            Self::Cpu { isa, layer } => cpu::linear(*isa, x, Some(residual), layer),
            Self::Reference { linear, .. } => linear.forward(x) + residual,
            #[cfg(feature = "gpu")]
            Self::Card(matrix) => matrix.forward(x.into(), Epilogue::Residual(residual)),
            Self::Joined(_) => self.forward(x) + residual,
        }
    }

    /// Applies the layer, then [`Ops::swiglu`]. `limit` is the upper limit for the gate, and for the
    /// magnitude of its partner.
    pub fn gated(&self, ops: &Ops, x: Input, limit: Option<f32>) -> Tensor<2> {
        #[cfg(feature = "gpu")]
        if let Self::Card(matrix) = self {
            return matrix.forward(x, Epilogue::Gate(limit));
        }
        let gate_up = self.forward(x);
        let Some(limit) = limit else {
            return ops.swiglu(gate_up);
        };
        let (shape, mut both) = (gate_up.dims(), values(gate_up));
        cpu::rows::limit_gates(&mut both, shape[1] / 2, limit);
        ops.swiglu(ops.tensor(both, shape))
    }

    /// Looks up rows of the weights, as embeddings. Returns `[indices, inputs]`.
    pub fn embed(&self, ops: &Ops, indices: impl ExactSizeIterator<Item = usize>) -> Tensor<2> {
        let weights = match self {
            Self::Cpu { layer, .. } => &layer.weights,
            Self::Reference { rows, .. } => rows,
            Self::Joined(_) => unreachable!("a table is one matrix"),
            #[cfg(feature = "gpu")]
            Self::Card(matrix) => {
                let indices = indices.map(|index| index as u32).collect();
                return matrix.embed(&matrix.card().words(indices), 0);
            }
        };
        let (count, width) = (indices.len(), weights.inputs());
        let mut out = vec![0.0; count * width];
        indices
            .zip(out.chunks_exact_mut(width))
            .for_each(|(index, out)| weights.row(index, out));
        ops.tensor(out, [count, width])
    }

    /// Like [`Linear::embed`], for a table that has only the `kept` tokens. Others get zeros. Within
    /// [`super::Steps::run`], pass the `plan`: it has a card's copy of the tokens. A card adds rows until
    /// they fill a bucket.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn embed_tokens(
        &self,
        ops: &Ops,
        tokens: &[Token],
        plan: Option<&Plan>,
        kept: &Range<usize>,
    ) -> Tensor<2> {
        #[cfg(feature = "gpu")]
        if let Self::Card(matrix) = self {
            if let Some(plan) = plan {
                return matrix.embed(&plan.on_card().tokens, kept.start);
            }
            let mut tokens = tokens.to_vec();
            tokens.resize(ops.padded(tokens.len()), 0);
            return matrix.embed(&matrix.card().words(tokens), kept.start);
        }
        let own = |token: &Token| {
            kept.contains(&(*token as usize))
                .then(|| *token as usize - kept.start)
        };
        let x = self.embed(ops, tokens.iter().map(|token| own(token).unwrap_or(0)));
        if tokens.iter().all(|token| own(token).is_some()) {
            return x;
        }
        let shape = x.dims();
        let mut x = values(x);
        for (row, token) in x.chunks_exact_mut(shape[1]).zip(tokens) {
            if own(token).is_none() {
                row.fill(0.0);
            }
        }
        ops.tensor(x, shape)
    }

    /// The weights of a layer that is one matrix for the CPU's kernels.
    pub(super) fn on_cpu(&self) -> Option<&Arc<cpu::Layer>> {
        match self {
            Self::Cpu { layer, .. } => Some(layer),
            _ => None,
        }
    }

    /// The weights of a layer that is on a card.
    #[cfg(feature = "gpu")]
    pub fn on_card(&self) -> &cuda::Matrix {
        match self {
            Self::Card(matrix) => matrix,
            _ => unreachable!("a model has layers of its own backend"),
        }
    }

    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Cpu { layer, .. } => layer.weights.bytes(),
            Self::Reference { linear, .. } => linear.bytes(),
            #[cfg(feature = "gpu")]
            Self::Card(matrix) => matrix.bytes(),
            Self::Joined(layers) => layers.iter().map(Self::bytes).sum(),
        }
    }

    fn inputs(&self) -> usize {
        match self {
            Self::Cpu { layer, .. } => layer.weights.inputs(),
            Self::Reference { rows, .. } => rows.inputs(),
            #[cfg(feature = "gpu")]
            Self::Card(matrix) => matrix.inputs(),
            Self::Joined(layers) => layers[0].inputs(),
        }
    }
}

impl Input {
    /// Returns the rows, with their norm applied.
    pub fn into_tensor(self) -> Tensor<2> {
        match self.norm {
            Some((weight, epsilon)) => reference::rms_norm(self.rows, &weight, epsilon),
            None => self.rows,
        }
    }
}

impl From<Tensor<2>> for Input {
    fn from(rows: Tensor<2>) -> Self {
        Self { rows, norm: None }
    }
}

impl Heads {
    /// Takes layers of one shape and format, at least one.
    pub fn new(heads: Vec<Linear>) -> Self {
        #[cfg(feature = "gpu")]
        if let Linear::Card(_) = heads[0] {
            let mut stack = cuda::Stack::new(heads.len());
            for head in &heads {
                stack
                    .push(head.on_card())
                    .expect("heads are small and alike");
            }
            return Self::Stacked(stack.finish().expect("there is a head").into());
        }
        Self::Each(heads)
    }

    /// Multiplies the first `inputs` numbers of each head by the head's own weights. `x` is `[rows,
    /// heads, width]`. Returns `[rows, heads, outputs]`.
    pub fn forward(&self, x: Tensor<3>, inputs: usize) -> Tensor<3> {
        match self {
            Self::Each(heads) => per_head(heads, x, inputs),
            #[cfg(feature = "gpu")]
            Self::Stacked(matrix) => matrix.per_head(x),
        }
    }

    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Each(heads) => heads.iter().map(Linear::bytes).sum(),
            #[cfg(feature = "gpu")]
            Self::Stacked(matrix) => matrix.bytes(),
        }
    }
}

impl Mlp {
    /// Like [`Mlp::forward_onto`], in host memory. Other threads would wait while tensors are made and taken apart.
    pub(crate) fn apply_onto(&self, ops: &Ops, x: &[f32], residual: Vec<f32>) -> Vec<f32> {
        let hidden = self.gate_up.inputs();
        let Linear::Cpu { isa, layer: down } = &self.down else {
            let [x, residual] = [x.to_vec(), residual].map(|rows| ops.rows(rows, hidden));
            return values(self.forward_onto(ops, x.into(), residual));
        };
        let width = down.weights.inputs();
        let mut both = self.gate_up.apply(ops, x);
        if let Some(limit) = self.limit {
            cpu::rows::limit_gates(&mut both, width, limit);
        }
        let mut inner = cpu::memory::room(both.len() / 2);
        cpu::rows::swiglu(*isa, &both, width, &mut inner);
        let sum = down.product(*isa, &inner, Some(&residual));
        [both, inner, residual]
            .into_iter()
            .for_each(cpu::memory::spare);
        sum
    }

    pub fn forward(&self, ops: &Ops, x: impl Into<Input>) -> Tensor<2> {
        self.down.forward(self.gated(ops, x.into()))
    }
    /// Computes the block and adds it to `residual`.
    pub fn forward_onto(&self, ops: &Ops, x: Input, residual: Tensor<2>) -> Tensor<2> {
        self.down.forward_onto(self.gated(ops, x), residual)
    }

    pub fn bytes(&self) -> usize {
        self.gate_up.bytes() + self.down.bytes()
    }

    fn gated(&self, ops: &Ops, x: Input) -> Tensor<2> {
        self.gate_up.gated(ops, x, self.limit)
    }
}

fn per_head(heads: &[Linear], x: Tensor<3>, inputs: usize) -> Tensor<3> {
    let packed = heads.iter().map(|head| head.on_cpu().cloned());
    if let (Linear::Cpu { isa, .. }, Some(packed)) = (&heads[0], packed.collect()) {
        return cpu::heads::multiply(*isa, packed, x);
    }
    let rows = x.dims()[0];
    let one = |(head, linear): (usize, &Linear)| {
        let x = x.clone().slice(s![.., head..head + 1, 0..inputs]);
        let y = linear.forward(x.reshape([rows, inputs]));
        let outputs = y.dims()[1];
        y.reshape([rows, 1, outputs])
    };
    Tensor::cat(heads.iter().enumerate().map(one).collect(), 1)
}
