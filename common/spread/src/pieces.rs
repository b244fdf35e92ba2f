//! How a file is cut into pieces, and the list of their hashes. Both are part of the protocol.

use izar_common::blob;
use izar_common::id::Hash;

/// A file has about this many pieces, so that passing on starts early, within these sizes.
const PIECES: u64 = 256;
const PIECE_MIN: u64 = 128 << 10;
const PIECE_MAX: u64 = 4 << 20;
/// The list of such a file has 16 MiB.
const FILE_MAX: u64 = 2 << 40;
const HASH_BYTES: usize = 32;

/// Whether a file of this size travels in pieces. Others come whole from one controller.
pub fn is_spread(bytes: u64) -> bool {
    bytes > PIECE_MAX && bytes <= FILE_MAX
}

/// The pieces of a file of this many bytes.
#[derive(Debug, Clone, Copy)]
pub struct Layout(pub u64);

impl Layout {
    pub fn count(self) -> u32 {
        self.0.div_ceil(self.piece_bytes()) as u32
    }

    pub fn offset(self, index: u32) -> u64 {
        u64::from(index) * self.piece_bytes()
    }

    /// `index` must be below `count`.
    pub fn length(self, index: u32) -> usize {
        self.piece_bytes().min(self.0 - self.offset(index)) as usize
    }

    fn piece_bytes(self) -> u64 {
        (self.0 / PIECES)
            .next_power_of_two()
            .clamp(PIECE_MIN, PIECE_MAX)
    }
}

/// The hashes of a file's pieces.
pub struct List(Vec<u8>);

impl List {
    /// `None` if the list belongs to another file.
    pub fn new(bytes: Vec<u8>, file: Hash, layout: Layout) -> Option<Self> {
        let length = (layout.count() as usize + 1) * HASH_BYTES;
        (bytes.len() == length && bytes.starts_with(&file.0)).then_some(Self(bytes))
    }

    pub fn matches(&self, index: u32, piece: &[u8]) -> bool {
        self.0[(index as usize + 1) * HASH_BYTES..].starts_with(&blob::hash(piece).0)
    }
}

#[cfg(test)]
mod tests {
    use izar_common::wire::Wire;
    use rand::prelude::*;

    use super::*;
    use crate::protocol::Answer;

    #[test]
    fn pieces_cover_a_file_of_any_size_and_their_list_fits_a_frame() {
        let mut random = StdRng::seed_from_u64(1);
        let sizes = (23..41).map(|bits| random.random_range(PIECE_MAX..1 << bits));
        for bytes in sizes.chain([PIECE_MAX + 1, FILE_MAX]) {
            let layout = Layout(bytes);
            let end = (0..layout.count()).fold(0, |end, index| {
                assert!(layout.offset(index) == end && layout.length(index) > 0);
                end + layout.length(index) as u64
            });
            assert_eq!(end, bytes);
            assert!((layout.count() as usize + 2) * HASH_BYTES < Answer::LIMIT);
        }
    }

    #[test]
    fn the_sizes_of_pieces_never_change() {
        let lengths =
            [5_000_000, 200_000_000, 690_000_000_000].map(|bytes| Layout(bytes).length(0));
        assert_eq!(lengths, [128 << 10, 1 << 20, 4 << 20]);
    }
}
