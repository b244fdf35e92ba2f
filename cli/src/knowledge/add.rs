//! `izar knowledge add`: uploads files one by one, and waits until each can be found.
//!
//! A file that is there already is skipped, so an interrupted run can be repeated. A copy with another
//! name or other attributes is added with a note, because filters and removals go by those.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use izar_common::blob;
use serde_json::{Value, json};

use super::list::{self, JsonArray};
use super::{LOOK, explain_right, folders, progress, read};
use crate::api::{Api, text};
use crate::{printable, show};

/// How many documents with the same name or content are looked at for a note.
const SIMILAR: usize = 20;

/// How files are added.
pub struct Options {
    pub attributes: Value,
    pub replaces: Replaces,
    pub lifetime_s: Option<u64>,
}

/// Which document a file takes the place of.
pub enum Replaces {
    Nothing,
    /// The one with its name and the given attributes, if there is one.
    Namesake,
    Document(Value),
}

/// A knowledge base that files are added to.
struct Target<'a> {
    api: &'a Api,
    /// The route of its documents.
    path: String,
    options: Options,
}

/// A file that fails does not stop the others.
pub async fn run(
    api: &Api,
    store: &str,
    paths: &[PathBuf],
    options: Options,
    as_json: bool,
) -> anyhow::Result<()> {
    let files = folders::expand(paths)?;
    if matches!(options.replaces, Replaces::Namesake) {
        let mut names = HashSet::new();
        if let Some(twin) = files.iter().find(|file| !names.insert(file.file_name())) {
            bail!(
                "{} has the same name as another of these files, so one would replace the other; nothing was added",
                twin.display()
            );
        }
    }
    let path = format!("/v1/vector_stores/{store}/files");
    let target = Target { api, path, options };

    let mut output = JsonArray::new(as_json);
    let mut failed = 0;
    for (at, file) in files.iter().enumerate() {
        let name = printable::line(&file.to_string_lossy());
        progress(at, files.len(), &name, as_json);
        match target.add(file, &name).await {
            Ok((outcome, document)) => {
                if !as_json {
                    println!("{outcome} {name} ({})", text(&document["id"]));
                    if let Some(seconds) = document["expires_at"].as_u64() {
                        println!("  expires {} UTC", show::time(seconds * 1000));
                    }
                    read::show_warnings(&document);
                }
                output.push(&document)?;
            }
            Err(error) => {
                failed += 1;
                show::error(&explain_right(error).context(name));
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

impl Target<'_> {
    /// Returns what was done, and the document. `shown` names the file in notes.
    async fn add(&self, file: &Path, shown: &str) -> anyhow::Result<(&'static str, Value)> {
        let content = std::fs::read(file).context("read the file")?;
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if let Some(old) = self.predecessor(&name).await? {
            return self.replace(old, &name, &content).await;
        }
        let is_namesake = |document: &Value| {
            document["filename"] == *name && document["attributes"] == self.options.attributes
        };
        let filters = format!("{}&file_bytes={}", list::named(&name), content.len());
        let mut pages = self.api.pages(&self.path, &filters);
        while let Some(mut documents) = pages.next().await? {
            documents.retain(is_namesake);
            if let Some(same) = self.find_copy(documents, &content).await? {
                return self.keep(same).await;
            }
        }

        let copy = self.duplicate(&content, None).await?;
        let mut namesakes = self.similar(&list::named(&name)).await?;
        namesakes.retain(|document| is_namesake(document) && document["status"] != "failed");
        let document = self.upload(&name, &content, None).await?;
        if matches!(self.options.replaces, Replaces::Namesake) {
            eprintln!(
                "izar: warning: {shown} has replaced nothing, because no document had its name; an earlier version under another name is still found"
            );
        }
        if let Some(copy) = copy {
            note_duplicate(shown, &copy);
        } else if let Some(other) = namesakes.first() {
            eprintln!(
                "izar: note: {shown} does not replace {}, which has the same name; `--replace` would",
                text(&other["id"])
            );
        }
        Ok(("added", document))
    }

    async fn keep(&self, same: Value) -> anyhow::Result<(&'static str, Value)> {
        if self
            .options
            .lifetime_s
            .is_some_and(|it| Some(it) != lifetime_of(&same))
        {
            let id = text(&same["id"]);
            eprintln!(
                "izar: note: {id} is there already, so --expires-after does not apply to it; add --replace"
            );
        }
        note_if_withdrawn(&same);
        Ok(("already there:", self.wait(same).await?))
    }

    async fn predecessor(&self, name: &str) -> anyhow::Result<Option<Value>> {
        match &self.options.replaces {
            Replaces::Nothing => Ok(None),
            Replaces::Document(old) => Ok(Some(old.clone())),
            Replaces::Namesake => {
                // Letters about two patients can have one name.
                let has_attributes = |old: &Value| {
                    let mut given = self.options.attributes.as_object().into_iter().flatten();
                    given.all(|(key, value)| old["attributes"][key] == *value)
                };
                let mut all = list::called(self.api, &self.path, name).await?;
                all.retain(|old| old["status"] != "failed");
                if let Some(other) = all.first().filter(|_| !all.iter().any(has_attributes)) {
                    bail!(
                        "{} has this name, but other attributes than --set gives; replace it with `izar knowledge replace`, or leave out --replace to keep both",
                        text(&other["id"])
                    );
                }
                all.retain(has_attributes);
                list::at_most_one(all).context("run `izar knowledge replace` for it")
            }
        }
    }

    async fn replace(
        &self,
        old: Value,
        name: &str,
        content: &[u8],
    ) -> anyhow::Result<(&'static str, Value)> {
        // An older controller would add the file beside the other one.
        ensure!(
            old["replaces"].is_array(),
            "this controller is too old to replace a document; upgrade it"
        );
        let keeps_lifetime = self
            .options
            .lifetime_s
            .iter()
            .all(|it| Some(*it) == lifetime_of(&old));
        if old["filename"] == name
            && keeps_lifetime
            && let Some(same) = self.find_copy(vec![old.clone()], content).await?
        {
            return self.keep(same).await;
        }
        let copy = self.duplicate(content, Some(&old)).await?;
        let document = self.upload(name, content, Some(&old)).await?;
        if let Some(copy) = copy {
            note_duplicate(&printable::line(name), &copy);
        }
        if matches!(self.options.replaces, Replaces::Namesake)
            && old["attributes"].is_object()
            && old["attributes"] != self.options.attributes
        {
            let (id, attributes) = (text(&old["id"]), &old["attributes"]);
            let warning = format!(
                "{name} has replaced {id} by its name, and keeps its attributes {attributes}; check that they fit"
            );
            eprintln!("izar: warning: {}", printable::line(&warning));
        }
        if self.options.lifetime_s.is_some() && old["expires_at"].is_null() {
            eprintln!(
                "izar: note: the file of the earlier version, {}, does not expire; `izar knowledge unused` will list it",
                text(&old["id"])
            );
        }
        note_if_withdrawn(&document);
        Ok(("replaced", document))
    }

    /// A document with this content, other than the one that is being replaced.
    async fn duplicate(
        &self,
        content: &[u8],
        old: Option<&Value>,
    ) -> anyhow::Result<Option<Value>> {
        let filter = format!("&file_sha256={}", blob::hash(content));
        let mut copies = self.similar(&filter).await?;
        copies.retain(|copy| old.is_none_or(|old| old["id"] != copy["id"]));
        self.find_copy(copies, content).await
    }

    /// The newest documents that pass a filter.
    async fn similar(&self, filter: &str) -> anyhow::Result<Vec<Value>> {
        let page = self
            .api
            .get(&format!("{}?limit={SIMILAR}{filter}", self.path))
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
            let id = text(&document["id"]);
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
        let lifetime_s = self.options.lifetime_s.or_else(|| lifetime_of(old?));
        let seconds = lifetime_s.map(|seconds| seconds.to_string());
        let mut fields = vec![("purpose", "assistants")];
        fields.extend(
            seconds
                .as_deref()
                .map(|seconds| ("expires_after[seconds]", seconds)),
        );
        let id = text(&self.api.form("/v1/files", &fields, name, content).await?["id"]);
        let body = match old {
            Some(old) => json!({"file_id": id, "replaces": old["id"]}),
            None => json!({"file_id": id, "attributes": self.options.attributes}),
        };
        let indexed = async { self.wait(self.api.post(&self.path, &body).await?).await }.await;
        if let Err(error) = &indexed {
            let deleted = self.api.delete(&format!("/v1/files/{id}")).await;
            deleted
                .with_context(|| format!("{error:#}; and its upload {id} could not be deleted"))?;
        }
        indexed
    }

    async fn wait(&self, mut document: Value) -> anyhow::Result<Value> {
        let path = format!("{}/{}", self.path, text(&document["id"]));
        while document["status"] == "in_progress" {
            tokio::time::sleep(LOOK).await;
            document = self.api.get(&path).await?;
        }
        ensure!(
            document["status"] == "completed",
            text(&document["last_error"]["message"])
        );
        Ok(document)
    }
}

fn note_if_withdrawn(document: &Value) {
    if document["withdrawn"] == true {
        let id = text(&document["id"]);
        eprintln!("izar: note: {id} stays withdrawn until `izar knowledge reinstate`");
    }
}

fn note_duplicate(shown: &str, copy: &Value) {
    let other = printable::line(&text(&copy["filename"]));
    let id = text(&copy["id"]);
    eprintln!("izar: note: {shown} is a duplicate of {other} ({id})");
}

fn lifetime_of(document: &Value) -> Option<u64> {
    document["expires_after"]["seconds"].as_u64()
}
