//! The state of a sequence: the last few rows of each sliding window and each compressor. Rows are shared, which makes
//! a checkpoint cheap to save.

use std::sync::Arc;

use super::V4TokenRow;
use crate::state::SequenceStateStore;
use crate::{ForwardBatch, SequenceChunk};

/// The last rows of each part of the model that looks back, in the order in which a step reaches them.
pub type SequenceLookbackRows = Vec<Vec<Arc<[f32]>>>;

/// The new windows of a step's chunks, until they are committed.
#[derive(Default)]
pub struct StepSlidingWindowUpdate<'a>(Vec<ChunkSlidingWindowUpdate<'a>>);

struct ChunkSlidingWindowUpdate<'a> {
    chunk: &'a SequenceChunk,
    before: Arc<SequenceLookbackRows>,
    after: SequenceLookbackRows,
    snapshots: Vec<SequenceLookbackRows>,
}

/// The rows of consecutive positions, up to the end of a chunk.
pub struct SlidingWindowRows {
    rows: Vec<Arc<[f32]>>,
    first_position: usize,
}

impl<'a> StepSlidingWindowUpdate<'a> {
    pub fn begin(
        states: &SequenceStateStore<SequenceLookbackRows>,
        batch: &'a ForwardBatch,
    ) -> Self {
        let begin = |chunk: &'a SequenceChunk| ChunkSlidingWindowUpdate {
            chunk,
            before: states.state_before(&chunk.state, chunk.start),
            after: SequenceLookbackRows::new(),
            snapshots: vec![
                SequenceLookbackRows::new();
                chunk.state.checkpoints_to_save.len() + chunk.state.draft_token_count
            ],
        };
        Self(batch.chunks.iter().map(begin).collect())
    }

    pub fn commit(self, states: &mut SequenceStateStore<SequenceLookbackRows>) {
        for update in self.0 {
            let end = update.chunk.start + update.chunk.token_count;
            states.commit(&update.chunk.state, end, update.after, update.snapshots);
        }
    }

    /// Appends `new`, `[rows, width]`, for the next part of the model, which sees `lookback` positions back. Returns
    /// the history of each chunk.
    pub fn extend(
        &mut self,
        rows: &[V4TokenRow<'_>],
        new: &[f32],
        lookback: usize,
    ) -> Vec<SlidingWindowRows> {
        let mut added = vec![Vec::new(); self.0.len()];
        for (row, new) in rows.iter().zip(new.chunks_exact(new.len() / rows.len())) {
            added[row.chunk_index].push(Arc::from(new));
        }
        self.0
            .iter_mut()
            .zip(added)
            .map(|(update, added)| update.extend(added, lookback))
            .collect()
    }
}

impl ChunkSlidingWindowUpdate<'_> {
    fn extend(&mut self, added: Vec<Arc<[f32]>>, lookback: usize) -> SlidingWindowRows {
        // If rows have skipped this layer, nothing that is needed depends on them, or on earlier ones.
        let earlier = self
            .before
            .get(self.after.len())
            .filter(|_| added.len() == self.chunk.token_count);
        let rows: Vec<_> = earlier
            .into_iter()
            .flatten()
            .cloned()
            .chain(added)
            .collect();
        let end = self.chunk.start + self.chunk.token_count;
        let history = SlidingWindowRows {
            first_position: end - rows.len(),
            rows,
        };
        self.after.push(history.rows_before(lookback, end).to_vec());
        for (snapshot, end) in self
            .snapshots
            .iter_mut()
            .zip(self.chunk.state.snapshot_lengths(end))
        {
            snapshot.push(history.rows_before(lookback, end).to_vec());
        }
        history
    }
}

impl SlidingWindowRows {
    /// Up to `count` rows before the position `end`, oldest first.
    pub fn rows_before(&self, count: usize, end: usize) -> &[Arc<[f32]>] {
        let end = end - self.first_position;
        &self.rows[end.saturating_sub(count)..end]
    }
}
