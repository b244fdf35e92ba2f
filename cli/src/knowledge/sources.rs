//! Lets a reader check a source: prints what is known about it, and saves its original.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;
use serde_json::Value;

use super::list;
use crate::api::{Api, text};
use crate::{printable, show};

/// `izar knowledge download`. The caller names the file, because a document's own name may be any path.
pub async fn download(
    api: &Api,
    store: &str,
    name: &str,
    file: &Path,
    as_json: bool,
) -> anyhow::Result<()> {
    let document = list::only(api, store, name).await?;
    let path = format!("/v1/files/{}/content", text(&document["id"]));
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

/// A line with a source's place, date and attributes, one for each warning, and one for its subject.
pub fn describe(source: &Value) -> String {
    let added = source["created_at"]
        .as_u64()
        .map(|seconds| format!("added {:.10}", show::time(1000 * seconds)));
    let attributes = source["attributes"].as_object().into_iter().flatten();
    let attributes = attributes.map(|(key, value)| format!("{key}={}", text(value)));
    let facts = Vec::from_iter(added.into_iter().chain(attributes));

    let mut lines = place(source);
    if !facts.is_empty() {
        lines += &format!(" ({})", printable::line(&facts.join(", ")));
    }
    for warning in source["warnings"].as_array().into_iter().flatten() {
        let message = printable::line(&text(&warning["message"]));
        lines += &format!("\n    warning: {message}");
    }
    if let Some(subject) = source["subject"].as_str() {
        lines += &format!("\n    subject: {}", printable::line(subject));
    }
    lines
}

/// The text of a hit without its headings, which [`describe`] shows.
pub fn passage(hit: &Value) -> String {
    let whole = text(&hit["content"][0]["text"]);
    let heading = text(&hit["heading"]) + "\n";
    whole.strip_prefix(&heading).unwrap_or(&whole).to_owned()
}

/// Where a passage is: its file, page and heading, and the model that has read it from a scan.
fn place(source: &Value) -> String {
    let page = source["page"].as_u64().map(|page| format!("page {page}"));
    let heading = source["heading"]
        .as_str()
        .filter(|heading| !heading.is_empty())
        .map(str::to_owned);
    let model = source["read_by"]
        .as_str()
        .map(|model| format!("read by {model}"));
    [Some(text(&source["filename"])), page, heading, model]
        .into_iter()
        .flatten()
        .map(|part| printable::line(&part))
        .collect::<Vec<_>>()
        .join(", ")
}
