//! The checks for a GPU that has no model yet: every format of weights, and the attention and the
//! experts of the DeepSeek families, with as many heads as one of eight GPUs has.

use half::bf16;
use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::config::{
    AttentionSpec, FeedForwardSpec, GatedDeltaNetSpec, HyperConnectionSpec, IndexerCandidateSpec,
    KvCompressionSpec, LayerSpec, MlaSpec, MoeSpec, RouterScoring, SparseIndexerSpec,
    WindowedAttentionSpec,
};
use izar_formats::model::quantized::GroupScale;
use izar_formats::model::weights::RawDtype;

use super::{SelfTestShapes, seeded_linear, seeded_tensor};
use crate::cuda::check::{catch_kernel_panic, seeded_values};
use crate::cuda::{self, GpuMatrix, GpuStepRunner, MatmulEpilogue, WeightEncoding};
use crate::startup;
use crate::{DeviceOps, KvCacheFormat, Linear, PackedWeightFormat, WeightRow, sequence_span};

/// The outputs and the inputs.
const TEST_MATRIX_SHAPE: [usize; 2] = [512, 1024];

/// The rows of the matmuls: one count for each tile of the portable kernel.
const TEST_MATMUL_ROW_COUNTS: [usize; 3] = [1, 4, 9];

/// Runs all checks, even after a failure. `ops` has a GPU.
pub fn run(
    device: ComputeDevice,
    ops: &DeviceOps,
    cache_format: KvCacheFormat,
    mut on_failure: impl FnMut(cuda::Error),
) {
    let gpu = ops.gpu().expect("only GPUs are checked");
    // On the GPU's own thread, each launch reaches the driver before the next is made. So with CUDA_LAUNCH_BLOCKING=1,
    // the last kernel of a stage that times out is the one that hangs.
    let mut check = |subject: String, run: &(dyn Fn() + Sync)| {
        let step = startup::begin_stage(device, &format!("checking {subject}"));
        let result = gpu.run_on_gpu_thread(|| catch_kernel_panic(run));
        drop(step);
        if let Err(reason) = result {
            on_failure(cuda::Error::CheckFailed {
                device,
                subject,
                reason,
            });
        }
    };
    for (name, format) in [
        ("f32", PackedWeightFormat::F32),
        ("f16", PackedWeightFormat::F16),
        ("int8", PackedWeightFormat::Int8),
        ("int4", PackedWeightFormat::Int4),
    ] {
        check(format!("products in {name}"), &|| {
            run_matmuls(ops, &seeded_linear(ops, format, TEST_MATRIX_SHAPE, 1))
        });
    }
    for (name, dtype) in [
        ("bf16", RawDtype::Bf16),
        ("FP8", RawDtype::E4m3),
        ("FP4", RawDtype::E2m1),
    ] {
        check(format!("products in {name}"), &|| {
            run_matmuls(ops, &checkpoint_linear(ops, dtype))
        });
    }
    check("products in AWQ".to_owned(), &|| {
        run_matmuls(ops, &awq_linear(gpu))
    });
    check("attention on tensor cores".to_owned(), &|| {
        run_attention(ops, cache_format)
    });
    check("a graph".to_owned(), &|| run_graph(ops));
    for shapes in family_shapes(cache_format) {
        shapes
            .run_checks(device, ops)
            .filter_map(Result::err)
            .for_each(&mut on_failure);
    }
}

/// Each matmul checks itself at its first use.
fn run_matmuls(ops: &DeviceOps, layer: &Linear) {
    let inputs = TEST_MATRIX_SHAPE[1];
    for rows in TEST_MATMUL_ROW_COUNTS {
        let x = ops.normed_input(
            seeded_tensor(ops, [rows, inputs], 1),
            &seeded_tensor(ops, [inputs], 2),
            1e-6,
        );
        layer
            .on_gpu()
            .check_all_tiles(&x, &MatmulEpilogue::SwiGlu(None));
        ops.wait_for(layer.forward_swiglu(ops, x, None));
    }
}

