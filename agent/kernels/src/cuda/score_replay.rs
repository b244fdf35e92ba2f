//! [`crate::score_replay`] on GPUs, for tests only. Each scorer of each GPU has a buffer with the reference's scores,
//! which is refilled before a step. So a CUDA graph replays them too.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use burn::tensor::{Bytes, Tensor};
use cubecl::prelude::*;

use super::gpu::{Gpu, GpuBuffer, grid};
use super::step::bucket_rows;
use crate::score_replay::{
    ReferenceScoresByScorer, ReferenceTopKScores, ScoreReplayCursor, TopKScorerId, TopKScorerKind,
};

/// The GPUs of a split model have their own threads, so this cannot be local to the test's thread.
static ACTIVE_TEST_SCORE_REPLAY: Mutex<Option<GpuTopKReplay>> = Mutex::new(None);

struct GpuTopKReplay {
    targets: Arc<ReferenceScoresByScorer>,
    /// The recorded row that each row of the step repeats.
    rows: Vec<usize>,
    ranks: Vec<GpuScoreReplayBuffers>,
}

struct GpuScoreReplayBuffers {
    gpu: Gpu,
    cursor: ScoreReplayCursor,
    buffers: Vec<(TopKScorerId, GpuBuffer)>,
}

/// The [`ReferenceTopKScores`] of one scorer on a GPU.
struct GpuReplayReferenceScores {
    buffer: GpuBuffer,
    row_stride: usize,
    tolerance: f32,
}

/// Gives the GPUs the scores for the next step.
pub fn prepare(targets: &Arc<ReferenceScoresByScorer>, rows: &[usize]) {
    let mut replay = lock();
    let ranks = replay.take().map_or_else(Vec::new, |old| old.ranks);
    for GpuScoreReplayBuffers { gpu, buffers, .. } in &ranks {
        for (scorer_id, buffer) in buffers {
            upload_scores(gpu, buffer, &targets.by_scorer[scorer_id], rows);
        }
    }
    *replay = Some(GpuTopKReplay {
        targets: targets.clone(),
        rows: rows.to_vec(),
        ranks,
    });
}

pub fn finish() {
    *lock() = None;
}

/// Replaces those of the `scores`, `[rows, width]`, that are near the reference's, if a test replays scores.
pub(super) fn replace_near_scores(
    gpu: &Gpu,
    scorer: TopKScorerKind,
    scores: Tensor<2>,
) -> Tensor<2> {
    let next = lock()
        .as_mut()
        .and_then(|replay| replay.next_scorer(gpu, scorer));
    let Some(expected) = next else {
        return scores;
    };
    let [rows, width] = scores.dims();
    let scores = GpuBuffer::from_tensor(scores);
    replace_near::launch(
        &gpu.client,
        grid(
            expected.row_stride.div_ceil(gpu.block_dim().x as usize),
            rows,
            1,
        ),
        gpu.block_dim(),
        scores.arg(),
        expected.buffer.arg(),
        width,
        expected.row_stride,
        expected.tolerance,
    );
    gpu.wrap(scores, [rows, width])
}

impl GpuTopKReplay {
    /// Returns what a GPU's next scorer is expected to compute.
    fn next_scorer(
        &mut self,
        gpu: &Gpu,
        scorer: TopKScorerKind,
    ) -> Option<GpuReplayReferenceScores> {
        let is_this_gpu = |rank: &GpuScoreReplayBuffers| rank.gpu.device_name == gpu.device_name;
        if !self.ranks.iter().any(is_this_gpu) {
            self.ranks.push(GpuScoreReplayBuffers {
                gpu: gpu.clone(),
                cursor: ScoreReplayCursor::default(),
                buffers: Vec::new(),
            });
        }
        let rank = self.ranks.iter_mut().find(|rank| is_this_gpu(rank))?;
        let scorer_id = self.targets.advance(&mut rank.cursor, scorer);
        let expected = self.targets.by_scorer.get(&scorer_id)?;
        // A step runs eagerly before it is captured, so this never allocates within a graph.
        if rank.buffers.iter().all(|(id, _)| *id != scorer_id) {
            let all = self.targets.by_scorer.values();
            let rows = all.map(|expected| expected.rows.len()).max()?;
            let buffer = gpu.alloc_persistent(4 * bucket_rows(rows) * row_stride(expected));
            upload_scores(gpu, &buffer, expected, &self.rows);
            rank.buffers.push((scorer_id, buffer));
        }
        let (_, buffer) = rank.buffers.iter().find(|(id, _)| *id == scorer_id)?;
        Some(GpuReplayReferenceScores {
            buffer: buffer.clone(),
            row_stride: row_stride(expected),
            tolerance: expected.tolerance,
        })
    }
}

/// Writes for each row the number of its scores, and then those. Padding rows have none.
fn upload_scores(gpu: &Gpu, buffer: &GpuBuffer, expected: &ReferenceTopKScores, rows: &[usize]) {
    let mut numbers = vec![0.0_f32; buffer.bytes / 4];
    for (target, row) in numbers.chunks_exact_mut(row_stride(expected)).zip(rows) {
        let scores = expected.row(*row);
        target[0] = scores.len() as f32;
        target[1..=scores.len()].copy_from_slice(scores);
    }
    gpu.client.write(&buffer.handle, Bytes::from_elems(numbers));
}

fn row_stride(expected: &ReferenceTopKScores) -> usize {
    1 + expected.rows.iter().map(Vec::len).max().unwrap_or(0)
}

fn lock() -> MutexGuard<'static, Option<GpuTopKReplay>> {
    ACTIVE_TEST_SCORE_REPLAY
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

#[cube(launch)]
fn replace_near(scores: &mut [f32], expected: &[f32], width: usize, stride: usize, tolerance: f32) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    let count = expected[row * stride] as usize;
    if column < count.min(width) {
        let reference = expected[row * stride + 1 + column];
        let score = scores[row * width + column];
        scores[row * width + column] =
            select((score - reference).abs() <= tolerance, reference, score);
    }
}
