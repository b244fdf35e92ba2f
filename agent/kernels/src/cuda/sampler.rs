//! Samples tokens on the GPU, so that a step returns four bytes for each sequence instead of its logits.
//!
//! The rules and their order are those of `engine::sampler`. A thread block takes one row, and sorts nothing. It reads
//! the row once for the largest logit, once for the weights, at most twice each for top-k and top-p, and a little more
//! than once for the token. Sums of floats have a fixed order, so the token is the same in any batch.

mod feed;
#[cfg(all(test, feature = "wgpu-tests"))]
mod tests;
mod top_k_top_p;

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_common::chat::TokenId;

pub use self::feed::PendingTokens;
use super::gpu::{Gpu, GpuBuffer, MIN_LOGIT, NO_INDEX, grid};
use super::nvidia::{claim_registers, converge};
use super::radix::warp_part_len;
use super::rows::{WARPS_PER_WIDE_BLOCK, block_reduce_max, block_reduce_sum, share_warp_value};
use crate::{GpuSamplingParams, gpu_counters};

/// The words that encode a [`GpuSamplingParams`], and a logit edit.
const SAMPLING_PARAMS_WORDS: usize = 9;
const LOGIT_EDIT_WORDS: usize = 4;
/// The logits that a thread loads before it uses one, so that it waits for the memory only once for all of them.
const LOGITS_IN_FLIGHT: usize = 16;

impl Gpu {
    /// Samples from `logits`, `[rows, vocab_size]`, and waits for the tokens. A row has none if no allowed logit is a
    /// number.
    pub fn sample(
        &self,
        logits: Tensor<2>,
        all_params: &[GpuSamplingParams],
    ) -> Vec<Option<TokenId>> {
        self.sample_and_continue(logits, all_params, |_| {})
    }

    /// Like [`Gpu::sample`]. It does not wait for what `meanwhile` launches.
    pub fn sample_and_continue(
        &self,
        logits: Tensor<2>,
        all_params: &[GpuSamplingParams],
        meanwhile: impl FnOnce(PendingTokens),
    ) -> Vec<Option<TokenId>> {
        let vocab_size = logits.dims()[1];
        let encoded_params = self.upload_words(encode_params(all_params, vocab_size));
        let work = self.empty(all_params.len() * vocab_size);
        let tokens = self.empty(all_params.len());
        gpu_counters::record_traffic(work.bytes + encoded_params.bytes, work.bytes);
        // SAFETY: `encode_params` leaves out tokens beyond the vocabulary, and gives each mask its length.
        unsafe {
            draw::launch_unchecked(
                &self.client,
                grid(all_params.len(), 1, 1),
                CubeDim::new_1d((WARPS_PER_WIDE_BLOCK * self.warp_size) as u32),
                GpuBuffer::from_tensor(logits).arg(),
                encoded_params.arg(),
                work.arg(),
                tokens.arg(),
                vocab_size,
                self.warp_size,
            );
        }
        let wait_for_tokens = self.start_read(&tokens);
        meanwhile(PendingTokens::new(tokens.clone()));
        let tokens = wait_for_tokens().into_iter();
        tokens
            .map(|token| (token != NO_INDEX).then_some(token))
            .collect()
    }

    /// Waits for some rows of a tensor, and copies only those.
    pub fn read_rows(&self, x: Tensor<2>, rows: &[usize]) -> Vec<f32> {
        let bytes = 4 * rows.len() * x.dims()[1];
        let selected = GpuBuffer::from_tensor(self.select_rows(x, rows)).slice(0, bytes);
        let words = self.read(&selected).into_iter();
        words.map(f32::from_bits).collect()
    }
}

