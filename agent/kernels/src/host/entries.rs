//! The compressed KV cache entries of windowed attention: how one is made, and which ones stay candidates for the
//! indexer.

use std::sync::Arc;

use izar_formats::model::config::{IndexerCandidateSpec, KvCompressionSpec};

use super::top_k_indexes;
use crate::cpu::pool;

/// The candidate blocks whose best scores one task finds.
const INDEXER_BLOCKS_PER_TASK: usize = 128;

/// Averages each channel over the tokens, weighted by the softmax of its gates. If groups overlap, the
/// earlier one contributes the first half of its channels, and the entry's own group the second.
/// A token is values, then their gates, each `[groups, dim]`. `entry`, `[dim]`, starts as zeros.
pub fn compress(shape: KvCompressionSpec, tokens: &[Arc<[f32]>], entry: &mut [f32]) {
    let dim = entry.len();
    let width = shape.groups() * entry.len();
    let halves = tokens.iter().enumerate().map(|(index, token)| {
        let from = if index + shape.ratio < tokens.len() {
            0
        } else {
            width - dim
        };
        (&token[from..][..dim], &token[width + from..][..dim])
    });
    let mut largest = vec![f32::NEG_INFINITY; dim];
    let mut sums = vec![0.0; dim];
    for (_, gates) in halves.clone() {
        largest
            .iter_mut()
            .zip(gates)
            .for_each(|(largest, gate)| *largest = largest.max(*gate));
    }
    for (values, gates) in halves {
        for channel in 0..dim {
            let weight = (gates[channel] - largest[channel]).exp();
            sums[channel] += weight;
            entry[channel] += weight * values[channel];
        }
    }
    entry
        .iter_mut()
        .zip(sums)
        .for_each(|(entry, sum)| *entry /= sum);
}

/// The entries in the blocks with the best scores, and in the newest block.
pub fn candidate_entries(scores: &[f32], rule: IndexerCandidateSpec) -> Vec<usize> {
    let size = rule.block_size;
    candidate_blocks(scores, rule)
        .into_iter()
        .flat_map(|block| block * size..scores.len().min((block + 1) * size))
        .collect()
}

/// The indexes of the blocks of [`candidate_entries`], ascending.
pub fn candidate_blocks(scores: &[f32], rule: IndexerCandidateSpec) -> Vec<usize> {
    let size = rule.block_size;
    let mut best = vec![0.0; scores.len().div_ceil(size)];
    pool::for_each_chunk(&mut best, INDEXER_BLOCKS_PER_TASK, |task, best| {
        for (best, block) in best
            .iter_mut()
            .zip(scores[task * INDEXER_BLOCKS_PER_TASK * size..].chunks(size))
        {
            *best = block.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        }
    });
    if let Some(newest) = best.last_mut() {
        *newest = f32::INFINITY;
    }
    top_k_indexes(&best, rule.top_k_blocks)
}
