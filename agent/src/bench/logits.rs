//! A model without an engine around it: the logits at every position of a text. The acceptance tools
//! use them to compare weight formats.

use anyhow::Context;
use izar_common::chat::TokenId;
use izar_common::wire::agent::{EngineOptions, KvCacheDtype, WeightQuantization};
use izar_engine::calibration::Calibrator;
use izar_kernels::BLOCK_TOKENS;
use izar_kernels::cpu::pool;
use izar_models::{CausalLm, ForwardBatch, LogitsSelection};

use super::arguments::BenchComputeArgs;
use super::local::BenchmarkModelFiles;

/// Positions to compute at once. 128 rows of 150,000 logits take 77 MB.
const BENCH_LOGITS_CHUNK_TOKENS: usize = 128;

/// A loaded model and its threads, which computes logits without an engine.
pub struct LogitsRunner {
    model: Box<dyn CausalLm>,
    /// For Burn's own operations. Kernels use the process's pool.
    threads: rayon::ThreadPool,
    max_context: usize,
}

impl LogitsRunner {
    /// Loads a model, without splitting it.
    pub fn load(local: &BenchmarkModelFiles, options: &EngineOptions) -> anyhow::Result<Self> {
        let context = || format!("load {}", local.path.display());
        pool::start(&pool::ThreadPoolConfig::unpinned(options.threads as usize));
        let threads = rayon::ThreadPoolBuilder::new()
            .num_threads(options.threads as usize)
            .build();
        let threads = threads.context("start threads")?;
        let spec = local.load_request(&EngineOptions {
            split: 1,
            ..options.clone()
        });
        let load = || {
            let importance =
                Calibrator::default().importance_matrix(&spec, || local.tokenizer())?;
            spec.load_model(importance)
        };
        let loaded = threads.install(load).with_context(context)?;
        Ok(Self {
            model: loaded.model,
            threads,
            max_context: loaded.max_context,
        })
    }
    /// Loads a model without any quantization, as the reference for the other formats.
    pub fn load_f32_reference(
        local: &BenchmarkModelFiles,
        engine: &BenchComputeArgs,
    ) -> anyhow::Result<Self> {
        let options = engine.engine_options(WeightQuantization::F32, 1);
        // f32 takes twice the memory for the same number of tokens.
        let cache_bytes = options.kv_cache_budget() * 2;
        Self::load(
            local,
            &EngineOptions {
                cache: KvCacheDtype::F32,
                cache_bytes,
                ..options
            },
        )
    }

    /// The memory of the weights, in bytes.
    pub fn weights_bytes(&self) -> u64 {
        self.model.weight_bytes() as u64
    }

    /// Runs a prefill of a text, and calls `on_row` with each position and the logits of the token after it.
    pub fn for_each_logits(
        &mut self,
        tokens: &[TokenId],
        mut on_row: impl FnMut(usize, &[f32]),
    ) -> anyhow::Result<()> {
        let length = tokens.len();
        let context = self.max_context;
        anyhow::ensure!(
            length <= context,
            "a text has {length} tokens, the context holds {context}"
        );
        let block_table: Vec<u32> = (0..length.div_ceil(BLOCK_TOKENS) as u32).collect();
        let mut start = 0;
        for chunk in tokens.chunks(BENCH_LOGITS_CHUNK_TOKENS) {
            let mut batch = ForwardBatch::default();
            batch.push(start, chunk, LogitsSelection::All, &block_table);
            let logits = self.threads.install(|| self.model.forward(&batch));
            logits
                .rows()
                .enumerate()
                .for_each(|(at, logits)| on_row(start + at, logits));
            start += chunk.len();
        }
        Ok(())
    }
}
