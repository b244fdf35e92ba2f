//! Lets a user check the source of an answer: prints what is known about it, and saves its original.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;
use serde_json::Value;

use super::list;
use crate::api::{InferenceApiClient, json_text};
use crate::{printable, show};

/// `izar knowledge download`. The caller names the file, because a document's own name may be any path.
pub async fn download(
    api: &InferenceApiClient,
    store_id: &str,
    name: &str,
    file: &Path,
    as_json: bool,
) -> anyhow::Result<()> {
    let document = list::find_one_document(api, store_id, name).await?;
    let path = format!("/v1/files/{}/content", json_text(&document["id"]));
    let content = api.download(&path).await?;
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file);
    created
        .and_then(|mut created| created.write_all(&content))
        .with_context(|| format!("create {}", file.display()))?;
    show::print(as_json, &document, |_| {
        format!("wrote {}\n", file.display())
    })
}

/// Formats a line with a source's location, date and attributes, one for each warning, and one for its subject.
pub fn describe_source(source: &Value) -> String {
    let added = source["created_at"]
        .as_u64()
        .map(|seconds| format!("added {:.10}", show::time(1000 * seconds)));
    let attributes = source["attributes"].as_object().into_iter().flatten();
    let attributes = attributes.map(|(key, value)| format!("{key}={}", json_text(value)));
    let facts = Vec::from_iter(added.into_iter().chain(attributes));

    let mut lines = describe_location(source);
    if !facts.is_empty() {
        lines += &format!(" ({})", printable::line(&facts.join(", ")));
    }
    for warning in source["warnings"].as_array().into_iter().flatten() {
        let message = printable::line(&json_text(&warning["message"]));
        lines += &format!("\n    warning: {message}");
    }
    if let Some(subject) = source["subject"].as_str() {
        lines += &format!("\n    subject: {}", printable::line(subject));
    }
    lines
}

/// The text of a hit without its headings, which [`describe_source`] shows.
pub fn passage_text(hit: &Value) -> String {
    let full_text = json_text(&hit["content"][0]["text"]);
    let heading = json_text(&hit["heading"]) + "\n";
    full_text
        .strip_prefix(&heading)
        .unwrap_or(&full_text)
        .to_owned()
}

/// Where a passage is: its file, page and heading, and the model that has read it from a scan.
fn describe_location(source: &Value) -> String {
    let page = source["page"].as_u64().map(|page| format!("page {page}"));
    let heading = source["heading"]
        .as_str()
        .filter(|heading| !heading.is_empty())
        .map(str::to_owned);
    let model = source["read_by"]
        .as_str()
        .map(|model| format!("read by {model}"));
    [Some(json_text(&source["filename"])), page, heading, model]
        .into_iter()
        .flatten()
        .map(|part| printable::line(&part))
        .collect::<Vec<_>>()
        .join(", ")
}
