//! Shows what Izar reads from a document, and what it leaves out.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use izar_documents::document::{DocumentContent, ScannedPagePolicy};
use izar_documents::reader;
use serde_json::Value;

use crate::api::json_text;
use crate::{printable, show};

/// The reader process has no memory for more.
const MAX_DOCUMENT_FILE_BYTES: u64 = 512 << 20;

/// `izar knowledge read`. It uses the same confined process as a controller.
pub async fn run(file: &Path, as_json: bool) -> anyhow::Result<()> {
    let name = file.display().to_string();
    let content = read_file(file).await.with_context(|| name.clone())?;
    show::print(as_json, &content, format_content)?;
    for warning in content.warnings.iter().filter(|_| !as_json) {
        print_warning(&name, &warning.message);
    }
    Ok(())
}

/// Prints the warnings of a document as the API returns it.
pub fn show_warnings(document: &Value) {
    for warning in document["warnings"].as_array().into_iter().flatten() {
        print_warning(
            &json_text(&document["filename"]),
            &json_text(&warning["message"]),
        );
    }
}

async fn read_file(file: &Path) -> anyhow::Result<DocumentContent> {
    ensure!(!file.is_dir(), "it is a folder; name one file");
    let mut bytes = Vec::new();
    std::fs::File::open(file)?
        .take(MAX_DOCUMENT_FILE_BYTES + 1)
        .read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= MAX_DOCUMENT_FILE_BYTES,
        "the file has more than 512 MiB; split it"
    );
    reader::read_document(
        &file.to_string_lossy(),
        ScannedPagePolicy::Omit,
        &bytes,
        |_| Ok::<_, reader::Error>(()),
    )
    .await
    .map_err(|error| match error {
        reader::Error::Unconfined(restriction) => anyhow!(
            "this machine cannot confine the parser with {restriction}; if you trust the file, add --allow-unconfined"
        ),
        other => other.into(),
    })
}

fn format_content(content: &DocumentContent) -> String {
    let mut sections = Vec::new();
    for section in content
        .paragraphs
        .chunk_by(|a, b| (a.page, &a.heading) == (b.page, &b.heading))
    {
        let mut text = match (section[0].page, section[0].heading.as_str()) {
            (None, "") => String::new(),
            (None, heading) => format!("# {heading}\n"),
            (Some(page), "") => format!("# page {page}\n"),
            (Some(page), heading) => format!("# page {page}: {heading}\n"),
        };
        text.extend(
            section
                .iter()
                .flat_map(|paragraph| [paragraph.text.as_str(), "\n"]),
        );
        sections.push(text);
    }
    sections.join("\n")
}

fn print_warning(name: &str, message: &str) {
    eprintln!(
        "{}",
        printable::line(&format!("warning: {name}: {message}"))
    );
}
