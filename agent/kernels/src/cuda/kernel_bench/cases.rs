//! The matmuls and the attention that the kernels are timed with: those of R1-Distill-Qwen-7B and DeepSeek-V2-Lite.

use std::collections::HashMap;
use std::sync::Arc;

use burn::tensor::{DType, Tensor};
use half::bf16;
use izar_formats::model::quantized::GroupScale;
use izar_formats::model::weights::RawDtype;

use crate::cuda::check::seeded_values;
use crate::cuda::gpu::{Gpu, GpuBuffer};
use crate::cuda::kv_cache::{BlockTable, GpuKvCache};
use crate::cuda::linear::MatmulEpilogue;
use crate::cuda::matrix::{GpuMatrix, WeightEncoding};
use crate::cuda::tensor_cores::AttentionPlans;
use crate::linear::PendingNorm;
use crate::{BLOCK_TOKENS, GqaShape, LinearInput, MlaShape, PackedWeightFormat, WeightRow};

/// A graph goes through at least this many bytes of weights or keys.
const MIN_ROTATED_BYTES: usize = 200 << 20;
const MIN_GRAPH_LAUNCHES: usize = 8;
const MAX_GRAPH_LAUNCHES: usize = 32;
/// Weights and keys repeat a pool of this many numbers.
const POOL_NUMBERS: usize = 1 << 20;

const MATRICES: [(&str, [usize; 2]); 4] = [
    ("qkv", [4608, 3584]),
    ("output", [3584, 3584]),
    ("gate_up", [37_888, 3584]),
    ("down", [3584, 18_944]),
];
const MATMUL_ROWS: [usize; 7] = [1, 16, 32, 64, 128, 256, 2048];
/// The keys of each stream in the case of a whole layer.
const LAYER_KEYS: usize = 160;
/// The sequences, the new rows of each, and its keys.
const ATTENTION_STEPS: [[usize; 3]; 7] = [
    [1, 1, 160],
    [1, 1, 4096],
    [1, 1, 32_000],
    [32, 1, 4096],
    [128, 1, 160],
    [1, 2048, 4096],
    [1, 2048, 32_000],
];
const GROUPED: GqaShape = GqaShape {
    heads: 28,
    kv_heads: 4,
    head_dim: 128,
    scale: 0.25,
};
const LATENT: MlaShape = MlaShape {
    heads: 16,
    key_dim: 576,
    value_dim: 512,
    scale: 0.125,
};

pub struct Case {
    pub name: String,
    kind: CaseKind,
}

