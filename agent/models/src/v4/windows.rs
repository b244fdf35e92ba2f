//! The state of a sequence: the last few rows of each window and each compressor. Rows are shared,
//! which makes a checkpoint cheap to save.

use std::sync::Arc;

use super::Row;
use crate::state::States;
use crate::{Batch, Chunk};

/// The last rows of each part of the model that looks back, in the order in which a step reaches them.
pub type Window = Vec<Vec<Arc<[f32]>>>;

/// The windows of a step's chunks.
#[derive(Default)]
pub struct Update<'a>(Vec<ChunkUpdate<'a>>);

struct ChunkUpdate<'a> {
    chunk: &'a Chunk,
    before: Arc<Window>,
    after: Window,
    saved: Vec<Window>,
}

/// The rows of consecutive positions, up to the end of a chunk.
pub struct History {
    rows: Vec<Arc<[f32]>>,
    first: usize,
}

impl<'a> Update<'a> {
    pub fn begin(states: &States<Window>, batch: &'a Batch) -> Self {
        let begin = |chunk: &'a Chunk| ChunkUpdate {
            chunk,
            before: states.before(&chunk.state, chunk.start),
            after: Window::new(),
            saved: vec![Window::new(); chunk.state.saves.len() + chunk.state.tentative],
        };
        Self(batch.chunks.iter().map(begin).collect())
    }

    pub fn commit(self, states: &mut States<Window>) {
        for update in self.0 {
            let end = update.chunk.start + update.chunk.tokens;
            states.commit(&update.chunk.state, end, update.after, update.saved);
        }
    }

    /// Appends `new`, `[rows, width]`, for the next part of the model, which looks `back` positions back.
    /// Returns the history of each chunk.
    pub fn extend(&mut self, rows: &[Row<'_>], new: &[f32], back: usize) -> Vec<History> {
        let mut added = vec![Vec::new(); self.0.len()];
        for (row, new) in rows.iter().zip(new.chunks_exact(new.len() / rows.len())) {
            added[row.chunk].push(Arc::from(new));
        }
        self.0
            .iter_mut()
            .zip(added)
            .map(|(update, added)| update.extend(added, back))
            .collect()
    }
}

impl ChunkUpdate<'_> {
    fn extend(&mut self, added: Vec<Arc<[f32]>>, back: usize) -> History {
        // If rows have skipped this layer, nothing that is needed depends on them, or on earlier ones.
        let earlier = self
            .before
            .get(self.after.len())
            .filter(|_| added.len() == self.chunk.tokens);
        let rows: Vec<_> = earlier
            .into_iter()
            .flatten()
            .cloned()
            .chain(added)
            .collect();
        let end = self.chunk.start + self.chunk.tokens;
        let history = History {
            first: end - rows.len(),
            rows,
        };
        self.after.push(history.last(back, end).to_vec());
        for (saved, end) in self.saved.iter_mut().zip(self.chunk.state.ends(end)) {
            saved.push(history.last(back, end).to_vec());
        }
        history
    }
}

impl History {
    /// Up to `count` rows before the position `end`, oldest first.
    pub fn last(&self, count: usize, end: usize) -> &[Arc<[f32]>] {
        let end = end - self.first;
        &self.rows[end.saturating_sub(count)..end]
    }
}
