//! The checkpoints on the kernels for GPUs: on lavapipe, or on the GPU in `IZAR_DEVICE`.

mod whisper;

use std::sync::{Mutex, MutexGuard, PoisonError};

use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};

use super::rounding::{Reference, Verdicts};
use super::*;

/// So many tokens go beyond every checkpoint's window, and beyond what its indexer keeps.
const BEGINNING: usize = 48;

/// Only one test may use the GPUs at a time.
pub fn turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Options with everything in f32.
pub fn gpu() -> (MutexGuard<'static, ()>, ModelOptions) {
    let options = ModelOptions {
        device: std::env::var("IZAR_DEVICE")
            .map_or(ComputeDevice::Wgpu, |word| word.parse().unwrap()),
        kv_cache_bytes: 8 << 20,
        ..exact(izar_kernels::BackendPreference::Kernels(Isa::best()))
    };
    (turn(), options)
}

#[test]
fn logits_agree_and_have_the_same_bits_in_any_batch() {
    let (_turn, options) = gpu();
    for (folder, golden) in checkpoints() {
        let mut loaded = load(&folder, &options);
        let model = loaded.model.as_mut();
        let all: Vec<_> = (0..)
            .zip(&golden.cases)
            .map(|(id, case)| (id, 0, &case.prompt[..]))
            .collect();
        let together = step(model, &all);
        for (case, rows) in golden.cases.iter().zip(&together) {
            check_rows(&folder.display().to_string(), case, rows);
        }

        let alone = alone(model, &golden.cases.last().unwrap().prompt);
        assert!(Some(&alone) == together.last(), "{}", folder.display());

        let mut cpu = load(&folder, &exact(options.kernel_choice));
        let error = worst_row(&together.concat(), &step(cpu.model.as_mut(), &all).concat());
        assert!(error <= TOLERANCE, "{}: {error}", folder.display());
    }
}

#[test]
fn answers_about_images_agree() {
    let (_turn, options) = gpu();
    images::check_answers(&options);
}

/// The first chunk skips the later layers wholly, and the second in part.
#[test]
fn early_rows_of_a_prompt_skip_layers_without_changing_its_logits() {
    let (_turn, options) = gpu();
    let folder = Path::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../tests/golden/deepseek-v4.1"
    ));
    let prompt: Vec<TokenId> = (3..67).collect();
    let last = |options: &ModelOptions| {
        let source = WeightSource::open(folder).unwrap();
        izar_models::self_test_device(&source.config().unwrap(), &source, options).unwrap();
        let mut model = load(folder, options).model;
        let mut rows: Vec<f32> = Vec::new();
        for (start, end, wants) in [
            (0, 12, LogitsSelection::Nothing),
            (12, 24, LogitsSelection::Nothing),
            (24, 63, LogitsSelection::Nothing),
            (63, 64, LogitsSelection::Last),
        ] {
            let mut batch = ForwardBatch::default();
            batch.push(start, &prompt[start..end], wants, &[3, 1, 0, 2]);
            batch.chunks[0].state.needed_from = 63;
            rows.extend(model.forward(&batch).rows().flatten());
        }
        rows
    };
    let got = last(&ModelOptions {
        max_batch: 1,
        max_context: 64,
        ..options.clone()
    });
    assert!(got.iter().all(|logit| logit.is_finite()));
    assert!(distance(&got, &last(&exact(options.kernel_choice))) <= TOLERANCE);
}

#[test]
fn tensor_cores_agree_and_have_the_same_bits_in_any_batch() {
    let (_turn, exact) = gpu();
    let options = ModelOptions {
        weight_format: PackedWeightFormat::F16,
        uses_tensor_cores: true,
        kv_cache_format: izar_kernels::KvCacheFormat::F16,
        ..exact
    };
    let mut verdicts = Verdicts::default();
    for (folder, golden) in checkpoints() {
        let name = folder.display();
        let mut loaded = load(&folder, &options);
        let model = loaded.model.as_mut();
        let prompt = &golden.cases.last().unwrap().prompt;
        let together = step(model, &[(0, 0, &golden.cases[0].prompt), (1, 0, prompt)]).remove(1);
        assert!(alone(model, prompt) == together, "{name}");
        drop(loaded);

        let beginning = &prompt[..prompt.len().min(BEGINNING)];
        let result = compare(&folder, &options, beginning, 0.01);
        verdicts.add(&name.to_string(), result);
    }
    verdicts.assert_all_right();
    assert!(!izar_kernels::cuda::has_fallen_back());
}

#[test]
fn fp8_weights_agree_on_tensor_cores() {
    let (_turn, exact) = gpu();
    let mut all = checkpoints().into_iter();
    let (folder, golden) = all
        .find(|(folder, _)| folder.ends_with("deepseek-v3.2-fp8"))
        .unwrap();
    let options = ModelOptions {
        weight_format: PackedWeightFormat::F16,
        keeps_native_format: true,
        uses_tensor_cores: true,
        kv_cache_format: izar_kernels::KvCacheFormat::F16,
        ..exact
    };
    let prompt = &golden.cases.last().unwrap().prompt;
    let error = compare(&folder, &options, prompt, 0.08).unwrap();
    println!("worst row {error}");
    assert!(!izar_kernels::cuda::has_fallen_back());
}

