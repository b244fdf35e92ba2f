//! The checks for a card that has no model yet: every format of weights, and the attention and the
//! experts of the DeepSeek families, with as many heads as one of eight cards has.

use half::bf16;
use izar_common::wire::agent::Device;
use izar_formats::model::config::{
    Attention, Candidates, Compression, Experts, FeedForward, HyperConnections, Indexer, Latent,
    LayerSpec, Recurrent, Scoring, Windowed,
};
use izar_formats::model::weights::Number;

use super::{Shapes, linear, tensor};
use crate::cuda::check::{attempt, seeded};
use crate::cuda::{self, Steps};
use crate::startup;
use crate::{CacheFormat, Format, Linear, Ops, Row, span};

/// Outputs and inputs.
const MATRIX: [usize; 2] = [512, 1024];

/// The rows of the products: one count for each size of tile.
const ROWS: [usize; 6] = [1, 4, 9, 32, 64, 128];

/// Runs all checks, even after a failure. `ops` has a card.
pub fn run(device: Device, ops: &Ops, cache: CacheFormat, mut on_failure: impl FnMut(cuda::Error)) {
    let mut check = |what: String, run: &dyn Fn()| {
        let step = startup::step(device, &format!("checking {what}"));
        let verdict = attempt(run);
        drop(step);
        if let Err(why) = verdict {
            on_failure(cuda::Error::Wrong { device, what, why });
        }
    };
    for (name, format) in [
        ("f32", Format::F32),
        ("f16", Format::F16),
        ("int8", Format::Int8),
        ("int4", Format::Int4),
    ] {
        check(format!("products in {name}"), &|| {
            products(ops, &linear(ops, format, MATRIX, 1))
        });
    }
    for (name, number) in [
        ("bf16", Number::Bf16),
        ("FP8", Number::E4m3),
        ("FP4", Number::E2m1),
    ] {
        check(format!("products in {name}"), &|| {
            products(ops, &native(ops, number))
        });
    }
    check("attention on tensor cores".to_owned(), &|| {
        attention(ops, cache)
    });
    check("a graph".to_owned(), &|| graph(ops));
    for shapes in families(cache) {
        shapes
            .check(device, ops)
            .filter_map(Result::err)
            .for_each(&mut on_failure);
    }
}

/// Each product checks itself.
fn products(ops: &Ops, layer: &Linear) {
    let inputs = MATRIX[1];
    for rows in ROWS {
        let x = ops.normed(
            tensor(ops, [rows, inputs], 1),
            &tensor(ops, [inputs], 2),
            1e-6,
        );
        ops.finish(layer.gated(ops, x, None));
    }
}

/// So does a graph.
fn graph(ops: &Ops) {
    let layer = linear(ops, Format::F16, MATRIX, 1);
    let plan = ops.plan(vec![span(0..1, 0, vec![0])], &[1.0], 1.0);
    Steps::with_graphs(layer.on_card().card(), 1, None).run(&plan, &[1], true, |plan| {
        Some(layer.forward(layer.on_card().embed(&plan.on_card().tokens, 0)))
    });
}

/// So do attention and the indexer, here with a single key.
fn attention(ops: &Ops, format: CacheFormat) {
    let card = ops.card().expect("only cards are checked");
    let keys = cuda::Keys::first(card, 1, crate::TOKENS);
    for (width, rank) in [(128, 128), (576, 512)] {
        let cache = cuda::Cache::new(card, format, 1, crate::TOKENS, width);
        cache.put(tensor(ops, [1, width], 1), &keys);
        let (shape, queries) = (
            crate::Latent {
                heads: 16,
                width,
                rank,
                scale: 1.0,
            },
            tensor(ops, [1, 16, width], 2),
        );
        ops.finish(
            cache
                .attend_latent(shape, queries.clone(), &keys)
                .reshape([16, rank]),
        );
        ops.finish(cache.index_scores(queries, tensor(ops, [1, 16], 3), &keys));
    }
}

