//! Draws and the indexer's choice against the CPU, on rows with ties and extreme numbers.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};

use crate::cpu::sampler::{SamplerScratch, SamplingParams, sample};
use crate::cuda::BlockTable;
use crate::cuda::check::seeded_values;
use crate::cuda::tests::gpu;
use crate::host::top_k_indexes;
use crate::{GpuSamplingParams, LogitEdit};

/// How far a GPU's sums may be from those of the CPU, as a share of the total weight.
const ROUNDING: f32 = 4e-6;

fn runner() -> TestRunner {
    TestRunner::new(Config {
        cases: 40,
        max_shrink_iters: 0,
        failure_persistence: None,
        ..Config::default()
    })
}

/// The length, kind and seed of a [`row`].
fn rows() -> impl Strategy<Value = (usize, u32, u32)> {
    let length = prop_oneof![1..70_usize, 1000..1100_usize, 4000..9000_usize];
    (length, 0..8_u32, 1..1000_u32)
}

fn row((length, kind, seed): (usize, u32, u32)) -> Vec<f32> {
    let shaped = |(at, x): (usize, f32)| match kind {
        0 => 9.0 * x,
        1 => (3.0 * x).trunc(),
        2 => -2.5,
        // These differ only in the last digits of a weight.
        3 => (8.0 * x).round() / 65_536.0,
        4 => 3e4 * x,
        5 if at == length / 2 => 12.0,
        5 => x,
        6 if x < 0.0 => [f32::NAN, f32::NEG_INFINITY][at % 2],
        6 => (4.0 * x).round(),
        _ if at % 700 == 13 => f32::INFINITY,
        _ => 1e20 * x,
    };
    // A GPU ranks by weight, so logits that differ must not round to the same weight.
    let coarse = |x: f32| (4096.0 * x).round() / 4096.0;
    let numbers = seeded_values(length, seed).into_iter().map(coarse);
    numbers.enumerate().map(shaped).collect()
}

fn draws() -> impl Strategy<Value = GpuSamplingParams> {
    let options = (
        select(vec![0.0, 0.05, 0.7, 1.0, 2.0_f32]),
        prop_oneof![Just(0_u32), 1..60_u32, 60..10_000_u32],
        select(vec![0.0, 0.0, 0.013, 0.31, 1.0_f32]),
        prop_oneof![select(vec![1.0, 1e-9, 0.999_999_9_f32]), 0.01..1.0_f32],
        prop_oneof![1 => select(vec![0.0, 1.0_f32]), 3 => 0.0..1.0_f32],
    );
    options.prop_map(
        |(temperature, top_k, min_p, top_p, uniform)| GpuSamplingParams {
            temperature,
            top_k,
            min_p,
            top_p,
            uniform,
            ..GpuSamplingParams::default()
        },
    )
}

/// Whether the CPU draws this token, if `top_p` and the point move within [`ROUNDING`].
fn is_drawn_by_the_cpu(row: &[f32], params: &GpuSamplingParams, token: Option<u32>) -> bool {
    let on_cpu = |top_p: f32, at: f32| {
        let sampling_params = SamplingParams {
            temperature: params.temperature,
            top_k: params.top_k,
            min_p: params.min_p,
            top_p: top_p.clamp(f32::MIN_POSITIVE, 1.0),
        };
        let at = f64::from(at).clamp(0.0, 1.0 - f64::EPSILON);
        sample(row, &sampling_params, at, &mut SamplerScratch::default())
    };
    [0.0, -ROUNDING, ROUNDING].into_iter().any(|shift| {
        let top_p = params.top_p + shift;
        let low = params.uniform - ROUNDING;
        let high = params.uniform + ROUNDING;
        // At the ends of the distribution are tokens that weigh next to nothing.
        let is_late_enough = low <= 0.0 || on_cpu(top_p, low) <= token;
        is_late_enough && (high >= 1.0 || token <= on_cpu(top_p, high))
    })
}

/// Whether a token has any weight, and passes top-k and min-p.
fn is_kept(row: &[f32], params: &GpuSamplingParams, token: usize) -> bool {
    let best = row[top_k_indexes(row, 1)[0]];
    if params.temperature == 0.0 || best == f32::INFINITY {
        return top_k_indexes(row, 1) == [token];
    }
    let weight = ((row[token] - best) / params.temperature).exp();
    let is_among = params.top_k == 0 || top_k_indexes(row, params.top_k as usize).contains(&token);
    is_among && weight > 0.0 && weight >= params.min_p
}