/// Returns the words of all parameters, followed by their masks and edits. A mask leaves out the tokens that have an
/// edit, so that the kernel handles each logit only once.
fn encode_params(all_params: &[GpuSamplingParams], vocab_size: usize) -> Vec<u32> {
    let mut words = vec![0; SAMPLING_PARAMS_WORDS * all_params.len()];
    for (index, params) in all_params.iter().enumerate() {
        let mask_start = words.len();
        let has_mask = params.mask.is_some() || !params.edits.is_empty();
        if has_mask {
            words.extend(params.mask.iter().flatten());
            let missing = if params.mask.is_some() { 0 } else { u32::MAX };
            words.resize(mask_start + vocab_size.div_ceil(32), missing);
        }
        let edits_start = words.len() as u32;
        for edit in &params.edits {
            let token = edit.token as usize;
            let word = mask_start + token / 32;
            let bit = 1 << (token % 32);
            if token < vocab_size && words[word] & bit != 0 {
                words[word] &= !bit;
                words.push(edit.token);
                words.extend([edit.bias, edit.repetition_penalty, edit.penalty].map(f32::to_bits));
            }
        }
        let header = [
            params.row as u32,
            if has_mask {
                mask_start as u32
            } else {
                NO_INDEX
            },
            edits_start,
            words.len() as u32,
            params.temperature.to_bits(),
            params.top_k,
            params.min_p.to_bits(),
            params.top_p.to_bits(),
            params.uniform.to_bits(),
        ];
        words[SAMPLING_PARAMS_WORDS * index..][..SAMPLING_PARAMS_WORDS].copy_from_slice(&header);
    }
    words
}

/// `work` first holds the edited logits, then their weights.
#[cube(launch_unchecked)]
fn draw(
    logits: &[f32],
    encoded_params: &[u32],
    work: &mut [f32],
    tokens: &mut [u32],
    vocab_size: usize,
    #[comptime] warp_size: usize,
) {
    claim_registers();
    let mut shared = Shared::<[f32]>::new_slice(WARPS_PER_WIDE_BLOCK);
    let bins = Shared::<[Atomic<u32>]>::new_slice(comptime!(
        top_k_top_p::HISTOGRAM_BIN_WORDS * WARPS_PER_WIDE_BLOCK * warp_size
    ));
    top_k_top_p::clear_bin(&bins);

    let params_start = SAMPLING_PARAMS_WORDS * CUBE_POS;
    let (best, best_token) = apply_logit_edits(logits, encoded_params, work, vocab_size);
    let largest = block_reduce_max(best, &mut shared, warp_size);
    let first = block_reduce_max(
        select(best == largest, -(best_token as f32), MIN_LOGIT),
        &mut shared,
        warp_size,
    );
    let mut token = select(largest > MIN_LOGIT, (-first) as u32, NO_INDEX);

    let temperature = f32::reinterpret(encoded_params[params_start + 4]);
    if temperature > 0.0 && largest > MIN_LOGIT && largest < -MIN_LOGIT {
        let top_k = encoded_params[params_start + 5];
        let min_p = f32::reinterpret(encoded_params[params_start + 6]);
        let top_p = f32::reinterpret(encoded_params[params_start + 7]);
        let is_truncated = top_k > 0 || top_p < 1.0;
        let sum = top_k_top_p::logits_to_weights(
            work,
            &bins,
            vocab_size,
            largest,
            temperature,
            min_p,
            is_truncated,
            warp_size,
        );
        let total = block_reduce_sum(sum, &mut shared, warp_size);
        let (threshold, ties, kept_weight) = top_k_top_p::apply(
            &*work,
            &bins,
            vocab_size,
            total,
            top_k,
            top_p,
            &mut shared,
            warp_size,
        );
        let point = kept_weight * f32::reinterpret(encoded_params[params_start + 8]);
        token = inverse_cdf(
            &*work,
            vocab_size,
            threshold,
            ties,
            point,
            &mut shared,
            warp_size,
        ) as u32;
    }
    if UNIT_POS == 0 {
        tokens[CUBE_POS] = token;
    }
}

