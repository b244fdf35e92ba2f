//! Measures the [`ImportanceMatrix`] of a language model, by which its rounding to four bits is weighted.
//!
//! The model reads a built-in text, in windows that form one batch. It is built like any other, so no family has code
//! for this, but its linear layers are deferred (`layers::deferred`). One forward pass thus reads each matrix once, and
//! the model never has to fit into memory.
//!
//! The pass runs unsplit, in int8, on the CPU's kernels, which give the same bits with any instruction set and any
//! number of threads. So the result depends on no option of a deployment. Vision towers and draft layers are not
//! measured, and keep the plain rounding.
//!
//! Source: llama.cpp's importance matrices; Lin et al. 2023 (AWQ), section 3.1.

mod statistics;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};

use izar_common::chat::TokenId;
use izar_common::wire::agent::WeightQuantization;
use izar_formats::model::config::{DecoderConfig, ResidualKind, TensorSpec};
use izar_formats::model::weights::WeightSource;
use izar_kernels::cpu::isa::Isa;
use izar_kernels::{
    BLOCK_TOKENS, BackendPreference, DeviceOps, KvCacheFormat, PackedWeightFormat, dry_run,
};
use izar_sizing::WeightStoragePolicy;

pub use super::importance::ImportanceMatrix;
use super::layers::{DeferredLoader, InputSquares, LayerLoader};
use super::{Error, ForwardBatch, LogitsSelection, ModelOptions, decoder, memory, v4};
use statistics::InputStatistics;

/// Passages in English and Chinese, separated by an empty line. Every prefix is a fair sample.
pub const TEXT: &str = include_str!("calibration/text.txt");

/// Increase it with every change of the text or the method, so that kept results are computed again.
pub const VERSION: u32 = 1;

/// Short windows keep attention cheap.
const WINDOW_TOKENS: usize = 256;

/// A recurrent state has up to 200 MB, so a model with such states reads at most this many windows, and longer ones.
const MAX_RECURRENT_WINDOWS: usize = 8;

/// The measurements that may wait to be added up. A layer blocks while there are more.
const MAX_QUEUED_MEASUREMENTS: usize = 16;

/// How the names of a layer's matrices end if they are never rounded: routers, gates and n-gram tables.
const UNROUNDED_MATRICES: [&str; 6] = [
    ".gate",
    ".shared_expert_gate",
    ".in_proj_a",
    ".in_proj_b",
    ".weights_proj",
    ".engram.embed",
];

/// Whether these options round any matrix of the model to four bits. Weights that keep the checkpoint's quantization
/// are not rounded. A checkpoint that cannot be read needs nothing, because loading it will fail.
pub fn is_needed(source: &WeightSource, options: &ModelOptions) -> bool {
    let Ok(config) = source.config() else {
        return false;
    };
    let storage = WeightStoragePolicy::new(&config, source, &memory::engine_options(options));
    let is_rounded = |tensor: &TensorSpec| {
        let (Some(name), &[outputs, inputs]) =
            (tensor.name.strip_suffix(".weight"), &tensor.shape[..])
        else {
            return false;
        };
        // Outside of the layers are the embedding and the LM head, which have at least eight bits.
        if !name.contains("layers.") || UNROUNDED_MATRICES.iter().any(|end| name.ends_with(end)) {
            return false;
        }
        if name.ends_with(".kv_b_proj") {
            return storage.mla_derived_quant() == WeightQuantization::Int4;
        }
        let storage = if name.contains(".experts.") {
            storage.for_routed_experts()
        } else {
            storage
        };
        storage.fallback_quant() == WeightQuantization::Int4
            && !source
                .scheme(&config, &tensor.name, [outputs, inputs])
                .is_some_and(|scheme| storage.keeps_scheme(scheme, inputs))
    };
    config.tensors().iter().any(is_rounded)
}

/// Measures a model. `passages` are those of [`TEXT`], tokenized without a chat template; the model reads as many of
/// their tokens as it needs. `on_progress(done, total)` counts layers, and is called on this thread.
///
/// Blocks for about as long as loading the model and reading those tokens as a prompt, on all threads of the kernels'
/// pool. Start that pool first.
pub fn run(
    source: &Arc<WeightSource>,
    passages: &[Vec<TokenId>],
    on_progress: &(dyn Fn(usize, usize) + Sync),
) -> Result<ImportanceMatrix, Error> {
    run_with(Isa::best(), source, passages, on_progress)
}

/// How many tokens of `passages` [`run`] reads.
pub fn token_count(config: &DecoderConfig, passages: &[Vec<TokenId>]) -> usize {
    izar_sizing::calibration_tokens(config).min(passages.iter().map(Vec::len).sum())
}

