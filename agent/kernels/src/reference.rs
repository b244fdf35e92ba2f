//! The reference operations, in f32 and in the simplest form that Burn's tensors allow.
//!
//! Each row is a token of a ragged step. Its result depends only on the row itself and, in attention, on the KV cache
//! of its own sequence. There is one concession to speed: on a CPU, a [`ReferenceLinear`] layer stores its weights in
//! blocks of outputs, with a stack of blocks for each thread, because Flex multiplies a few rows on a single thread.
//! Sums are never split between threads.

use std::ops::Range;

use burn::tensor::{Bool, DType, Device, Int, Tensor, TensorData, activation, s};
use rayon::prelude::*;

use super::cpu::attention::SequenceSpan;
use super::{BLOCK_TOKENS, GqaShape, KvCacheFormat, MlaShape, QkNorms};

/// Creates a tensor of f32 values.
pub fn tensor<const D: usize>(values: Vec<f32>, shape: [usize; D], device: &Device) -> Tensor<D> {
    Tensor::from_data(TensorData::new(values, shape), (device, DType::F32))
}

/// Reads the values of a tensor.
pub fn values<const D: usize>(tensor: Tensor<D>) -> Vec<f32> {
    #[cfg(feature = "gpu")]
    if tensor.device() != Device::flex() {
        super::gpu_counters::record_sync(4 * tensor.shape().num_elements());
    }
    tensor
        .into_data()
        .try_into_vec()
        .expect("our tensors are f32")
}

/// The layout of a layer's weights.
#[derive(Debug, Clone, Copy)]
pub struct ReferenceLinearLayout {
    max_stacks: usize,
    /// Outputs in a block; `None` puts all outputs into one.
    block_outputs: Option<usize>,
}

impl ReferenceLinearLayout {
    /// Blocks, with a stack of them for each thread of a CPU.
    pub fn per_thread(threads: usize) -> Self {
        Self {
            max_stacks: threads,
            block_outputs: Some(REFERENCE_LINEAR_BLOCK_OUTPUTS),
        }
    }
    /// A single matrix.
    pub fn single_matrix() -> Self {
        Self {
            max_stacks: 1,
            block_outputs: None,
        }
    }
}

/// A linear layer, `y = x W + b`.
#[derive(Debug, Clone)]
pub struct ReferenceLinear {
    /// Stacks of blocks of outputs, each block `[inputs, block]`.
    stacks: Vec<Tensor<3>>,
    /// Outputs in a block.
    block_outputs: usize,
    outputs: usize,
    /// `[1, outputs]`.
    bias: Option<Tensor<2>>,
}

/// Outputs in a block: as many as Flex computes at once. Blocks are read from memory sequentially.
/// A single `[inputs, outputs]` matrix would be read in strides, which is six times slower with 8
/// rows (Zen 3, 49152 outputs).
const REFERENCE_LINEAR_BLOCK_OUTPUTS: usize = 16;

/// Fewest weights in a stack. With less work, waking a thread costs more than it saves.
const MIN_WEIGHTS_PER_REFERENCE_THREAD: usize = 64 << 10;