/// A layer in one of the formats that checkpoints bring.
fn native(ops: &Ops, number: Number) -> Linear {
    let [outputs, inputs] = MATRIX;
    let numbers = seeded(outputs * inputs, 1).into_iter();
    let bytes: Vec<u8> = match number {
        Number::Bf16 => numbers
            .flat_map(|x| bf16::from_f32(x / 16.0).to_le_bytes())
            .collect(),
        // Without one bit of the exponent, no code is NaN.
        _ => numbers.map(|x| (x * 128.0) as i8 as u8 & 0xbf).collect(),
    };
    let group = if number == Number::E4m3 { 128 } else { 32 };
    let (scales, length) = (vec![0.0625; inputs / group], inputs * number.bits() / 8);
    let row = |output: usize| Row::Raw {
        number,
        bytes: &bytes[output * length..][..length],
        scales: &scales,
        group,
    };
    ops.linear(Format::F16, outputs, inputs, row, None, 1)
}

/// R1-Distill-Qwen-32B, V3.2, V4-Flash with V4.1's candidates, and Qwen3.5-27B.
fn families(cache: CacheFormat) -> [Shapes; 4] {
    let shapes = |hidden, vocabulary, layers| Shapes {
        hidden,
        vocabulary,
        layers,
        streams: None,
        format: Format::F16,
        cache,
        blocks: 4096,
        context: 4096,
        rows: 128,
    };
    let sparse = |heads, attention, experts| LayerSpec {
        indexer: Some(Indexer {
            heads: 64,
            dim: 128,
            top_k: 2048,
        }),
        ..LayerSpec::new(heads, attention, FeedForward::Experts(experts))
    };

    let grouped = Attention::Grouped {
        kv_heads: 1,
        head_dim: 128,
    };
    let qwen = LayerSpec::new(5, grouped, FeedForward::Dense(3456));

    let latent = Attention::Latent(Latent {
        q_rank: Some(1536),
        kv_rank: 512,
        nope_dim: 128,
        rope_dim: 64,
        value_dim: 128,
        interleaved: true,
    });
    let experts = Experts {
        count: 256,
        per_token: 8,
        intermediate: 2048,
        shared: 1,
        scoring: Scoring::Sigmoid,
        groups: 8,
        groups_kept: 4,
        normalized: true,
        scale: 2.5,
        is_hashed: false,
        swiglu_limit: None,
    };
    let v32 = sparse(16, latent, experts);

    let windowed = Attention::Windowed(Windowed {
        head_dim: 512,
        rope_dim: 64,
        q_rank: 1024,
        output_groups: 1,
        output_rank: 1024,
        window: 128,
        compression: Compression {
            ratio: 4,
            compresses: true,
            selects: true,
            overlaps: true,
        },
        compress_theta: 160_000.0,
        candidates: Some(Candidates {
            layer: 0,
            blocks: 256,
            block_size: 8,
        }),
    });
    let flash = [false, true].map(|is_hashed| {
        let experts = Experts {
            per_token: 6,
            scoring: Scoring::SqrtSoftplus,
            groups: 1,
            groups_kept: 1,
            is_hashed,
            ..experts
        };
        sparse(8, windowed, experts)
    });

    let recurrent = Attention::Recurrent(Recurrent {
        key_heads: 2,
        key_dim: 128,
        value_dim: 128,
        taps: 4,
        is_tiled: false,
    });
    let wide = Attention::Grouped {
        kv_heads: 1,
        head_dim: 256,
    };
    let hybrid = vec![
        LayerSpec::new(6, recurrent, FeedForward::Dense(2176)),
        LayerSpec {
            qk_norm: true,
            output_gate: true,
            rotated: Some(64),
            ..LayerSpec::new(3, wide, FeedForward::Dense(2176))
        },
    ];
    [
        shapes(5120, 152_064, vec![qwen]),
        shapes(7168, 129_280, vec![v32]),
        Shapes {
            streams: Some(HyperConnections {
                streams: 4,
                sinkhorn_rounds: 20,
                stream_epsilon: 1e-6,
            }),
            ..shapes(4096, 129_280, flash.into())
        },
        shapes(5120, 248_320, hybrid),
    ]
}