/// A CUDA graph checks itself at its capture.
fn run_graph(ops: &DeviceOps) {
    let layer = seeded_linear(ops, PackedWeightFormat::F16, TEST_MATRIX_SHAPE, 1);
    let plan = ops.attention_metadata(vec![sequence_span(0..1, 0, vec![0])], &[1.0], 1.0);
    let limits = crate::GraphLimits {
        max_rows: 1,
        max_context: 1,
    };
    GpuStepRunner::with_graphs(layer.on_gpu().gpu(), limits, None).run(&plan, &[1], true, |plan| {
        Some(layer.forward(layer.on_gpu().embed(&plan.on_gpu().tokens, 0)))
    });
}

/// Attention and the indexer check themselves at their first use, here with a single key.
fn run_attention(ops: &DeviceOps, format: KvCacheFormat) {
    let gpu = ops.gpu().expect("only GPUs are checked");
    let block_table = cuda::BlockTable::contiguous(gpu, 1, crate::BLOCK_TOKENS);
    let grouped = crate::GqaShape {
        heads: 7,
        kv_heads: 1,
        head_dim: 128,
        scale: 1.0,
    };
    cuda::GpuKvCache::new(gpu, format, 1, crate::BLOCK_TOKENS, 256).check_prefill(grouped);
    for (key_dim, value_dim) in [(128, 128), (576, 512)] {
        let kv_cache = cuda::GpuKvCache::new(gpu, format, 1, crate::BLOCK_TOKENS, key_dim);
        kv_cache.store(seeded_tensor(ops, [1, key_dim], 1), &block_table);
        let shape = crate::MlaShape {
            heads: 16,
            key_dim,
            value_dim,
            scale: 1.0,
        };
        if key_dim > value_dim {
            kv_cache.check_prefill(shape);
        }
        let queries = seeded_tensor(ops, [1, 16, key_dim], 2);
        ops.wait_for(
            kv_cache
                .attend_mla(shape, queries.clone(), &block_table)
                .reshape([16, value_dim]),
        );
        ops.wait_for(kv_cache.index_scores(queries, seeded_tensor(ops, [1, 16], 3), &block_table));
    }
}

/// A layer in one of the formats that checkpoints bring.
fn checkpoint_linear(ops: &DeviceOps, dtype: RawDtype) -> Linear {
    let [outputs, inputs] = TEST_MATRIX_SHAPE;
    let numbers = seeded_values(outputs * inputs, 1).into_iter();
    let bytes: Vec<u8> = match dtype {
        RawDtype::Bf16 => numbers
            .flat_map(|x| bf16::from_f32(x / 16.0).to_le_bytes())
            .collect(),
        // Without one bit of the exponent, no code is NaN.
        _ => numbers.map(|x| (x * 128.0) as i8 as u8 & 0xbf).collect(),
    };
    let group_size = if dtype == RawDtype::E4m3 { 128 } else { 32 };
    let scales = vec![0.0625; inputs / group_size];
    let length = inputs * dtype.bits() / 8;
    let row = |output: usize| WeightRow::Raw {
        number: dtype,
        bytes: &bytes[output * length..][..length],
        scales: &scales,
        group_size,
    };
    ops.linear(PackedWeightFormat::F16, outputs, inputs, row, None, 1)
}

/// A layer with nibbles, and a scale and a zero point for every 128.
fn awq_linear(gpu: &cuda::Gpu) -> Linear {
    let row = |output: usize, codes: &mut [u8], scales: &mut [GroupScale]| {
        let numbers = seeded_values(codes.len(), output as u32);
        for (code, number) in codes.iter_mut().zip(&numbers) {
            *code = (number.abs() * 15.9) as u8;
        }
        for (to, number) in scales.iter_mut().zip(&numbers) {
            let scale = bf16::from_f32(number / 64.0).to_f32();
            *to = GroupScale::ZeroPoint {
                scale,
                zero: output as u8 % 16,
            };
        }
    };
    let encoding = WeightEncoding::ZeroPointNibbles(128);
    Linear::Gpu(GpuMatrix::from_integers(gpu, encoding, TEST_MATRIX_SHAPE, row, None).into())
}

