//! The kernels for CPUs, as operations of Burn's Flex backend.
//!
//! Kernels read Burn's tensors in place, without copies. A cache is moved in, changed in place and
//! moved out again, because the backend copies tensors that have a second owner. Weights are not
//! Burn tensors: they are packed for these kernels when a model is loaded.
//!
//! This crate owns the instruction sets, the layout of packed weights and the pool of threads. It uses
//! `izar-common` and `izar-formats`, and knows no card and no model family.
#![allow(
    unsafe_code,
    reason = "kernels use the processor's own instructions, and threads write parts of one result"
)]

pub mod attention;
pub mod cores;
pub mod division;
pub mod experts;
pub mod heads;
pub mod integers;
pub mod isa;
mod kept;
pub mod linear;
pub mod machine;
pub mod memory;
pub mod numa;
pub mod pack;
pub mod pool;
pub mod recurrent;
mod rounding;
pub mod rows;
pub mod sampler;
pub mod select;
pub mod small;
pub mod sparse;
pub mod words;

use std::sync::Arc;

use burn::backend::tensor::FloatTensor;
use burn::backend::{Backend, Dispatch, Flex, backend_extension};
use burn::tensor::{Bytes, DType, Device, Shape, Tensor, TensorData};
use burn_flex::{FlexTensor, Layout};
use half::f16;
use izar_common::wire::agent;

use attention::{Grouped, GroupedInput, Latent, Span, Stored};
use isa::{Isa, dispatch};
use linear::{Epilogue, Product};
use memory::room;
use pack::Packed;

/// The format of numbers in the cache of keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheFormat {
    F16,
    F32,
    /// Only on NVIDIA cards.
    Bf16,
}

impl From<agent::CacheType> for CacheFormat {
    fn from(word: agent::CacheType) -> Self {
        match word {
            agent::CacheType::F16 => Self::F16,
            agent::CacheType::F32 => Self::F32,
            agent::CacheType::Bf16 => Self::Bf16,
        }
    }
}

impl CacheFormat {
    pub fn bytes(self) -> usize {
        match self {
            Self::F16 | Self::Bf16 => 2,
            Self::F32 => 4,
        }
    }
}

/// The norms of the heads' queries and keys, each `[dim]`.
#[derive(Debug, Clone)]
pub struct HeadNorms {
    pub q: Arc<Vec<f32>>,
    pub k: Arc<Vec<f32>>,
    pub epsilon: f32,
}

/// The weights and the bias of a linear layer.
#[derive(Debug)]
pub struct Layer {
    pub weights: Packed,
    /// `[outputs]`.
    pub bias: Option<Vec<f32>>,
    /// How many 8-bit integers approximate an activation if the weights are int4 or int8: 1 or 2.
    pub terms: usize,
}

impl Layer {
    /// Computes `x W + bias + residual`, `[rows, outputs]`.
    pub fn product(&self, isa: Isa, x: &[f32], residual: Option<&[f32]>) -> Vec<f32> {
        let mut out = room(x.len() / self.weights.inputs() * self.weights.outputs());
        let epilogue = Epilogue {
            bias: self.bias.as_deref(),
            residual,
        };
        linear::linear(isa, x, &self.weights, self.terms, epilogue, &mut out);
        out
    }

    fn prepare<'a>(&'a self, isa: Isa, x: &'a [f32], out: &'a mut [f32]) -> Product<'a> {
        let epilogue = Epilogue {
            bias: self.bias.as_deref(),
            residual: None,
        };
        Product::new(isa, x, &self.weights, self.terms, epilogue, out)
    }
}

/// The positions and rotations of the rows in a step.
#[derive(Debug)]
pub struct Step {
    pub spans: Vec<Span>,
    /// `[rows, pairs]`.
    pub cos: Vec<f32>,
    pub sin: Vec<f32>,
}

/// The arguments of grouped-query attention that are not tensors.
#[derive(Debug, Clone)]
pub struct GroupedCall {
    isa: Isa,
    shape: Grouped,
    norms: Option<HeadNorms>,
    step: Arc<Step>,
}

/// The arguments of latent attention that are not tensors.
#[derive(Debug, Clone)]
pub struct LatentCall {
    isa: Isa,
    shape: Latent,
    step: Arc<Step>,
}

/// The arguments of attention in encoders that are not tensors.
#[derive(Debug, Clone)]
pub struct EncodeCall {
    isa: Isa,
    shape: Grouped,
    lengths: Arc<Vec<usize>>,
}

