//! Follows the frames of an HTTP/2 connection, for what hyper does not do itself (`goaway`, `expect`).

/// The length of the connection preface, which a client sends before its first frame.
pub const PREFACE_BYTES: usize = 24;

// Types of frames.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const CONTINUATION: u8 = 9;
/// A flag of `DATA` and `HEADERS`.
pub const END_STREAM: u8 = 1;
/// A flag of `HEADERS` and `CONTINUATION`.
pub const END_HEADERS: u8 = 4;

/// Finds the frames in a stream of bytes that arrives in pieces of any size.
#[derive(Debug, Default)]
pub struct Frames {
    head: [u8; 9],
    /// How many bytes of the head have been seen.
    have: usize,
    /// How many bytes of the payload are still to come.
    skip: usize,
}

impl Frames {
    /// Those of a client, which begins with a preface.
    pub fn incoming() -> Self {
        Self {
            skip: PREFACE_BYTES,
            ..Self::default()
        }
    }

    /// Calls `frame` with the type, flags and stream id of each frame whose head ends in `bytes`.
    pub fn pass(&mut self, mut bytes: &[u8], mut frame: impl FnMut(u8, u8, u32)) {
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];
            let taken = bytes.len().min(self.head.len() - self.have);
            self.head[self.have..self.have + taken].copy_from_slice(&bytes[..taken]);
            self.have += taken;
            bytes = &bytes[taken..];
            if self.have == self.head.len() {
                let [a, b, c, kind, flags, stream @ ..] = self.head;
                (self.have, self.skip) = (0, u32::from_be_bytes([0, a, b, c]) as usize);
                frame(kind, flags, u32::from_be_bytes(stream) & (u32::MAX >> 1));
            }
        }
    }

    /// Whether the last frame is complete.
    pub fn is_between(&self) -> bool {
        self.have == 0 && self.skip == 0
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [
            &[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream],
            payload,
        ]
        .concat()
    }

    #[test]
    fn frames_are_found_however_the_bytes_are_split() {
        let bytes = [
            frame(HEADERS, 4, 1, b"abc"),
            frame(DATA, END_STREAM, 3, b""),
            frame(DATA, 0, 5, &[7; 40]),
        ]
        .concat();
        for size in 1..=bytes.len() {
            let (mut frames, mut seen) = (Frames::default(), Vec::new());
            for piece in bytes.chunks(size) {
                frames.pass(piece, |kind, flags, stream| {
                    seen.push((kind, flags, stream))
                });
            }
            assert_eq!(
                seen,
                [(HEADERS, 4, 1), (DATA, END_STREAM, 3), (DATA, 0, 5)],
                "in pieces of {size} bytes"
            );
            assert!(frames.is_between());
        }
    }
}
