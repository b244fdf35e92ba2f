//! `izar knowledge add`: uploads files one by one, and waits until each can be found.
//!
//! A file that is there already is skipped, so an interrupted run can be repeated. A copy with another
//! name or other attributes is added with a note, because filters and removals go by those.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use izar_common::blob;
use serde_json::{Value, json};

use super::list::{self, JsonArrayPrinter};
use super::{INDEXING_POLL_INTERVAL, explain_missing_permission, folders, print_progress, read};
use crate::api::{InferenceApiClient, json_text};
use crate::{printable, show};

/// How many documents with the same name or content are compared, to tell the user about a duplicate.
const MAX_DUPLICATE_DOCUMENT_CANDIDATES: usize = 20;

/// How files are added.
pub struct AddDocumentSettings {
    pub attributes: Value,
    pub replace_mode: DocumentReplaceMode,
    pub lifetime_s: Option<u64>,
}

/// Which document a new file replaces.
pub enum DocumentReplaceMode {
    Nothing,
    /// The one with its name and the given attributes, if there is one.
    SameName,
    Document(Value),
}

/// Adds files to one knowledge base.
struct DocumentUploader<'a> {
    api: &'a InferenceApiClient,
    /// The API path of the knowledge base's documents.
    documents_path: String,
    settings: AddDocumentSettings,
}

/// A file that fails does not stop the others.
pub async fn run(
    api: &InferenceApiClient,
    store_id: &str,
    paths: &[PathBuf],
    settings: AddDocumentSettings,
    as_json: bool,
) -> anyhow::Result<()> {
    let files = folders::expand(paths)?;
    if matches!(settings.replace_mode, DocumentReplaceMode::SameName) {
        let mut names = HashSet::new();
        if let Some(duplicate) = files.iter().find(|file| !names.insert(file.file_name())) {
            bail!(
                "{} has the same name as another of these files, so one would replace the other; nothing was added",
                duplicate.display()
            );
        }
    }
    let documents_path = format!("/v1/vector_stores/{store_id}/files");
    let uploader = DocumentUploader {
        api,
        documents_path,
        settings,
    };

    let mut output = JsonArrayPrinter::new(as_json);
    let mut failed = 0;
    for (at, file) in files.iter().enumerate() {
        let name = printable::line(&file.to_string_lossy());
        print_progress(at, files.len(), &name, as_json);
        match uploader.add(file, &name).await {
            Ok((outcome, document)) => {
                if !as_json {
                    println!("{outcome} {name} ({})", json_text(&document["id"]));
                    if let Some(seconds) = document["expires_at"].as_u64() {
                        println!("  expires {} UTC", show::time(seconds * 1000));
                    }
                    read::show_warnings(&document);
                }
                output.push(&document)?;
            }
            Err(error) => {
                failed += 1;
                show::print_error(&explain_missing_permission(error).context(name));
            }
        }
    }
    output.finish()?;
    ensure!(
        failed == 0,
        "{failed} of {} files were not added",
        files.len()
    );
    Ok(())
}

