//! Compares scaled images with those of transformers and Pillow, from `tests/golden/idefics3.py`.

mod published;

use serde_json::{Value, json};

use super::*;

fn golden(name: &str) -> Value {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/idefics3");
    serde_json::from_slice(&std::fs::read(format!("{folder}/{name}")).unwrap()).unwrap()
}

fn files() -> ProcessorConfigFiles {
    ProcessorConfigFiles {
        config: golden("config.json"),
        preprocessor: golden("processor_config.json")["image_processor"].take(),
        processor: Value::Null,
    }
}

fn size(pair: &Value) -> ImageSize {
    let [width, height] = serde_json::from_value(pair.clone()).unwrap();
    ImageSize { width, height }
}

/// As in `tests/golden/pictures.py`.
fn draw(ImageSize { width, height }: ImageSize) -> Vec<u8> {
    let byte =
        |x: u32, y: u32, c: u32| (x * (3 + 2 * c) + y * (7 - c) + x * y / 5 + width + 40 * c) as u8;
    let pixel = |at: u32| [0, 1, 2].map(|colour| byte(at % width, at / width, colour));
    (0..width * height).flat_map(pixel).collect()
}

fn checksum(bytes: &[u8]) -> u64 {
    let places = bytes.iter().zip(1..);
    places.map(|(byte, place)| u64::from(*byte) * place).sum()
}

#[test]
fn every_filter_gives_the_bytes_of_torchvision_and_pillow() {
    let from = size(&json!([91, 57]));
    let rgb = draw(from);
    let picture = RgbPicture::new(from, &rgb).unwrap();
    for case in golden("scaled.json")["resized"].as_array().unwrap() {
        let filter = serde_json::from_value(case["filter"].clone()).unwrap();
        let sums = [ResampleRounding::Torch, ResampleRounding::Pillow]
            .map(|rounding| checksum(&picture.resize(size(&case["size"]), filter, rounding).rgb));
        assert_eq!(json!(sums), case["checksums"], "{case}");
    }
}

#[test]
fn tiles_have_the_bytes_of_transformers_in_any_shape() {
    for case in golden("scaled.json")["tiled"].as_array().unwrap() {
        let mut files = files();
        files.preprocessor["do_image_splitting"] = case["splits"].clone();
        let processor = ImageProcessor::read(&files).unwrap().unwrap();
        let size = size(&case["shape"]);
        let image = processor.preprocess(size, &draw(size)).unwrap();

        assert_eq!(image.tokens / 9, case["tiles"], "{case}");
        assert_eq!(checksum(&image.pixels), case["checksum"], "{case}");
        let spelled = processor.expand_marker(&image);
        let markers = spelled.matches(processor.marker()).count();
        assert_eq!(markers, image.tokens as usize, "{case}");
    }
}

#[test]
fn impossible_shapes_are_refused() {
    let processor = ImageProcessor::read(&files()).unwrap().unwrap();
    for (pair, bytes, reason) in [
        ([0, 5], 0, "each side must have from 1 to 65535"),
        ([1, MAX_IMAGE_SIDE_PIXELS + 1], 3 << 16, "each side"),
        ([2, 2], 11, "2 x 2 pixels, but 11 bytes"),
    ] {
        let error = processor.preprocess(size(&json!(pair)), &vec![0; bytes]);
        let error = error.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn settings_that_would_be_misread_are_refused_by_name() {
    for (key, value) in [
        ("image_mean", json!([0.5, 0.5, 0.4])),
        ("image_std", json!(1)),
        ("rescale_factor", json!(1)),
        ("do_resize", json!(false)),
        ("do_image_splitting", json!("yes")),
        ("resample", json!(0)),
        ("size", json!({"height": 5, "width": 5})),
        ("size", json!({"longest_edge": 0})),
        ("max_image_size", json!({"longest_edge": 40})),
    ] {
        let mut files = files();
        files.preprocessor[key] = value;
        let error = ImageProcessor::read(&files).unwrap_err().to_string();
        assert!(error.contains(key), "{error}");
    }
    let without = ProcessorConfigFiles {
        preprocessor: Value::Null,
        ..files()
    };
    assert_eq!(ImageProcessor::read(&without), Ok(None));
}