impl ReferenceLinear {
    /// Creates a layer from weights in the order of checkpoints: `[outputs, inputs]`, row-major.
    pub fn new(
        rows: &[f32],
        outputs: usize,
        inputs: usize,
        layout: ReferenceLinearLayout,
        device: &Device,
    ) -> Self {
        assert_eq!(rows.len(), outputs * inputs, "weights fill their shape");
        let block_outputs = layout.block_outputs.unwrap_or(outputs);
        let blocks = outputs.div_ceil(block_outputs);
        let count = layout
            .max_stacks
            .min(rows.len() / MIN_WEIGHTS_PER_REFERENCE_THREAD)
            .clamp(1, blocks);
        let stack = |range: Range<usize>| {
            let end = (range.end * block_outputs).min(outputs);
            let values = interleave(
                &rows[range.start * block_outputs * inputs..end * inputs],
                inputs,
                block_outputs,
            );
            tensor(values, [range.len(), inputs, block_outputs], device)
        };
        let stacks = (0..count)
            .map(|i| stack(i * blocks / count..(i + 1) * blocks / count))
            .collect();
        Self {
            stacks,
            block_outputs,
            outputs,
            bias: None,
        }
    }
    /// Adds a bias, `[outputs]`.
    pub fn with_bias(mut self, bias: Vec<f32>, device: &Device) -> Self {
        assert_eq!(bias.len(), self.outputs, "a bias for each output");
        self.bias = Some(tensor(bias, [1, self.outputs], device));
        self
    }
    /// The memory of the weights, in bytes.
    pub fn bytes(&self) -> usize {
        self.stacks
            .iter()
            .map(|stack| stack.shape().num_elements() * 4)
            .sum()
    }
    /// Applies the layer. `x` is `[rows, inputs]`. Returns `[rows, outputs]`.
    ///
    /// A single row is computed as two, because Flex uses another method for one row, which rounds
    /// differently.
    pub fn forward(&self, x: Tensor<2>) -> Tensor<2> {
        let [rows, inputs] = x.dims();
        let x = if rows == 1 { x.expand([2, inputs]) } else { x };
        let x = x.unsqueeze::<3>();
        let y = match &self.stacks[..] {
            [only] => x.matmul(only.clone()),
            stacks => Tensor::cat(
                stacks
                    .par_iter()
                    .map(|stack| x.clone().matmul(stack.clone()))
                    .collect(),
                0,
            ),
        };
        let padded = y.dims()[0] * self.block_outputs;
        let y = y
            .slice(s![.., 0..rows, ..])
            .swap_dims(0, 1)
            .reshape([rows, padded]);
        let y = if padded == self.outputs {
            y
        } else {
            y.slice(s![.., 0..self.outputs])
        };
        match &self.bias {
            Some(bias) => y + bias.clone(),
            None => y,
        }
    }
}

/// Converts rows `[outputs, inputs]` to blocks `[outputs / block, inputs, block]`, and pads the
/// last one with zeros.
fn interleave(rows: &[f32], inputs: usize, block: usize) -> Vec<f32> {
    let blocks = rows.len().div_ceil(block * inputs);
    let mut out = vec![0.0; blocks * block * inputs];
    let pairs = out
        .par_chunks_exact_mut(block * inputs)
        .zip(rows.par_chunks(block * inputs));
    pairs.for_each(|(out, rows)| {
        for (lane, row) in rows.chunks_exact(inputs).enumerate() {
            out.iter_mut()
                .skip(lane)
                .step_by(block)
                .zip(row)
                .for_each(|(to, from)| *to = *from);
        }
    });
    out
}

/// Creates a tensor of indices. Panics if one needs more than 31 bits.
pub fn indices(indices: impl Iterator<Item = usize>, device: &Device) -> Tensor<1, Int> {
    let indices: Vec<i32> = indices
        .map(|i| i32::try_from(i).expect("an index fits 31 bits"))
        .collect();
    let count = indices.len();
    Tensor::from_data(TensorData::new(indices, [count]), (device, DType::I32))
}

/// Scales each row to a root mean square of 1, then multiplies it by `weight`.
///
/// `x` is `[…, width]` and `weight` is `[width]`. Source: Zhang and Sennrich 2019; epsilon is
/// inside the root.
pub fn rms_norm<const D: usize>(x: Tensor<D>, weight: &Tensor<1>, epsilon: f32) -> Tensor<D> {
    let mean = (x.clone() * x.clone()).mean_dim(D - 1);
    x * mean.add_scalar(epsilon).sqrt().recip() * weight.clone().unsqueeze::<D>()
}

/// Computes the gated activation of feed-forward blocks, `silu(gate) * up`. `gate_up` is `[rows, 2
/// * width]`.
pub fn swiglu(gate_up: Tensor<2>) -> Tensor<2> {
    let width = gate_up.dims()[1] / 2;
    let gate = gate_up.clone().slice(s![.., 0..width]);
    let up = gate_up.slice(s![.., width..2 * width]);
    activation::silu(gate) * up
}

/// Shifts and scales each row to a mean of 0 and a variance of 1, then applies `weight` and `bias`.
///
/// `x` is `[rows, width]`; `weight` and `bias` are `[width]`. Source: Ba et al. 2016.
pub fn layer_norm(x: Tensor<2>, weight: &Tensor<1>, bias: &Tensor<1>, epsilon: f32) -> Tensor<2> {
    let centered = x.clone() - x.mean_dim(1);
    let variance = (centered.clone() * centered.clone()).mean_dim(1);
    let normed = centered * variance.add_scalar(epsilon).sqrt().recip();
    normed * weight.clone().unsqueeze::<2>() + bias.clone().unsqueeze::<2>()
}