enum CaseKind {
    Matmul {
        format: Format,
        shape: [usize; 2],
        rows: usize,
    },
    Attention {
        is_latent: bool,
        step: [usize; 3],
    },
    /// All kernels of a layer in turn, which shows how well each starts while the one before it ends.
    Layer {
        format: Format,
        rows: usize,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Format {
    Bf16,
    Awq,
    Int4,
}

/// A case with its operands on the GPU.
pub struct Workload {
    pub bytes: f64,
    pub flops: f64,
    /// How often a graph repeats the operation.
    pub launches: usize,
    operations: Vec<Operation>,
}

/// Launches with the nth copy of its weights or keys. All launches of a step share their plans.
type Operation = Box<dyn Fn(&Gpu, usize, &AttentionPlans) -> Tensor<2> + Send + Sync>;

impl Workload {
    /// Launches the operations `count` times, and returns the last result.
    pub fn run(&self, gpu: &Gpu, count: usize) -> Tensor<2> {
        let plans = &AttentionPlans::default();
        let launch = |nth| self.operations.iter().map(move |run| run(gpu, nth, plans));
        (0..count)
            .flat_map(launch)
            .reduce(|_, last| last)
            .expect("it runs once")
    }

    fn then(mut self, next: Self) -> Self {
        self.bytes += next.bytes;
        self.flops += next.flops;
        self.launches = self.launches.min(next.launches);
        self.operations.extend(next.operations);
        self
    }
}

pub fn all() -> Vec<Case> {
    let mut cases = Vec::new();
    for format in [Format::Bf16, Format::Awq, Format::Int4] {
        for rows in MATMUL_ROWS {
            cases.extend(MATRICES.map(|(name, shape)| Case {
                name: format!("{format:?} rows={rows} {name}").to_lowercase(),
                kind: CaseKind::Matmul {
                    format,
                    shape,
                    rows,
                },
            }));
            cases.push(Case {
                name: format!("{format:?} rows={rows} layer").to_lowercase(),
                kind: CaseKind::Layer { format, rows },
            });
        }
    }
    for (name, is_latent) in [("gqa", false), ("mla", true)] {
        cases.extend(ATTENTION_STEPS.map(|step @ [sequences, rows, keys]| Case {
            name: format!("{name} rows={sequences}x{rows} keys={keys}"),
            kind: CaseKind::Attention { is_latent, step },
        }));
    }
    cases
}

/// Cases with the same matrix share its copies.
pub fn prepare(gpu: &Gpu, cases: &[Case]) -> Vec<Workload> {
    let mut matrices = HashMap::new();
    let mut copies = |format, shape| {
        let create = || matrix_copies(gpu, format, shape);
        Arc::clone(matrices.entry((format, shape)).or_insert_with(create))
    };
    let prepare_one = |case: &Case| match case.kind {
        CaseKind::Matmul {
            format,
            shape,
            rows,
        } => matmul(gpu, copies(format, shape), rows, false),
        CaseKind::Attention { is_latent, step } => attention(gpu, is_latent, step),
        CaseKind::Layer { format, rows } => {
            let [qkv, output, gate_up, down] = MATRICES.map(|(_, shape)| copies(format, shape));
            let step = match rows {
                ..=256 => [rows, 1, LAYER_KEYS],
                _ => [1, rows, rows],
            };
            matmul(gpu, qkv, rows, true)
                .then(attention(gpu, false, step))
                .then(matmul(gpu, output, rows, false))
                .then(matmul(gpu, gate_up, rows, true))
                .then(matmul(gpu, down, rows, false))
        }
    };
    cases.iter().map(prepare_one).collect()
}

fn matmul(gpu: &Gpu, copies: Arc<Vec<GpuMatrix>>, rows: usize, has_norm: bool) -> Workload {
    let GpuMatrix {
        outputs, inputs, ..
    } = copies[0];
    let dtype = copies[0].input_dtype();
    let mut x = seeded_tensor(gpu, [rows, inputs]);
    if !has_norm {
        x = gpu.wrap_as(gpu.norm_and_cast(x.into(), dtype), [rows, inputs], dtype);
    }
    let gain = has_norm.then(|| gpu.tensor(seeded_values(inputs, 4), [inputs]));
    let (epilogue, output_dtype) = if outputs > 2 * inputs {
        (MatmulEpilogue::SwiGlu(None), dtype)
    } else {
        (
            MatmulEpilogue::Residual(seeded_tensor(gpu, [rows, outputs])),
            DType::F32,
        )
    };
    Workload {
        bytes: copies[0].bytes() as f64,
        flops: (2 * rows * outputs * inputs) as f64,
        launches: copies.len().max(MIN_GRAPH_LAUNCHES),
        operations: vec![Box::new(move |gpu, nth, _| {
            let matrix = GpuMatrix {
                gpu: gpu.clone(),
                ..copies[nth % copies.len()].clone()
            };
            let norm = gain.clone().map(|weight| PendingNorm {
                weight,
                epsilon: 1e-6,
                casts: Default::default(),
            });
            let rows = x.clone();
            matrix.forward_as(LinearInput { rows, norm }, epilogue.clone(), output_dtype)
        })],
    }
}

fn attention(gpu: &Gpu, is_latent: bool, [sequences, new_rows, keys]: [usize; 3]) -> Workload {
    let (heads, key_dim, value_dim, slot_len) = if is_latent {
        (
            LATENT.heads,
            LATENT.key_dim,
            LATENT.value_dim,
            LATENT.key_dim,
        )
    } else {
        let dim = GROUPED.head_dim;
        (GROUPED.heads, dim, dim, 2 * GROUPED.kv_heads * dim)
    };
    let rows = sequences * new_rows;
    let blocks = keys.div_ceil(BLOCK_TOKENS);
    let bytes = 2 * sequences * blocks * BLOCK_TOKENS * slot_len;
    let pool: Vec<_> = seeded_values(POOL_NUMBERS, 1)
        .into_iter()
        .map(half::f16::from_f32)
        .collect();
    let pool: Vec<_> = pool.iter().flat_map(|x| x.to_le_bytes()).collect();
    let contents = pool.repeat(bytes.div_ceil(pool.len()));
    let caches: Vec<_> = (0..copies_of(bytes))
        .map(|_| gpu.upload(&contents[..bytes]))
        .collect();
    let entry = |row: usize| {
        [
            keys - new_rows + 1 + row % new_rows,
            2 * rows + row / new_rows * blocks,
        ]
    };
    let table = (0..rows).flat_map(entry).chain(0..sequences * blocks);
    let table = gpu.upload_words(table.map(|word| word as u32).collect());
    let queries = seeded_tensor(gpu, [rows, heads * key_dim]);
    Workload {
        bytes: bytes as f64,
        flops: (rows * heads * (2 * keys - new_rows) * (key_dim + value_dim)) as f64,
        launches: caches.len().max(MIN_GRAPH_LAUNCHES),
        operations: vec![Box::new(move |gpu, nth, plans| {
            let mut table = BlockTable::new(table.clone(), rows, BLOCK_TOKENS, keys);
            table.plans = plans.clone();
            let buffer = caches[nth % caches.len()].clone();
            let slots = gpu.wrap(buffer, [bytes / 4 / slot_len, slot_len]);
            let mut cache = GpuKvCache::from_tensor(gpu, slots);
            cache.dtype = DType::F16;
            if is_latent {
                let queries = queries.clone().reshape([rows, heads, key_dim]);
                cache
                    .attend_mla_as(LATENT, queries, &table, DType::BF16)
                    .flatten(1, 2)
            } else {
                let queries = GpuBuffer::from_tensor(queries.clone());
                cache.attend_cached(GROUPED, &queries, &table, DType::BF16)
            }
        })],
    }
}

fn matrix_copies(
    gpu: &Gpu,
    format: Format,
    shape @ [outputs, inputs]: [usize; 2],
) -> Arc<Vec<GpuMatrix>> {
    let numbers: Vec<_> = seeded_values(POOL_NUMBERS + inputs, 2)
        .iter()
        .map(|x| x / 32.0)
        .collect();
    let halves: Vec<_> = numbers
        .iter()
        .flat_map(|x| bf16::from_f32(*x).to_le_bytes())
        .collect();
    let nibbles: Vec<_> = halves.iter().step_by(2).map(|byte| byte % 16).collect();
    let start = |output: usize| output * 7919 % POOL_NUMBERS;
    let create = || match format {
        Format::Bf16 => {
            let row = |output| WeightRow::Raw {
                number: RawDtype::Bf16,
                bytes: &halves[2 * start(output)..][..2 * inputs],
                scales: &[],
                group_size: 0,
            };
            GpuMatrix::new(gpu, PackedWeightFormat::F16, shape, row, None)
        }
        Format::Awq => {
            let row = |output, codes: &mut [u8], scales: &mut [GroupScale]| {
                codes.copy_from_slice(&nibbles[start(output)..][..inputs]);
                scales.fill(GroupScale::ZeroPoint {
                    scale: 1.0 / 256.0,
                    zero: 8,
                });
            };
            GpuMatrix::from_integers(gpu, WeightEncoding::ZeroPointNibbles(128), shape, row, None)
        }
        Format::Int4 => {
            let row = |output| WeightRow::F32(&numbers[start(output)..][..inputs]);
            GpuMatrix::new(gpu, PackedWeightFormat::Int4, shape, row, None)
        }
    };
    let bits = if format == Format::Bf16 { 16 } else { 4 };
    Arc::new(
        std::iter::repeat_with(create)
            .take(copies_of(outputs * inputs * bits / 8))
            .collect(),
    )
}

fn copies_of(bytes: usize) -> usize {
    MIN_ROTATED_BYTES.div_ceil(bytes).min(MAX_GRAPH_LAUNCHES)
}

fn seeded_tensor(gpu: &Gpu, shape @ [rows, width]: [usize; 2]) -> Tensor<2> {
    gpu.tensor(seeded_values(rows * width, 3), shape)
}
