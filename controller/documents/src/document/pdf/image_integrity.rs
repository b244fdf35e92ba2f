//! Checks that all of a picture's data is there. hayro, like a viewer, silently fills in what is missing.

use std::borrow::Cow;
use std::io::{self, ErrorKind};

use hayro_interpret::hayro_syntax::Filter;
use hayro_interpret::hayro_syntax::object::stream::ImageDecodeParams;
use hayro_interpret::hayro_syntax::object::{Array, Dict, FromBytes, Name, Object, Stream};

use crate::image::{self, MAX_IMAGE_PIXELS};

/// Whether a picture and its mask are complete and within the limit of pixels.
pub(super) fn is_complete(picture: &Stream<'_>) -> bool {
    let mask = |key: &str| picture.dict().get::<Stream<'_>>(key);
    let mask = mask("SMask").or_else(|| mask("Mask"));
    let mut layers = std::iter::once(picture).chain(&mask);
    layers.all(|layer| has_all_rows(layer) == Some(true))
}

/// `None` if the image cannot be decoded at all.
fn has_all_rows(stream: &Stream<'_>) -> Option<bool> {
    let dict = stream.dict();
    // An inline image has abbreviated keys.
    let number = |key: &str, abbreviation: &str| {
        let value = dict.get::<u32>(abbreviation);
        value.or_else(|| dict.get(key))
    };
    let width = number("Width", "W")?;
    let height = number("Height", "H")?;
    if width as usize * height as usize > MAX_IMAGE_PIXELS || has_corrupt_deflate(stream) {
        return Some(false);
    }

    match stream.filters().last() {
        Some(Filter::DctDecode) => {
            Some(image::check_jpeg(&last_filter_input(stream)?, height.try_into().ok()?).is_ok())
        }
        Some(Filter::JpxDecode) => Some(has_jpeg_2000_end(&last_filter_input(stream)?)),
        Some(Filter::Jbig2Decode) => has_whole_jbig2_segments(&last_filter_input(stream)?),
        last => {
            let params = ImageDecodeParams {
                // With this, a CCITT fax image yields only the rows that it has, at one bit per pixel.
                is_indexed: true,
                width,
                height,
                ..ImageDecodeParams::default()
            };
            let decoded = stream.decoded_image(&params).ok()?;
            let row_bits = match last {
                Some(Filter::CcittFaxDecode) => decoded.image_data?.width as usize,
                _ => {
                    let bits = number("BitsPerComponent", "BPC").unwrap_or(1).min(16);
                    width as usize * bits as usize * usize::from(channel_count(dict).unwrap_or(1))
                }
            };
            Some(decoded.data.len() >= height as usize * row_bits.div_ceil(8))
        }
    }
}

/// A wrong code or checksum counts. A missing header or checksum does not: some programs omit them.
fn has_corrupt_deflate(stream: &Stream<'_>) -> bool {
    if stream.filters().first() != Some(&Filter::FlateDecode) {
        return false;
    }
    let data = stream.raw_data();
    let header = data.first_chunk().map_or(0, |two| u16::from_be_bytes(*two));
    let has_header = header & 0x0f00 == 0x0800 && header.is_multiple_of(31);
    let mut decoder = flate2::bufread::ZlibDecoder::new(&*data);
    has_header
        && io::copy(&mut decoder, &mut io::sink())
            .is_err_and(|error| error.kind() != ErrorKind::UnexpectedEof)
}

/// The input of the last filter. Copiers deflate their JPEGs, and some libraries write them as text.
fn last_filter_input<'a>(stream: &Stream<'a>) -> Option<Cow<'a, [u8]>> {
    let mut data = stream.raw_data();
    for filter in stream.filters() {
        let name = match filter {
            Filter::AsciiHexDecode => "AHx",
            Filter::Ascii85Decode => "A85",
            Filter::LzwDecode => "LZW",
            Filter::FlateDecode => "Fl",
            Filter::RunLengthDecode => "RL",
            _ => continue,
        };
        // hayro applies a filter only as part of a stream.
        let header = format!("<</Filter/{name}/Length {}>>stream\n", data.len());
        let object = [header.as_bytes(), &data, b"\nendstream"].concat();
        data = Cow::Owned(Stream::from_bytes(&object)?.decoded().ok()?.into_owned());
    }
    Some(data)
}

/// Whether the end-of-codestream marker follows the last tile. Coded data never contains either marker.
fn has_jpeg_2000_end(data: &[u8]) -> bool {
    let last = |marker: &[u8]| {
        data.windows(marker.len())
            .rposition(|window| window == marker)
    };
    last(b"\xff\xd9") > last(b"\xff\x90\0\x0a")
}

/// Whether each segment has the length that its header states (ITU-T T.88, section 7.2).
fn has_whole_jbig2_segments(mut data: &[u8]) -> Option<bool> {
    fn read_big_endian(data: &mut &[u8], bytes: usize) -> Option<usize> {
        let digits = data.split_off(..bytes)?.iter();
        Some(digits.fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    while !data.iter().all(|byte| matches!(byte, 0 | b'\r' | b'\n')) {
        let reference_bytes = match read_big_endian(&mut data, 4)? {
            ..=256 => 1,
            257..=65536 => 2,
            _ => 4,
        };
        let has_long_page = read_big_endian(&mut data, 1)? & 0x40 != 0;
        let (references, flag_bytes) = match usize::from(data.first()? >> 5) {
            7 => read_big_endian(&mut data, 4)
                .map(|n| (n & 0x1fff_ffff, (n & 0x1fff_ffff) / 8 + 1))?,
            few => (few, 1),
        };
        let page_bytes = if has_long_page { 4 } else { 1 };
        data.split_off(..flag_bytes + references * reference_bytes + page_bytes)?;

        let length = match read_big_endian(&mut data, 4)? {
            // A region of unknown length has a header of 18 bytes, and ends with a marker and its height.
            0xffff_ffff => {
                let is_mmr = data.get(17)? & 1 == 1;
                let marker = if is_mmr { [0, 0] } else { [0xff, 0xac] };
                18 + data[18..].windows(2).position(|window| window == marker)? + 6
            }
            length => length,
        };
        data.split_off(..length)?;
    }
    Some(true)
}

/// `None` for a mask, and for a colour space that has one channel or is defined elsewhere.
fn channel_count(picture: &Dict<'_>) -> Option<u8> {
    let space = picture.get::<Object<'_>>("CS");
    let (family, detail) = match space.or_else(|| picture.get("ColorSpace"))? {
        Object::Array(parts) => (
            parts.iter::<Name<'_>>().next()?,
            parts.iter::<Object<'_>>().nth(1),
        ),
        name => (name.into_name()?, None),
    };
    match &*family {
        b"DeviceRGB" | b"RGB" | b"CalRGB" | b"Lab" => Some(3),
        b"DeviceCMYK" | b"CMYK" => Some(4),
        b"ICCBased" => detail?.into_stream()?.dict().get("N"),
        b"DeviceN" => {
            let inks: Array<'_> = detail?.into_array()?;
            inks.iter::<Name<'_>>().count().try_into().ok()
        }
        _ => None,
    }
}
