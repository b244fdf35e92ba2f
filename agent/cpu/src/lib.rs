//! The kernels for CPUs, as operations of Burn's Flex backend.
//!
//! Kernels read Burn's tensors in place, without copies. A KV cache is moved in, changed in place and moved out again,
//! because the backend copies tensors that have a second owner. Weights are not Burn tensors: they are packed for these
//! kernels when a model is loaded.
//!
//! This crate owns the instruction sets, the layout of packed weights and the thread pool. It uses `izar-common` and
//! `izar-formats`, and knows no GPU and no model family.
#![allow(
    unsafe_code,
    reason = "kernels use the processor's own instructions, and threads write parts of one result"
)]

pub mod all_reduce;
pub mod attention;
pub mod cores;
pub mod experts;
pub mod int16;
pub mod integers;
pub mod isa;
pub mod linear;
pub mod machine;
pub mod memory;
pub mod mla_heads;
pub mod numa;
pub mod pack;
pub mod pool;
mod prequantized;
pub mod recurrent;
mod rounding;
pub mod rows;
pub mod sampler;
pub mod scaling;
pub mod small_matmul;
pub mod sparse;
pub mod top_k;

use std::sync::Arc;

use burn::backend::tensor::FloatTensor;
use burn::backend::{Backend, Dispatch, Flex, backend_extension};
use burn::tensor::{Bytes, DType, Device, Shape, Tensor, TensorData};
use burn_flex::{FlexTensor, Layout};
use half::f16;
use izar_common::wire::agent;

use attention::{GqaInput, GqaShape, KvElement, MlaInput, MlaShape, QkNormsView, SequenceSpan};
use isa::{Isa, dispatch};
use linear::{MatmulEpilogue, PreparedMatmul};
use memory::take_buffer;
use pack::PackedWeights;

/// The element type of the KV cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvCacheFormat {
    F16,
    F32,
    /// Only on NVIDIA GPUs.
    Bf16,
}

impl From<agent::KvCacheDtype> for KvCacheFormat {
    fn from(cache_type: agent::KvCacheDtype) -> Self {
        match cache_type {
            agent::KvCacheDtype::F16 => Self::F16,
            agent::KvCacheDtype::F32 => Self::F32,
            agent::KvCacheDtype::Bf16 => Self::Bf16,
        }
    }
}

impl KvCacheFormat {
    pub fn bytes(self) -> usize {
        match self {
            Self::F16 | Self::Bf16 => 2,
            Self::F32 => 4,
        }
    }
}

/// The RMSNorm weights of the heads' queries and keys, each `[head_dim]`.
#[derive(Debug, Clone)]
pub struct QkNorms {
    pub q: Arc<Vec<f32>>,
    pub k: Arc<Vec<f32>>,
    pub epsilon: f32,
}

/// The weights and the bias of a linear layer.
#[derive(Debug)]
pub struct PackedLinear {
    pub weights: PackedWeights,
    /// `[outputs]`.
    pub bias: Option<Vec<f32>>,
    /// How many 8-bit integers approximate an activation if the weights are int4 or int8: 1 or 2.
    pub activation_terms: usize,
}

impl PackedLinear {
    /// Computes `x W + bias + residual`, `[rows, outputs]`.
    pub fn forward(&self, isa: Isa, x: &[f32], residual: Option<&[f32]>) -> Vec<f32> {
        let mut out = take_buffer(x.len() / self.weights.inputs() * self.weights.outputs());
        let epilogue = MatmulEpilogue {
            bias: self.bias.as_deref(),
            residual,
        };
        linear::linear(
            isa,
            x,
            &self.weights,
            self.activation_terms,
            epilogue,
            &mut out,
        );
        out
    }

    fn prepare<'a>(&'a self, isa: Isa, x: &'a [f32], out: &'a mut [f32]) -> PreparedMatmul<'a> {
        let epilogue = MatmulEpilogue {
            bias: self.bias.as_deref(),
            residual: None,
        };
        PreparedMatmul::new(isa, x, &self.weights, self.activation_terms, epilogue, out)
    }
}

