//! The CUDA path against the reference operations, for every pair of: checkpoint, format of weights,
//! format of the cache, rows in a step, GPUs, and graphs. It needs four GPUs: `tests/gpu/run pairs`
//! simulates them. `IZAR_PAIRS='deepseek-v4 in int8;qwen3 '` runs only the cases whose names contain
//! one of these texts.

use std::collections::HashSet;
use std::sync::Mutex;

use izar_agent::bench::local::BenchmarkModelFiles;
use izar_common::wire::agent::{ComputeDevice, EngineOptions, KvCacheDtype, WeightQuantization};
use izar_engine::split;
use izar_formats::model::config::{AttentionSpec, DecoderConfig, LayerSpec};
use izar_kernels::startup::{self, ModelStartupEvent};

use super::rounding::{Reference, Verdicts};
use super::*;

/// `None` is a copy of the checkpoint in bf16, which keeps that format.
const WEIGHTS: [Option<WeightQuantization>; 6] = [
    Some(WeightQuantization::F32),
    Some(WeightQuantization::F16),
    None,
    Some(WeightQuantization::Int8),
    Some(WeightQuantization::Int4),
    Some(WeightQuantization::Native),
];
const CACHES: [KvCacheDtype; 2] = [KvCacheDtype::F16, KvCacheDtype::Bf16];
const ROWS: [usize; 4] = [1, 9, 32, 128];

/// The number of GPUs, and whether they use graphs. A split model always does.
const GPUS: [(u32, bool); 4] = [(1, true), (1, false), (2, true), (4, true)];

/// The most tokens of a sequence, and of its chunk in a step.
const LENGTH: usize = 32;
const CHUNK: usize = 16;

/// An index into the checkpoints, and one into each of the lists above.
type Choice = [usize; 5];

#[test]
fn every_pair_of_options_agrees_with_the_reference() {
    static EVENTS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    startup::set_listener(|event| match event {
        ModelStartupEvent::FellBack(reason) => EVENTS.lock().unwrap().push(reason),
        ModelStartupEvent::Failed(reason) => {
            eprintln!("{reason}");
            izar_kernels::cuda::exit::immediately(1)
        }
        _ => {}
    });
    let _turn = gpu::turn();
    izar_kernels::cuda::configure(true);
    let folders: Vec<_> = checkpoints()
        .into_iter()
        .map(|(folder, _)| folder)
        .collect();
    let selected = std::env::var("IZAR_PAIRS").unwrap_or_default();
    let mut verdicts = Verdicts::default();
    for [family, weights, cache, rows, gpus] in covering(&folders) {
        let quant = WEIGHTS[weights];
        let rows = ROWS[rows];
        let (split, graphs) = GPUS[gpus];
        let folder = &folders[family];
        let heads = WeightSource::open(folder).unwrap().config().unwrap().layers[0].heads;
        let split = split.min(heads as u32);
        let engine = EngineOptions {
            cache: CACHES[cache],
            ..engine(quant.unwrap_or(WeightQuantization::Native), split)
        };
        let name = format!(
            "{} in {}, {} cache, {rows} rows, {split} cards, graphs {graphs}",
            folder.file_name().unwrap().display(),
            quant.map_or("bf16", WeightQuantization::as_str),
            engine.cache,
        );
        if selected.split(';').any(|text| name.contains(text)) {
            let copy = quant.is_none().then(|| in_bf16(folder));
            let folder = copy.as_ref().map_or(folder.as_path(), |copy| copy.path());
            verdicts.add(&name, compare(folder, &engine, graphs, rows));
        }
    }
    verdicts.assert_all_right();
    assert_eq!(*EVENTS.lock().unwrap(), Vec::<String>::new());
}