/// Computes the activation x Φ(x). Source: Hendrycks and Gimpel 2016, the exact form.
pub fn gelu(x: Tensor<2>) -> Tensor<2> {
    activation::gelu(x)
}

/// See [`super::DeviceOps::encoder_attention`].
pub fn encoder_attention(shape: GqaShape, qkv: Tensor<2>, lengths: &[usize]) -> Tensor<2> {
    let GqaShape {
        heads,
        head_dim,
        scale,
        ..
    } = shape;
    let mut end = 0;
    let attend_input = |length: &usize| {
        let rows = end..end + length;
        end = rows.end;
        let qkv = qkv.clone().slice(s![rows, ..]);
        let part = |kind: usize| {
            let columns = kind * heads * head_dim..(kind + 1) * heads * head_dim;
            qkv.clone()
                .slice(s![.., columns])
                .reshape([*length, heads, head_dim])
        };
        let q = part(0).swap_dims(0, 1).mul_scalar(scale);
        softmax_attention(q, part(1), part(2), None)
            .swap_dims(0, 1)
            .reshape([*length, heads * head_dim])
    };
    Tensor::cat(lengths.iter().map(attend_input).collect(), 0)
}

/// The RoPE cosines and sines for the positions of a step's rows, each `[rows, 1, pairs]`.
#[derive(Debug, Clone)]
pub struct ReferenceRope {
    cos: Tensor<3>,
    sin: Tensor<3>,
}

impl ReferenceRope {
    pub fn new(cos: Tensor<3>, sin: Tensor<3>) -> Self {
        Self { cos, sin }
    }
    /// Rotates pairs of channels in every head: (i, i + dim / 2), or (2 i, 2 i + 1) if `interleaved`. `x` is
    /// `[rows, heads, dim]`. With fewer angles than pairs, the last channels stay as they are.
    ///
    /// Source: Su et al. 2021; the pairs (i, i + dim / 2) are those of Hugging Face checkpoints.
    pub fn apply(&self, x: Tensor<3>, interleaved: bool) -> Tensor<3> {
        let [rows, heads, dim] = x.dims();
        let half = self.cos.dims()[2];
        if 2 * half < dim {
            let rotated = self.apply(x.clone().slice(s![.., .., ..2 * half]), interleaved);
            return Tensor::cat(vec![rotated, x.slice(s![.., .., 2 * half..])], 2);
        }
        let (a, b) = if interleaved {
            let pairs = x.reshape([rows, heads, half, 2]);
            let side = |i: usize| {
                pairs
                    .clone()
                    .slice(s![.., .., .., i..i + 1])
                    .reshape([rows, heads, half])
            };
            (side(0), side(1))
        } else {
            (
                x.clone().slice(s![.., .., 0..half]),
                x.slice(s![.., .., half..dim]),
            )
        };
        let first = a.clone() * self.cos.clone() - b.clone() * self.sin.clone();
        let second = b * self.cos.clone() + a * self.sin.clone();
        if interleaved {
            let pairs = [first, second].map(|x| x.reshape([rows, heads, half, 1]));
            Tensor::cat(pairs.into(), 3).reshape([rows, heads, dim])
        } else {
            Tensor::cat(vec![first, second], 2)
        }
    }
}

/// The keys and values of a layer, each `[blocks * BLOCK_TOKENS, heads, dim]`. With MLA there are no values.
///
/// Changes move a tensor out, write to it and move it back, because a second owner would force Burn
/// to copy it.
#[derive(Debug)]
pub struct ReferenceKvCache {
    keys: Option<Tensor<3>>,
    values: Option<Tensor<3>>,
    format: KvCacheFormat,
}

