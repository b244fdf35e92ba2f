//! The images of `izar chat --image`. The server decodes them.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use izar_documents::image::{MAX_IMAGE_FILE_BYTES, check_start};
use serde_json::{Value, json};

/// Reads an image file as a content part of a message.
pub fn read_image_part(path: &Path) -> anyhow::Result<Value> {
    let url = data_url(path).with_context(|| format!("--image {}", path.display()))?;
    Ok(json!({"type": "image_url", "image_url": {"url": url}}))
}

/// The content of a message, with any images before its text.
pub fn message_content(images: &[Value], text: String) -> Value {
    if images.is_empty() {
        return text.into();
    }
    let text = json!({"type": "text", "text": text});
    images.iter().cloned().chain([text]).collect()
}

/// Keeps only those models of `/v1/models` that accept images.
pub fn retain_vision_models(list: &mut Value) -> anyhow::Result<()> {
    let models = list["data"]
        .as_array_mut()
        .context("parse the list of models")?;
    models.retain(|model| {
        let inputs = model["input_modalities"].as_array();
        inputs.is_some_and(|inputs| inputs.contains(&"image".into()))
    });
    ensure!(
        !models.is_empty(),
        "no model reads images; deploy one, or start `izar dev --vision` and wait until it is ready"
    );
    Ok(())
}

fn data_url(path: &Path) -> anyhow::Result<String> {
    let mut file = Vec::new();
    std::fs::File::open(path)?
        .take(MAX_IMAGE_FILE_BYTES as u64 + 1)
        .read_to_end(&mut file)?;
    let media_type = check_start(&file)?;
    Ok(format!(
        "data:{media_type};base64,{}",
        BASE64_STANDARD.encode(file)
    ))
}