/// Copies a row of logits, and applies its mask and its edits. Returns the thread's largest logit, and
/// the lowest token that has it.
#[cube]
fn apply_logit_edits(
    logits: &[f32],
    encoded_params: &[u32],
    work: &mut [f32],
    vocab_size: usize,
) -> (f32, usize) {
    let (thread, step) = (UNIT_POS as usize, CUBE_DIM as usize);
    let (params_start, start) = (SAMPLING_PARAMS_WORDS * CUBE_POS, CUBE_POS * vocab_size);
    let (row, mask) = (
        encoded_params[params_start] as usize * vocab_size,
        encoded_params[params_start + 1],
    );
    let mut best = MIN_LOGIT.runtime();
    let mut best_token = 0usize;
    for first in range_stepped(thread, vocab_size, LOGITS_IN_FLIGHT * step) {
        let mut loaded = Array::<f32>::new(LOGITS_IN_FLIGHT);
        #[unroll]
        for i in 0..LOGITS_IN_FLIGHT {
            loaded[i] = logits[row + (first + i * step).min(vocab_size - 1)];
        }
        #[unroll]
        for i in 0..LOGITS_IN_FLIGHT {
            let (token, logit) = (first + i * step, loaded[i]);
            if token < vocab_size {
                let mut is_allowed = logit > MIN_LOGIT;
                if mask != NO_INDEX {
                    let word = encoded_params[mask as usize + token / 32];
                    is_allowed = is_allowed && (word >> (token % 32) as u32) & 1 == 1;
                }
                work[start + token] = select(is_allowed, logit, MIN_LOGIT);
                if is_allowed && logit > best {
                    best = logit;
                    best_token = token;
                }
            }
        }
    }
    sync_storage();

    let edits = encoded_params[params_start + 2] as usize;
    for at in range_stepped(
        edits + LOGIT_EDIT_WORDS * thread,
        encoded_params[params_start + 3] as usize,
        LOGIT_EDIT_WORDS * step,
    ) {
        let token = encoded_params[at] as usize;
        let logit = logits[row + token];
        if logit > MIN_LOGIT {
            let biased = logit + f32::reinterpret(encoded_params[at + 1]);
            let repetition = f32::reinterpret(encoded_params[at + 2]);
            let repeated = select(biased > 0.0, biased / repetition, biased * repetition);
            let edited = repeated - f32::reinterpret(encoded_params[at + 3]);
            work[start + token] = edited;
            if edited > best || (edited == best && token < best_token) {
                best = edited;
                best_token = token;
            }
        }
    }
    sync_storage();
    (best, best_token)
}

/// Returns the kept token in whose weight a point of the cumulative distribution lies, or else the last one. Each warp
/// sums a part of the row, and the search goes on in the part with the point.
#[cube]
fn inverse_cdf(
    work: &[f32],
    vocab_size: usize,
    threshold: u32,
    ties: f32,
    point: f32,
    sums: &mut [f32],
    #[comptime] warp_size: usize,
) -> usize {
    let mut counts = Shared::<[f32]>::new_slice(WARPS_PER_WIDE_BLOCK);
    let (warp, lane) = (UNIT_POS as usize / warp_size, UNIT_POS as usize % warp_size);
    let mut begin = 0usize;
    let mut end = vocab_size;
    let mut remaining = point;
    let mut ties_left = ties;
    while end - begin > 1usize {
        let length = warp_part_len(end - begin);
        let first = begin + warp * length;
        let mut above = 0.0f32;
        let mut tied = 0.0f32;
        for token in range_stepped(first + lane, (first + length).min(end), warp_size) {
            let weight = work[CUBE_POS * vocab_size + token];
            above += select(u32::reinterpret(weight) > threshold, weight, 0.0);
            tied += f32::cast_from(u32::reinterpret(weight) == threshold);
        }
        converge();
        let (warp_above, warp_tied) = (plane_sum(above), plane_sum(tied));
        share_warp_value(warp_above, sums, warp_size);
        share_warp_value(warp_tied, &mut counts, warp_size);

        let mut chosen = 0usize;
        let mut beyond = remaining;
        let mut spare_ties = ties_left;
        for part in 0..WARPS_PER_WIDE_BLOCK {
            let kept_ties = counts[part].min(spare_ties);
            let weight = sums[part] + kept_ties * f32::reinterpret(threshold);
            if weight > 0.0 && beyond >= 0.0 {
                chosen = part;
                remaining = beyond;
                ties_left = spare_ties;
            }
            beyond -= weight;
            spare_ties -= kept_ties;
        }
        begin += chosen * length;
        end = end.min(begin + length);
    }
    begin
}
