//! The checks themselves, which only a build for GPUs has.

pub(super) mod all_kernels;
mod attention;
pub(super) mod encoder;
mod recurrent;
mod windowed;

use std::mem::discriminant;

use burn::tensor::Tensor;
use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::config::{self, LayerSpec};

use super::SelfTestShapes;
use crate::cpu::isa::Isa;
use crate::cuda::check::{catch_kernel_panic, compare, seeded_values};
use crate::cuda::{self, Gpu};
use crate::dry_run::ignore_failure;
use crate::experts::{MoeLayer, MoeRouter};
use crate::startup;
use crate::{
    BackendPreference, DeviceOps, GatedMlp, GpuSamplingParams, Linear, LogitEdit,
    PackedWeightFormat, PerHeadLinear, WeightRow, values,
};

/// The tolerance of sums in f32, relative to the largest result.
const F32_SUM_TOLERANCE: f32 = 2e-4;

/// Runs the same operations on a GPU and on the CPU, for one layer's shapes.
struct GpuSelfTest<'a> {
    shapes: &'a SelfTestShapes,
    layer: &'a LayerSpec,
    gpu_ops: &'a DeviceOps,
    gpu: &'a Gpu,
    cpu_ops: DeviceOps,
}

/// One check of a self-test.
struct SelfTestCase<'a> {
    /// What is checked, for messages.
    subject: &'static str,
    /// A layer with the shapes to check.
    layer: &'a LayerSpec,
    run: SelfTestFn,
}

/// The error says which number is wrong.
type SelfTestResult = Result<(), String>;

type SelfTestFn = fn(&GpuSelfTest<'_>) -> SelfTestResult;

impl SelfTestShapes {
    /// Runs one check for each item. `gpu_ops` has a GPU.
    pub(super) fn run_checks<'a>(
        &'a self,
        device: ComputeDevice,
        gpu_ops: &'a DeviceOps,
    ) -> impl Iterator<Item = Result<(), cuda::Error>> {
        self.list_checks().into_iter().map(move |case| {
            let gpu_ops = &gpu_ops.without_tensor_cores();
            let check = GpuSelfTest {
                shapes: self,
                layer: case.layer,
                gpu_ops,
                gpu: gpu_ops.gpu().expect("only GPUs are checked"),
                cpu_ops: DeviceOps::cpu(BackendPreference::Kernels(Isa::best())),
            };
            let _step = startup::begin_stage(device, &format!("checking {}", case.subject));
            let result = check.gpu.run_on_gpu_thread(|| {
                catch_kernel_panic(|| {
                    ignore_failure((case.run)(&check)).map(|()| check.gpu.release_memory())
                })
            });
            cuda::save_kernel_cache();
            let subject = case.subject.to_owned();
            result.flatten().map_err(|reason| cuda::Error::CheckFailed {
                device,
                subject,
                reason,
            })
        })
    }

    /// One check for each distinct shape of a block.
    fn list_checks(&self) -> Vec<SelfTestCase<'_>> {
        let mut checks = Vec::new();
        let mut add = |subject, layer, run: SelfTestFn| {
            checks.push(SelfTestCase {
                subject,
                layer,
                run,
            })
        };
        for layer in self.distinct_layers(|layer| Some(discriminant(&layer.attention))) {
            add("a layer", layer, |check| check.check_layer());
        }
        let attention = |layer: &LayerSpec| {
            let sizes = [
                layer.heads,
                layer.head_dim(),
                layer.rotary_dim(),
                layer.kv_entry_dim(),
            ];
            Some((discriminant(&layer.attention), sizes, layer.qk_norm))
        };
        for layer in self.distinct_layers(attention) {
            let subject = match layer.attention {
                config::AttentionSpec::Gqa { .. } => "grouped attention",
                config::AttentionSpec::Mla(_) => "latent attention",
                config::AttentionSpec::Windowed(_) => "windowed attention",
                config::AttentionSpec::Recurrent(_) => "recurrent attention",
            };
            add(subject, layer, |check| check.check_attention());
        }
        for layer in self.distinct_layers(|layer| layer.output_gate.then_some(())) {
            add("the gates", layer, |check| check.check_gates());
        }
        for layer in self.distinct_layers(|layer| Some((layer.indexer?, compression_ratio(layer))))
        {
            add("the indexer", layer, |check| check.check_indexer());
        }
        for layer in self.distinct_layers(|layer| layer.windowed()?.candidates) {
            add("the candidates", layer, |check| check.check_candidates());
        }
        for layer in
            self.distinct_layers(|layer| Some(compression_ratio(layer)).filter(|ratio| *ratio > 1))
        {
            add("the compressor", layer, |check| check.check_compressor());
        }
        if self.streams.is_some() {
            add("the streams", &self.layers[0], |check| {
                check.check_streams()
            });
        }
        for layer in self.distinct_layers(|layer| layer.moe().copied()) {
            add("the experts", layer, |check| check.check_experts());
        }
        add("sampling", &self.layers[0], |check| check.check_sampling());
        checks
    }

    /// The first layer with each `key`, among those that have one.
    fn distinct_layers<K: PartialEq>(
        &self,
        key: impl Fn(&LayerSpec) -> Option<K>,
    ) -> Vec<&LayerSpec> {
        let mut found: Vec<&LayerSpec> = Vec::new();
        for layer in self.layers.iter().filter(|layer| key(layer).is_some()) {
            if found.iter().all(|other| key(other) != key(layer)) {
                found.push(layer);
            }
        }
        found
    }
}

