//! Adapters: training gives the losses of PEFT, and serving keeps the numerics contract.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use izar_common::tune::TrainingExample;
use izar_formats::model::weights::WeightSource;
use izar_kernels::PackedWeightFormat;
use izar_kernels::gradients::TrainingThrottleHook;
use izar_models::adapter::{LoadedLora, LoraBaseModel};
use izar_models::training::{FrozenBaseModel, LoraTrainingState};
use izar_models::{CausalLm, ForwardBatch, LogitsSelection, ModelOptions};

#[derive(serde::Deserialize)]
struct Golden {
    rank: usize,
    learning_rate: f32,
    examples: Vec<TrainingExample>,
    /// Before each step, by checkpoint.
    losses: BTreeMap<String, Vec<f32>>,
}

fn path(name: &str) -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden")).join(name)
}

fn golden() -> Golden {
    serde_json::from_slice(&std::fs::read(path("lora/losses.json")).unwrap()).unwrap()
}

fn base(name: &str) -> LoraBaseModel {
    LoraBaseModel::from_weights(&WeightSource::open(&path(name)).unwrap()).unwrap()
}

fn network(name: &str) -> FrozenBaseModel {
    let pause: TrainingThrottleHook = Arc::new(|| ());
    FrozenBaseModel::load(
        base(name),
        &WeightSource::open(&path(name)).unwrap(),
        &pause,
    )
    .unwrap()
}

/// Takes steps, and returns the loss before each.
fn train(
    network: &FrozenBaseModel,
    run: &mut LoraTrainingState,
    steps: std::ops::RangeInclusive<u32>,
) -> Vec<f32> {
    let golden = golden();
    let step = |number| {
        let (loss, gradient) = network
            .gradient(&run.adapter, &golden.examples, &false.into())
            .unwrap();
        let evaluated = network.evaluate(&run.adapter, &golden.examples, &false.into());
        assert!((evaluated.unwrap() - loss).abs() < 1e-5);
        assert!(run.optimizer_step(&gradient, number, golden.learning_rate));
        loss
    };
    steps.map(step).collect()
}

fn served(name: &str, weight_format: PackedWeightFormat) -> Box<dyn CausalLm> {
    let source = WeightSource::open(&path(name)).unwrap();
    let options = ModelOptions {
        weight_format,
        kv_cache_bytes: 16 << 20,
        ..ModelOptions::default()
    };
    izar_models::build(&source.config().unwrap(), &source, &options)
        .unwrap()
        .model
}

/// The logits of sequences in one batch, each with its adapter.
fn logits(
    model: &mut dyn CausalLm,
    wants: LogitsSelection,
    sequences: &[(&TrainingExample, Option<&LoadedLora>)],
) -> Vec<Vec<f32>> {
    let mut batch = ForwardBatch::default();
    for (first, (example, adapter)) in (0..).step_by(3).zip(sequences) {
        batch.push(0, &example.tokens, wants, &[first, first + 1, first + 2]);
        batch.chunks.last_mut().unwrap().adapter = adapter.cloned();
    }
    model.forward(&batch).rows().map(<[f32]>::to_vec).collect()
}

#[test]
fn training_and_then_serving_give_the_losses_of_peft() {
    let golden = golden();
    for (name, expected) in &golden.losses {
        let mut run = LoraTrainingState::new(&base(name), golden.rank);
        let mut losses = train(&network(name), &mut run, 1..=4);

        // The last loss comes from the decoder that answers requests.
        let adapter = LoadedLora::new(&base(name), &run.adapter).unwrap();
        let mut model = served(name, PackedWeightFormat::F32);
        let mut each = Vec::new();
        for example in &golden.examples {
            let rows = logits(
                model.as_mut(),
                LogitsSelection::All,
                &[(example, Some(&adapter))],
            );
            for (row, next) in rows
                .iter()
                .zip(&example.tokens[1..])
                .skip(example.prompt as usize - 1)
            {
                each.push(row.iter().map(|x| x.exp()).sum::<f32>().ln() - row[*next as usize]);
            }
        }
        losses.push(each.iter().sum::<f32>() / each.len() as f32);

        assert!(expected[4] < expected[0] - 0.5, "the steps matter");
        let is_close = losses
            .iter()
            .zip(expected)
            .all(|(ours, theirs)| (ours - theirs).abs() < 0.01);
        assert!(is_close, "{name}: {losses:?}, but PEFT has {expected:?}");
    }
}

