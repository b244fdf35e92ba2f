//! What only models with recurrent states do: few slots, aborted steps, and GGUF's order of heads.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::*;

pub fn checkpoint() -> (PathBuf, Case, ModelOptions) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/qwen3.5-moe");
    let text = std::fs::read(folder.join("golden.json")).unwrap();
    let mut golden: Golden = serde_json::from_slice(&text).unwrap();
    (
        folder,
        golden.cases.pop().unwrap(),
        exact(izar_kernels::BackendPreference::Kernels(Isa::best())),
    )
}

/// The file is from llama.cpp's converter (`tests/golden/ggml/convert.py`).
#[test]
fn the_gguf_twin_agrees_with_the_reference_whole_and_split() {
    let (folder, case, options) = checkpoint();
    let twin = folder.with_file_name("ggml/qwen3.5-moe.gguf");
    WeightSource::open(&twin).unwrap().check().unwrap();
    let check = |tp_group| {
        let mut loaded = load(
            &twin,
            &ModelOptions {
                tp_group,
                ..options.clone()
            },
        );
        check_rows(
            "GGUF",
            &case,
            &step(loaded.model.as_mut(), &[(0, 0, &case.prompt)])[0],
        );
    };
    for size in 1..=4 {
        std::thread::scope(|scope| {
            for member in group(size) {
                scope.spawn(|| check(member));
            }
        });
    }
}

#[test]
fn a_step_that_is_aborted_in_any_layer_leaves_the_state_as_it_was() {
    let (folder, case, options) = checkpoint();
    let mut model = load(&folder, &options).model;
    let mut first = ForwardBatch::default();
    let mut rest = ForwardBatch::default();
    first.push(0, &case.prompt[..9], LogitsSelection::Nothing, &[0]);
    rest.push(
        9,
        &case.prompt[9..],
        LogitsSelection::Last,
        &[0, 1, 2, 3, 4],
    );
    for layers in 0..3 {
        model.forward(&first);
        let until = izar_models::LAYER_PROGRESS_COUNTER.load(Relaxed) + layers;
        let stop = AtomicBool::new(layers == 0);
        let logits = std::thread::scope(|scope| {
            let step = scope.spawn(|| model.forward_abortable(&rest, &stop));
            while izar_models::LAYER_PROGRESS_COUNTER.load(Relaxed) < until && !step.is_finished() {
                std::thread::yield_now();
            }
            stop.store(true, Relaxed);
            step.join().unwrap()
        });
        assert!(layers > 0 || logits.is_none());
        let logits = logits.unwrap_or_else(|| model.forward(&rest));
        assert!(distance(logits.rows().next().unwrap(), &case.last_logits) <= TOLERANCE);
    }
}

/// Later jobs continue the answers of earlier ones, whose checkpoints come from steps planned ahead.
#[test]
fn a_full_batch_of_every_class_gets_by_with_the_reserved_slots() {
    let (folder, case, options) = checkpoint();
    let options = ModelOptions {
        max_batch: 2,
        kv_cache_bytes: 320 << 10,
        ..options
    };
    assert_eq!(load(&folder, &options).max_state_checkpoints, Some(4));
    let delivered = |number: usize| number / 6 % 2 * 22;
    for (classes, tenants) in [
        (&PriorityClass::ALL[..], 7),
        (&[PriorityClass::Interactive], 1),
    ] {
        let jobs = (0..24).map(|number| WorkerJob {
            class: classes[number % classes.len()],
            cache_salt: [(number % tenants) as u8; 16],
            ..job(&case, delivered(number))
        });
        let answers = answers_with(
            options.clone(),
            folder.clone(),
            (2, usize::MAX),
            jobs.collect(),
        );
        for (number, (tokens, _)) in answers.iter().enumerate() {
            assert_eq!(tokens[..], case.greedy[delivered(number)..], "job {number}");
        }
    }
}
