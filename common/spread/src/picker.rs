//! Decides which pieces of a file to ask for. Pure: the time is an argument.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A source chooses among the first missing pieces: enough for a hundred agents to get different
/// ones, and few enough to be in the page cache when they are passed on.
pub const PIECE_CANDIDATE_WINDOW: usize = 256;
/// At the end of a file, a piece that takes this long is also requested from another source (endgame mode).
const ENDGAME_DUPLICATE_REQUEST_DELAY: Duration = Duration::from_secs(2);

/// The missing pieces, each with the time when a source began to send it.
pub struct PiecePicker(BTreeMap<u32, Option<Instant>>);

impl PiecePicker {
    pub fn new(missing: impl Iterator<Item = u32>) -> Self {
        Self(missing.map(|index| (index, None)).collect())
    }

    pub fn pieces_to_request(&self, now: Instant) -> Vec<u32> {
        let is_endgame = self.0.values().all(Option::is_some);
        self.0
            .iter()
            .filter(|(_, since)| {
                since.is_none_or(|since| {
                    is_endgame && now >= since + ENDGAME_DUPLICATE_REQUEST_DELAY
                })
            })
            .map(|(index, _)| *index)
            .take(PIECE_CANDIDATE_WINDOW)
            .collect()
    }

    /// Notes that a piece begins to arrive. Returns false if it is not needed from this source.
    pub fn claim(&mut self, index: u32, now: Instant) -> bool {
        match self.0.get_mut(&index) {
            Some(since)
                if since.is_none_or(|since| now >= since + ENDGAME_DUPLICATE_REQUEST_DELAY) =>
            {
                *since = Some(now);
                true
            }
            _ => false,
        }
    }

    /// Ends the claim that was made at this time.
    pub fn release(&mut self, index: u32, claimed_at: Instant) {
        if let Some(since) = self.0.get_mut(&index) {
            since.take_if(|since| *since == claimed_at);
        }
    }

    /// Notes that a piece has arrived intact. Returns false if another copy was faster.
    pub fn finish(&mut self, index: u32) -> bool {
        self.0.remove(&index).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_is_requested_twice_only_if_it_is_late_and_no_other_is_left() {
        let start = Instant::now();
        let late = start + ENDGAME_DUPLICATE_REQUEST_DELAY;
        let mut picker = PiecePicker::new(0..2);
        assert!(picker.claim(0, start) && !picker.claim(0, start) && !picker.claim(2, start));
        assert_eq!(picker.pieces_to_request(late), [1]);

        assert!(picker.claim(1, late));
        assert_eq!(picker.pieces_to_request(late), [0]);
        assert!(picker.claim(0, late));
        picker.release(0, start);
        picker.release(1, late);
        assert_eq!(picker.pieces_to_request(late), [1]);
        assert!(picker.finish(0) && !picker.finish(0));
    }
}
