//! Lists the tensors that a model's config.json asks for, for `tests/gpu/checkpoints.py`.
//!
//!     list_tensors FOLDER
//!
//! Each line is a JSON array with a tensor's name and its shape.

use std::path::Path;

use anyhow::{Result, bail};
use izar_formats::model::config::DecoderConfig;
use serde_json::json;

fn main() -> Result<()> {
    let [folder] = &std::env::args().skip(1).collect::<Vec<_>>()[..] else {
        bail!("usage: list_tensors FOLDER");
    };
    let text = std::fs::read(Path::new(folder).join("config.json"))?;
    for tensor in DecoderConfig::from_json("config.json", &text)?.tensors() {
        println!("{}", json!([tensor.name, tensor.shape]));
    }
    Ok(())
}
