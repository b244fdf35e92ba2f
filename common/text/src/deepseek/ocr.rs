//! The prompts and answers of DeepSeek-OCR-2, which was trained on single tasks and not on chats.

use izar_vision::ImageProcessor;
use serde_json::Value;

use crate::TokenizerBundle;

/// The vendor's prompt is an image on a line of its own, and then the task, without roles. With
/// `grounding`, the answer says where each part of the page is.
const OCR_CHAT_TEMPLATE: &str = "{{ bos_token }}{% for message in messages %}\
    {% set parts = [{'type': 'text', 'text': message.content}] \
        if message.content is string else message.content %}\
    {% for part in parts if part.type == 'image' %}<image>{{ '\\n' }}{% endfor %}\
    {% if grounding and message.role == 'user' %}<|grounding|>{% endif %}\
    {{ parts | selectattr('type', 'eq', 'text') | map(attribute='text') | join | trim }}\
    {% if message.role == 'assistant' %}{{ eos_token }}{% elif not loop.last %}{{ '\\n' }}{% endif %}\
    {% endfor %}";

/// Special tokens of the vocabulary that are part of an answer's text.
const LAYOUT_MARKUP_TOKENS: [&str; 8] = [
    "<td>", "</td>", "<tr>", "</tr>", "<|ref|>", "<|/ref|>", "<|det|>", "<|/det|>",
];

/// Special tokens that the vendor's prompts contain. They choose a task, and end no message.
const OCR_TASK_TOKENS: [&str; 3] = ["<|grounding|>", "<|ref|>", "<|/ref|>"];

/// Whether a client may write this special token in a message to the model.
pub(crate) fn is_task_token(bundle: &TokenizerBundle, token: &str) -> bool {
    matches!(bundle.vision, Some(ImageProcessor::DeepSeekOcr2(_)))
        && OCR_TASK_TOKENS.contains(&token)
}

/// Adds what the vendor's checkpoint leaves to its code.
pub(crate) fn complete_bundle(bundle: &mut TokenizerBundle) {
    bundle
        .chat_template
        .get_or_insert_with(|| OCR_CHAT_TEMPLATE.to_owned());
    let added = bundle
        .tokenizer
        .as_mut()
        .and_then(|all| all.get_mut("added_tokens"));
    for token in added.and_then(Value::as_array_mut).into_iter().flatten() {
        if LAYOUT_MARKUP_TOKENS
            .iter()
            .any(|name| token["content"] == *name)
        {
            token["special"] = false.into();
        }
    }
}
