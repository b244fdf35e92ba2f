//! `izar knowledge add`: uploads files one by one, and waits until each can be found.
//!
//! A file that is there already is skipped, so an interrupted run can be repeated. A copy with another
//! name or other attributes is added with a note, because filters and removals go by those.

use std::collections::HashSet;

use anyhow::{Context, ensure};
use izar_common::blob;
use serde_json::{Value, json};

use super::folders::LocalFile;
use super::list::{self, JsonArrayPrinter};
use super::replacements::ReplacementFinder;
use super::{
    INDEXING_POLL_INTERVAL, OLD_CONTROLLER_MESSAGE, explain_missing_permission, print_progress,
    read, reindex,
};
use crate::api::{InferenceApiClient, json_text};
use crate::consent::ConsentArgs;
use crate::{printable, show};

/// How many documents with the same name or content are compared, to tell the user about a duplicate.
const MAX_DUPLICATE_DOCUMENT_CANDIDATES: usize = 20;

/// How files are added.
pub struct AddDocumentSettings {
    pub attributes: Value,
    /// Set if each file replaces the document that has its name and the attributes.
    pub replace_by_name: Option<ConsentArgs>,
    pub lifetime_s: Option<u64>,
    pub forces_ocr: bool,
    /// Whether JSON also has the documents whose files are gone.
    pub lists_gone: bool,
}

/// Adds files to one knowledge base.
struct DocumentUploader<'a> {
    api: &'a InferenceApiClient,
    /// The API path of the knowledge base's documents.
    documents_path: String,
    settings: AddDocumentSettings,
    /// The names of all files that are being added.
    names: HashSet<&'a str>,
}

