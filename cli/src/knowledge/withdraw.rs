//! `izar knowledge withdraw` and `reinstate`: take a document out of searches, and put it back.

use anyhow::ensure;
use serde_json::{Value, json};

use super::list;
use crate::api::{Api, text};
use crate::{printable, show};

pub async fn withdraw(api: &Api, store: &str, name: &str, as_json: bool) -> anyhow::Result<()> {
    let document = post(api, store, name, "withdraw").await?;
    report("withdrew", &document, as_json)?;
    if let Err(error) = warn_of_copies(api, &document).await {
        let reason = printable::line(&format!("{error:#}"));
        eprintln!("izar: warning: cannot look for copies in other knowledge bases: {reason}");
    }
    Ok(())
}

pub async fn reinstate(api: &Api, store: &str, name: &str, as_json: bool) -> anyhow::Result<()> {
    let document = post(api, store, name, "reinstate").await?;
    report("reinstated", &document, as_json)
}

async fn post(api: &Api, store: &str, name: &str, verb: &str) -> anyhow::Result<Value> {
    let document = list::only(api, store, name).await?;
    ensure!(
        document["withdrawn"].is_boolean(),
        "this controller is too old to {verb} a document; upgrade it"
    );
    let id = text(&document["id"]);
    let path = format!("/v1/vector_stores/{store}/files/{id}/{verb}");
    api.post(&path, &json!({})).await
}

fn report(done: &str, document: &Value, as_json: bool) -> anyhow::Result<()> {
    let name = printable::line(&text(&document["filename"]));
    show::print(as_json, document, |_| {
        format!("{done} {name} ({})\n", text(&document["id"]))
    })?;
    if let Some(site) = document["pending_at"].as_str() {
        eprintln!(
            "izar: warning: site {site} does not have this change yet; repeat the command there"
        );
    }
    Ok(())
}

/// Names the documents with the same name and size that searches still find, in any base of the project.
async fn warn_of_copies(api: &Api, document: &Value) -> anyhow::Result<()> {
    let named = list::named(&text(&document["filename"]));
    let filters = format!(
        "{named}&file_bytes={}&filter=completed",
        document["file_bytes"]
    );
    for store in api.list("/v1/vector_stores").await? {
        let path = format!("/v1/vector_stores/{}/files", text(&store["id"]));
        let copies = api.pages(&path, &filters).next().await?.unwrap_or_default();
        if let Some(copy) = copies.iter().find(|copy| copy["withdrawn"] == false) {
            eprintln!(
                "izar: warning: {} has the same name and size, and is still found in {} ({})",
                text(&copy["id"]),
                printable::line(&text(&store["name"])),
                text(&store["id"])
            );
        }
    }
    Ok(())
}
