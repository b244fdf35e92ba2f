//! Model files, which administrators import.

use std::sync::Arc;

use izar_common::chat::{ChatMessage, MessageRole};
use izar_formats::{gguf, safetensors};
use izar_text::{ModelTokenizer, TokenizerBundle};

/// The most bytes for the tokenizer target; more would only make it slow.
const TOKENIZER_BYTES: usize = 64 << 10;

/// A GGUF file: its list of tensors, its metadata and every tensor's bytes.
pub fn gguf(bytes: &[u8]) {
    let Ok(file) = gguf::GgufFile::from_bytes(bytes.to_vec()) else {
        return;
    };
    for tensor in file.tensors() {
        let (same, data) = file
            .read_tensor(&tensor.name)
            .expect("a tensor of the directory can be read");
        assert_eq!((same, data.len() as u64), (tensor, tensor.bytes));
        let blocks = tensor.elements() / tensor.ggml_type.block_elements();
        assert_eq!(blocks * tensor.ggml_type.block_bytes(), tensor.bytes);
    }
    for (key, value) in file.metadata() {
        // The same object, not an equal one, because NaN equals nothing.
        assert!(
            file.value(key)
                .is_some_and(|found| std::ptr::eq(found, value))
        );
        // Asking for another type than the value has must only return an error.
        let _ = (
            file.str(key).is_ok(),
            file.u32(key).is_ok(),
            file.f32(key).is_ok(),
            file.bool(key).is_ok(),
        );
        let _ = (
            file.strings(key).is_ok(),
            file.u32s(key).is_ok(),
            file.f32s(key).is_ok(),
        );
    }
}

/// A safetensors file, or the index of a checkpoint.
pub fn safetensors(bytes: &[u8]) {
    let _ = safetensors::ShardedCheckpoint::shard_names(bytes);
    let Ok(file) = safetensors::SafetensorsFile::from_bytes(bytes.to_vec()) else {
        return;
    };
    let mut total = 0;
    for tensor in file.tensors() {
        let data = file
            .read_tensor(&tensor.name)
            .expect("a tensor of the directory can be read");
        assert_eq!(data.len() as u64, tensor.bytes);
        assert_eq!(tensor.elements() * tensor.dtype.bits(), tensor.bytes * 8);
        total += tensor.bytes;
    }
    assert!(total <= bytes.len() as u64, "tensors do not share bytes");
}

/// The tokenizer and template from a GGUF file's metadata or from a `tokenizer.json`; built, and
/// used once.
pub fn tokenizer(bytes: &[u8]) {
    if bytes.len() > TOKENIZER_BYTES {
        return;
    }
    let bundle = if bytes.starts_with(b"GGUF") {
        let Ok(file) = gguf::GgufFile::from_bytes(bytes.to_vec()) else {
            return;
        };
        let Ok(bundle) = TokenizerBundle::from_gguf(&file) else {
            return;
        };
        bundle
    } else {
        let Ok(json) = serde_json::from_slice(bytes) else {
            return;
        };
        TokenizerBundle {
            tokenizer: Some(json),
            ..TokenizerBundle::echo()
        }
    };
    let Ok(text) = ModelTokenizer::new(&bundle).map(Arc::new) else {
        return;
    };
    for sample in ["Hello, world 123", " \n\t", "早上好 ▁Ġ😀", "<s>"] {
        let Ok(tokens) = text.encode(sample) else {
            continue;
        };
        let mut decoder = text.detokenizer();
        tokens.iter().for_each(|token| drop(decoder.push(*token)));
        decoder.finish();
        assert!(
            tokens.iter().all(|token| *token < text.vocab_size()),
            "tokens are of the vocabulary"
        );
    }
    let chat = vec![
        ChatMessage::new(MessageRole::System, "Be brief."),
        ChatMessage::new(MessageRole::User, "<s>Hi</s>"),
    ]
    .into();
    match text.encode_chat_at(&chat, 1_700_000_000_000) {
        Ok(tokens) => assert!(tokens.iter().all(|token| *token < text.vocab_size())),
        Err(izar_text::Error::NoTemplate) => assert!(!text.supports_chat()),
        Err(_) => assert!(text.supports_chat()),
    }
}