/// The arguments of a rotation that are not tensors.
#[derive(Debug, Clone)]
pub struct RotateCall {
    isa: Isa,
    neighbours: bool,
    step: Arc<Step>,
}

/// The operations that are added to Burn's backend.
#[backend_extension(Flex)]
pub trait Kernels: Backend {
    fn packed_linear(x: FloatTensor<Self>, isa: Isa, layer: Arc<Layer>) -> FloatTensor<Self>;
    fn packed_linear_onto(
        x: FloatTensor<Self>,
        residual: FloatTensor<Self>,
        isa: Isa,
        layer: Arc<Layer>,
    ) -> FloatTensor<Self>;
    fn norm_rows(
        x: FloatTensor<Self>,
        weight: FloatTensor<Self>,
        isa: Isa,
        epsilon: f32,
    ) -> FloatTensor<Self>;
    fn gate_rows(gate_up: FloatTensor<Self>, isa: Isa) -> FloatTensor<Self>;
    fn center_rows(
        x: FloatTensor<Self>,
        weight: FloatTensor<Self>,
        bias: FloatTensor<Self>,
        isa: Isa,
        epsilon: f32,
    ) -> FloatTensor<Self>;
    fn gelu_rows(x: FloatTensor<Self>, isa: Isa) -> FloatTensor<Self>;
    fn encode_rows(qkv: FloatTensor<Self>, call: EncodeCall) -> FloatTensor<Self>;
    fn rotate_rows(x: FloatTensor<Self>, call: RotateCall) -> FloatTensor<Self>;
    fn paged_grouped(
        qkv: FloatTensor<Self>,
        keys: FloatTensor<Self>,
        values: FloatTensor<Self>,
        call: GroupedCall,
    ) -> (FloatTensor<Self>, FloatTensor<Self>, FloatTensor<Self>);
    fn paged_latent(
        queries: FloatTensor<Self>,
        new: FloatTensor<Self>,
        cache: FloatTensor<Self>,
        call: LatentCall,
    ) -> (FloatTensor<Self>, FloatTensor<Self>);
    /// Copies blocks of `size` numbers, given as `(from, to)`. Without a source, the block is
    /// filled with zeros.
    fn move_blocks(
        cache: FloatTensor<Self>,
        size: usize,
        moves: Vec<(Option<u32>, u32)>,
    ) -> FloatTensor<Self>;
}

pub fn linear(
    isa: Isa,
    x: Tensor<2>,
    residual: Option<Tensor<2>>,
    layer: &Arc<Layer>,
) -> Tensor<2> {
    let x = x.into_dispatch();
    Tensor::from_dispatch(match residual {
        Some(residual) => {
            Dispatch::packed_linear_onto(x, residual.into_dispatch(), isa, layer.clone())
        }
        None => Dispatch::packed_linear(x, isa, layer.clone()),
    })
}

