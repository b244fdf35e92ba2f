//! Calibrates the checkpoints of all families, and rounds them by the result.
//!
//! Their weights are random, so these tests show that the right numbers reach the right matrices, not how much that
//! wins.

use std::sync::{Arc, Mutex};

use izar_kernels::BackendPreference;
use izar_models::calibration::{self, ImportanceMatrix};

use super::*;

/// Two windows, of which the second ends within a block of the cache.
const TEXT_TOKENS: usize = 300;

/// Matrices that begin a fused layer, or are one. Each must be in the importance matrix.
const MEASURED_MATRICES: [&str; 11] = [
    ".q_proj",
    ".q_b_proj",
    ".kv_b_proj",
    ".o_proj",
    ".in_proj_qkv",
    ".out_proj",
    ".wo_a",
    ".wo_b",
    ".gate_proj",
    ".mlp.down_proj",
    ".w1",
];

fn golden_folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/golden/{name}"))
}

fn open(path: &Path) -> Arc<WeightSource> {
    Arc::new(WeightSource::open(path).unwrap())
}

/// Tokens that every checkpoint has.
fn text(length: usize) -> Vec<TokenId> {
    (0..length as TokenId).map(|at| at * 37 % 67).collect()
}

fn calibrate(path: &Path) -> Arc<ImportanceMatrix> {
    let importance = calibration::run(&open(path), &[text(TEXT_TOKENS)], &|_, _| {});
    Arc::new(importance.unwrap())
}

fn int4(importance: Option<Arc<ImportanceMatrix>>) -> ModelOptions {
    ModelOptions {
        weight_format: PackedWeightFormat::Int4,
        importance,
        kv_cache_bytes: 8 << 20,
        ..exact(BackendPreference::Kernels(Isa::best()))
    }
}

fn logits(path: &Path, options: &ModelOptions) -> Vec<f32> {
    let mut model = load(path, options).model;
    step(model.as_mut(), &[(0, 0, &text(8))]).concat().concat()
}

#[test]
fn every_family_is_measured_and_rounded_by_the_result() {
    let with_vision = ["qwen3-vl-moe", "deepseek-v4.1-vision"].map(golden_folder);
    let folders = checkpoints().into_iter().map(|(folder, _)| folder);
    for folder in folders.chain(with_vision) {
        let name = folder.display();
        let importance = calibrate(&folder);
        let bytes = importance.to_bytes();
        for tensor in open(&folder).config().unwrap().tensors() {
            let matrix = tensor.name.trim_end_matches(".weight");
            if MEASURED_MATRICES.iter().any(|end| matrix.ends_with(end)) {
                let mut parts = bytes.windows(matrix.len());
                assert!(
                    parts.any(|part| part == matrix.as_bytes()),
                    "{name} {matrix}"
                );
            }
        }

        let calibrated = logits(&folder, &int4(Some(importance)));
        assert!(calibrated.iter().all(|logit| logit.is_finite()), "{name}");
        if calibration::is_needed(&open(&folder), &int4(None)) {
            assert!(calibrated != logits(&folder, &int4(None)), "{name}");
        }
    }
}

#[test]
fn a_mixture_reads_more_of_the_text_than_a_dense_model() {
    for (name, reads_more) in [("llama", false), ("qwen3-moe", true)] {
        let source = open(&golden_folder(name));
        let digest = |passages: &[Vec<TokenId>]| {
            let importance = calibration::run(&source, passages, &|_, _| {});
            importance.unwrap().digest()
        };
        let differs = digest(&[text(1024)]) != digest(&[text(1024), vec![5; 100_000]]);
        assert_eq!(differs, reads_more, "{name}");
    }
}

#[test]
fn progress_counts_every_layer_once() {
    let reports = Mutex::new(Vec::new());
    let on_progress = |done: usize, total: usize| reports.lock().unwrap().push((done, total));
    let source = open(&golden_folder("deepseek-v3"));
    calibration::run(&source, &[text(20)], &on_progress).unwrap();
    assert_eq!(*reports.lock().unwrap(), [(0, 3), (1, 3), (2, 3), (3, 3)]);
}