#[test]
fn a_draw_agrees_with_the_cpu_and_is_the_same_in_any_batch() {
    let (_turn, ops) = gpu(false);
    let gpu = ops.gpu().unwrap();
    let cases = (rows(), proptest::collection::vec(draws(), 8));
    let result = runner().run(&cases, |(shape, draws)| {
        // The CPU's top-k ranks 0 above -0. On a GPU they have the same weight, and are ties.
        let row: Vec<_> = row(shape).iter().map(|logit| logit + 0.0).collect();
        let logits = ops.tensor(row.clone(), [1, row.len()]);
        let tokens = gpu.sample(logits.clone(), &draws);
        for (params, token) in draws.iter().zip(&tokens) {
            let is_valid = match token {
                Some(token) => is_kept(&row, params, *token as usize),
                None => !row.iter().any(|logit| *logit > f32::NEG_INFINITY),
            };
            let agrees = is_valid && is_drawn_by_the_cpu(&row, params, *token);
            prop_assert!(agrees, "{:?} gave {:?}", params, token);
        }
        prop_assert_eq!(gpu.sample(logits, &draws[3..4]), [tokens[3]]);
        Ok(())
    });
    result.unwrap();
}

#[test]
fn limits_keep_the_lowest_of_equal_tokens_in_a_large_vocabulary() {
    const LENGTH: usize = 70_000;
    let (_turn, ops) = gpu(false);
    // The open bits of these weights overflow a word many times.
    let mut row = vec![-0.01; LENGTH];
    row[0] = 0.0;
    let logits = ops.tensor(row, [1, LENGTH]);
    let last = |top_k, top_p| GpuSamplingParams {
        temperature: 1.0,
        top_k,
        top_p,
        uniform: 1.0,
        ..GpuSamplingParams::default()
    };
    let draws = [last(50_001, 1.0), last(0, 0.250_007), last(60_001, 0.5)];
    assert_eq!(
        ops.gpu().unwrap().sample(logits, &draws),
        [Some(50_000), Some(17_500), Some(30_000)]
    );
}

#[test]
fn an_edit_cannot_allow_a_token_that_the_mask_forbids() {
    let (_turn, ops) = gpu(false);
    let edit = |token, bias| LogitEdit {
        token,
        bias,
        repetition_penalty: 1.0,
        penalty: 0.0,
    };
    let params = |mask, edits| GpuSamplingParams {
        mask,
        edits,
        ..GpuSamplingParams::default()
    };
    let draws = [
        params(Some(vec![0b0110]), vec![edit(0, 50.0), edit(39, 50.0)]),
        params(Some(vec![0b0110]), vec![edit(2, -50.0)]),
        params(None, vec![edit(39, -50.0), edit(40, 50.0)]),
        params(None, vec![edit(7, 32.0), edit(5, 34.0)]),
    ];
    let logits = ops.tensor((0..40_u8).map(f32::from).collect(), [1, 40]);
    let tokens = ops.gpu().unwrap().sample(logits, &draws);
    assert_eq!(tokens, [2, 1, 38, 5].map(Some));
}

#[test]
fn the_indexer_chooses_the_keys_that_the_cpu_chooses() {
    let (_turn, ops) = gpu(false);
    let gpu = ops.gpu().unwrap();
    let counts = prop_oneof![1..40_usize, 1..9000_usize];
    let result = runner().run(&(rows(), counts), |(shape, wanted)| {
        let scores = row(shape);
        let block_table = BlockTable::from_slot_lists(gpu, &[(0..scores.len() as u32).collect()]);
        let chosen = gpu.select_top_k(
            ops.tensor(scores.clone(), [1, scores.len()]),
            &block_table,
            wanted,
        );
        let chosen = chosen
            .read_first_list(gpu)
            .into_iter()
            .map(|slot| slot as usize);
        prop_assert_eq!(chosen.collect::<Vec<_>>(), top_k_indexes(&scores, wanted));
        Ok(())
    });
    result.unwrap();
}
