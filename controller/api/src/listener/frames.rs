//! Follows the frames of an HTTP/2 connection, for what hyper does not do itself (`goaway`, `expect`).

/// The length of the connection preface, which a client sends before its first frame.
pub const HTTP2_PREFACE_BYTES: usize = 24;

// Types of frames.
pub const HTTP2_DATA_FRAME: u8 = 0;
pub const HTTP2_HEADERS_FRAME: u8 = 1;
pub const HTTP2_RST_STREAM_FRAME: u8 = 3;
pub const HTTP2_CONTINUATION_FRAME: u8 = 9;
/// A flag of DATA and HEADERS frames.
pub const END_STREAM_FLAG: u8 = 1;
/// A flag of HEADERS and CONTINUATION frames.
pub const END_HEADERS_FLAG: u8 = 4;

/// Finds the HTTP/2 frames in a stream of bytes that arrives in chunks of any size.
#[derive(Debug, Default)]
pub struct Http2FrameScanner {
    header: [u8; 9],
    /// How many bytes of the frame's header have been seen.
    header_bytes_seen: usize,
    /// How many bytes of the payload are still to come.
    payload_bytes_left: usize,
}

impl Http2FrameScanner {
    /// A scanner for the bytes from a client, which begin with a preface.
    pub fn incoming() -> Self {
        Self {
            payload_bytes_left: HTTP2_PREFACE_BYTES,
            ..Self::default()
        }
    }

    /// Calls `on_frame` with the type, flags and stream id of each frame whose header ends in `bytes`.
    pub fn scan(&mut self, mut bytes: &[u8], mut on_frame: impl FnMut(u8, u8, u32)) {
        while !bytes.is_empty() {
            let skipped = self.payload_bytes_left.min(bytes.len());
            self.payload_bytes_left -= skipped;
            bytes = &bytes[skipped..];
            let copied = bytes.len().min(self.header.len() - self.header_bytes_seen);
            self.header[self.header_bytes_seen..self.header_bytes_seen + copied]
                .copy_from_slice(&bytes[..copied]);
            self.header_bytes_seen += copied;
            bytes = &bytes[copied..];
            if self.header_bytes_seen == self.header.len() {
                let [a, b, c, kind, flags, stream @ ..] = self.header;
                self.header_bytes_seen = 0;
                self.payload_bytes_left = u32::from_be_bytes([0, a, b, c]) as usize;
                on_frame(kind, flags, u32::from_be_bytes(stream) & (u32::MAX >> 1));
            }
        }
    }

    /// Whether the last frame is complete.
    pub fn is_at_frame_boundary(&self) -> bool {
        self.header_bytes_seen == 0 && self.payload_bytes_left == 0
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
            frame(HTTP2_HEADERS_FRAME, 4, 1, b"abc"),
            frame(HTTP2_DATA_FRAME, END_STREAM_FLAG, 3, b""),
            frame(HTTP2_DATA_FRAME, 0, 5, &[7; 40]),
        ]
        .concat();
        for size in 1..=bytes.len() {
            let mut frames = Http2FrameScanner::default();
            let mut seen = Vec::new();
            for piece in bytes.chunks(size) {
                frames.scan(piece, |kind, flags, stream| {
                    seen.push((kind, flags, stream))
                });
            }
            assert_eq!(
                seen,
                [
                    (HTTP2_HEADERS_FRAME, 4, 1),
                    (HTTP2_DATA_FRAME, END_STREAM_FLAG, 3),
                    (HTTP2_DATA_FRAME, 0, 5)
                ],
                "in pieces of {size} bytes"
            );
            assert!(frames.is_at_frame_boundary());
        }
    }
}