/// The positions and RoPE angles of the rows in a step.
#[derive(Debug)]
pub struct StepPositions {
    pub spans: Vec<SequenceSpan>,
    /// `[rows, pairs]`.
    pub cos: Vec<f32>,
    pub sin: Vec<f32>,
}

/// The arguments of GQA that are not tensors.
#[derive(Debug, Clone)]
pub struct GqaArgs {
    isa: Isa,
    shape: GqaShape,
    norms: Option<QkNorms>,
    step: Arc<StepPositions>,
}

/// The arguments of MLA that are not tensors.
#[derive(Debug, Clone)]
pub struct MlaArgs {
    isa: Isa,
    shape: MlaShape,
    step: Arc<StepPositions>,
    allows_integers: bool,
}

/// The arguments of attention in encoders that are not tensors.
#[derive(Debug, Clone)]
pub struct EncoderAttentionArgs {
    isa: Isa,
    shape: GqaShape,
    lengths: Arc<Vec<usize>>,
}

/// The arguments of RoPE that are not tensors.
#[derive(Debug, Clone)]
pub struct RopeArgs {
    isa: Isa,
    interleaved: bool,
    step: Arc<StepPositions>,
}

/// The operations that are added to Burn's backend.
#[backend_extension(Flex)]
pub trait CpuBackendExtension: Backend {
    fn packed_linear(x: FloatTensor<Self>, isa: Isa, layer: Arc<PackedLinear>)
    -> FloatTensor<Self>;
    fn packed_linear_residual(
        x: FloatTensor<Self>,
        residual: FloatTensor<Self>,
        isa: Isa,
        layer: Arc<PackedLinear>,
    ) -> FloatTensor<Self>;
    fn rms_norm_rows(
        x: FloatTensor<Self>,
        weight: FloatTensor<Self>,
        isa: Isa,
        epsilon: f32,
    ) -> FloatTensor<Self>;
    fn swiglu_rows(gate_up: FloatTensor<Self>, isa: Isa) -> FloatTensor<Self>;
    fn layer_norm_rows(
        x: FloatTensor<Self>,
        weight: FloatTensor<Self>,
        bias: FloatTensor<Self>,
        isa: Isa,
        epsilon: f32,
    ) -> FloatTensor<Self>;
    fn gelu_rows(x: FloatTensor<Self>, isa: Isa) -> FloatTensor<Self>;
    fn encoder_attention_rows(
        qkv: FloatTensor<Self>,
        args: EncoderAttentionArgs,
    ) -> FloatTensor<Self>;
    fn rope_rows(x: FloatTensor<Self>, args: RopeArgs) -> FloatTensor<Self>;
    fn paged_gqa(
        qkv: FloatTensor<Self>,
        keys: FloatTensor<Self>,
        values: FloatTensor<Self>,
        args: GqaArgs,
    ) -> (FloatTensor<Self>, FloatTensor<Self>, FloatTensor<Self>);
    fn paged_mla(
        queries: FloatTensor<Self>,
        new_kv: FloatTensor<Self>,
        kv_cache: FloatTensor<Self>,
        args: MlaArgs,
    ) -> (FloatTensor<Self>, FloatTensor<Self>);
    /// Copies or clears KV cache blocks of `block_len` elements.
    fn copy_kv_blocks(
        kv_cache: FloatTensor<Self>,
        block_len: usize,
        copies: Vec<KvBlockCopyOrClear>,
    ) -> FloatTensor<Self>;
}

pub fn linear(
    isa: Isa,
    x: Tensor<2>,
    residual: Option<Tensor<2>>,
    layer: &Arc<PackedLinear>,
) -> Tensor<2> {
    let x = x.into_dispatch();
    Tensor::from_dispatch(match residual {
        Some(residual) => {
            Dispatch::packed_linear_residual(x, residual.into_dispatch(), isa, layer.clone())
        }
        None => Dispatch::packed_linear(x, isa, layer.clone()),
    })
}

pub fn rms_norm(isa: Isa, x: Tensor<2>, weight: &Tensor<1>, epsilon: f32) -> Tensor<2> {
    Tensor::from_dispatch(Dispatch::rms_norm_rows(
        x.into_dispatch(),
        weight.clone().into_dispatch(),
        isa,
        epsilon,
    ))
}