impl ReferenceKvCache {
    /// Creates an empty cache. `keys` and `values` are `[heads, dim]`.
    pub fn new(
        format: KvCacheFormat,
        blocks: usize,
        keys: [usize; 2],
        values: Option<[usize; 2]>,
        device: &Device,
    ) -> Self {
        let pool = |[heads, dim]: [usize; 2]| {
            Tensor::zeros([blocks * BLOCK_TOKENS, heads, dim], (device, DType::F32))
        };
        Self {
            keys: Some(pool(keys)),
            values: values.map(pool),
            format,
        }
    }
    pub fn clear_blocks(&mut self, blocks: &[u32]) {
        for pool in [&mut self.keys, &mut self.values] {
            *pool = pool.take().map(|pool| {
                let [_, heads, dim] = pool.dims();
                let zeros =
                    Tensor::zeros([BLOCK_TOKENS, heads, dim], (&pool.device(), pool.dtype()));
                blocks.iter().fold(pool, |pool, block| {
                    pool.slice_assign(s![block_slots(*block), .., ..], zeros.clone())
                })
            });
        }
    }
    pub fn copy_blocks(&mut self, blocks: &[(u32, u32)]) {
        for pool in [&mut self.keys, &mut self.values] {
            *pool = pool.take().map(|pool| {
                blocks.iter().fold(pool, |pool, (from, to)| {
                    let block = pool.clone().slice(s![block_slots(*from), .., ..]);
                    pool.slice_assign(s![block_slots(*to), .., ..], block)
                })
            });
        }
    }

    /// Stores the rows of a span, and returns all keys and values of its sequence. `k` and `v` are
    /// `[rows, heads, dim]`.
    fn extend(
        &mut self,
        span: &SequenceSpan,
        k: Tensor<3>,
        v: Option<Tensor<3>>,
    ) -> (Tensor<3>, Option<Tensor<3>>) {
        let format = self.format;
        let pools = [(&mut self.keys, Some(k)), (&mut self.values, v)];
        let [keys, values] = pools.map(|(pool, new_kv)| {
            let changed = pool
                .take()
                .zip(new_kv)
                .map(|(pool, new_kv)| store_span(pool, span, new_kv, format));
            *pool = changed;
            pool.as_ref().map(|pool| gather_sequence(pool, span))
        });
        (keys.expect("there are keys"), values)
    }
}

fn block_slots(block: u32) -> Range<usize> {
    block as usize * BLOCK_TOKENS..(block as usize + 1) * BLOCK_TOKENS
}

/// Writes a span's new rows to their slots, rounded to the cache's format.
fn store_span(
    pool: Tensor<3>,
    span: &SequenceSpan,
    new_kv: Tensor<3>,
    format: KvCacheFormat,
) -> Tensor<3> {
    let new_kv = match format {
        KvCacheFormat::F16 => new_kv.cast(DType::F16).cast(DType::F32),
        KvCacheFormat::Bf16 => new_kv.cast(DType::BF16).cast(DType::F32),
        KvCacheFormat::F32 => new_kv,
    };
    let mut pool = pool;
    let mut done = 0;
    while done < span.rows.len() {
        let position = span.start_position + done;
        let count = (BLOCK_TOKENS - position % BLOCK_TOKENS).min(span.rows.len() - done);
        let slot = span.block_table[position / BLOCK_TOKENS] as usize * BLOCK_TOKENS
            + position % BLOCK_TOKENS;
        let rows = new_kv.clone().slice(s![done..done + count, .., ..]);
        pool = pool.slice_assign(s![slot..slot + count, .., ..], rows);
        done += count;
    }
    pool
}

/// Reads the rows of a sequence in order of position.
fn gather_sequence(pool: &Tensor<3>, span: &SequenceSpan) -> Tensor<3> {
    let context = span.start_position + span.rows.len();
    let slot = |position: usize| {
        span.block_table[position / BLOCK_TOKENS] as usize * BLOCK_TOKENS + position % BLOCK_TOKENS
    };
    pool.clone()
        .select(0, indices((0..context).map(slot), &pool.device()))
}

/// Returns the mask, `[1, group * rows, context]`, that hides the keys after each query's own
/// position.
///
/// Returns `None` for a single row, which sees all keys.
fn causal_mask(span: &SequenceSpan, group: usize, device: &Device) -> Option<Tensor<3, Bool>> {
    let rows = span.rows.len();
    if rows == 1 {
        return None;
    }
    let context = span.start_position + rows;
    let row = |query: usize| (0..context).map(move |key| key > span.start_position + query);
    let masked: Vec<bool> = (0..group).flat_map(|_| (0..rows).flat_map(row)).collect();
    Some(Tensor::from_data(
        TensorData::new(masked, [1, group * rows, context]),
        device,
    ))
}

