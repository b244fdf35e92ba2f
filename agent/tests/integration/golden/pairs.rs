//! The CUDA path against the reference operations, for every pair of: checkpoint, format of weights,
//! format of the cache, rows in a step, cards, and graphs. It needs four cards: `tests/gpu/run pairs`
//! simulates them.

use std::collections::HashSet;
use std::sync::Mutex;

use izar_agent::bench::local::Local;
use izar_common::wire::agent::{CacheType, Device, EngineOptions, Quant};
use izar_engine::split;
use izar_kernels::startup::{self, Event};

use super::*;

/// `None` is a copy of the checkpoint in bf16, which keeps that format.
const WEIGHTS: [Option<Quant>; 6] = [
    Some(Quant::F32),
    Some(Quant::F16),
    None,
    Some(Quant::Int8),
    Some(Quant::Int4),
    Some(Quant::Native),
];
const CACHES: [CacheType; 2] = [CacheType::F16, CacheType::Bf16];
const ROWS: [usize; 4] = [1, 9, 32, 128];

/// The number of cards, and whether they use graphs. A split model always does.
const CARDS: [(u32, bool); 4] = [(1, true), (1, false), (2, true), (4, true)];

/// As many sequences as the largest step has. Where rounding changes a choice of experts or keys, the rest
/// of that sequence differs too, so fewer cannot tell that from a fault.
const SEQUENCES: usize = 8;

/// An index into the checkpoints, and one into each of the lists above.
type Choice = [usize; 5];

