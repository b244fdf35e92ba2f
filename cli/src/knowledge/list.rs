//! Reads and prints the documents of a knowledge base page by page, because there can be millions.

use anyhow::Context;
use izar_common::blob;
use serde_json::Value;

use super::read;
use crate::api::{ApiErrorResponse, InferenceApiClient, json_table, json_text};
use crate::{consent, printable, show};

const DOCUMENT_TABLE_COLUMNS: [(&str, &str); 4] = [
    ("FILE", "/filename"),
    ("ID", "/id"),
    ("STATUS", "/status"),
    ("ATTRIBUTES", "/attributes"),
];

/// Prints a JSON array element by element, if JSON is wanted.
pub struct JsonArrayPrinter {
    as_json: bool,
    is_empty: bool,
}

/// `izar knowledge list NAME`.
pub async fn run(api: &InferenceApiClient, store_id: &str, as_json: bool) -> anyhow::Result<()> {
    let mut output = JsonArrayPrinter::new(as_json);
    let mut pages = api.paginate(&format!("/v1/vector_stores/{store_id}/files"), "");
    let mut printed_headers = 0;
    while let Some(mut documents) = pages.next_page().await? {
        documents
            .iter()
            .try_for_each(|document| output.push(document))?;
        if !as_json {
            for document in documents.iter_mut().filter(|one| one["withdrawn"] == true) {
                document["status"] = "withdrawn".into();
            }
            let table = json_table(&documents, &DOCUMENT_TABLE_COLUMNS);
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

/// The filter for the documents with a name.
pub fn filename_filter(name: &str) -> String {
    format!("&filename_sha256={}", blob::hash(name.as_bytes()))
}

/// Finds the documents that have this name or id. `path` is the API path of a knowledge base's documents.
async fn find_documents(
    api: &InferenceApiClient,
    path: &str,
    name: &str,
) -> anyhow::Result<Vec<Value>> {
    let mut matches = Vec::from_iter(find_by_id(api, path, name).await?);
    let mut pages = api.paginate(path, &filename_filter(name));
    while let Some(documents) = pages.next_page().await? {
        matches.extend(documents);
    }
    Ok(matches)
}

/// Like `find_documents`, but fails unless there is exactly one.
pub async fn find_one_document(
    api: &InferenceApiClient,
    store_id: &str,
    name: &str,
) -> anyhow::Result<Value> {
    let matches = find_documents(api, &format!("/v1/vector_stores/{store_id}/files"), name).await?;
    at_most_one(name, matches, "give one of their ids")?
        .with_context(|| format!("the knowledge base has no file {name}"))
}

/// Fails if `name` stands for several documents. `remedy` says how to choose one.
pub fn at_most_one(
    name: &str,
    mut documents: Vec<Value>,
    remedy: &str,
) -> anyhow::Result<Option<Value>> {
    // Both sites may have added one file.
    documents.dedup_by(|a, b| a["id"] == b["id"]);
    let candidates = Vec::from_iter(documents.iter().map(describe));
    consent::require_one_meaning(name, &candidates, remedy)?;
    Ok(documents.pop())
}

/// The first of some documents that has this content, and has not failed.
pub async fn find_copy(
    api: &InferenceApiClient,
    mut documents: Vec<Value>,
    content: &[u8],
) -> anyhow::Result<Option<Value>> {
    documents.retain(|document| {
        document["file_bytes"] == content.len() && document["status"] != "failed"
    });
    for document in documents {
        let id = json_text(&document["id"]);
        let stored = api.download(&format!("/v1/files/{id}/content")).await;
        if stored.with_context(|| format!("compare it with {id}"))? == content {
            return Ok(Some(document));
        }
    }
    Ok(None)
}

/// A document's name, id and attributes on one line, as in `letter.txt (file-…, patient=4711)`.
pub fn describe(document: &Value) -> String {
    let attributes = document["attributes"].as_object().into_iter().flatten();
    let attributes: String = attributes
        .map(|(key, value)| format!(", {key}={}", json_text(value)))
        .collect();
    let [name, id] = ["filename", "id"].map(|field| json_text(&document[field]));
    printable::line(&format!("{name} ({id}{attributes})"))
}

async fn find_by_id(
    api: &InferenceApiClient,
    path: &str,
    id: &str,
) -> anyhow::Result<Option<Value>> {
    let digits = id.strip_prefix("file-");
    if !digits.is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit())) {
        return Ok(None);
    }
    match api.get(&format!("{path}/{id}")).await {
        Err(error)
            if matches!(
                error.downcast_ref(),
                Some(ApiErrorResponse { status: 404, .. })
            ) =>
        {
            Ok(None)
        }
        document => document.map(Some),
    }
}

impl JsonArrayPrinter {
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
        let separator = if std::mem::take(&mut self.is_empty) {
            '['
        } else {
            ','
        };
        show::write(&format!("{separator}\n{element:#}").replace('\n', "\n  "))
    }

    pub fn finish(self) -> anyhow::Result<()> {
        match (self.as_json, self.is_empty) {
            (false, _) => Ok(()),
            (true, true) => show::write("[]\n"),
            (true, false) => show::write("\n]\n"),
        }
    }
}
