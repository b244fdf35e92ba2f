//! `bench engine --ledger`: the kernels and memory traffic of a decode step on a GPU, compared with the theoretical
//! minimum.

use izar_formats::model::config::DecoderConfig;
use izar_kernels::gpu_counters::GpuCounters;
use izar_sizing::KvCacheSizing;
use serde::Serialize;

use super::engine::EngineBenchArgs;

/// The cost of one decode step.
#[derive(Debug, Serialize)]
pub struct DecodeStepCost {
    pub streams: usize,
    #[serde(flatten)]
    pub counts: GpuCounters,
    /// Counts all kernels of the step, including those of the embedding, the output layer and sampling.
    pub kernels_per_layer: f64,
    /// The weights and the KV cache that no engine can avoid reading, with the experts of one token.
    pub needed_bytes: u64,
    /// The time that the device's memory takes for the bytes read and written.
    pub least_ms: f64,
}

impl DecodeStepCost {
    pub fn new(
        config: &DecoderConfig,
        args: &EngineBenchArgs,
        streams: usize,
        counts: GpuCounters,
        weight_bytes: u64,
        bytes_per_s: f64,
    ) -> Self {
        let token_bytes =
            KvCacheSizing::new(config, &args.engine.engine_options(args.quant, 1)).token_bytes();
        Self {
            streams,
            counts,
            kernels_per_layer: counts.kernels as f64 / config.layers.len() as f64,
            needed_bytes: weight_bytes + counts.positions * token_bytes,
            least_ms: 1e3 * (counts.read_bytes + counts.written_bytes) as f64 / bytes_per_s,
        }
    }

    /// The names and values of its lines in the table.
    pub fn table_rows(&self) -> Vec<(String, String)> {
        let counts = &self.counts;
        let mut lines = vec![
            (
                format!("step of {}", self.streams),
                format!(
                    "{} kernels, {:.2} for each layer; launches: {}",
                    counts.kernels, self.kernels_per_layer, counts.launches
                ),
            ),
            (
                "  waits".to_owned(),
                format!("{}, for {} bytes", counts.syncs, counts.returned_bytes),
            ),
        ];
        // Burn's own operations do not state their bytes.
        if counts.read_bytes > 0 {
            let ratio =
                (counts.read_bytes + counts.written_bytes) as f64 / self.needed_bytes as f64;
            let [read, written] =
                [counts.read_bytes, counts.written_bytes].map(|bytes| bytes as f64 / 1e6);
            lines.push((
                "  bytes".to_owned(),
                format!(
                    "{read:.1} MB read, {written:.1} MB written; {ratio:.3} x weights and cache"
                ),
            ));
            lines.push((
                "  at least".to_owned(),
                format!("{:.3} ms at this device's bandwidth", self.least_ms),
            ));
        }
        lines
    }
}