#[test]
fn every_pair_of_options_agrees_with_the_reference() {
    static EVENTS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    startup::listen(|event| match event {
        Event::FellBack(reason) => EVENTS.lock().unwrap().push(reason),
        Event::Failed(reason) => {
            eprintln!("{reason}");
            std::process::exit(1)
        }
        _ => {}
    });
    let _turn = card::turn();
    izar_kernels::cuda::configure(true);
    let folders: Vec<_> = checkpoints()
        .into_iter()
        .map(|(folder, _)| folder)
        .collect();
    let mut wrong = Vec::new();
    for [family, weights, cache, rows, cards] in covering(&folders) {
        let (quant, rows, (split, graphs)) = (WEIGHTS[weights], ROWS[rows], CARDS[cards]);
        let copy = quant.is_none().then(|| in_bf16(&folders[family]));
        let folder = copy.as_ref().map_or(&*folders[family], |copy| copy.path());
        let heads = Source::open(folder).unwrap().config().unwrap().layers[0].heads;
        let split = split.min(heads as u32);
        let engine = EngineOptions {
            device: Device::Cuda(0),
            quant: quant.unwrap_or(Quant::Native),
            cache: CACHES[cache],
            cache_bytes: 8 << 20,
            max_context: 32,
            max_batch: 1,
            split,
            ..EngineOptions::default()
        };
        // The simulator is slow, so it computes more than one batch only where that is in doubt.
        let (error, best) = match compare(folder, &engine, graphs, rows, 1) {
            (error, _) if error > bound(&engine) => {
                compare(folder, &engine, graphs, rows, SEQUENCES)
            }
            close => close,
        };
        let line = format!(
            "{} in {}, {} cache, {rows} rows, {split} cards, graphs {graphs}: median error {error:.5}, {best:.0} % same best tokens",
            folders[family].file_name().unwrap().display(),
            quant.map_or("bf16", Quant::as_str),
            engine.cache,
        );
        println!("{line}");
        if error.is_nan() || error > bound(&engine) {
            wrong.push(line);
        }
    }
    wrong.append(&mut EVENTS.lock().unwrap());
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn quantized_checkpoints_agree_on_two_cards() {
    let _turn = card::turn();
    izar_kernels::cuda::configure(true);
    let engine = EngineOptions {
        device: Device::Cuda(0),
        quant: Quant::Native,
        cache_bytes: 8 << 20,
        max_context: 32,
        max_batch: 1,
        split: 2,
        ..EngineOptions::default()
    };
    for name in [
        "gptq-act-order",
        "gptq-act-order-experts",
        "k-quants/model.gguf",
    ] {
        let (path, _) = quantized::models()
            .find(|(path, _)| path.ends_with(name))
            .unwrap();
        let (error, _) = compare(&path, &engine, true, 1, 1);
        println!("{name}: median error {error:.5}");
        assert!(error < 0.02 && !izar_kernels::cuda::has_fallen_back());
    }
}

/// The largest median error. Random weights amplify rounding, and bf16 has three bits less than f16.
fn bound(engine: &EngineOptions) -> f32 {
    let has_bf16_factors = !matches!(engine.quant, Quant::F32 | Quant::F16);
    let has_bf16_sums = engine.split > 1 && engine.quant != Quant::F32;
    match has_bf16_factors || has_bf16_sums || engine.cache == CacheType::Bf16 {
        true => 0.04,
        false => 0.005,
    }
}

/// Returns the median distance of the logits, because rounding can change a choice of experts or keys,
/// and the percentage of rows with the same best token.
fn compare(
    folder: &Path,
    engine: &EngineOptions,
    graphs: bool,
    rows: usize,
    sequences: usize,
) -> (f32, f32) {
    let options = Options::of(engine).unwrap();
    let got = compute(on_cards(folder, engine, graphs), rows, sequences);

    // Integers are rounded in blocks, which begin where a part begins. So the reference is split too.
    let reference = |group| {
        let format = if options.is_native {
            Format::F32
        } else {
            options.format
        };
        compute(
            load(
                folder,
                &Options {
                    format,
                    group,
                    cache_bytes: 8 << 20,
                    ..exact(izar_kernels::Path::Reference)
                },
            ),
            rows,
            sequences,
        )
    };
    let expected = std::thread::scope(|scope| {
        let mut groups = group(engine.split as usize);
        let first = groups.next().unwrap();
        for group in groups {
            scope.spawn(|| reference(group));
        }
        reference(first)
    });
    assert!(got.iter().flatten().all(|logit| logit.is_finite()));
    let both = got.iter().zip(&expected);
    let mut errors: Vec<_> = both
        .clone()
        .map(|(got, expected)| distance(got, expected))
        .collect();
    errors.sort_by(f32::total_cmp);
    let same = both
        .filter(|(got, expected)| argmax(got) == argmax(expected))
        .count();
    (
        errors[errors.len() / 2],
        100.0 * same as f32 / got.len() as f32,
    )
}

/// Loads a model as a worker does.
pub fn on_cards(folder: &Path, engine: &EngineOptions, graphs: bool) -> Loaded {
    let Local {
        manifest, files, ..
    } = Local::open(folder).unwrap();
    let options = Options {
        graphs,
        ..Options::of(engine).unwrap()
    };
    let loaded = match engine.split {
        1 => izar_models::load(&manifest, &files, None, &options),
        _ => split::Load {
            manifest,
            files,
            key: None,
            engine: engine.clone(),
            cpus: Vec::new(),
            draft: None,
        }
        .model(),
    };
    loaded.unwrap()
}

/// Computes at least this many sequences of about 32 tokens, in steps of this many rows.
fn compute(mut loaded: Loaded, rows: usize, sequences: usize) -> Vec<Vec<f32>> {
    let chunk = rows.min(16);
    let batch = rows / chunk;
    let token = |at: usize| ((at * at * 31 + at * 7 + 3) % loaded.vocabulary) as Token;
    let tokens: Vec<_> = (0..32 * sequences.max(batch)).map(token).collect();
    let sequences: Vec<_> = (0..).zip(tokens.chunks(32)).collect();
    let mut logits = Vec::new();
    for batch in sequences.chunks(batch) {
        for start in (0..=32 - chunk).step_by(chunk) {
            let chunks: Vec<_> = batch
                .iter()
                .map(|&(id, own)| (id, start, &own[start..start + chunk]))
                .collect();
            logits.extend(step(loaded.model.as_mut(), &chunks).concat());
        }
    }
    logits
}

/// Chooses cases, greedily, until they contain every pair of values that any case has.
fn covering(folders: &[PathBuf]) -> Vec<Choice> {
    let sizes = [
        folders.len(),
        WEIGHTS.len(),
        CACHES.len(),
        ROWS.len(),
        CARDS.len(),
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
    // One card first: it fills the kernel cache, where several cards would each compile the same kernel.
    chosen.sort_by_key(|[.., cards]| *cards);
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
