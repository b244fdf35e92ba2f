//! Image files and recordings.

use izar_documents::document::scan;
use izar_documents::{audio, image};

use crate::panics::confined;

/// The samples of two hours, at 16 kHz and 16 bits.
const RECORDING_BYTES: usize = 2 * 3600 * 16_000 * 2;

/// An image in a message, or the last page of a scan that has several.
pub fn image(file: &[u8]) {
    let start = image::check_start(file);
    match confined(|| image::decode(file)) {
        Some(Ok(picture)) => {
            assert!(start.is_ok(), "an image that can be read is refused early");
            assert!((1..=image::MAX_IMAGE_PIXELS).contains(&picture.size.pixels()));
            assert_eq!(picture.rgb.len(), 3 * picture.size.pixels());
        }
        Some(Err(image::Error::MultiplePages(pages))) => {
            drop(confined(|| scan::page_to_png(file, pages)))
        }
        _ => {}
    }
}

/// A recording in any container and codec, or several that were joined.
pub fn audio(file: &[u8]) {
    if let Some(Ok(samples)) = confined(|| audio::decode(file.to_vec())) {
        assert!((2..=RECORDING_BYTES).contains(&samples.len()) && samples.len() % 2 == 0);
        audio::may_have_speech(&samples);
    }
}