/// A file that fails does not stop the others.
pub async fn run(
    api: &InferenceApiClient,
    store_id: &str,
    mut files: Vec<LocalFile>,
    settings: AddDocumentSettings,
    as_json: bool,
) -> anyhow::Result<()> {
    let documents_path = format!("/v1/vector_stores/{store_id}/files");
    let mut without_file: Vec<Value> = Vec::new();
    if let Some(consent) = settings.replace_by_name {
        let finder = ReplacementFinder {
            api,
            documents_path: &documents_path,
            attributes: &settings.attributes,
        };
        without_file = finder.assign(&mut files, consent, as_json).await?;
    }
    let uploader = DocumentUploader {
        api,
        documents_path,
        settings,
        names: files.iter().map(|file| file.name.as_str()).collect(),
    };

    let mut output = JsonArrayPrinter::new(as_json);
    let mut failed = 0;
    for (at, file) in files.iter().enumerate() {
        let name = printable::line(&file.path.to_string_lossy());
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
    if uploader.settings.lists_gone {
        for document in &mut without_file {
            document["file_is_gone"] = true.into();
            output.push(document)?;
        }
    }
    output.finish()?;
    print_documents_without_file(&without_file, as_json);
    ensure!(
        failed == 0,
        "{failed} of {} files were not added",
        files.len()
    );
    Ok(())
}

impl DocumentUploader<'_> {
    /// Returns what was done, and the document. `display_name` names the file in notes.
    async fn add(
        &self,
        file: &LocalFile,
        display_name: &str,
    ) -> anyhow::Result<(&'static str, Value)> {
        let content = std::fs::read(&file.path).context("read the file")?;
        let name = &file.name;
        if let Some(old) = &file.replaces {
            return self.replace(old, name, &content).await;
        }
        if let Some(existing) = self.find_existing(name, &content).await? {
            return self.keep_existing(existing).await;
        }

        let copy = self.find_duplicate(&content, None).await?;
        let mut same_name = self.list_newest(&list::filename_filter(name)).await?;
        same_name.retain(|document| {
            document["attributes"] == self.settings.attributes && document["status"] != "failed"
        });
        let document = self.upload(name, &content, None).await?;
        if self.settings.replace_by_name.is_some() && !file.is_from_folder {
            eprintln!(
                "izar: note: {display_name} has replaced nothing, because no document had its name; an earlier version under another name is still found"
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

    /// Finds a document with this name, content and attributes. Its name lacks the folder if the file was added alone.
    async fn find_existing(&self, name: &str, content: &[u8]) -> anyhow::Result<Option<Value>> {
        let without_folder = name.rsplit('/').next();
        let without_folder = without_folder.filter(|short| !self.names.contains(short));
        for name in [name].into_iter().chain(without_folder) {
            let name_filter = list::filename_filter(name);
            let filters = format!("{name_filter}&file_bytes={}", content.len());
            let mut pages = self.api.paginate(&self.documents_path, &filters);
            while let Some(mut documents) = pages.next_page().await? {
                documents.retain(|document| document["attributes"] == self.settings.attributes);
                if let Some(existing) = list::find_copy(self.api, documents, content).await? {
                    return Ok(Some(existing));
                }
            }
        }
        Ok(None)
    }

    async fn keep_existing(&self, existing: Value) -> anyhow::Result<(&'static str, Value)> {
        let id = json_text(&existing["id"]);
        ensure!(
            self.keeps_lifetime(&existing),
            "it is there already as {id}, with another lifetime; to change that, add --replace"
        );
        note_if_withdrawn(&existing);
        let existing = self.wait_until_indexed(existing).await?;
        if self.settings.forces_ocr && existing["ocr"] != true {
            let path = format!("{}/{id}", self.documents_path);
            let reindexed = reindex::reindex_document(self.api, &path, Some(true)).await?;
            return Ok(("reindexed", reindexed));
        }
        Ok(("already there:", existing))
    }

    fn keeps_lifetime(&self, document: &Value) -> bool {
        let wanted = self.settings.lifetime_s;
        wanted.is_none() || wanted == lifetime_of(document)
    }

    async fn replace(
        &self,
        old: &Value,
        name: &str,
        content: &[u8],
    ) -> anyhow::Result<(&'static str, Value)> {
        if old["filename"] == name
            && self.keeps_lifetime(old)
            && let Some(existing) = list::find_copy(self.api, vec![old.clone()], content).await?
        {
            return self.keep_existing(existing).await;
        }
        let copy = self.find_duplicate(content, Some(old)).await?;
        let document = self.upload(name, content, Some(old)).await?;
        if let Some(copy) = copy {
            note_duplicate(&printable::line(name), &copy);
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
        list::find_copy(self.api, copies, content).await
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
        let (folder, file_name) = name.rsplit_once('/').unwrap_or(("", name));
        fields.push(("folder", folder));
        let uploaded = self
            .api
            .post_multipart("/v1/files", &fields, file_name, content)
            .await?;
        let id = json_text(&uploaded["id"]);
        let mut body = json!({"file_id": id, "ocr": self.settings.forces_ocr.then_some(true)});
        match old {
            Some(old) => body["replaces"] = old["id"].clone(),
            None => body["attributes"] = self.settings.attributes.clone(),
        }
        let indexed = async {
            let has_folder = json_text(&uploaded["filename"]).starts_with(folder);
            ensure!(has_folder, OLD_CONTROLLER_MESSAGE);
            let document = self.api.post(&self.documents_path, &body).await?;
            let has_ocr = !self.settings.forces_ocr || document["ocr"] == true;
            ensure!(has_ocr, OLD_CONTROLLER_MESSAGE);
            self.wait_until_indexed(document).await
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

/// With JSON, the list goes to standard error, because scripts take each element of the array for a file of theirs.
/// Only `--list-gone` adds it to the array.
fn print_documents_without_file(documents: &[Value], as_json: bool) {
    for description in documents.iter().map(list::describe) {
        if as_json {
            eprintln!("file is gone: {description}");
        } else {
            println!("file is gone: {description}");
        }
    }
    if !documents.is_empty() {
        eprintln!(
            "izar: note: searches still find the documents whose files are gone; withdraw or remove them, unless they came from another folder"
        );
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
