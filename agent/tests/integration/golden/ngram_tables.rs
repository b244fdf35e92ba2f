//! V4.1's n-gram tables: in memory they give the bits of the disk without reading it, and ranks share one lookup.

use std::sync::Arc;

use izar_models::ngram_tables::NgramTables;
use izar_sizing::ModelFootprint;

use super::*;

const GOLDEN_FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden");
const CHECKPOINT: &str = "deepseek-v4.1-fp4";
const PROMPT: [TokenId; 9] = [3, 14, 15, 92, 65, 35, 89, 79, 32];

fn load_with(
    path: &Path,
    tables: &Arc<NgramTables>,
    tp_group: TensorParallelGroup,
) -> Box<dyn CausalLm> {
    let options = ModelOptions {
        tp_group,
        ngram_tables: Some(tables.clone()),
        ..exact(izar_kernels::BackendPreference::Kernels(Isa::best()))
    };
    load(path, &options).model
}

fn logit_bits(model: &mut dyn CausalLm) -> Vec<u32> {
    let logits = step(model, &[(0, 0, &PROMPT[..])]).concat().concat();
    logits.into_iter().map(f32::to_bits).collect()
}

fn copy_checkpoint() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for name in ["config.json", "tokenizer.json", "model.safetensors"] {
        let original = Path::new(GOLDEN_FOLDER).join(CHECKPOINT).join(name);
        let content = std::fs::read(original).unwrap();
        std::fs::write(folder.path().join(name), content).unwrap();
    }
    folder
}

/// Returns the logits of each rank. With `is_in_memory`, only rank 0 loads its tables, and the file is emptied.
fn run_split(split: usize, is_in_memory: bool) -> Vec<Vec<u32>> {
    let folder = copy_checkpoint();
    let mut ranks = vec![TensorParallelGroup::default()];
    if split > 1 {
        ranks = group(split).collect();
    }
    let mut models = Vec::new();
    for rank in ranks {
        let tables = Arc::new(NgramTables::new(1));
        let loads_tables = is_in_memory && rank.is_first_rank();
        models.push(load_with(folder.path(), &tables, rank));
        if loads_tables {
            tables.load_into_memory(&mut |_| true).unwrap();
        }
    }
    if is_in_memory {
        std::fs::write(folder.path().join("model.safetensors"), b"").unwrap();
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = models
            .into_iter()
            .map(|mut model| scope.spawn(move || logit_bits(model.as_mut())))
            .collect();
        let results = threads.into_iter().map(|thread| thread.join().unwrap());
        results.collect()
    })
}

#[test]
fn tables_in_the_memory_of_one_rank_give_the_same_bits_without_the_file() {
    for split in [1, 4] {
        assert_eq!(run_split(split, true), run_split(split, false), "{split}");
    }
}

#[test]
fn tables_have_the_planned_size_and_the_same_rows_wherever_loading_stops() {
    for name in [CHECKPOINT, "deepseek-v4.1", "ggml/deepseek-v4.1-fp4.gguf"] {
        let path = Path::new(GOLDEN_FOLDER).join(name);
        let planned = ModelFootprint::read(&WeightSource::open(&path).unwrap()).unwrap();
        // At once, after the first tensor, and never.
        let results = [0, 1, u64::MAX].map(|stop_bytes| {
            let tables = Arc::new(NgramTables::new(1));
            let mut model = load_with(&path, &tables, TensorParallelGroup::default());
            assert_eq!(tables.bytes(), planned.ngram_table_bytes(), "{name}");
            tables
                .load_into_memory(&mut |done_bytes| done_bytes < stop_bytes)
                .unwrap();
            logit_bits(model.as_mut())
        });
        assert!(results.iter().all(|bits| *bits == results[0]), "{name}");
    }

    // 546 rows of 32 codes and a scale.
    let config = std::fs::read(format!("{GOLDEN_FOLDER}/{CHECKPOINT}/config.json")).unwrap();
    let planned = ModelFootprint::from_json("config.json", &config).unwrap();
    assert_eq!(planned.ngram_table_bytes(), 546 * 33);
}

#[test]
fn a_file_that_is_cut_short_fails_the_loading() {
    let folder = copy_checkpoint();
    let tables = Arc::new(NgramTables::new(1));
    let _model = load_with(folder.path(), &tables, TensorParallelGroup::default());
    std::fs::write(folder.path().join("model.safetensors"), b"").unwrap();
    let error = tables.load_into_memory(&mut |_| true).unwrap_err();
    assert_eq!(error.to_string(), "cannot read the n-gram tables");
}

#[test]
fn gpus_share_the_rows_of_a_step_even_if_one_is_ahead() {
    let tables = Arc::new(NgramTables::new(3));
    let path = Path::new(GOLDEN_FOLDER).join(CHECKPOINT);
    let _model = load_with(&path, &tables, TensorParallelGroup::default());
    let read = |row: u64| tables.read_once(&[vec![Some(row), None], vec![None, Some(row)]], 32);

    let ahead = [read(1), read(2)];
    assert_ne!(ahead[0], ahead[1]);
    for _ in 0..2 {
        assert!(Arc::ptr_eq(&read(1), &ahead[0]));
        assert!(Arc::ptr_eq(&read(2), &ahead[1]));
    }
    // Nothing is kept once all have read it.
    assert!(ahead.iter().all(|rows| Arc::strong_count(rows) == 1));
}
