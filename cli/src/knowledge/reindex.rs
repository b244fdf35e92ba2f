//! `izar knowledge reindex`: makes the controller read the stored files of a knowledge base again, one by one.

use anyhow::ensure;
use serde_json::{Value, json};

use super::list::JsonArrayPrinter;
use super::{INDEXING_POLL_INTERVAL, print_progress};
use crate::api::{InferenceApiClient, json_text};
use crate::{printable, show};

/// A file that fails does not stop the others.
pub async fn run(api: &InferenceApiClient, store: &str, as_json: bool) -> anyhow::Result<()> {
    let path = format!("/v1/vector_stores/{store}/files");
    let store = api.get(&format!("/v1/vector_stores/{store}")).await?;
    let total = store["file_counts"]["total"].as_u64().unwrap_or_default() as usize;
    let mut output = JsonArrayPrinter::new(as_json);
    let mut tried = 0;
    let mut failed = 0;
    let mut pages = api.paginate(&path, "");
    while let Some(documents) = pages.next_page().await? {
        for before in &documents {
            let name = printable::line(&json_text(&before["filename"]));
            print_progress(tried, total, &name, as_json);
            tried += 1;
            match reindex_document(api, &format!("{path}/{}", json_text(&before["id"]))).await {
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
    }
    output.finish()?;
    ensure!(
        failed == 0,
        "{failed} of {tried} files were not reindexed, and stay as they were"
    );
    Ok(())
}

async fn reindex_document(api: &InferenceApiClient, path: &str) -> anyhow::Result<Value> {
    let mut document = api.post(&format!("{path}/reindex"), &json!({})).await?;
    while document["reindexing"]["status"] == "in_progress" {
        tokio::time::sleep(INDEXING_POLL_INTERVAL).await;
        document = api.get(path).await?;
    }
    let reindexing = &document["reindexing"];
    ensure!(
        reindexing["status"] != "failed",
        json_text(&reindexing["last_error"]["message"])
    );
    Ok(document)
}
