//! A small random Whisper on a GPU against the CPU, which `tests/golden/speech` compares with transformers.

use izar_formats::model::whisper;
use izar_kernels::cuda::check::seeded_values;
use izar_models::whisper::WhisperModel;
use izar_text::WhisperTokens;
use serde_json::json;

use super::*;

const CONFIG: &str = r#"{"model_type": "whisper", "d_model": 32, "vocab_size": 1551, "num_mel_bins": 10,
    "max_target_positions": 40, "encoder_layers": 1, "encoder_attention_heads": 1, "encoder_ffn_dim": 20,
    "decoder_layers": 2, "decoder_attention_heads": 2, "decoder_ffn_dim": 20}"#;

fn safetensors(shape: &whisper::WhisperConfig) -> Vec<u8> {
    let mut header = json!({});
    let mut data = Vec::new();
    for (seed, tensor) in (0..).zip(shape.tensors()) {
        let mean = f32::from(tensor.name.ends_with("norm.weight"));
        let start = data.len();
        let numbers = seeded_values(tensor.shape.iter().product(), seed);
        data.extend(numbers.iter().flat_map(|x| (mean + 0.4 * x).to_le_bytes()));
        header[tensor.name] =
            json!({"dtype": "F32", "shape": tensor.shape, "data_offsets": [start, data.len()]});
    }
    let header = header.to_string();
    [
        &(header.len() as u64).to_le_bytes(),
        header.as_bytes(),
        &data,
    ]
    .concat()
}

#[test]
fn a_transcript_agrees_with_the_cpu() {
    let (_turn, options) = gpu();
    let shape = whisper::WhisperConfig::from_json("", CONFIG.as_bytes())
        .unwrap()
        .unwrap();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("model.safetensors"), safetensors(&shape)).unwrap();
    let source = WeightSource::open(folder.path()).unwrap();
    let speech = WhisperTokens {
        end: 44,
        start: 45,
        transcribe: 46,
        previous: 47,
        silence: 48,
        zero: 50,
        languages: Default::default(),
        suppressed: vec![44],
    };
    let sound: Vec<_> = seeded_values(32_000, 1)
        .iter()
        .map(|x| (x * 9e3) as i16)
        .collect();
    let [got, expected] = [options.device, ComputeDevice::Cpu].map(|device| {
        let options = ModelOptions {
            device,
            ..options.clone()
        };
        let model = WhisperModel::load(shape.clone(), speech.clone(), &source, &options).unwrap();
        model
            .transcribe(&sound, &[47, 3, 9, 45], 6, None, &false.into())
            .unwrap()
    });
    assert_eq!((got.tokens.len(), &got.tokens), (6, &expected.tokens));
    // The CPU keeps keys and values in f16.
    assert!((got.confidence.logprob - expected.confidence.logprob).abs() < 2e-3);
    assert!((got.confidence.top[0].1 - expected.confidence.top[0].1).abs() < 2e-3);
}
