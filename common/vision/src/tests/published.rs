//! Compares the sizes that published settings give with the references', from `tests/golden/image_sizes.py`.

use super::*;

fn read(config: Value, preprocessor: Value) -> Result<ImageProcessor, String> {
    let files = ProcessorConfigFiles {
        config,
        preprocessor,
        processor: Value::Null,
    };
    let processor = ImageProcessor::read(&files).map_err(|error| error.to_string())?;
    Ok(processor.unwrap())
}

fn qwen() -> ImageProcessor {
    let config = json!({"model_type": "qwen3_vl", "vision_config": {"patch_size": 16}});
    let settings = json!({"size": {"longest_edge": 16_777_216, "shortest_edge": 65_536}, "patch_size": 16,
        "merge_size": 2, "image_mean": [0.5, 0.5, 0.5], "image_std": [0.5, 0.5, 0.5]});
    read(config, settings).unwrap()
}

fn v41(more: Value) -> Result<ImageProcessor, String> {
    let mut config = json!({"model_type": "deepseek_v41", "vision_config": more});
    config["vision_config"]["num_hidden_layers"] = 32.into();
    read(config, Value::Null)
}

fn ocr2(settings: Value) -> Result<ImageProcessor, String> {
    let config =
        json!({"model_type": "deepseek_vl_v2", "vision_config": {"width": {"qwen2-0-5b": {}}}});
    read(config, settings)
}

#[test]
fn images_of_any_shape_get_the_sizes_of_the_references() {
    let all = (qwen(), v41(json!({})).unwrap(), ocr2(Value::Null).unwrap());
    let (
        ImageProcessor::Qwen(qwen),
        ImageProcessor::DeepSeekV41(v41),
        ImageProcessor::DeepSeekOcr2(ocr2),
    ) = all
    else {
        panic!("{all:?}");
    };
    for case in golden("../image_sizes.json").as_array().unwrap() {
        let shape = size(&case[0]);
        if !case[1].is_null() {
            let [columns, rows] = qwen.grid(shape);
            assert_eq!(json!([columns, rows]), case[1], "{case}");
            assert!(columns * rows <= 4096, "{case}");
        }
        assert_eq!(v41.canvas(shape), size(&case[2]), "{case}");
        assert_eq!(json!(ocr2.grid(shape)), case[3], "{case}");
    }
}

#[test]
fn a_large_least_size_is_reached_within_the_tokens_of_a_worker() {
    for tokens in [3000, 4000, 4096] {
        let config = json!({"model_type": "qwen3_vl", "vision_config": {"patch_size": 16}});
        let settings = json!({"min_pixels": tokens * 32 * 32, "max_pixels": 16_777_216});
        let Ok(ImageProcessor::Qwen(qwen)) = read(config, settings) else {
            panic!("these are Qwen's settings");
        };
        for width in 1..=2000 {
            let [columns, rows] = qwen.grid(ImageSize { width, height: 10 });
            let is_full = (columns + 1) * (rows + 1) > 4096;
            assert!(columns * rows <= 4096, "{tokens}, {width}");
            assert!(columns * rows >= tokens || is_full, "{tokens}, {width}");
        }
    }
}

#[test]
fn a_line_of_pixels_is_scaled_or_refused() {
    for shape in [[1, 2000], [2000, 1]].map(|pair| size(&json!(pair))) {
        let prepare = |processor: ImageProcessor| processor.preprocess(shape, &draw(shape));
        let error = prepare(qwen()).unwrap_err().to_string();
        assert!(error.contains("200 times"), "{error}");
        assert!(prepare(v41(json!({})).unwrap()).unwrap().tokens <= 1024);
        assert_eq!(
            prepare(ocr2(Value::Null).unwrap()).unwrap().tokens,
            6 * 144 + 257
        );
    }
}

#[test]
fn unsupported_settings_are_refused_by_name() {
    for (key, value) in [("max_wh_ratio", 8), ("max_image_tokens", 2049)] {
        assert!(v41(json!({key: value})).unwrap_err().contains(key));
    }
    for (key, value) in [
        ("crop_to_patches", json!(false)),
        ("background_color", json!([0, 0, 0])),
        ("tile_size", json!(640)),
        ("max_patches", json!(10)),
    ] {
        assert!(ocr2(json!({key: value})).unwrap_err().contains(key));
    }
}
