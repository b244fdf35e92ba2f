//! `izar knowledge reindex`: makes the controller read the stored files of a knowledge base again, one by one.

use anyhow::ensure;
use serde_json::{Value, json};

use super::list::JsonArrayPrinter;
use super::{INDEXING_POLL_INTERVAL, OLD_CONTROLLER_MESSAGE, print_progress};
use crate::api::{InferenceApiClient, json_text};
use crate::{printable, show};

/// Reindexes the documents that were `named`, or else all. A file that fails does not stop the others.
pub async fn run(
    api: &InferenceApiClient,
    store: &str,
    named: Vec<Value>,
    forces_ocr: Option<bool>,
    as_json: bool,
) -> anyhow::Result<()> {
    let path = format!("/v1/vector_stores/{store}/files");
    let mut pages = named.is_empty().then(|| api.paginate(&path, ""));
    let total = if named.is_empty() {
        let store = api.get(&format!("/v1/vector_stores/{store}")).await?;
        store["file_counts"]["total"].as_u64().unwrap_or_default() as usize
    } else {
        named.len()
    };
    let mut output = JsonArrayPrinter::new(as_json);
    let mut tried = 0;
    let mut failed = 0;
    let mut next_page = Some(named);
    while let Some(documents) = next_page.take() {
        for before in &documents {
            let name = printable::line(&json_text(&before["filename"]));
            print_progress(tried, total, &name, as_json);
            tried += 1;
            let document_path = format!("{path}/{}", json_text(&before["id"]));
            match reindex_document(api, &document_path, forces_ocr).await {
                Ok(document) => {
                    if !as_json {
                        let outcome = if document == *before {
                            "up to date:"
                        } else {
                            "reindexed"
                        };
                        println!("{outcome} {name} ({})", json_text(&document["id"]));
                        super::read::show_warnings(&document);
                    }
                    output.push(&document)?;
                }
                Err(error) => {
                    failed += 1;
                    show::print_error(&error.context(name));
                }
            }
        }
        if let Some(pages) = &mut pages {
            next_page = pages.next_page().await?;
        }
    }
    output.finish()?;
    ensure!(
        failed == 0,
        "{failed} of {tried} files were not reindexed, and stay as they were"
    );
    Ok(())
}

/// Returns the document at an API path once it is reindexed.
pub async fn reindex_document(
    api: &InferenceApiClient,
    path: &str,
    forces_ocr: Option<bool>,
) -> anyhow::Result<Value> {
    let body = json!({"ocr": forces_ocr});
    let mut document = api.post(&format!("{path}/reindex"), &body).await?;
    while document["reindexing"]["status"] == "in_progress" {
        tokio::time::sleep(INDEXING_POLL_INTERVAL).await;
        document = api.get(path).await?;
    }
    let reindexing = &document["reindexing"];
    ensure!(
        reindexing["status"] != "failed",
        json_text(&reindexing["last_error"]["message"])
    );
    ensure!(
        forces_ocr != Some(true) || document["ocr"] == true,
        OLD_CONTROLLER_MESSAGE
    );
    Ok(document)
}