#[test]
fn only_matrices_that_are_rounded_to_four_bits_need_it() {
    for (name, has_experts) in [
        ("llama", false),
        ("deepseek-v3", true),
        ("deepseek-v4", true),
    ] {
        let folder = golden_folder(name);
        let source = open(&folder);
        let importance = calibrate(&folder);
        assert!(calibration::is_needed(&source, &int4(None)), "{name}");
        for int4_experts in [false, true] {
            let options = |importance| ModelOptions {
                weight_format: PackedWeightFormat::Int8,
                int4_experts,
                ..int4(importance)
            };
            let is_needed = calibration::is_needed(&source, &options(None));
            assert_eq!(is_needed, int4_experts && has_experts, "{name}");
            let calibrated = logits(&folder, &options(Some(importance.clone())));
            assert_eq!(
                calibrated != logits(&folder, &options(None)),
                is_needed,
                "{name}"
            );
        }
    }
}

#[test]
fn checkpoints_in_four_bits_keep_their_weights() {
    for (path, _) in quantized::models() {
        let source = open(&path);
        let is_kept = izar_sizing::ModelFootprint::read(&source)
            .unwrap()
            .is_int4();
        let name = path.display();
        assert_eq!(
            calibration::is_needed(&source, &int4(None)),
            !is_kept,
            "{name}"
        );
        let calibrated = logits(&path, &int4(Some(calibrate(&path))));
        assert_eq!(calibrated == logits(&path, &int4(None)), is_kept, "{name}");
    }
}

/// Blocks begin where a shard begins, so this holds where the plain rounding does not depend on the split either.
#[test]
fn a_split_model_is_rounded_like_a_whole_one() {
    let mut compared = 0;
    for name in ["llama", "qwen3-moe", "deepseek-v3", "deepseek-v4-fp4"] {
        let folder = golden_folder(name);
        let split_error = |importance: Option<Arc<ImportanceMatrix>>| {
            let of_rank = |tp_group| {
                let options = ModelOptions {
                    tp_group,
                    kernel_choice: BackendPreference::Reference,
                    ..int4(importance.clone())
                };
                logits(&folder, &options)
            };
            let split = std::thread::scope(|scope| {
                let mut ranks = group(2);
                let first = ranks.next().unwrap();
                let second = ranks.next().unwrap();
                scope.spawn(|| of_rank(second));
                of_rank(first)
            });
            distance(&split, &of_rank(TensorParallelGroup::default()))
        };
        if split_error(None) <= TOLERANCE {
            let error = split_error(Some(calibrate(&folder)));
            assert!(error <= TOLERANCE, "{name}: {error}");
            compared += 1;
        }
    }
    assert!(compared > 0);
}

#[test]
fn tokens_that_the_model_cannot_read_are_refused() {
    let source = open(&golden_folder("llama"));
    let error = |tokens| {
        let result = calibration::run(&source, &[tokens], &|_, _| {});
        result.unwrap_err().to_string()
    };
    assert!(error(Vec::new()).contains("--rounding plain"));
    assert!(error(vec![1, 512]).contains("token 512"));
}

#[test]
fn a_weight_that_is_not_finite_is_named() {
    let tensor = "model.layers.1.mlp.up_proj.weight";
    let golden = golden_folder("llama");
    let mut file = std::fs::read(golden.join("model.safetensors")).unwrap();
    let data_start = 8 + u64::from_le_bytes(*file.first_chunk().unwrap()) as usize;
    let header: serde_json::Value = serde_json::from_slice(&file[8..data_start]).unwrap();
    let offset = header[tensor]["data_offsets"][0].as_u64().unwrap() as usize;
    file[data_start + offset..][..4].fill(0xff);
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("model.safetensors"), file).unwrap();
    std::fs::copy(
        golden.join("config.json"),
        folder.path().join("config.json"),
    )
    .unwrap();

    let result = calibration::run(&open(folder.path()), &[text(20)], &|_, _| {});
    let error = result.unwrap_err().to_string();
    assert!(error.contains(tensor), "{error}");
}

#[cfg(feature = "cuda-tests")]
#[test]
fn a_calibrated_model_agrees_with_the_cpu_on_a_gpu() {
    let (_turn, on_gpu) = gpu::gpu();
    let mut verdicts = rounding::Verdicts::default();
    for name in ["llama", "deepseek-v3"] {
        let folder = golden_folder(name);
        let options = ModelOptions {
            device: on_gpu.device,
            ..int4(Some(calibrate(&folder)))
        };
        let prompt = text(24);
        let reference = rounding::Reference::new(&folder, &options, 1, vec![prompt.clone()]);
        let loaded = load(&folder, &options);
        verdicts.add(
            name,
            reference.check(loaded, options.device, prompt.len(), TOLERANCE),
        );
    }
    verdicts.assert_all_right();
}