pub fn rms_norm(isa: Isa, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> Tensor<2> {
    Tensor::from_dispatch(Dispatch::norm_rows(
        x.into_dispatch(),
        weight.clone().into_dispatch(),
        isa,
        epsilon,
    ))
}

pub fn swiglu(isa: Isa, gate_up: Tensor<2>) -> Tensor<2> {
    Tensor::from_dispatch(Dispatch::gate_rows(gate_up.into_dispatch(), isa))
}

pub fn layer_norm(
    isa: Isa,
    x: Tensor<2>,
    weight: &Tensor<1>,
    bias: &Tensor<1>,
    epsilon: f32,
) -> Tensor<2> {
    Tensor::from_dispatch(Dispatch::center_rows(
        x.into_dispatch(),
        weight.clone().into_dispatch(),
        bias.clone().into_dispatch(),
        isa,
        epsilon,
    ))
}

pub fn gelu(isa: Isa, x: Tensor<2>) -> Tensor<2> {
    Tensor::from_dispatch(Dispatch::gelu_rows(x.into_dispatch(), isa))
}

pub fn encode(isa: Isa, shape: Grouped, qkv: Tensor<2>, lengths: &Arc<Vec<usize>>) -> Tensor<2> {
    let call = EncodeCall {
        isa,
        shape,
        lengths: lengths.clone(),
    };
    Tensor::from_dispatch(Dispatch::encode_rows(qkv.into_dispatch(), call))
}

pub fn rotate(isa: Isa, x: Tensor<3>, step: &Arc<Step>, neighbours: bool) -> Tensor<3> {
    let call = RotateCall {
        isa,
        neighbours,
        step: step.clone(),
    };
    Tensor::from_dispatch(Dispatch::rotate_rows(x.into_dispatch(), call))
}

pub fn grouped(
    isa: Isa,
    shape: Grouped,
    norms: Option<&HeadNorms>,
    qkv: Tensor<2>,
    cache: &mut Cache,
    step: &Arc<Step>,
) -> Tensor<2> {
    let call = GroupedCall {
        isa,
        shape,
        norms: norms.cloned(),
        step: step.clone(),
    };
    let values = cache
        .values
        .take()
        .expect("the cache is back between operations");
    let keys = cache
        .keys
        .take()
        .expect("the cache is back between operations");
    let (out, keys, values) = Dispatch::paged_grouped(
        qkv.into_dispatch(),
        keys.into_dispatch(),
        values.into_dispatch(),
        call,
    );
    cache.keys = Some(Tensor::from_dispatch(keys));
    cache.values = Some(Tensor::from_dispatch(values));
    Tensor::from_dispatch(out)
}

pub fn latent(
    isa: Isa,
    shape: Latent,
    queries: Tensor<3>,
    new: Tensor<2>,
    cache: &mut Cache,
    step: &Arc<Step>,
) -> Tensor<3> {
    let call = LatentCall {
        isa,
        shape,
        step: step.clone(),
    };
    let keys = cache
        .keys
        .take()
        .expect("the cache is back between operations");
    let (out, keys) = Dispatch::paged_latent(
        queries.into_dispatch(),
        new.into_dispatch(),
        keys.into_dispatch(),
        call,
    );
    cache.keys = Some(Tensor::from_dispatch(keys));
    Tensor::from_dispatch(out)
}

/// The keys and values of a layer. They are `None` only while an operation changes them.
#[derive(Debug)]
pub struct Cache {
    keys: Option<Tensor<1>>,
    values: Option<Tensor<1>>,
    /// The sizes of a block of keys and of values, in numbers.
    sizes: (usize, usize),
}

impl Cache {
    pub fn grouped(shape: Grouped, format: CacheFormat, blocks: usize, device: &Device) -> Self {
        let sizes = shape.block();
        let pool = |size: usize| Some(zeros(format, size * blocks, device));
        Self {
            keys: pool(sizes.0),
            values: pool(sizes.1),
            sizes,
        }
    }
    pub fn latent(shape: Latent, format: CacheFormat, blocks: usize, device: &Device) -> Self {
        let size = shape.block();
        Self {
            keys: Some(zeros(format, size * blocks, device)),
            values: None,
            sizes: (size, 0),
        }
    }
    pub fn clear(&mut self, blocks: &[u32]) {
        self.change(blocks.iter().map(|to| (None, *to)).collect());
    }
    pub fn copy(&mut self, blocks: &[(u32, u32)]) {
        self.change(blocks.iter().map(|(from, to)| (Some(*from), *to)).collect());
    }
    fn change(&mut self, moves: Vec<(Option<u32>, u32)>) {
        for (pool, size) in [
            (&mut self.keys, self.sizes.0),
            (&mut self.values, self.sizes.1),
        ] {
            *pool = pool.take().map(|pool| {
                Tensor::from_dispatch(Dispatch::move_blocks(
                    pool.into_dispatch(),
                    size,
                    moves.clone(),
                ))
            });
        }
    }
}

/// Runs plain loops, compiled for an instruction set. `work` must be `#[inline(always)]`.
#[inline(always)]
pub fn with_instructions<T>(isa: Isa, work: impl FnOnce() -> T) -> T {
    dispatch!(isa, _simd => work())
}

/// The numbers of a cache. They begin at a cache line, and never move, because a cache has one owner.
fn lined<T>(storage: &mut [T]) -> &mut [T] {
    let skipped = storage.as_ptr().align_offset(align_of::<memory::Line>());
    &mut storage[skipped..]
}

/// Creates a cache with `count` [`lined`] zeros, on huge pages if possible.
fn zeros(format: CacheFormat, count: usize, device: &Device) -> Tensor<1> {
    let count = count + align_of::<memory::Line>() / format.bytes();
    let (bytes, dtype) = match format {
        CacheFormat::F16 => (Bytes::from_elems(memory::zeros::<f16>(count)), DType::F16),
        CacheFormat::F32 => (Bytes::from_elems(memory::zeros::<f32>(count)), DType::F32),
        CacheFormat::Bf16 => unreachable!("only cards have caches in bf16"),
    };
    Tensor::from_data(
        TensorData::from_bytes(bytes, [count], dtype),
        (device, dtype),
    )
}

/// The numbers of a contiguous tensor.
pub fn slice(x: &FlexTensor) -> &[f32] {
    x.as_slice::<f32>()
        .expect("activations are f32 and contiguous")
}

/// A tensor in contiguous host memory. Unlike reading its values, this does not copy a shared one on the CPU.
pub fn primitive(x: Tensor<2>) -> FlexTensor {
    x.clone()
        .try_into_primitive::<Flex>()
        .map_or_else(|_| FlexTensor::from_data(x.into_data()), whole)
}

/// Makes a tensor contiguous, if it is not.
pub fn whole(x: FlexTensor) -> FlexTensor {
    if x.is_contiguous() {
        x
    } else {
        x.to_contiguous()
    }
}

/// Drops an operand. If it has no other owner, its memory is reused for later results.
pub fn done(x: FlexTensor) {
    let data = x.data_arc();
    drop(x);
    if let Some(values) = Arc::into_inner(data).and_then(|bytes| bytes.try_into_vec().ok()) {
        memory::spare(values);
    }
}

pub fn made(values: Vec<f32>, shape: Vec<usize>) -> FlexTensor {
    FlexTensor::new(
        Bytes::from_elems(values),
        Layout::contiguous(Shape::from(shape)),
        DType::F32,
    )
}

fn product(x: FlexTensor, residual: Option<FlexTensor>, isa: Isa, layer: &Layer) -> FlexTensor {
    let (x, residual) = (whole(x), residual.map(whole));
    let rows = x.layout().shape()[0];
    let out = layer.product(isa, slice(&x), residual.as_ref().map(slice));
    std::iter::once(x).chain(residual).for_each(done);
    made(out, vec![rows, layer.weights.outputs()])
}

impl Kernels for Flex {
    fn packed_linear(x: FlexTensor, isa: Isa, layer: Arc<Layer>) -> FlexTensor {
        product(x, None, isa, &layer)
    }
    fn packed_linear_onto(
        x: FlexTensor,
        residual: FlexTensor,
        isa: Isa,
        layer: Arc<Layer>,
    ) -> FlexTensor {
        product(x, Some(residual), isa, &layer)
    }
    fn norm_rows(x: FlexTensor, weight: FlexTensor, isa: Isa, epsilon: f32) -> FlexTensor {
        let (x, weight) = (whole(x), whole(weight));
        let shape = x.layout().shape().to_vec();
        let mut out = room(slice(&x).len());
        rows::rms_norm(isa, slice(&x), slice(&weight), epsilon, &mut out);
        done(x);
        made(out, shape)
    }
    fn gate_rows(gate_up: FlexTensor, isa: Isa) -> FlexTensor {
        let gate_up = whole(gate_up);
        let (rows, width) = (gate_up.layout().shape()[0], gate_up.layout().shape()[1] / 2);
        let mut out = room(rows * width);
        rows::swiglu(isa, slice(&gate_up), width, &mut out);
        done(gate_up);
        made(out, vec![rows, width])
    }
    fn center_rows(
        x: FlexTensor,
        weight: FlexTensor,
        bias: FlexTensor,
        isa: Isa,
        epsilon: f32,
    ) -> FlexTensor {
        let (x, weight, bias) = (whole(x), whole(weight), whole(bias));
        let shape = x.layout().shape().to_vec();
        let mut out = room(slice(&x).len());
        rows::layer_norm(
            isa,
            slice(&x),
            slice(&weight),
            slice(&bias),
            epsilon,
            &mut out,
        );
        done(x);
        made(out, shape)
    }
    fn gelu_rows(x: FlexTensor, isa: Isa) -> FlexTensor {
        let x = whole(x);
        let shape = x.layout().shape().to_vec();
        let mut out = room(slice(&x).len());
        rows::gelu(isa, slice(&x), &mut out);
        done(x);
        made(out, shape)
    }
    fn encode_rows(qkv: FlexTensor, call: EncodeCall) -> FlexTensor {
        let qkv = whole(qkv);
        let rows = qkv.layout().shape()[0];
        let EncodeCall {
            isa,
            shape,
            lengths,
        } = call;
        let width = shape.heads * shape.dim;
        let mut out = room(rows * width);
        attention::encode(isa, shape, slice(&qkv), &lengths, &mut out);
        done(qkv);
        made(out, vec![rows, width])
    }
    fn rotate_rows(x: FlexTensor, call: RotateCall) -> FlexTensor {
        let x = x.to_contiguous();
        let shape = x.layout().shape().to_vec();
        let (heads, dim) = (shape[1], shape[2]);
        let mut out = slice(&x).to_vec();
        for (row, out) in out.chunks_exact_mut(heads * dim).enumerate() {
            let at = row * dim / 2..(row + 1) * dim / 2;
            let (cos, sin) = (&call.step.cos[at.clone()], &call.step.sin[at]);
            dispatch!(call.isa, _simd => for head in out.chunks_exact_mut(dim) {
                rows::rotate(head, cos, sin, call.neighbours);
            });
        }
        made(out, shape)
    }
    fn paged_grouped(
        qkv: FlexTensor,
        mut keys: FlexTensor,
        mut values: FlexTensor,
        call: GroupedCall,
    ) -> (FlexTensor, FlexTensor, FlexTensor) {
        let qkv = whole(qkv);
        let rows = qkv.layout().shape()[0];
        let width = call.shape.heads * call.shape.dim;
        let mut out = room(rows * width);
        let GroupedCall {
            isa,
            shape,
            norms,
            step,
        } = call;
        let norms = norms.as_ref().map(|n| (&n.q[..], &n.k[..], n.epsilon));
        let input = GroupedInput {
            qkv: slice(&qkv),
            norms,
            cos: &step.cos,
            sin: &step.sin,
            spans: &step.spans,
        };
        assert!(
            keys.is_unique() && values.is_unique(),
            "a cache has one owner"
        );
        match keys.dtype() {
            DType::F16 => {
                let (keys, values) = (
                    lined(keys.storage_mut::<f16>()),
                    lined(values.storage_mut::<f16>()),
                );
                attention::grouped(isa, shape, input, keys, values, &mut out);
            }
            _ => {
                let (keys, values) = (
                    lined(keys.storage_mut::<f32>()),
                    lined(values.storage_mut::<f32>()),
                );
                attention::grouped(isa, shape, input, keys, values, &mut out);
            }
        }
        done(qkv);
        (made(out, vec![rows, width]), keys, values)
    }
    fn paged_latent(
        queries: FlexTensor,
        new: FlexTensor,
        mut cache: FlexTensor,
        call: LatentCall,
    ) -> (FlexTensor, FlexTensor) {
        let (queries, new) = (whole(queries), whole(new));
        let LatentCall { isa, shape, step } = call;
        let rows = new.layout().shape()[0];
        let mut out = room(rows * shape.heads * shape.rank);
        assert!(cache.is_unique(), "a cache has one owner");
        let (q, n) = (slice(&queries), slice(&new));
        match cache.dtype() {
            DType::F16 => {
                attention::latent(
                    isa,
                    shape,
                    q,
                    n,
                    &step.spans,
                    lined(cache.storage_mut::<f16>()),
                    &mut out,
                );
            }
            _ => attention::latent(
                isa,
                shape,
                q,
                n,
                &step.spans,
                lined(cache.storage_mut::<f32>()),
                &mut out,
            ),
        }
        [queries, new].into_iter().for_each(done);
        (made(out, vec![rows, shape.heads, shape.rank]), cache)
    }
    fn move_blocks(
        mut cache: FlexTensor,
        size: usize,
        moves: Vec<(Option<u32>, u32)>,
    ) -> FlexTensor {
        assert!(cache.is_unique(), "a cache has one owner");
        match cache.dtype() {
            DType::F16 => move_all(lined(cache.storage_mut::<f16>()), size, &moves),
            _ => move_all(lined(cache.storage_mut::<f32>()), size, &moves),
        }
        cache
    }
}

fn move_all<T: Stored>(cache: &mut [T], size: usize, moves: &[(Option<u32>, u32)]) {
    for (from, to) in moves {
        let to = *to as usize * size;
        match from {
            Some(from) => cache.copy_within(*from as usize * size..(*from as usize + 1) * size, to),
            None => cache[to..to + size].fill(T::ZERO),
        }
    }
}

#[doc(hidden)]
pub mod tests;
