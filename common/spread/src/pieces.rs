//! How a file is cut into pieces, and the list of their hashes. Both are part of the protocol.

use izar_common::blob;
use izar_common::id::Hash;

/// A file has about this many pieces, so that agents can pass the first ones on early. The size of a piece stays within
/// the limits below.
const TARGET_PIECES_PER_FILE: u64 = 256;
const MIN_PIECE_BYTES: u64 = 128 << 10;
const MAX_PIECE_BYTES: u64 = 4 << 20;
/// The hash list of such a file has 16 MiB.
const MAX_SPREAD_FILE_BYTES: u64 = 2 << 40;
const PIECE_HASH_BYTES: usize = 32;

/// Whether a file of this size travels in pieces. Others come whole from one controller.
pub fn is_sent_in_pieces(bytes: u64) -> bool {
    bytes > MAX_PIECE_BYTES && bytes <= MAX_SPREAD_FILE_BYTES
}

/// The pieces of a file of this many bytes.
#[derive(Debug, Clone, Copy)]
pub struct PieceLayout(pub u64);

impl PieceLayout {
    pub fn piece_count(self) -> u32 {
        self.0.div_ceil(self.piece_bytes()) as u32
    }

    pub fn offset(self, index: u32) -> u64 {
        u64::from(index) * self.piece_bytes()
    }

    /// `index` must be below `piece_count`.
    pub fn length(self, index: u32) -> usize {
        self.piece_bytes().min(self.0 - self.offset(index)) as usize
    }

    fn piece_bytes(self) -> u64 {
        (self.0 / TARGET_PIECES_PER_FILE)
            .next_power_of_two()
            .clamp(MIN_PIECE_BYTES, MAX_PIECE_BYTES)
    }
}

/// The hashes of a file's pieces.
pub struct PieceHashList(Vec<u8>);

impl PieceHashList {
    /// `None` if the list belongs to another file.
    pub fn new(bytes: Vec<u8>, file_hash: Hash, layout: PieceLayout) -> Option<Self> {
        let length = (layout.piece_count() as usize + 1) * PIECE_HASH_BYTES;
        (bytes.len() == length && bytes.starts_with(&file_hash.0)).then_some(Self(bytes))
    }

    pub fn matches(&self, index: u32, piece: &[u8]) -> bool {
        self.0[(index as usize + 1) * PIECE_HASH_BYTES..].starts_with(&blob::hash(piece).0)
    }
}

#[cfg(test)]
mod tests {
    use izar_common::wire::WireMessage;
    use rand::prelude::*;

    use super::*;
    use crate::protocol::PieceResponse;

    #[test]
    fn pieces_cover_a_file_of_any_size_and_their_list_fits_a_frame() {
        let mut random = StdRng::seed_from_u64(1);
        let sizes = (23..41).map(|bits| random.random_range(MAX_PIECE_BYTES..1 << bits));
        for bytes in sizes.chain([MAX_PIECE_BYTES + 1, MAX_SPREAD_FILE_BYTES]) {
            let layout = PieceLayout(bytes);
            let end = (0..layout.piece_count()).fold(0, |end, index| {
                assert!(layout.offset(index) == end && layout.length(index) > 0);
                end + layout.length(index) as u64
            });
            assert_eq!(end, bytes);
            assert!(
                (layout.piece_count() as usize + 2) * PIECE_HASH_BYTES
                    < PieceResponse::MAX_PAYLOAD_BYTES
            );
        }
    }

    #[test]
    fn the_sizes_of_pieces_never_change() {
        let lengths =
            [5_000_000, 200_000_000, 690_000_000_000].map(|bytes| PieceLayout(bytes).length(0));
        assert_eq!(lengths, [128 << 10, 1 << 20, 4 << 20]);
    }
}