impl DocumentUploader<'_> {
    /// Returns what was done, and the document. `display_name` names the file in notes.
    async fn add(&self, file: &Path, display_name: &str) -> anyhow::Result<(&'static str, Value)> {
        let content = std::fs::read(file).context("read the file")?;
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if let Some(old) = self.find_replaced(&name).await? {
            return self.replace(old, &name, &content).await;
        }
        let has_same_attributes =
            |document: &Value| document["attributes"] == self.settings.attributes;
        let filters = format!(
            "{}&file_bytes={}",
            list::filename_filter(&name),
            content.len()
        );
        let mut pages = self.api.paginate(&self.documents_path, &filters);
        while let Some(mut documents) = pages.next_page().await? {
            documents.retain(has_same_attributes);
            if let Some(existing) = self.find_copy(documents, &content).await? {
                return self.keep_existing(existing).await;
            }
        }

        let copy = self.find_duplicate(&content, None).await?;
        let mut same_name = self.list_newest(&list::filename_filter(&name)).await?;
        same_name
            .retain(|document| has_same_attributes(document) && document["status"] != "failed");
        let document = self.upload(&name, &content, None).await?;
        if matches!(self.settings.replace_mode, DocumentReplaceMode::SameName) {
            eprintln!(
                "izar: warning: {display_name} has replaced nothing, because no document had its name; an earlier version under another name is still found"
            );
        }
        if let Some(copy) = copy {
            note_duplicate(display_name, &copy);
        } else if let Some(other) = same_name.first() {
            eprintln!(
                "izar: note: {display_name} does not replace {}, which has the same name; `--replace` would",
                json_text(&other["id"])
            );
        }
        Ok(("added", document))
    }

    async fn keep_existing(&self, existing: Value) -> anyhow::Result<(&'static str, Value)> {
        if self
            .settings
            .lifetime_s
            .is_some_and(|lifetime_s| Some(lifetime_s) != lifetime_of(&existing))
        {
            let id = json_text(&existing["id"]);
            eprintln!(
                "izar: note: {id} is there already, so --expires-after does not apply to it; add --replace"
            );
        }
        note_if_withdrawn(&existing);
        Ok(("already there:", self.wait_until_indexed(existing).await?))
    }

    async fn find_replaced(&self, name: &str) -> anyhow::Result<Option<Value>> {
        match &self.settings.replace_mode {
            DocumentReplaceMode::Nothing => Ok(None),
            DocumentReplaceMode::Document(old) => Ok(Some(old.clone())),
            DocumentReplaceMode::SameName => {
                // Letters about two patients can have one name.
                let has_attributes = |old: &Value| {
                    let mut attributes = self.settings.attributes.as_object().into_iter().flatten();
                    attributes.all(|(key, value)| old["attributes"][key] == *value)
                };
                let mut candidates =
                    list::find_documents(self.api, &self.documents_path, name).await?;
                candidates.retain(|old| old["status"] != "failed");
                if let Some(other) = candidates
                    .first()
                    .filter(|_| !candidates.iter().any(has_attributes))
                {
                    bail!(
                        "{} has this name, but other attributes than --set gives; replace it with `izar knowledge replace`, or leave out --replace to keep both",
                        json_text(&other["id"])
                    );
                }
                candidates.retain(has_attributes);
                list::at_most_one(candidates).context("run `izar knowledge replace` for it")
            }
        }
    }

    async fn replace(
        &self,
        old: Value,
        name: &str,
        content: &[u8],
    ) -> anyhow::Result<(&'static str, Value)> {
        let keeps_lifetime = self
            .settings
            .lifetime_s
            .iter()
            .all(|lifetime_s| Some(*lifetime_s) == lifetime_of(&old));
        if old["filename"] == name
            && keeps_lifetime
            && let Some(existing) = self.find_copy(vec![old.clone()], content).await?
        {
            return self.keep_existing(existing).await;
        }
        let copy = self.find_duplicate(content, Some(&old)).await?;
        let document = self.upload(name, content, Some(&old)).await?;
        if let Some(copy) = copy {
            note_duplicate(&printable::line(name), &copy);
        }
        if matches!(self.settings.replace_mode, DocumentReplaceMode::SameName)
            && old["attributes"].is_object()
            && old["attributes"] != self.settings.attributes
        {
            let id = json_text(&old["id"]);
            let attributes = &old["attributes"];
            let warning = format!(
                "{name} has replaced {id} by its name, and keeps its attributes {attributes}; check that they fit"
            );
            eprintln!("izar: warning: {}", printable::line(&warning));
        }
        note_if_withdrawn(&document);
        Ok(("replaced", document))
    }

    /// Finds a document with this content, other than the one that is being replaced.
    async fn find_duplicate(
        &self,
        content: &[u8],
        old: Option<&Value>,
    ) -> anyhow::Result<Option<Value>> {
        let filter = format!("&file_sha256={}", blob::hash(content));
        let mut copies = self.list_newest(&filter).await?;
        copies.retain(|copy| old.is_none_or(|old| old["id"] != copy["id"]));
        self.find_copy(copies, content).await
    }

    /// Lists the newest documents that pass a filter.
    async fn list_newest(&self, filter: &str) -> anyhow::Result<Vec<Value>> {
        let page = self
            .api
            .get(&format!(
                "{}?limit={MAX_DUPLICATE_DOCUMENT_CANDIDATES}{filter}",
                self.documents_path
            ))
            .await?;
        Ok(page["data"].as_array().cloned().unwrap_or_default())
    }

    /// The first of some documents that has this content, and has not failed.
    async fn find_copy(
        &self,
        mut documents: Vec<Value>,
        content: &[u8],
    ) -> anyhow::Result<Option<Value>> {
        documents.retain(|document| {
            document["file_bytes"] == content.len() && document["status"] != "failed"
        });
        for document in documents {
            let id = json_text(&document["id"]);
            let stored = self.api.download(&format!("/v1/files/{id}/content")).await;
            if stored.with_context(|| format!("compare it with {id}"))? == content {
                return Ok(Some(document));
            }
        }
        Ok(None)
    }

    /// Adds a file, or leaves nothing of it.
    async fn upload(
        &self,
        name: &str,
        content: &[u8],
        old: Option<&Value>,
    ) -> anyhow::Result<Value> {
        let lifetime_s = self.settings.lifetime_s.or_else(|| lifetime_of(old?));
        let seconds = lifetime_s.map(|seconds| seconds.to_string());
        let mut fields = vec![("purpose", "assistants")];
        fields.extend(
            seconds
                .as_deref()
                .map(|seconds| ("expires_after[seconds]", seconds)),
        );
        let id = json_text(
            &self
                .api
                .post_multipart("/v1/files", &fields, name, content)
                .await?["id"],
        );
        let body = match old {
            Some(old) => json!({"file_id": id, "replaces": old["id"]}),
            None => json!({"file_id": id, "attributes": self.settings.attributes}),
        };
        let indexed = async {
            self.wait_until_indexed(self.api.post(&self.documents_path, &body).await?)
                .await
        }
        .await;
        if let Err(error) = &indexed {
            let deleted = self.api.delete(&format!("/v1/files/{id}")).await;
            deleted
                .with_context(|| format!("{error:#}; and its upload {id} could not be deleted"))?;
        }
        indexed
    }

    async fn wait_until_indexed(&self, mut document: Value) -> anyhow::Result<Value> {
        let path = format!("{}/{}", self.documents_path, json_text(&document["id"]));
        while document["status"] == "in_progress" {
            tokio::time::sleep(INDEXING_POLL_INTERVAL).await;
            document = self.api.get(&path).await?;
        }
        ensure!(
            document["status"] == "completed",
            json_text(&document["last_error"]["message"])
        );
        Ok(document)
    }
}

fn note_if_withdrawn(document: &Value) {
    if document["withdrawn"] == true {
        let id = json_text(&document["id"]);
        eprintln!("izar: note: {id} stays withdrawn until `izar knowledge reinstate`");
    }
}

fn note_duplicate(display_name: &str, copy: &Value) {
    let other = printable::line(&json_text(&copy["filename"]));
    let id = json_text(&copy["id"]);
    eprintln!("izar: note: {display_name} is a duplicate of {other} ({id})");
}

fn lifetime_of(document: &Value) -> Option<u64> {
    document["expires_after"]["seconds"].as_u64()
}