#[test]
fn a_run_that_continues_from_a_checkpoint_ends_with_the_same_bits() {
    let network = network("llama");
    let mut run = LoraTrainingState::new(&base("llama"), 4);
    train(&network, &mut run, 1..=2);
    let offsets = (0..run.checkpoint_range(0..0).total_len).step_by(1001);
    let checkpoint: Vec<u8> = offsets
        .flat_map(|at| run.checkpoint_range(at..at + 1001).bytes)
        .collect();
    assert!(checkpoint.starts_with(&run.adapter.to_bytes()));
    let mut resumed = LoraTrainingState::from_checkpoint(&base("llama"), &checkpoint).unwrap();
    train(&network, &mut run, 3..=4);
    train(&network, &mut resumed, 3..=4);
    assert!(run == resumed);
}

#[test]
fn a_sequence_has_the_same_logits_whatever_adapters_share_its_batch() {
    mixed_batch(served("qwen3", PackedWeightFormat::Int4));
}

/// Checks a batch with several adapters against its sequences alone, and returns its logits.
fn mixed_batch(mut model: Box<dyn CausalLm>) -> Vec<f32> {
    let network = network("qwen3");
    let mut run = LoraTrainingState::new(&base("qwen3"), 4);
    let examples = golden().examples;
    let [first, second] = [1, 2].map(|step| {
        train(&network, &mut run, step..=step);
        LoadedLora::new(&base("qwen3"), &run.adapter).unwrap()
    });
    let all = [
        (&examples[0], Some(&first)),
        (&examples[0], None),
        (&examples[1], Some(&second)),
        (&examples[2], Some(&second)),
        (&examples[1], Some(&first)),
    ];
    for wants in [LogitsSelection::All, LogitsSelection::Last] {
        let alone: Vec<_> = all
            .iter()
            .map(|one| logits(model.as_mut(), wants, &[*one]))
            .collect();
        assert!(alone[0] != alone[1], "the adapter matters");
        assert!(logits(model.as_mut(), wants, &all) == alone.concat());
    }
    logits(model.as_mut(), LogitsSelection::Last, &all).concat()
}

#[test]
fn an_adapter_for_another_model_is_refused() {
    let mut adapter = LoraTrainingState::new(&base("llama"), 2).adapter;
    let refusal = LoadedLora::new(&base("qwen3"), &adapter).unwrap_err();
    assert!(refusal.contains("another base model"), "{refusal}");
    // One from another program does not say what it was trained for.
    adapter.base = None;
    assert!(
        LoadedLora::new(&base("qwen3"), &adapter)
            .unwrap_err()
            .contains("has the shape")
    );

    let experts = LoraBaseModel::from_weights(&WeightSource::open(&path("deepseek-v3")).unwrap());
    assert!(
        experts
            .unwrap_err()
            .to_string()
            .contains("dense Llama and Qwen")
    );
}

#[cfg(feature = "wgpu-tests")]
mod gpu {
    use super::*;

    #[test]
    fn adapters_agree_with_the_cpu_and_do_not_affect_each_other() {
        let (_turn, options) = crate::golden::gpu::gpu();
        let [got, expected] = [options.device, ModelOptions::default().device].map(|device| {
            mixed_batch(
                crate::golden::load(
                    &path("qwen3"),
                    &ModelOptions {
                        device,
                        ..options.clone()
                    },
                )
                .model,
            )
        });
        izar_kernels::cuda::check::compare(&got, &expected, 1e-5).unwrap();
    }
}