fn run_with(
    isa: Isa,
    source: &Arc<WeightSource>,
    passages: &[Vec<TokenId>],
    on_progress: &(dyn Fn(usize, usize) + Sync),
) -> Result<ImportanceMatrix, Error> {
    let config = &source.check()?;
    // A dry run has no weights to measure.
    if dry_run::is_on() {
        return Ok(ImportanceMatrix::new([]));
    }
    let batch = &batch_of_windows(config, passages)?;
    let layers = config.layers.len();
    let abort_flag = &AtomicBool::new(false);
    let (sender, measurements) = sync_channel(MAX_QUEUED_MEASUREMENTS);
    let mut statistics = InputStatistics::default();
    let mut done = 0;
    on_progress(done, layers);

    std::thread::scope(|scope| {
        // The pass has a thread of its own, whose end also frees the buffers that the kernels keep for reuse.
        let pass = scope.spawn(move || forward(isa, config, source, batch, sender, abort_flag));
        for measurement in measurements {
            let squares: InputSquares =
                measurement.inspect_err(|_| abort_flag.store(true, Relaxed))?;
            if let Some(layer) = layer_of(&squares.key.name)
                && layer > done
                && squares.rows > 0
            {
                done = layer;
                on_progress(done, layers);
            }
            statistics.add(squares);
        }
        pass.join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;

    on_progress(layers, layers);
    let [.., down_name] = config.family.layout.mlp_names;
    Ok(statistics.into_importance(down_name))
}

/// Cuts the beginning of the text into windows, each a sequence of its own.
fn batch_of_windows(
    config: &DecoderConfig,
    passages: &[Vec<TokenId>],
) -> Result<ForwardBatch, Error> {
    let wanted = token_count(config, passages);
    let tokens: Vec<_> = passages.iter().flatten().copied().take(wanted).collect();
    let Some(&highest) = tokens.iter().max() else {
        return Err(Error::Calibration(
            "the tokenizer makes no tokens of the text; deploy with --rounding plain".into(),
        ));
    };
    if highest as usize >= config.vocab_size {
        return Err(Error::Calibration(format!(
            "the tokenizer makes token {highest}, but the model has only {}",
            config.vocab_size
        )));
    }

    let window_tokens = if is_recurrent(config) {
        WINDOW_TOKENS.max(tokens.len().div_ceil(MAX_RECURRENT_WINDOWS))
    } else {
        WINDOW_TOKENS
    };
    let mut batch = ForwardBatch::default();
    let mut free_blocks = 0_u32..;
    for window in tokens.chunks(window_tokens.min(config.max_context).max(1)) {
        let block_count = window.len().div_ceil(BLOCK_TOKENS);
        let block_table: Vec<_> = free_blocks.by_ref().take(block_count).collect();
        // Rows without logits would skip the last layers.
        batch.push(0, window, LogitsSelection::All, &block_table);
    }
    Ok(batch)
}

/// Builds the model with deferred layers, and computes the batch. The layers report to `measurements`.
fn forward(
    isa: Isa,
    config: &DecoderConfig,
    source: &Arc<WeightSource>,
    batch: &ForwardBatch,
    measurements: SyncSender<Result<InputSquares, Error>>,
    abort_flag: &AtomicBool,
) -> Result<(), Error> {
    let options = ModelOptions {
        weight_format: PackedWeightFormat::Int8,
        kernel_choice: BackendPreference::Kernels(isa),
        // The keys of some models overflow f16.
        kv_cache_format: KvCacheFormat::F32,
        ..ModelOptions::default()
    };
    let deferred = Arc::new(DeferredLoader {
        config: config.clone(),
        source: source.clone(),
        storage: WeightStoragePolicy::new(config, source, &memory::engine_options(&options)),
        ops: DeviceOps::cpu(options.kernel_choice),
        options,
        measurements,
    });
    let windows = &batch.chunks;
    let loader = LayerLoader {
        kv_blocks: windows.iter().map(|window| window.block_table.len()).sum(),
        state_slots: if is_recurrent(config) {
            windows.len()
        } else {
            0
        },
        max_context: windows[0].token_count,
        ..deferred.layer_loader()
    };
    let mut model = match config.residual {
        ResidualKind::HyperConnections(shape) => v4::load(&loader, shape, 0, None)?,
        ResidualKind::Single => decoder::load(&loader, None)?,
    };
    model.forward_abortable(batch, abort_flag);
    Ok(())
}

fn is_recurrent(config: &DecoderConfig) -> bool {
    let mut layers = config.layers.iter();
    layers.any(|layer| layer.recurrent().is_some())
}

/// The index of the layer that a matrix belongs to.
fn layer_of(name: &str) -> Option<usize> {
    let (_, rest) = name.split_once("layers.")?;
    rest.split_once('.')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn golden(name: &str) -> Arc<WeightSource> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
        Arc::new(WeightSource::open(&root.join(name)).unwrap())
    }

    #[test]
    fn the_result_is_the_same_with_any_instruction_set_and_threads() {
        let passages: &[Vec<TokenId>] = &[(0..300).collect()];
        for name in ["qwen3.5-moe", "deepseek-v3", "deepseek-v4"] {
            let source = &golden(name);
            let digest = move |isa: Isa| {
                run_with(isa, source, passages, &|_, _| {})
                    .unwrap()
                    .digest()
            };
            let alone = digest(Isa::best());
            // Only one pass at a time gets the pool. The others compute on their own thread.
            std::thread::scope(|scope| {
                for isa in Isa::ALL.into_iter().filter(|isa| isa.is_available()) {
                    let alone = &alone;
                    scope.spawn(move || assert_eq!(&digest(isa), alone, "{name} {isa:?}"));
                }
            });
        }
    }

    #[test]
    fn windows_fit_the_context_and_experts_get_more_tokens() {
        let windows = |config: &DecoderConfig| -> Vec<usize> {
            let batch = batch_of_windows(config, &[vec![1; 100], vec![2; 20_000]]).unwrap();
            batch.chunks.iter().map(|chunk| chunk.token_count).collect()
        };
        let mut dense = golden("llama").config().unwrap();
        assert_eq!(windows(&dense), [256; 4]);
        dense.max_context = 200;
        assert_eq!(windows(&dense), [200, 200, 200, 200, 200, 24]);
        // Each token chooses two of its eight experts.
        assert_eq!(windows(&golden("deepseek-v3").config().unwrap()), [256; 8]);
    }
}