impl GpuSelfTest<'_> {
    /// Runs one computation on the GPU and on the CPU, and compares the results.
    fn compare_with_cpu(
        &self,
        tolerance: f32,
        run: impl Fn(&DeviceOps) -> Vec<f32>,
    ) -> SelfTestResult {
        compare(&run(self.gpu_ops), &run(&self.cpu_ops), tolerance)
    }

    /// Checks a first matmul, so that a broken GPU is refused early, and the operations that move rows.
    fn check_layer(&self) -> SelfTestResult {
        let SelfTestShapes {
            hidden_size,
            weight_format,
            ..
        } = *self.shapes;
        let run = |ops: &DeviceOps| {
            let last = ops.select_rows(seeded_tensor(ops, [3, hidden_size], 1), &[2]);
            let zeros = match ops.gpu() {
                Some(gpu) => gpu.zeros([1, 64]),
                None => Tensor::zeros([1, 64], ops.device()),
            };
            values(
                seeded_linear(ops, weight_format, [64, hidden_size], 2)
                    .forward_add_residual(last, zeros),
            )
        };
        // The CPU's kernels would round the input for integer weights.
        compare(
            &run(self.gpu_ops),
            &run(&DeviceOps::cpu(BackendPreference::Reference)),
            F32_SUM_TOLERANCE,
        )?;
        // Adapters and weights in act-order apply a norm with a kernel of its own.
        self.compare_with_cpu(F32_SUM_TOLERANCE, |ops| {
            let loras = [crate::LoraWeights::new(
                2..8,
                &seeded_values(3 * hidden_size, 4),
                &seeded_values(18, 5),
            )];
            let x = ops.normed_input(
                seeded_tensor(ops, [2, hidden_size], 6),
                &seeded_tensor(ops, [hidden_size], 8),
                1e-6,
            );
            values(ops.swiglu(ops.add_lora(x, seeded_tensor(ops, [2, 8], 7), &[(1..2, &loras)])))
        })?;
        if !matches!(
            self.layer.attention,
            config::AttentionSpec::Mla(_) | config::AttentionSpec::Windowed(_)
        ) {
            return Ok(());
        }
        self.compare_with_cpu(F32_SUM_TOLERANCE, |ops| {
            let heads =
                (0..3).map(|seed| seeded_linear(ops, PackedWeightFormat::F32, [8, 8], seed));
            values(PerHeadLinear::new(heads.collect()).forward(seeded_tensor(ops, [1, 3, 8], 4), 8))
        })
    }

    /// Checks MoE routing with the model's own configuration, and small experts.
    fn check_experts(&self) -> SelfTestResult {
        const TEST_EXPERT_DIM: usize = 8;
        let moe_config = self.layer.moe().expect("the layer has experts");
        let bias = moe_config
            .bias_name()
            .filter(|_| !moe_config.is_hashed)
            .map(|_| seeded_values(moe_config.count, 1));
        let hash_table: Vec<u32> = (0..2 * moe_config.per_token)
            .map(|at| (at % moe_config.count) as u32)
            .collect();
        let run = |ops: &DeviceOps| {
            let expert = |index: usize| GatedMlp {
                gate_up: seeded_linear(
                    ops,
                    PackedWeightFormat::F32,
                    [2 * TEST_EXPERT_DIM, TEST_EXPERT_DIM],
                    2 * index as u32,
                ),
                down: seeded_linear(
                    ops,
                    PackedWeightFormat::F32,
                    [TEST_EXPERT_DIM, TEST_EXPERT_DIM],
                    2 * index as u32 + 1,
                ),
                swiglu_limit: None,
            };
            let router = MoeRouter {
                config: *moe_config,
                gate: seeded_linear(
                    ops,
                    PackedWeightFormat::F32,
                    [moe_config.count, TEST_EXPERT_DIM],
                    u32::MAX,
                ),
                bias: bias.clone(),
                hash_table: moe_config.is_hashed.then(|| hash_table.clone()),
            };
            let experts = (0..moe_config.count).map(expert).map(Ok);
            let layer = MoeLayer::new(ops, router, 0, experts, None, |reason| reason.to_string())
                .expect("the experts are small and alike");
            // An expert gets one row, a few, or many.
            let step = |rows_per_expert: usize| {
                let rows = (rows_per_expert * moe_config.count / moe_config.per_token)
                    .clamp(1, self.shapes.max_rows);
                let tokens: Vec<_> = (0..rows as u32).map(|row| row % 2).collect();
                layer.forward(ops, seeded_values(rows * TEST_EXPERT_DIM, 5), &tokens)
            };
            [0, 2, 5].map(step)
        };
        for (got, expected) in run(self.gpu_ops).iter().zip(run(&self.cpu_ops)) {
            // Among many rows, two experts can be so close that rounding decides between them.
            let ties = got.len() / TEST_EXPERT_DIM / 16;
            let rows = got
                .chunks(TEST_EXPERT_DIM)
                .zip(expected.chunks(TEST_EXPERT_DIM));
            let mut wrong =
                rows.filter_map(|(got, expected)| compare(got, expected, F32_SUM_TOLERANCE).err());
            wrong.nth(ties).map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Checks sampling against known results. Three tokens have the probabilities 0.2, 0.3 and 0.5.
    fn check_sampling(&self) -> SelfTestResult {
        let vocab_size = self.shapes.vocab_size;
        let tokens @ [low, middle, high] = [0, vocab_size / 2, vocab_size - 1];
        let mut logits = seeded_values(vocab_size, 1);
        for (token, probability) in tokens.into_iter().zip([0.2_f32, 0.3, 0.5]) {
            logits[token] = 30.0 + probability.ln();
        }
        let uniform = |uniform| GpuSamplingParams {
            temperature: 1.0,
            top_p: 1.0,
            uniform,
            ..GpuSamplingParams::default()
        };
        let penalty = LogitEdit {
            token: high as u32,
            bias: 0.0,
            repetition_penalty: 2.0,
            penalty: 1.0,
        };
        let (all_params, expected): (Vec<_>, Vec<_>) = [
            (GpuSamplingParams::default(), high),
            (
                GpuSamplingParams {
                    edits: vec![penalty],
                    ..GpuSamplingParams::default()
                },
                middle,
            ),
            (
                GpuSamplingParams {
                    mask: Some(vec![1]),
                    ..GpuSamplingParams::default()
                },
                low,
            ),
            (uniform(0.19), low),
            (uniform(0.21), middle),
            (
                GpuSamplingParams {
                    top_k: 2,
                    ..uniform(0.1)
                },
                middle,
            ),
            (
                GpuSamplingParams {
                    top_p: 0.4,
                    ..uniform(0.1)
                },
                high,
            ),
            (
                GpuSamplingParams {
                    min_p: 0.5,
                    ..uniform(0.1)
                },
                middle,
            ),
        ]
        .into_iter()
        .map(|(params, token)| (params, token as f32))
        .unzip();
        let sampled = self
            .gpu
            .sample(self.gpu.tensor(logits, [1, vocab_size]), &all_params);
        let sampled: Vec<_> = sampled
            .iter()
            .map(|token| token.map_or(f32::NAN, |token| token as f32))
            .collect();
        compare(&sampled, &expected, 0.0)
    }
}

/// The tokens for each entry of a layer's KV cache.
fn compression_ratio(layer: &LayerSpec) -> usize {
    layer
        .windowed()
        .map_or(1, |sizes| sizes.compression.ratio.max(1))
}

/// A tensor of seeded numbers.
fn seeded_tensor<const D: usize>(ops: &DeviceOps, shape: [usize; D], seed: u32) -> Tensor<D> {
    ops.tensor(seeded_values(shape.iter().product(), seed), shape)
}

/// A layer with seeded weights.
fn seeded_linear(
    ops: &DeviceOps,
    format: PackedWeightFormat,
    [outputs, inputs]: [usize; 2],
    seed: u32,
) -> Linear {
    let weights = seeded_values(outputs * inputs, seed);
    let row = |output: usize| WeightRow::F32(&weights[output * inputs..][..inputs]);
    ops.linear(format, outputs, inputs, row, None, 1)
}