/// Softmax attention for scaled queries. `q` is `[kv_heads, group * rows, dim]`; `keys` and
/// `values` are `[context, kv_heads, dim]`.
pub(crate) fn softmax_attention(
    q: Tensor<3>,
    keys: Tensor<3>,
    values: Tensor<3>,
    mask: Option<Tensor<3, Bool>>,
) -> Tensor<3> {
    let kv_heads = q.dims()[0];
    let scores = q.matmul(keys.permute([1, 2, 0]));
    let scores = match mask {
        Some(mask) => {
            let [_, rows, context] = mask.dims();
            scores.mask_fill(mask.expand([kv_heads, rows, context]), f32::NEG_INFINITY)
        }
        None => scores,
    };
    activation::softmax(scores, 2).matmul(values.swap_dims(0, 1))
}

/// See [`super::DeviceOps::attend_gqa`]. Heads that share keys become rows of one matmul.
pub fn attend_gqa(
    shape: GqaShape,
    norms: Option<&QkNorms>,
    qkv: Tensor<2>,
    kv_cache: &mut ReferenceKvCache,
    spans: &[SequenceSpan],
    rotation: &ReferenceRope,
) -> Tensor<2> {
    let GqaShape {
        heads,
        kv_heads,
        head_dim,
        scale,
    } = shape;
    let rows = qkv.dims()[0];
    let device = qkv.device();
    let qkv = qkv.reshape([rows, heads + 2 * kv_heads, head_dim]);
    let normed = |x: Tensor<3>, pick: fn(&QkNorms) -> &Vec<f32>| match norms {
        Some(norms) => rms_norm(
            x,
            &tensor(pick(norms).clone(), [head_dim], &device),
            norms.epsilon,
        ),
        None => x,
    };
    let q = normed(qkv.clone().slice(s![.., 0..heads, ..]), |n| &n.q);
    let k = normed(
        qkv.clone().slice(s![.., heads..heads + kv_heads, ..]),
        |n| &n.k,
    );
    let v = qkv.slice(s![.., heads + kv_heads.., ..]);
    let q = rotation.apply(q, false).mul_scalar(scale);
    let k = rotation.apply(k, false);
    let attend_span = |span: &SequenceSpan| {
        let take = |x: &Tensor<3>| x.clone().slice(s![span.rows.clone(), .., ..]);
        let rows = span.rows.len();
        let group = heads / kv_heads;
        let (keys, values) = kv_cache.extend(span, take(&k), Some(take(&v)));
        let q = take(&q)
            .swap_dims(0, 1)
            .reshape([kv_heads, group * rows, head_dim]);
        let out = softmax_attention(
            q,
            keys,
            values.expect("there are values"),
            causal_mask(span, group, &device),
        );
        out.reshape([heads, rows, head_dim])
            .swap_dims(0, 1)
            .reshape([rows, heads * head_dim])
    };
    Tensor::cat(spans.iter().map(attend_span).collect(), 0)
}

/// See [`super::DeviceOps::attend_mla`]: all heads share one key, whose first numbers are the value.
pub fn attend_mla(
    shape: MlaShape,
    queries: Tensor<3>,
    new_kv: Tensor<2>,
    kv_cache: &mut ReferenceKvCache,
    spans: &[SequenceSpan],
) -> Tensor<3> {
    let MlaShape {
        heads,
        key_dim,
        value_dim,
        scale,
    } = shape;
    let device = queries.device();
    let queries = queries.mul_scalar(scale);
    let attend_span = |span: &SequenceSpan| {
        let rows = span.rows.len();
        let new_kv = new_kv
            .clone()
            .slice(s![span.rows.clone(), ..])
            .reshape([rows, 1, key_dim]);
        let (keys, _) = kv_cache.extend(span, new_kv, None);
        let values = keys.clone().slice(s![.., .., 0..value_dim]);
        let q = queries
            .clone()
            .slice(s![span.rows.clone(), .., ..])
            .swap_dims(0, 1)
            .reshape([1, heads * rows, key_dim]);
        let out = softmax_attention(q, keys, values, causal_mask(span, heads, &device));
        out.reshape([heads, rows, value_dim]).swap_dims(0, 1)
    };
    Tensor::cat(spans.iter().map(attend_span).collect(), 0)
}

