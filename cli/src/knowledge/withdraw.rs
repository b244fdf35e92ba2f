//! `izar knowledge withdraw` and `reinstate`: take a document out of searches, and put it back.

use anyhow::bail;
use serde_json::{Value, json};

use super::list;
use crate::api::{InferenceApiClient, json_text};
use crate::{printable, show};

pub async fn withdraw(
    api: &InferenceApiClient,
    store_id: &str,
    name: &str,
    as_json: bool,
) -> anyhow::Result<()> {
    let document = post_action(api, store_id, name, "withdraw").await?;
    print_outcome("withdrew", &document, as_json)?;
    if let Err(error) = warn_of_copies(api, &document).await {
        let reason = printable::line(&format!("{error:#}"));
        eprintln!("izar: warning: cannot look for copies in other knowledge bases: {reason}");
    }
    require_at_both_sites(&document, "still finds")
}

pub async fn reinstate(
    api: &InferenceApiClient,
    store_id: &str,
    name: &str,
    as_json: bool,
) -> anyhow::Result<()> {
    let document = post_action(api, store_id, name, "reinstate").await?;
    print_outcome("reinstated", &document, as_json)?;
    require_at_both_sites(&document, "does not yet find")
}

async fn post_action(
    api: &InferenceApiClient,
    store_id: &str,
    name: &str,
    action: &str,
) -> anyhow::Result<Value> {
    let document = list::find_one_document(api, store_id, name).await?;
    let id = json_text(&document["id"]);
    let path = format!("/v1/vector_stores/{store_id}/files/{id}/{action}");
    api.post(&path, &json!({})).await
}

fn print_outcome(outcome: &str, document: &Value, as_json: bool) -> anyhow::Result<()> {
    let name = printable::line(&json_text(&document["filename"]));
    show::print(as_json, document, |_| {
        format!("{outcome} {name} ({})\n", json_text(&document["id"]))
    })
}

fn require_at_both_sites(document: &Value, state: &str) -> anyhow::Result<()> {
    if let Some(site) = document["pending_at"].as_str() {
        bail!(
            "site {site} has not received this change, and {state} the document; repeat the command there"
        );
    }
    Ok(())
}

/// Names the documents with the same name and size that searches still find, in any base of the project.
async fn warn_of_copies(api: &InferenceApiClient, document: &Value) -> anyhow::Result<()> {
    let name_filter = list::filename_filter(&json_text(&document["filename"]));
    let filters = format!(
        "{name_filter}&file_bytes={}&filter=completed",
        document["file_bytes"]
    );
    for store in api.list_all("/v1/vector_stores").await? {
        let path = format!("/v1/vector_stores/{}/files", json_text(&store["id"]));
        let copies = api
            .paginate(&path, &filters)
            .next_page()
            .await?
            .unwrap_or_default();
        if let Some(copy) = copies.iter().find(|copy| copy["withdrawn"] == false) {
            eprintln!(
                "izar: warning: {} has the same name and size, and is still found in {} ({})",
                json_text(&copy["id"]),
                printable::line(&json_text(&store["name"])),
                json_text(&store["id"])
            );
        }
    }
    Ok(())
}