/// R1-Distill-Qwen-32B, V3.2, V4-Flash with V4.1's candidates, and Qwen3.5-27B.
fn family_shapes(cache_format: KvCacheFormat) -> [SelfTestShapes; 4] {
    let shapes = |hidden_size, vocab_size, layers| SelfTestShapes {
        hidden_size,
        vocab_size,
        layers,
        streams: None,
        weight_format: PackedWeightFormat::F16,
        cache_format,
        kv_blocks: 4096,
        max_context: 4096,
        max_rows: 128,
    };
    let sparse = |heads, attention, experts| LayerSpec {
        indexer: Some(SparseIndexerSpec {
            heads: 64,
            head_dim: 128,
            top_k: 2048,
        }),
        ..LayerSpec::new(heads, attention, FeedForwardSpec::Moe(experts))
    };

    let grouped = AttentionSpec::Gqa {
        kv_heads: 1,
        head_dim: 128,
    };
    let qwen = LayerSpec::new(5, grouped, FeedForwardSpec::Dense(3456));

    let latent = AttentionSpec::Mla(MlaSpec {
        q_lora_rank: Some(1536),
        kv_lora_rank: 512,
        nope_dim: 128,
        rope_dim: 64,
        value_dim: 128,
        interleaved: true,
    });
    let experts = MoeSpec {
        count: 256,
        per_token: 8,
        intermediate_size: 2048,
        shared: 1,
        scoring: RouterScoring::Sigmoid,
        groups: 8,
        top_k_groups: 4,
        normalized: true,
        scale: 2.5,
        is_hashed: false,
        swiglu_limit: None,
    };
    let v32 = sparse(16, latent, experts);

    let windowed = AttentionSpec::Windowed(WindowedAttentionSpec {
        head_dim: 512,
        rope_dim: 64,
        q_lora_rank: 1024,
        output_groups: 1,
        output_lora_rank: 1024,
        window: 128,
        compression: KvCompressionSpec {
            ratio: 4,
            compresses: true,
            selects: true,
            overlaps: true,
        },
        compress_rope_theta: 160_000.0,
        candidates: Some(IndexerCandidateSpec {
            layer: 0,
            top_k_blocks: 256,
            block_size: 8,
        }),
    });
    let flash = [false, true].map(|is_hashed| {
        let experts = MoeSpec {
            per_token: 6,
            scoring: RouterScoring::SqrtSoftplus,
            groups: 1,
            top_k_groups: 1,
            is_hashed,
            ..experts
        };
        sparse(8, windowed, experts)
    });

    let recurrent = AttentionSpec::Recurrent(GatedDeltaNetSpec {
        key_heads: 2,
        key_dim: 128,
        value_dim: 128,
        conv_kernel_size: 4,
        is_tiled: false,
    });
    let wide = AttentionSpec::Gqa {
        kv_heads: 1,
        head_dim: 256,
    };
    let hybrid = vec![
        LayerSpec::new(6, recurrent, FeedForwardSpec::Dense(2176)),
        LayerSpec {
            qk_norm: true,
            output_gate: true,
            partial_rotary_dim: Some(64),
            ..LayerSpec::new(3, wide, FeedForwardSpec::Dense(2176))
        },
    ];
    [
        shapes(5120, 152_064, vec![qwen]),
        shapes(7168, 129_280, vec![v32]),
        SelfTestShapes {
            streams: Some(HyperConnectionSpec {
                streams: 4,
                sinkhorn_rounds: 20,
                stream_epsilon: 1e-6,
            }),
            ..shapes(4096, 129_280, flash.into())
        },
        shapes(5120, 248_320, hybrid),
    ]
}
