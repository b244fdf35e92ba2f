//! What each rank of a split reads and computes: its shard of every matrix, and its part of every expert's width.

use izar_common::wire::agent::{ComputeDevice, EngineOptions, WeightQuantization};
use izar_formats::model::config::{DecoderConfig, MoeSpec};
use izar_formats::model::weights::MatrixReader;
use izar_kernels::cpu::tests::numbers;
use izar_kernels::host::top_k_indexes;
use izar_models::experts::ExpertShard;
use izar_sizing::{ExpertWidth, ModelFootprint};
use serde_json::{Map, Value, json};

use super::*;

fn golden_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/golden")
        .join(name)
}

#[test]
fn at_the_width_of_r1_no_part_does_a_tenth_more_than_the_mean() {
    let source = WeightSource::open(&golden_path("deepseek-v3")).unwrap();
    let spec = MoeSpec {
        count: 256,
        per_token: 8,
        intermediate_size: 2048,
        ..*source.config().unwrap().moe().unwrap()
    };
    let k_quants = izar_formats::model::gguf::blocks::scheme(izar_formats::gguf::GgmlType::Q4_K);
    for (scheme, split) in [(None, 2), (None, 4), (k_quants, 2), (k_quants, 4)] {
        let width = ExpertWidth::new(spec.intermediate_size, scheme);
        let on_cpus = imbalance(&spec, width, ComputeDevice::Cpu, split);
        let whole = imbalance(&spec, width, ComputeDevice::AnyCuda, split);
        println!("in {split} parts: {on_cpus:.2} of the mean, and {whole:.2} with whole experts");
        assert!(on_cpus <= 1.1 && whole > 1.1);
    }
}

/// The channels that the busiest rank computes for each token of one stream, relative to the mean of the ranks.
fn imbalance(spec: &MoeSpec, width: ExpertWidth, device: ComputeDevice, split: usize) -> f64 {
    const TOKENS: usize = 200;
    let shards: Vec<_> = TensorParallelGroup::all_ranks(split)
        .map(|rank| ExpertShard::new(&rank, device, spec, width))
        .collect();
    let token_channels = spec.per_token * spec.intermediate_size;
    let mut state = 1_u64;
    let mut next_score = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 40) as f32
    };
    let mut busiest = 0;
    for _ in 0..TOKENS {
        let scores: Vec<f32> = (0..spec.count).map(|_| next_score()).collect();
        let chosen = top_k_indexes(&scores, spec.per_token);
        let channels_of = |shard: &ExpertShard| {
            let held = chosen
                .iter()
                .filter(|expert| shard.experts.contains(*expert));
            held.count() * shard.channels.range.len()
        };
        let channels: Vec<usize> = shards.iter().map(channels_of).collect();
        assert_eq!(channels.iter().sum::<usize>(), token_channels);
        busiest += channels.into_iter().max().unwrap();
    }
    (busiest * split) as f64 / (TOKENS * token_channels) as f64
}

#[test]
fn divided_experts_give_the_logits_of_whole_ones_in_the_calculated_memory() {
    for name in ["deepseek-v3", "deepseek-v4", "qwen3-moe"] {
        // Twelve blocks, which two, three and four ranks share evenly.
        let folder = with_expert_width(name, 384);
        let footprint = ModelFootprint::read(&WeightSource::open(folder.path()).unwrap()).unwrap();
        let run = |tp_group| {
            let options = ModelOptions {
                tp_group,
                ..exact(izar_kernels::BackendPreference::Kernels(Isa::best()))
            };
            let mut model = load(folder.path(), &options).model;
            let logits = step(model.as_mut(), &[(0, 0, &[3, 1, 4, 15, 9, 2, 6][..])]);
            (logits.concat().concat(), model.weight_bytes())
        };
        let (whole, _) = run(TensorParallelGroup::default());
        for split in 2..=footprint.max_split().min(4) {
            let parts: Vec<_> = std::thread::scope(|scope| {
                let members: Vec<_> = group(split as usize)
                    .map(|member| scope.spawn(|| run(member)))
                    .collect();
                let results = members.into_iter().map(|member| member.join().unwrap());
                results.collect()
            });
            let off = distance(&parts[0].0, &whole);
            assert!(off <= TOLERANCE, "{name} in {split} parts: {off}");
            assert!(parts.iter().all(|(logits, _)| *logits == parts[0].0));

            let engine = EngineOptions {
                quant: WeightQuantization::F32,
                split,
                ..EngineOptions::default()
            };
            let largest = parts.iter().map(|(_, bytes)| *bytes).max().unwrap();
            let ratio = footprint.weight_bytes(&engine) as f64 / largest as f64;
            assert!((ratio - 1.0).abs() < 0.08, "{name} in {split}: {ratio}");
        }
    }
}