#[test]
fn quantized_checkpoints_agree_on_two_gpus() {
    let _turn = gpu::turn();
    izar_kernels::cuda::configure(true);
    let mut verdicts = Verdicts::default();
    for name in [
        "gptq-act-order",
        "gptq-act-order-experts",
        "k-quants/model.gguf",
    ] {
        let (path, _) = quantized::models()
            .find(|(path, _)| path.ends_with(name))
            .unwrap();
        verdicts.add(
            name,
            compare(&path, &engine(WeightQuantization::Native, 2), true, 1),
        );
    }
    verdicts.assert_all_right();
    assert!(!izar_kernels::cuda::has_fallen_back());
}

/// Three GPUs divide neither the four heads, nor their two groups, nor the eight experts.
#[test]
fn an_uneven_split_agrees_with_the_reference() {
    let _turn = gpu::turn();
    izar_kernels::cuda::configure(true);
    let mut verdicts = Verdicts::default();
    for (name, quant) in [
        ("deepseek-v3", WeightQuantization::Int4Experts),
        ("deepseek-v4.1-fp4", WeightQuantization::Native),
    ] {
        let mut all = checkpoints().into_iter();
        let (folder, _) = all.find(|(folder, _)| folder.ends_with(name)).unwrap();
        verdicts.add(name, compare(&folder, &engine(quant, 3), true, 9));
    }
    verdicts.assert_all_right();
    assert!(!izar_kernels::cuda::has_fallen_back());
}

/// Its kernels are those of int8 and int4, so it needs no pairs of its own.
#[test]
fn int4_experts_agree_beside_int8() {
    let _turn = gpu::turn();
    izar_kernels::cuda::configure(true);
    let mut verdicts = Verdicts::default();
    for (name, split) in [("deepseek-v4", 1), ("deepseek-v3", 2)] {
        let mut all = checkpoints().into_iter();
        let (folder, _) = all.find(|(folder, _)| folder.ends_with(name)).unwrap();
        let engine = engine(WeightQuantization::Int4Experts, split);
        verdicts.add(name, compare(&folder, &engine, true, 9));
    }
    verdicts.assert_all_right();
    assert!(!izar_kernels::cuda::has_fallen_back());
}

fn engine(quant: WeightQuantization, split: u32) -> EngineOptions {
    EngineOptions {
        device: ComputeDevice::Cuda(0),
        quant,
        cache_bytes: 8 << 20,
        max_context: LENGTH as u32,
        max_batch: 1,
        split,
        ..EngineOptions::default()
    }
}

/// The largest error of any row. bf16 has three bits less than f16.
fn bound(config: &DecoderConfig, engine: &EngineOptions) -> f32 {
    let has_bf16_factors = !matches!(
        engine.quant,
        WeightQuantization::F32 | WeightQuantization::F16
    );
    let has_bf16_sums = engine.split > 1 && engine.quant != WeightQuantization::F32;
    let bound = if has_bf16_factors || has_bf16_sums || engine.cache == KvCacheDtype::Bf16 {
        0.08
    } else {
        0.01
    };
    // A recurrent head normalizes its result, which magnifies the error of a small one.
    let is_recurrent = |layer: &LayerSpec| matches!(layer.attention, AttentionSpec::Recurrent(_));
    if config.layers.iter().any(is_recurrent) {
        2.0 * bound
    } else {
        bound
    }
}

/// Computes sequences in steps of this many rows; see [`Reference::check`].
fn compare(folder: &Path, engine: &EngineOptions, graphs: bool, rows: usize) -> Result<f32, f32> {
    let chunk = rows.min(CHUNK);
    let length = LENGTH / chunk * chunk;
    let config = WeightSource::open(folder).unwrap().config().unwrap();
    let token = |at: usize| ((at * at * 31 + at * 7 + 3) % config.vocab_size) as TokenId;
    // All begin with the same token, as prompts do. With random weights, some first tokens make a recurrent
    // head amplify any rounding; see `rounding::bounds`.
    let sequence = |id: usize| -> Vec<TokenId> {
        let rest = (1..length).map(|at| token(id * LENGTH + at));
        std::iter::once(token(0)).chain(rest).collect()
    };
    let sequences = (0..rows / chunk).map(sequence).collect();

    let options = ModelOptions::from_engine_options(engine).unwrap();
    let reference = Reference::new(folder, &options, engine.split as usize, sequences);
    let loaded = on_gpus(folder, engine, graphs);
    reference.check(loaded, engine.device, chunk, bound(&config, engine))
}

