//! Reads and prints the documents of a knowledge base page by page, because there can be millions.

use izar_common::blob;
use serde_json::Value;

use super::read;
use crate::api::{Api, table};
use crate::show;

const COLUMNS: [(&str, &str); 4] = [
    ("FILE", "/filename"),
    ("ID", "/id"),
    ("STATUS", "/status"),
    ("ATTRIBUTES", "/attributes"),
];

/// Prints a JSON array element by element, if JSON is wanted.
pub struct JsonArray {
    as_json: bool,
    is_empty: bool,
}

/// `izar knowledge list NAME`.
pub async fn run(api: &Api, store: &str, as_json: bool) -> anyhow::Result<()> {
    let mut output = JsonArray::new(as_json);
    let mut pages = api.pages(&format!("/v1/vector_stores/{store}/files"), "");
    let mut printed_headers = 0;
    while let Some(documents) = pages.next().await? {
        documents
            .iter()
            .try_for_each(|document| output.push(document))?;
        if !as_json {
            let table = table(&documents, &COLUMNS);
            show::write(
                &table
                    .split_inclusive('\n')
                    .skip(printed_headers)
                    .collect::<String>(),
            )?;
            printed_headers = 1;
            documents.iter().for_each(read::show_warnings);
        }
    }
    output.finish()
}

/// The filter for the documents with a name. Version 0.1.0 ignores it, so callers check what they get.
pub fn named(name: &str) -> String {
    format!("&filename_sha256={}", blob::hash(name.as_bytes()))
}

impl JsonArray {
    pub fn new(as_json: bool) -> Self {
        Self {
            as_json,
            is_empty: true,
        }
    }

    pub fn push(&mut self, element: &Value) -> anyhow::Result<()> {
        if !self.as_json {
            return Ok(());
        }
        let before = if std::mem::take(&mut self.is_empty) {
            '['
        } else {
            ','
        };
        show::write(&format!("{before}\n{element:#}").replace('\n', "\n  "))
    }

    pub fn finish(self) -> anyhow::Result<()> {
        match (self.as_json, self.is_empty) {
            (false, _) => Ok(()),
            (true, true) => show::write("[]\n"),
            (true, false) => show::write("\n]\n"),
        }
    }
}