/// See [`super::DeviceOps::attend_selected`].
pub fn attend_selected(
    shape: MlaShape,
    queries: &[f32],
    keys: &[&[f32]],
    sinks: Option<&[f32]>,
    device: &Device,
) -> Vec<f32> {
    let count = keys.len();
    let keys = tensor(keys.concat(), [count, shape.key_dim], device);
    let queries = tensor(queries.to_vec(), [shape.heads, shape.key_dim], device);
    let mut logits = vec![
        queries
            .mul_scalar(shape.scale)
            .matmul(keys.clone().transpose()),
    ];
    logits.extend(sinks.map(|sinks| tensor(sinks.to_vec(), [shape.heads, 1], device)));
    let weights = activation::softmax(Tensor::cat(logits, 1), 1).slice(s![.., 0..count]);
    values(weights.matmul(keys.slice(s![.., 0..shape.value_dim])))
}

/// See [`super::DeviceOps::index_scores`].
pub fn index_scores(queries: &[f32], weights: &[f32], keys: &[f32], device: &Device) -> Vec<f32> {
    let heads = weights.len();
    let dim = queries.len() / weights.len();
    let keys = tensor(keys.to_vec(), [keys.len() / dim, dim], device);
    let products = tensor(queries.to_vec(), [heads, dim], device).matmul(keys.transpose());
    values(tensor(weights.to_vec(), [1, heads], device).matmul(activation::relu(products)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers without a pattern, the same at each call.
    fn numbers(count: usize, seed: usize) -> Vec<f32> {
        (0..count)
            .map(|i| ((i * 7919 + seed * 104_729 + 13) % 1009) as f32 / 504.5 - 1.0)
            .collect()
    }
    fn close(a: &[f32], b: &[f32]) {
        assert_eq!(a.len(), b.len());
        for (i, (a, b)) in a.iter().zip(b).enumerate() {
            assert!((a - b).abs() < 1e-5, "element {i}: {a} and {b}");
        }
    }

    #[test]
    fn a_linear_layer_is_the_same_in_stacks() {
        let device = Device::flex();
        let outputs = 1031;
        let inputs = 257;
        let rows = numbers(outputs * inputs, 1);
        let x = numbers(3 * inputs, 2);
        let expected: Vec<f32> = x
            .chunks(inputs)
            .flat_map(|x| {
                rows.chunks(inputs)
                    .map(move |row| row.iter().zip(x).map(|(a, b)| a * b).sum::<f32>())
            })
            .collect();
        for (shape, stacks) in [
            (ReferenceLinearLayout::per_thread(1), 1),
            (ReferenceLinearLayout::per_thread(3), 3),
            (ReferenceLinearLayout::single_matrix(), 1),
        ] {
            let linear = ReferenceLinear::new(&rows, outputs, inputs, shape, &device);
            assert_eq!(linear.stacks.len(), stacks);
            let y = values(linear.forward(tensor(x.clone(), [3, inputs], &device)));
            assert_eq!(y.len(), expected.len());
            y.iter()
                .zip(&expected)
                .for_each(|(a, b)| assert!((a - b).abs() < 1e-3, "{a} {b}"));
            let alone = values(linear.forward(tensor(
                x[inputs..2 * inputs].to_vec(),
                [1, inputs],
                &device,
            )));
            assert_eq!(alone, y[outputs..2 * outputs], "a row is the same alone");
        }
    }

    #[test]
    fn a_bias_is_added_to_every_row() {
        let device = Device::flex();
        let linear = ReferenceLinear::new(
            &[1.0, 2.0],
            2,
            1,
            ReferenceLinearLayout::single_matrix(),
            &device,
        )
        .with_bias(vec![10.0, 20.0], &device);
        let y = linear.forward(tensor(vec![1.0, 3.0], [2, 1], &device));
        assert_eq!(values(y), [11.0, 22.0, 13.0, 26.0]);
    }

    #[test]
    fn normalized_rows_have_a_root_mean_square_of_the_weight() {
        let device = Device::flex();
        let y = rms_norm(
            tensor(vec![3.0, 4.0], [1, 2], &device),
            &tensor(vec![1.0, 2.0], [2], &device),
            0.0,
        );
        let rms = 12.5_f32.sqrt();
        close(&values(y), &[3.0 / rms, 8.0 / rms]);
    }
}