/// Loads a model as a worker does.
pub fn on_gpus(folder: &Path, engine: &EngineOptions, uses_cuda_graphs: bool) -> LoadedModel {
    let BenchmarkModelFiles {
        manifest, files, ..
    } = BenchmarkModelFiles::open(folder).unwrap();
    let options = ModelOptions {
        uses_cuda_graphs,
        ..ModelOptions::from_engine_options(engine).unwrap()
    };
    let loaded = match engine.split {
        1 => izar_models::load(&manifest, &files, None, &options),
        _ => split::ModelLoadSpec {
            manifest,
            files,
            key: None,
            engine: engine.clone(),
            cpus: Vec::new(),
            draft: None,
        }
        .load_model(None),
    };
    loaded.unwrap()
}

/// Chooses cases, greedily, until they contain every pair of values that any case has.
fn covering(folders: &[PathBuf]) -> Vec<Choice> {
    let sizes = [
        folders.len(),
        WEIGHTS.len(),
        CACHES.len(),
        ROWS.len(),
        GPUS.len(),
    ];
    let choice = |mut number: usize| {
        sizes.map(|size| {
            let digit = number % size;
            number /= size;
            digit
        })
    };
    let all: Vec<_> = (0..sizes.iter().product()).map(choice).collect();
    let pairs =
        |case: Choice| (0..5).flat_map(move |a| (0..a).map(move |b| [a, case[a], b, case[b]]));
    let mut open: HashSet<_> = all.iter().copied().flat_map(pairs).collect();
    let mut chosen = Vec::new();
    while !open.is_empty() {
        let gain = |case: &Choice| pairs(*case).filter(|pair| open.contains(pair)).count();
        let best = all.iter().copied().max_by_key(gain).unwrap();
        for pair in pairs(best) {
            open.remove(&pair);
        }
        chosen.push(best);
    }
    // One GPU first: it fills the kernel cache, where several GPUs would each compile the same kernel.
    chosen.sort_by_key(|[.., gpus]| *gpus);
    chosen
}

/// Writes a checkpoint again with its matrices in bf16. FP8 and FP4 stay.
fn in_bf16(folder: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(folder).unwrap().flatten() {
        let mut bytes = std::fs::read(file.path()).unwrap();
        if file
            .path()
            .extension()
            .is_some_and(|ending| ending == "safetensors")
        {
            bytes = rounded(&bytes);
        }
        std::fs::write(copy.path().join(file.file_name()), bytes).unwrap();
    }
    copy
}

fn rounded(file: &[u8]) -> Vec<u8> {
    let (length, rest) = file.split_first_chunk().unwrap();
    let (header, old) = rest.split_at(usize::from_le_bytes(*length));
    let mut header: serde_json::Map<_, _> = serde_json::from_slice(header).unwrap();
    let mut new = Vec::new();
    for (name, tensor) in header
        .iter_mut()
        .filter(|(name, _)| *name != "__metadata__")
    {
        let [from, to] = [0, 1].map(|end| tensor["data_offsets"][end].as_u64().unwrap() as usize);
        let start = new.len();
        if tensor["dtype"] == "F32" && name.ends_with(".weight") {
            tensor["dtype"] = "BF16".into();
            new.extend(old[from..to].chunks(4).flat_map(|number| &number[2..]));
        } else {
            new.extend(&old[from..to]);
        }
        tensor["data_offsets"] = [start, new.len()].into();
    }
    let header = serde_json::to_vec(&header).unwrap();
    [&header.len().to_le_bytes()[..], &header, &new].concat()
}
