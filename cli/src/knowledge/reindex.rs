//! `izar knowledge reindex`: has the stored files of a knowledge base read again, one by one.

use anyhow::ensure;
use serde_json::{Value, json};

use super::list::JsonArray;
use super::{LOOK, progress};
use crate::api::{Api, text};
use crate::{printable, show};

/// A file that fails does not stop the others.
pub async fn run(api: &Api, store: &str, as_json: bool) -> anyhow::Result<()> {
    let path = format!("/v1/vector_stores/{store}/files");
    let store = api.get(&format!("/v1/vector_stores/{store}")).await?;
    let total = store["file_counts"]["total"].as_u64().unwrap_or_default() as usize;
    let mut output = JsonArray::new(as_json);
    let (mut tried, mut failed) = (0, 0);
    let mut pages = api.pages(&path, "");
    while let Some(documents) = pages.next().await? {
        for before in &documents {
            let name = printable::line(&text(&before["filename"]));
            progress(tried, total, &name, as_json);
            tried += 1;
            match reindex(api, &format!("{path}/{}", text(&before["id"]))).await {
                Ok(document) => {
                    if !as_json {
                        let outcome = if document == *before {
                            "up to date:"
                        } else {
                            "reindexed"
                        };
                        println!("{outcome} {name} ({})", text(&document["id"]));
                        super::read::show_warnings(&document);
                    }
                    output.push(&document)?;
                }
                Err(error) => {
                    failed += 1;
                    show::error(&error.context(name));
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

async fn reindex(api: &Api, path: &str) -> anyhow::Result<Value> {
    let mut document = api.post(&format!("{path}/reindex"), &json!({})).await?;
    while document["reindexing"]["status"] == "in_progress" {
        tokio::time::sleep(LOOK).await;
        document = api.get(path).await?;
    }
    let reading = &document["reindexing"];
    ensure!(
        reading["status"] != "failed",
        text(&reading["last_error"]["message"])
    );
    Ok(document)
}