pub fn swiglu(isa: Isa, gate_up: Tensor<2>) -> Tensor<2> {
    Tensor::from_dispatch(Dispatch::swiglu_rows(gate_up.into_dispatch(), isa))
}

pub fn layer_norm(
    isa: Isa,
    x: Tensor<2>,
    weight: &Tensor<1>,
    bias: &Tensor<1>,
    epsilon: f32,
) -> Tensor<2> {
    Tensor::from_dispatch(Dispatch::layer_norm_rows(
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

pub fn encoder_attention(
    isa: Isa,
    shape: GqaShape,
    qkv: Tensor<2>,
    lengths: &Arc<Vec<usize>>,
) -> Tensor<2> {
    let args = EncoderAttentionArgs {
        isa,
        shape,
        lengths: lengths.clone(),
    };
    Tensor::from_dispatch(Dispatch::encoder_attention_rows(qkv.into_dispatch(), args))
}

pub fn rope(isa: Isa, x: Tensor<3>, step: &Arc<StepPositions>, interleaved: bool) -> Tensor<3> {
    let args = RopeArgs {
        isa,
        interleaved,
        step: step.clone(),
    };
    Tensor::from_dispatch(Dispatch::rope_rows(x.into_dispatch(), args))
}

pub fn gqa_attention(
    isa: Isa,
    shape: GqaShape,
    norms: Option<&QkNorms>,
    qkv: Tensor<2>,
    kv_cache: &mut CpuKvCache,
    step: &Arc<StepPositions>,
) -> Tensor<2> {
    let args = GqaArgs {
        isa,
        shape,
        norms: norms.cloned(),
        step: step.clone(),
    };
    let values = kv_cache
        .values
        .take()
        .expect("the cache is back between operations");
    let keys = kv_cache
        .keys
        .take()
        .expect("the cache is back between operations");
    let (out, keys, values) = Dispatch::paged_gqa(
        qkv.into_dispatch(),
        keys.into_dispatch(),
        values.into_dispatch(),
        args,
    );
    kv_cache.keys = Some(Tensor::from_dispatch(keys));
    kv_cache.values = Some(Tensor::from_dispatch(values));
    Tensor::from_dispatch(out)
}

pub fn mla_attention(
    isa: Isa,
    shape: MlaShape,
    queries: Tensor<3>,
    new_kv: Tensor<2>,
    kv_cache: &mut CpuKvCache,
    step: &Arc<StepPositions>,
) -> Tensor<3> {
    let args = MlaArgs {
        isa,
        shape,
        step: step.clone(),
        allows_integers: kv_cache.allows_integers,
    };
    let keys = kv_cache
        .keys
        .take()
        .expect("the cache is back between operations");
    let (out, keys) = Dispatch::paged_mla(
        queries.into_dispatch(),
        new_kv.into_dispatch(),
        keys.into_dispatch(),
        args,
    );
    kv_cache.keys = Some(Tensor::from_dispatch(keys));
    Tensor::from_dispatch(out)
}

/// The paged KV cache of a layer. Its tensors are `None` only while an operation changes them, except that MLA has no
/// `values`.
#[derive(Debug)]
pub struct CpuKvCache {
    keys: Option<Tensor<1>>,
    values: Option<Tensor<1>>,
    /// The number of elements in a block of keys.
    key_block_len: usize,
    /// The number of elements in a block of values.
    value_block_len: usize,
    /// See [`MlaInput::allows_integers`].
    pub allows_integers: bool,
}

/// Overwrites one KV cache block.
#[derive(Debug, Clone, Copy)]
pub struct KvBlockCopyOrClear {
    /// `None` fills the block with zeros.
    from: Option<u32>,
    to: u32,
}

impl CpuKvCache {
    pub fn new_gqa(shape: GqaShape, format: KvCacheFormat, blocks: usize, device: &Device) -> Self {
        let (key_block_len, value_block_len) = shape.block_lens();
        let pool = |block_len: usize| Some(zeroed_kv_tensor(format, block_len * blocks, device));
        Self {
            keys: pool(key_block_len),
            values: pool(value_block_len),
            key_block_len,
            value_block_len,
            allows_integers: false,
        }
    }
    pub fn new_mla(shape: MlaShape, format: KvCacheFormat, blocks: usize, device: &Device) -> Self {
        let block_len = shape.block_len();
        Self {
            keys: Some(zeroed_kv_tensor(format, block_len * blocks, device)),
            values: None,
            key_block_len: block_len,
            value_block_len: 0,
            allows_integers: false,
        }
    }
    pub fn clear_blocks(&mut self, blocks: &[u32]) {
        let copies = blocks
            .iter()
            .map(|&to| KvBlockCopyOrClear { from: None, to });
        self.apply_copies(copies.collect());
    }
    pub fn copy_blocks(&mut self, blocks: &[(u32, u32)]) {
        let copies = blocks.iter().map(|&(from, to)| KvBlockCopyOrClear {
            from: Some(from),
            to,
        });
        self.apply_copies(copies.collect());
    }
    fn apply_copies(&mut self, copies: Vec<KvBlockCopyOrClear>) {
        for (pool, block_len) in [
            (&mut self.keys, self.key_block_len),
            (&mut self.values, self.value_block_len),
        ] {
            *pool = pool.take().map(|pool| {
                Tensor::from_dispatch(Dispatch::copy_kv_blocks(
                    pool.into_dispatch(),
                    block_len,
                    copies.clone(),
                ))
            });
        }
    }
}

/// Runs plain loops, compiled for an instruction set. `work` must be `#[inline(always)]`.
#[inline(always)]
pub fn with_isa<T>(isa: Isa, work: impl FnOnce() -> T) -> T {
    dispatch!(isa, _simd => work())
}

/// The elements of a KV cache tensor. They begin at a cache line, and never move, because the tensor has one owner.
fn aligned_elements<T>(storage: &mut [T]) -> &mut [T] {
    let skipped = storage
        .as_ptr()
        .align_offset(align_of::<memory::CacheAlignedF32Lanes>());
    &mut storage[skipped..]
}

/// Creates a KV cache tensor whose [`aligned_elements`] are at least `count` zeros, on huge pages if possible.
fn zeroed_kv_tensor(format: KvCacheFormat, count: usize, device: &Device) -> Tensor<1> {
    let count = count + align_of::<memory::CacheAlignedF32Lanes>() / format.bytes();
    let (bytes, dtype) = match format {
        KvCacheFormat::F16 => (Bytes::from_elems(memory::zeros::<f16>(count)), DType::F16),
        KvCacheFormat::F32 => (Bytes::from_elems(memory::zeros::<f32>(count)), DType::F32),
        KvCacheFormat::Bf16 => unreachable!("only GPUs have caches in bf16"),
    };
    Tensor::from_data(
        TensorData::from_bytes(bytes, [count], dtype),
        (device, dtype),
    )
}

/// The elements of a contiguous tensor.
pub fn as_f32_slice(x: &FlexTensor) -> &[f32] {
    x.as_slice::<f32>()
        .expect("activations are f32 and contiguous")
}

/// A tensor in contiguous host memory. Unlike reading its values, this does not copy a shared one on the CPU.
pub fn into_host_tensor(x: Tensor<2>) -> FlexTensor {
    x.clone()
        .try_into_primitive::<Flex>()
        .map_or_else(|_| FlexTensor::from_data(x.into_data()), make_contiguous)
}

/// Makes a tensor contiguous, if it is not.
pub fn make_contiguous(x: FlexTensor) -> FlexTensor {
    if x.is_contiguous() {
        x
    } else {
        x.to_contiguous()
    }
}

/// Drops an operand. If it has no other owner, its memory is reused for later results.
pub fn recycle_tensor(x: FlexTensor) {
    let data = x.data_arc();
    drop(x);
    if let Some(values) = Arc::into_inner(data).and_then(|bytes| bytes.try_into_vec().ok()) {
        memory::recycle_buffer(values);
    }
}

pub fn tensor_from_vec(values: Vec<f32>, shape: Vec<usize>) -> FlexTensor {
    FlexTensor::new(
        Bytes::from_elems(values),
        Layout::contiguous(Shape::from(shape)),
        DType::F32,
    )
}

fn linear_forward(
    x: FlexTensor,
    residual: Option<FlexTensor>,
    isa: Isa,
    layer: &PackedLinear,
) -> FlexTensor {
    let x = make_contiguous(x);
    let residual = residual.map(make_contiguous);
    let rows = x.layout().shape()[0];
    let out = layer.forward(isa, as_f32_slice(&x), residual.as_ref().map(as_f32_slice));
    std::iter::once(x).chain(residual).for_each(recycle_tensor);
    tensor_from_vec(out, vec![rows, layer.weights.outputs()])
}

impl CpuBackendExtension for Flex {
    fn packed_linear(x: FlexTensor, isa: Isa, layer: Arc<PackedLinear>) -> FlexTensor {
        linear_forward(x, None, isa, &layer)
    }
    fn packed_linear_residual(
        x: FlexTensor,
        residual: FlexTensor,
        isa: Isa,
        layer: Arc<PackedLinear>,
    ) -> FlexTensor {
        linear_forward(x, Some(residual), isa, &layer)
    }
    fn rms_norm_rows(x: FlexTensor, weight: FlexTensor, isa: Isa, epsilon: f32) -> FlexTensor {
        let x = make_contiguous(x);
        let weight = make_contiguous(weight);
        let shape = x.layout().shape().to_vec();
        let mut out = take_buffer(as_f32_slice(&x).len());
        rows::rms_norm(
            isa,
            as_f32_slice(&x),
            as_f32_slice(&weight),
            epsilon,
            &mut out,
        );
        recycle_tensor(x);
        tensor_from_vec(out, shape)
    }
    fn swiglu_rows(gate_up: FlexTensor, isa: Isa) -> FlexTensor {
        let gate_up = make_contiguous(gate_up);
        let rows = gate_up.layout().shape()[0];
        let width = gate_up.layout().shape()[1] / 2;
        let mut out = take_buffer(rows * width);
        rows::swiglu(isa, as_f32_slice(&gate_up), width, &mut out);
        recycle_tensor(gate_up);
        tensor_from_vec(out, vec![rows, width])
    }
    fn layer_norm_rows(
        x: FlexTensor,
        weight: FlexTensor,
        bias: FlexTensor,
        isa: Isa,
        epsilon: f32,
    ) -> FlexTensor {
        let x = make_contiguous(x);
        let weight = make_contiguous(weight);
        let bias = make_contiguous(bias);
        let shape = x.layout().shape().to_vec();
        let mut out = take_buffer(as_f32_slice(&x).len());
        rows::layer_norm(
            isa,
            as_f32_slice(&x),
            as_f32_slice(&weight),
            as_f32_slice(&bias),
            epsilon,
            &mut out,
        );
        recycle_tensor(x);
        tensor_from_vec(out, shape)
    }
    fn gelu_rows(x: FlexTensor, isa: Isa) -> FlexTensor {
        let x = make_contiguous(x);
        let shape = x.layout().shape().to_vec();
        let mut out = take_buffer(as_f32_slice(&x).len());
        rows::gelu(isa, as_f32_slice(&x), &mut out);
        recycle_tensor(x);
        tensor_from_vec(out, shape)
    }
    fn encoder_attention_rows(qkv: FlexTensor, args: EncoderAttentionArgs) -> FlexTensor {
        let qkv = make_contiguous(qkv);
        let rows = qkv.layout().shape()[0];
        let EncoderAttentionArgs {
            isa,
            shape,
            lengths,
        } = args;
        let hidden_size = shape.heads * shape.head_dim;
        let mut out = take_buffer(rows * hidden_size);
        attention::bidirectional(isa, shape, as_f32_slice(&qkv), &lengths, &mut out);
        recycle_tensor(qkv);
        tensor_from_vec(out, vec![rows, hidden_size])
    }
    fn rope_rows(x: FlexTensor, args: RopeArgs) -> FlexTensor {
        let x = x.to_contiguous();
        let shape = x.layout().shape().to_vec();
        let heads = shape[1];
        let head_dim = shape[2];
        let mut out = as_f32_slice(&x).to_vec();
        for (row, out) in out.chunks_exact_mut(heads * head_dim).enumerate() {
            let at = row * head_dim / 2..(row + 1) * head_dim / 2;
            let cos = &args.step.cos[at.clone()];
            let sin = &args.step.sin[at];
            dispatch!(args.isa, _simd => for head in out.chunks_exact_mut(head_dim) {
                rows::apply_rope(head, cos, sin, args.interleaved);
            });
        }
        tensor_from_vec(out, shape)
    }
    fn paged_gqa(
        qkv: FlexTensor,
        mut keys: FlexTensor,
        mut values: FlexTensor,
        args: GqaArgs,
    ) -> (FlexTensor, FlexTensor, FlexTensor) {
        let qkv = make_contiguous(qkv);
        let rows = qkv.layout().shape()[0];
        let out_dim = args.shape.heads * args.shape.head_dim;
        let mut out = take_buffer(rows * out_dim);
        let GqaArgs {
            isa,
            shape,
            norms,
            step,
        } = args;
        let norms = norms.as_ref().map(|norms| QkNormsView {
            q: &norms.q,
            k: &norms.k,
            epsilon: norms.epsilon,
        });
        let input = GqaInput {
            qkv: as_f32_slice(&qkv),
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
                let keys = aligned_elements(keys.storage_mut::<f16>());
                let values = aligned_elements(values.storage_mut::<f16>());
                attention::paged_gqa(isa, shape, input, keys, values, &mut out);
            }
            _ => {
                let keys = aligned_elements(keys.storage_mut::<f32>());
                let values = aligned_elements(values.storage_mut::<f32>());
                attention::paged_gqa(isa, shape, input, keys, values, &mut out);
            }
        }
        recycle_tensor(qkv);
        (tensor_from_vec(out, vec![rows, out_dim]), keys, values)
    }
    fn paged_mla(
        queries: FlexTensor,
        new_kv: FlexTensor,
        mut kv_cache: FlexTensor,
        args: MlaArgs,
    ) -> (FlexTensor, FlexTensor) {
        let queries = make_contiguous(queries);
        let new_kv = make_contiguous(new_kv);
        let MlaArgs { isa, shape, .. } = args;
        let rows = new_kv.layout().shape()[0];
        let mut out = take_buffer(rows * shape.heads * shape.value_dim);
        assert!(kv_cache.is_unique(), "a cache has one owner");
        let input = MlaInput {
            queries: as_f32_slice(&queries),
            new_kv: as_f32_slice(&new_kv),
            spans: &args.step.spans,
            allows_integers: args.allows_integers,
        };
        if kv_cache.dtype() == DType::F16 {
            let rows = aligned_elements(kv_cache.storage_mut::<f16>());
            attention::paged_mla(isa, shape, input, rows, &mut out);
        } else {
            let rows = aligned_elements(kv_cache.storage_mut::<f32>());
            attention::paged_mla(isa, shape, input, rows, &mut out);
        }
        [queries, new_kv].into_iter().for_each(recycle_tensor);
        (
            tensor_from_vec(out, vec![rows, shape.heads, shape.value_dim]),
            kv_cache,
        )
    }
    fn copy_kv_blocks(
        mut kv_cache: FlexTensor,
        block_len: usize,
        copies: Vec<KvBlockCopyOrClear>,
    ) -> FlexTensor {
        assert!(kv_cache.is_unique(), "a cache has one owner");
        match kv_cache.dtype() {
            DType::F16 => copy_or_clear_blocks(
                aligned_elements(kv_cache.storage_mut::<f16>()),
                block_len,
                &copies,
            ),
            _ => copy_or_clear_blocks(
                aligned_elements(kv_cache.storage_mut::<f32>()),
                block_len,
                &copies,
            ),
        }
        kv_cache
    }
}

fn copy_or_clear_blocks<T: KvElement>(
    kv_cache: &mut [T],
    block_len: usize,
    copies: &[KvBlockCopyOrClear],
) {
    for KvBlockCopyOrClear { from, to } in copies {
        let to = *to as usize * block_len;
        match from {
            Some(from) => kv_cache.copy_within(
                *from as usize * block_len..(*from as usize + 1) * block_len,
                to,
            ),
            None => kv_cache[to..to + block_len].fill(T::ZERO),
        }
    }
}

#[doc(hidden)]
pub mod tests;