#[test]
fn divided_experts_are_rounded_like_whole_ones_with_and_without_calibration() {
    for name in ["deepseek-v3", "qwen3-moe"] {
        let folder = with_expert_width(name, 128);
        let source = std::sync::Arc::new(WeightSource::open(folder.path()).unwrap());
        let measured = izar_models::calibration::run(&source, &[(0..60).collect()], &|_, _| {});
        let importances = [None, Some(std::sync::Arc::new(measured.unwrap()))];
        let [plain, calibrated] = importances.map(|importance| {
            let run = |tp_group| {
                let options = ModelOptions {
                    tp_group,
                    weight_format: PackedWeightFormat::Int8,
                    int4_experts: true,
                    importance: importance.clone(),
                    // The reference does not round activations, which would magnify the order of a sum.
                    ..exact(izar_kernels::BackendPreference::Reference)
                };
                let mut model = load(folder.path(), &options).model;
                let logits = step(model.as_mut(), &[(0, 0, &[3, 1, 4, 15, 9, 2, 6][..])]);
                logits.concat().concat()
            };
            let split = std::thread::scope(|scope| {
                let mut ranks = group(2);
                let first = ranks.next().unwrap();
                let second = ranks.next().unwrap();
                scope.spawn(|| run(second));
                run(first)
            });
            let whole = run(TensorParallelGroup::default());
            let off = distance(&split, &whole);
            assert!(off <= TOLERANCE, "{name}: {off}");
            whole
        });
        assert!(distance(&plain, &calibrated) > TOLERANCE, "{name}");
    }
}

/// A copy of a golden checkpoint whose experts have another width, and other weights.
fn with_expert_width(name: &str, width: usize) -> tempfile::TempDir {
    let original = golden_path(name);
    let source = WeightSource::open(&original).unwrap();
    let original_config = source.config().unwrap();
    let text = std::fs::read(original.join("config.json")).unwrap();
    let mut settings: Value = serde_json::from_slice(&text).unwrap();
    settings["moe_intermediate_size"] = width.into();
    let text = settings.to_string();
    let config = DecoderConfig::from_json("config.json", text.as_bytes()).unwrap();

    let mut header = Map::new();
    let mut data = Vec::new();
    for (seed, tensor) in config.tensors().into_iter().enumerate() {
        let values: Vec<f32> = if tensor.name.contains("experts.") {
            let values = numbers(tensor.shape.iter().product(), seed);
            values.into_iter().map(|value| 0.1 * value).collect()
        } else {
            let values = source.read_f32(&original_config, &tensor.name, &tensor.shape);
            values.unwrap()
        };
        let start = data.len();
        data.extend(values.into_iter().flat_map(f32::to_le_bytes));
        let entry =
            json!({ "dtype": "F32", "shape": tensor.shape, "data_offsets": [start, data.len()] });
        header.insert(tensor.name, entry);
    }
    let header = serde_json::to_vec(&header).unwrap();
    let file = [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("config.json"), text).unwrap();
    std::fs::write(folder.path().join("model.safetensors"), file).unwrap();
    folder
}

#[test]
fn any_part_of_a_matrix_has_the_values_of_the_whole_in_every_format() {
    let others = [
        "llama",
        "deepseek-v3.2-fp8",
        "deepseek-v4.1-fp4",
        "qwen3-vl-moe",
        "ggml/deepseek-v3.2-fp8.gguf",
        "ggml/deepseek-v4-fp4.gguf",
    ];
    let quantized = quantized::models().map(|(path, _)| path);
    for path in quantized.chain(others.map(golden_path)) {
        let source = WeightSource::open(&path).unwrap();
        let config = source.check().unwrap();
        for tensor in config.tensors() {
            let [outputs, inputs] = tensor.shape[..] else {
                continue;
            };
            if outputs.min(inputs) < 8 || !tensor.name.ends_with(".weight") {
                continue;
            }
            let whole = source
                .read_f32(&config, &tensor.name, &tensor.shape)
                .unwrap();
            let reader =
                MatrixReader::open(&source, &config, &tensor.name, [outputs, inputs]).unwrap();
            // These ranges begin and end inside of words, blocks, tiles and heads.
            let rows = outputs / 2 + 1..outputs - 1;
            let columns = inputs / 2 - 1..inputs - 3;
            let mut part = vec![0.0; rows.len() * columns.len()];
            reader
                .read_f32(rows.clone(), columns.clone(), &mut part)
                .unwrap();
            let expected: Vec<_> = rows
                .map(|row| &whole[row * inputs..][columns.clone()])
                .collect();
            assert!(
                part == expected.concat(),
                "{} {}",
                path.display(),
                tensor.name
            );
        }
    }
}
