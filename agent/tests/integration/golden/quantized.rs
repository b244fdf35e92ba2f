//! Checkpoints that come quantized (`tests/golden/quantized`), against the logits of transformers.

use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, EngineOptions, WeightQuantization,
};
use izar_sizing::ModelFootprint;

use super::*;

/// With nothing rounded twice, the largest errors come from the tables and other floats in int8.
const INT8_TOLERANCE: f32 = 0.03;

/// Each model's folder or file, and its cases.
pub fn models() -> impl Iterator<Item = (PathBuf, Vec<Case>)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/quantized");
    checkpoints_in(&root).into_iter().map(|(folder, golden)| {
        let file = folder.join("model.gguf");
        (if file.exists() { file } else { folder }, golden.cases)
    })
}

/// Compares the cases in one batch with the reference, and the last one also alone and in chunks.
/// Returns the memory of the weights.
pub fn check(path: &Path, cases: &[Case], options: &ModelOptions, tolerance: f32) -> usize {
    let mut model = load(path, options).model;
    let all: Vec<_> = (0..)
        .zip(cases)
        .map(|(id, case)| (id, 0, &case.prompt[..]))
        .collect();
    let mut results: Vec<_> = cases.iter().zip(step(model.as_mut(), &all)).collect();
    let case = cases.last().unwrap();
    let length = case.prompt.len();
    for chunk in [
        0..length,
        0..length - 2,
        length - 2..length - 1,
        length - 1..length,
    ] {
        let rows = step(
            model.as_mut(),
            &[(7, chunk.start, &case.prompt[chunk.clone()])],
        )
        .remove(0);
        results.extend((chunk.end == length).then_some((case, rows)));
    }
    let errors = results
        .iter()
        .map(|(case, rows)| distance(rows.last().unwrap(), &case.last_logits));
    let off = errors.fold(0.0, f32::max);
    println!("{} {:?}: {off:e}", path.display(), options.weight_format);
    assert!(
        off < tolerance
            && results
                .iter()
                .all(|(_, rows)| rows.concat().iter().all(|x| x.is_finite()))
    );
    model.weight_bytes()
}

/// The default precision on a CPU. With 16-bit activations, errors of the weights stand out.
fn deployed(path: &Path) -> (ModelFootprint, EngineOptions) {
    let footprint = ModelFootprint::read(&WeightSource::open(path).unwrap()).unwrap();
    let engine = EngineOptions {
        quant: if footprint.is_int4() {
            WeightQuantization::Int4
        } else {
            WeightQuantization::Int8
        },
        activations: ActivationPrecision::Int16,
        cache_bytes: 8 << 20,
        ..EngineOptions::default()
    };
    (footprint, engine)
}

#[test]
fn f32_has_their_exact_values() {
    for (path, cases) in models() {
        check(
            &path,
            &cases,
            &exact(izar_kernels::BackendPreference::Kernels(Isa::best())),
            TOLERANCE,
        );
    }
}

#[test]
fn the_default_precision_agrees_with_the_reference() {
    for (path, cases) in models() {
        // In the GGUF file, the tables are quantized too.
        let tolerance = if path.is_file() { 1e-3 } else { INT8_TOLERANCE };
        check(
            &path,
            &cases,
            &ModelOptions::from_engine_options(&deployed(&path).1).unwrap(),
            tolerance,
        );
    }
}

#[test]
fn the_default_precision_changes_no_quantized_weight() {
    for (path, _) in models() {
        let source = WeightSource::open(&path).unwrap();
        let config = source.check().unwrap();
        let engine = deployed(&path).1;
        let options = ModelOptions::from_engine_options(&engine).unwrap();
        let loader = izar_models::layers::LayerLoader {
            config: &config,
            source: &source,
            options: &options,
            storage: izar_sizing::WeightStoragePolicy::new(&config, &source, &engine),
            ops: izar_kernels::DeviceOps::cpu(options.kernel_choice),
            deferred: None,
            kv_blocks: 1,
            state_slots: 0,
            max_context: 1,
        };
        let mut compared = 0;
        for tensor in config.tensors() {
            if let [outputs, inputs] = tensor.shape[..]
                && source
                    .scheme(&config, &tensor.name, [outputs, inputs])
                    .is_some()
            {
                let name = tensor.name.trim_end_matches(".weight");
                let layer = loader
                    .load_linear(options.weight_format, &[(name, outputs)], inputs, false)
                    .unwrap();
                let kept = izar_kernels::values(layer.embed(&loader.ops, 0..outputs));
                assert!(
                    kept == loader.read_f32(&tensor.name, &tensor.shape).unwrap(),
                    "{} {name}",
                    path.display()
                );
                compared += 1;
            }
        }
        assert!(compared >= 6, "{}", path.display());
    }
}

#[test]
fn the_parts_of_a_split_agree_with_the_reference_and_take_the_calculated_memory() {
    for (path, cases) in models() {
        let (footprint, engine) = deployed(&path);
        for split in 1..=3 {
            let engine = EngineOptions {
                split,
                ..engine.clone()
            };
            let part = |tp_group| {
                let options = ModelOptions {
                    tp_group,
                    ..ModelOptions::from_engine_options(&engine).unwrap()
                };
                check(&path, &cases, &options, INT8_TOLERANCE)
            };
            let largest = std::thread::scope(|scope| {
                let parts: Vec<_> = group(split as usize)
                    .map(|member| scope.spawn(|| part(member)))
                    .collect();
                parts.into_iter().map(|part| part.join().unwrap()).max()
            });
            let ratio = footprint.weight_bytes(&engine) as f64 / largest.unwrap() as f64;
            println!("{} in {split}: {ratio}", path.display());
            // In such small models, the padding of routers is noticeable.
            assert!((0.8..1.25).contains(&ratio));
        }
    }
}

#[test]
fn the_configuration_alone_tells_their_size_and_precision() {
    for (path, _) in
        models().filter(|(path, _)| path.is_dir() && !path.ends_with("r1-channel-int8"))
    {
        let (read, on_cpu) = deployed(&path);
        let declared =
            ModelFootprint::from_json("", &std::fs::read(path.join("config.json")).unwrap())
                .unwrap();
        assert_eq!(declared.is_int4(), read.is_int4(), "{}", path.display());
        let on_gpu = EngineOptions {
            device: ComputeDevice::AnyCuda,
            quant: WeightQuantization::Native,
            ..on_cpu.clone()
        };
        for engine in [on_cpu, on_gpu] {
            let ratio = declared.weight_bytes(&engine) as f64 / read.weight_bytes(&engine) as f64;
            // It does not say that scales are in f32.
            assert!((0.9..=1.0).contains(&ratio), "{}: {ratio}", path.display());
        }
    }
}