/// Computes a prompt in one step; see [`Reference::check`].
fn compare(
    folder: &Path,
    options: &ModelOptions,
    prompt: &[TokenId],
    bound: f32,
) -> Result<f32, f32> {
    let reference = Reference::new(folder, options, 1, vec![prompt.to_vec()]);
    reference.check(load(folder, options), options.device, prompt.len(), bound)
}

/// Computes a prompt as a chunk, a small one, then single tokens, which replay a graph.
fn alone(model: &mut dyn CausalLm, prompt: &[TokenId]) -> Vec<Vec<f32>> {
    let mut rows = Vec::new();
    for size in [prompt.len() - 6, 3, 1, 1, 1] {
        rows.extend(step(model, &[(7, rows.len(), &prompt[rows.len()..][..size])]).remove(0));
    }
    rows
}

#[test]
fn recurrent_layers_from_gguf_pass_the_check_and_agree_with_the_reference() {
    let (_turn, options) = gpu();
    let (folder, case, _) = recurrent::checkpoint();
    let twin = folder.with_file_name("ggml/qwen3.5-moe.gguf");
    let source = WeightSource::open(&twin).unwrap();
    let options = ModelOptions {
        max_context: 80,
        max_batch: 1,
        ..options
    };
    izar_models::self_test_device(&source.config().unwrap(), &source, &options).unwrap();
    let rows = step(
        load(&twin, &options).model.as_mut(),
        &[(0, 0, &case.prompt)],
    );
    check_rows("GGUF", &case, &rows[0]);
}

#[test]
fn greedy_continuations_agree_through_the_engine() {
    let (_turn, options) = gpu();
    for (folder, golden) in checkpoints() {
        // The second of each pair shares the blocks of the first, and asks for log-probabilities.
        let twice = golden.cases.iter().chain(&golden.cases);
        let mut jobs: Vec<_> = twice.clone().map(|case| job(case, 0)).collect();
        for job in &mut jobs[golden.cases.len()..] {
            job.sampling.logprobs = Some(1);
        }
        // A GPU warms up with every size that these allow, which takes a simulated one long.
        let longest = golden.cases.last().unwrap();
        let options = ModelOptions {
            max_batch: 3,
            max_context: longest.prompt.len() + longest.greedy.len(),
            ..options.clone()
        };
        let answers = answers_with(options, folder.clone(), (3, usize::MAX), jobs);
        for (case, (tokens, logprobs)) in twice.zip(answers) {
            assert_eq!(tokens, case.greedy, "{}", folder.display());
            assert!(
                logprobs
                    .iter()
                    .zip(&tokens)
                    .all(|(scored, token)| scored.top[0].0 == *token)
            );
        }
    }
}

#[test]
fn every_format_agrees_with_the_same_weights_on_the_cpu() {
    let (_turn, options) = gpu();
    let mut verdicts = Verdicts::default();
    for (folder, golden) in checkpoints() {
        let prompt = &golden.cases.last().unwrap().prompt;
        // The checkpoint's own formats are exact, FP8 and FP4 too. Latent attention derives matrices in f16.
        let attention = WeightSource::open(&folder)
            .unwrap()
            .config()
            .unwrap()
            .layers[0]
            .attention;
        let is_latent = matches!(
            attention,
            izar_formats::model::config::AttentionSpec::Mla(_)
        );
        let mut formats = vec![(
            PackedWeightFormat::F16,
            true,
            false,
            if is_latent { 5e-3 } else { 1e-4 },
        )];
        if ["llama", "qwen2", "deepseek-v3"]
            .iter()
            .any(|name| folder.ends_with(name))
        {
            formats.extend(
                [PackedWeightFormat::Int8, PackedWeightFormat::Int4]
                    .map(|weight_format| (weight_format, false, false, 1e-4)),
            );
            formats.push((PackedWeightFormat::F16, false, true, 1e-2));
        }
        for (weight_format, keeps_native_format, uses_tensor_cores, bound) in formats {
            let options = ModelOptions {
                weight_format,
                keeps_native_format,
                uses_tensor_cores,
                ..options.clone()
            };
            let name = format!(
                "{} {weight_format:?}, native {keeps_native_format}",
                folder.display()
            );
            verdicts.add(&name, compare(&folder, &options, prompt, bound));
        }
    }
    verdicts.assert_all_right();
}

/// Latent attention derives matrices in f16, and tensor cores round activations.
#[test]
fn quantized_checkpoints_agree_and_take_the_calculated_memory() {
    let (_turn, options) = gpu();
    for (path, cases) in quantized::models() {
        let native = |uses_tensor_cores| ModelOptions {
            weight_format: PackedWeightFormat::F16,
            keeps_native_format: true,
            uses_tensor_cores,
            ..options.clone()
        };
        let source = WeightSource::open(&path).unwrap();
        let is_latent = source.config().unwrap().family.name() == "deepseek_v3";
        let bytes = quantized::check(
            &path,
            &cases,
            &native(false),
            if is_latent { 2e-3 } else { TOLERANCE },
        );
        quantized::check(&path, &cases, &native(true), 0.02);
        assert!(!izar_kernels::cuda::has_fallen_back(), "{}", path.display());

        let engine = EngineOptions {
            quant: WeightQuantization::Native,
            ..EngineOptions::default()
        };
        let planned = izar_sizing::ModelFootprint::read(&source)
            .unwrap()
            .weight_bytes(&engine);
        let ratio = planned as f64 / bytes as f64;
        assert!((0.97..1.15).contains(&ratio), "{}: {ratio}", path.display());
    }
}
