//! Makes a JPEG fail to decode if some of its entropy-coded data is missing.
//!
//! When a marker comes too early, the decoder invents the remaining blocks, even in its strict mode. So
//! we put a run of set bits before each marker that ends such data. No Huffman code consists of ones
//! alone (ITU-T T.81, annex C): a complete scan skips them, and an incomplete one fails on them. Restart
//! intervals and scans that are missing altogether are found by counting.

use super::{Error, ImageFormat};

/// 64 set bits, with the stuffed zero bytes that distinguish them from markers: more than the rest of a code, its value
/// and another code.
const JPEG_TRUNCATION_SENTINEL: &[u8] = b"\xff\0\xff\0\xff\0\xff\0\xff\0\xff\0\xff\0\xff\0";

const JPEG_SOF_BASELINE: u8 = 0xc0;
const JPEG_SOF_PROGRESSIVE: u8 = 0xc2;
const JPEG_RST_FIRST: u8 = 0xd0;
const JPEG_RST_LAST: u8 = 0xd7;
const JPEG_SOI: u8 = 0xd8;
const JPEG_EOI: u8 = 0xd9;
const JPEG_SOS: u8 = 0xda;
const JPEG_DNL: u8 = 0xdc;
const JPEG_DRI: u8 = 0xdd;

/// The bits of a coefficient, for counting. Any number above those that a scan can hold back will do.
const DCT_COEFFICIENT_BITS: usize = 16;

/// What the headers so far say about the picture.
#[derive(Default)]
struct JpegFrameState<'a> {
    width: usize,
    height: usize,
    /// The id, the sampling factors and the quantization table of each component.
    components: &'a [[u8; 3]],
    is_progressive: bool,
    restart_interval: usize,
    /// The restart markers that the current scan must still have.
    restarts_left: usize,
    /// The bits of one block of each component that no scan has begun to deliver.
    bits_left: usize,
}

/// Returns the first picture of `file`, with a sentinel after each entropy-coded segment. `stated_height` is what a
/// container says; it replaces a height that is zero or greater, as scanners write it before they reach the end of the
/// sheet.
pub(super) fn with_sentinels(file: &[u8], stated_height: Option<u16>) -> Result<Vec<u8>, Error> {
    let incomplete = || ImageFormat::Jpeg.damaged("a part of it is missing");
    let mut output = Vec::with_capacity(file.len());
    let mut rest = file;
    let mut frame = JpegFrameState::default();
    let mut is_in_scan = false;
    loop {
        let (data, marker) = next_marker(&mut rest);
        if is_in_scan {
            output.extend_from_slice(data);
            output.extend_from_slice(JPEG_TRUNCATION_SENTINEL);
        }
        // Some programs omit the EOI marker. In a progressive scan, the sentinel could pass for missing bits.
        let marker = marker.or((is_in_scan && !frame.is_progressive).then_some(JPEG_EOI));
        let marker = marker.ok_or_else(incomplete)?;
        match marker {
            JPEG_RST_FIRST..=JPEG_RST_LAST if frame.restarts_left == 0 => {}
            JPEG_RST_FIRST..=JPEG_RST_LAST => {
                frame.restarts_left -= 1;
                output.extend([0xff, marker]);
            }
            _ if frame.restarts_left > 0 => return Err(incomplete()),
            JPEG_SOI => output.extend([0xff, JPEG_SOI]),
            JPEG_EOI if frame.bits_left > 0 => return Err(incomplete()),
            JPEG_EOI => {
                output.extend([0xff, JPEG_EOI]);
                return Ok(output);
            }
            _ => {
                let segment = next_segment(&mut rest).ok_or_else(incomplete)?;
                frame.apply_segment(marker, &segment[2..], stated_height);
                is_in_scan = marker == JPEG_SOS;
                let start = output.len();
                output.extend([0xff, marker]);
                output.extend_from_slice(segment);
                match (marker, output.get_mut(start + 5..start + 7)) {
                    (JPEG_SOF_BASELINE..=JPEG_SOF_PROGRESSIVE, Some(height)) => {
                        height.copy_from_slice(&(frame.height as u16).to_be_bytes());
                    }
                    (JPEG_DNL, _) => output.truncate(start),
                    _ => {}
                }
            }
        }
    }
}

impl<'a> JpegFrameState<'a> {
    /// Updates the state from a marker segment. The decoder refuses a malformed one.
    fn apply_segment(&mut self, marker: u8, segment: &'a [u8], stated_height: Option<u16>) {
        let number = |high: &u8, low: &u8| usize::from(u16::from_be_bytes([*high, *low]));
        match (marker, segment) {
            (JPEG_SOF_BASELINE..=JPEG_SOF_PROGRESSIVE, [_, h0, h1, w0, w1, _, components @ ..]) => {
                self.width = number(w0, w1);
                self.height = match (number(h0, h1), stated_height.map(usize::from)) {
                    (frame_height, Some(stated)) if frame_height == 0 || frame_height > stated => {
                        stated
                    }
                    (frame_height, _) => frame_height,
                };
                self.components = components.as_chunks().0;
                self.is_progressive = marker == JPEG_SOF_PROGRESSIVE;
                self.bits_left = self.components.len() * 64 * DCT_COEFFICIENT_BITS;
            }
            (JPEG_DRI, [high, low]) => self.restart_interval = number(high, low),
            (JPEG_SOS, [count, component, .., first, last, bits]) => {
                let mcu_count = self.count_mcus((*count == 1).then_some(*component));
                let restarts = mcu_count
                    .saturating_sub(1)
                    .checked_div(self.restart_interval);
                self.restarts_left = restarts.unwrap_or(0);

                let band = usize::from(last.saturating_sub(*first)) + 1;
                let block_bits = match bits >> 4 {
                    _ if !self.is_progressive => 64 * DCT_COEFFICIENT_BITS,
                    0 => band * (DCT_COEFFICIENT_BITS - usize::from(bits & 15)),
                    // A refinement adds one bit.
                    _ => band,
                };
                let delivered = usize::from(*count) * block_bits;
                self.bits_left = self.bits_left.saturating_sub(delivered);
            }
            _ => {}
        }
    }

    /// The number of minimum coded units in a scan of one component, or of several (`None`).
    fn count_mcus(&self, component: Option<u8>) -> usize {
        let along = |pixels: usize, shift: u8| {
            let factor = |[_, factors, _]: &[u8; 3]| usize::from((factors >> shift) & 15).max(1);
            let greatest = self.components.iter().map(factor).max().unwrap_or(1);
            let scanned = self.components.iter().find(|c| Some(c[0]) == component);
            (pixels * scanned.map_or(1, factor)).div_ceil(8 * greatest)
        };
        along(self.width, 4) * along(self.height, 0)
    }
}

/// Takes the next marker from `rest`, and the bytes before it without their fill bytes.
fn next_marker<'a>(rest: &mut &'a [u8]) -> (&'a [u8], Option<u8>) {
    let is_marker = |pair: &[u8]| pair[0] == 0xff && !matches!(pair[1], 0 | 0xff);
    let at = rest.windows(2).position(is_marker).unwrap_or(rest.len());
    let mut data = &rest[..at];
    let marker = rest.get(at + 1).copied();
    *rest = rest.get(at + 2..).unwrap_or_default();
    while let [before @ .., 0xff] = data {
        data = before;
    }
    (data, marker)
}

/// Takes a segment from `rest`, with the two bytes that state its length.
fn next_segment<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u16::from_be_bytes(*rest.first_chunk()?);
    rest.split_off(..usize::from(length.max(2)))
}
