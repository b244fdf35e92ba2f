//! Finds the document that each file of `izar knowledge add --replace` replaces, before anything is changed.
//!
//! A document belongs to a file if its name is an end of the file's path: `fees.txt` or `retail/fees.txt` for
//! `/drive/retail/fees.txt`. A name with fewer folders than the file's own could also be another file's, so replacing
//! that document needs consent. Letters about two patients can have one name, so all attributes must match too.

use std::collections::{BTreeSet, HashMap, HashSet};

use anyhow::{bail, ensure};
use serde_json::{Value, json};

use super::folders::LocalFile;
use super::{list, pairs};
use crate::api::{InferenceApiClient, json_text};
use crate::consent::{ConsentArgs, Loss};

const CHOOSE_DOCUMENT_ADVICE: &str =
    "give all its attributes with --set, or its id to `izar knowledge replace`";

/// Compares files with the documents of one knowledge base.
pub struct ReplacementFinder<'a> {
    pub api: &'a InferenceApiClient,
    /// The API path of the knowledge base's documents.
    pub documents_path: &'a str,
    pub attributes: &'a Value,
}

/// The documents that may belong to some files.
#[derive(Default)]
struct StoredDocuments {
    by_name: HashMap<String, Vec<Value>>,
    /// The id, name and attributes of all that searches find and that have the attributes. Empty unless there is a folder.
    searchable: Vec<Value>,
}

impl ReplacementFinder<'_> {
    /// Sets what each file replaces. If there is a folder, it returns the documents that no file belongs to.
    pub async fn assign(
        &self,
        files: &mut [LocalFile],
        consent: ConsentArgs,
        as_json: bool,
    ) -> anyhow::Result<Vec<Value>> {
        let mut names = HashSet::new();
        for file in &*files {
            ensure!(
                names.insert(file.name.clone()),
                "{} has the same name as another of these files, so one would replace the other; nothing was added",
                file.path.display()
            );
        }
        let stored = self.load_documents(files).await?;

        // The documents of unchanged files are claimed first, because several can have one name without its folder.
        let mut claimed = HashSet::new();
        let mut doubtful = Vec::new();
        for file in &mut *files {
            let (by_path, mut by_shorter_name) = stored.candidates(file, &names);
            by_shorter_name.retain(|document| self.has_attributes(document));
            if let Some(other) = by_path.first() {
                let mut candidates = by_path.clone();
                candidates.retain(|document| self.has_attributes(document));
                ensure!(
                    !candidates.is_empty(),
                    "nothing was changed, because {} has other attributes than --set gives; replace it with `izar knowledge replace`, or leave out --replace to keep both",
                    list::describe(other)
                );
                self.choose(file, candidates, &mut claimed).await?;
            } else if let Some(copy) = self.find_copy(file, &by_shorter_name).await? {
                claimed.insert(json_text(&copy["id"]));
                file.name = json_text(&copy["filename"]);
                file.replaces = Some(copy);
            } else {
                doubtful.push((file, by_shorter_name));
            }
        }

        let certain = claimed.clone();
        let mut guesses = Vec::new();
        for (file, mut candidates) in doubtful {
            candidates.retain(|document| !certain.contains(&json_text(&document["id"])));
            self.choose(file, candidates, &mut claimed).await?;
            let guess = |old| format!("{} with {}", list::describe(old), file.name);
            guesses.extend(file.replaces.as_ref().map(guess));
        }
        if !guesses.is_empty() {
            let effect = format!(
                "replaces documents whose names lack a folder: {}",
                guesses.join("; ")
            );
            consent.require(Loss::new(effect), as_json).await?;
        }

        let mut unclaimed = stored.searchable;
        unclaimed.retain(|document| !claimed.contains(&json_text(&document["id"])));
        Ok(unclaimed)
    }

    /// Lets a file replace its only candidate, if it has one.
    async fn choose(
        &self,
        file: &mut LocalFile,
        candidates: Vec<Value>,
        claimed: &mut HashSet<String>,
    ) -> anyhow::Result<()> {
        let Some(old) = list::at_most_one(&file.name, candidates, CHOOSE_DOCUMENT_ADVICE)? else {
            return Ok(());
        };
        if !claimed.insert(json_text(&old["id"])) {
            bail!(
                "nothing was changed, because {} and another file could both replace {}; run `izar knowledge replace` with the right one",
                file.name,
                list::describe(&old)
            );
        }
        let count = |attributes: &Value| attributes.as_object().map_or(0, serde_json::Map::len);
        if count(&old["attributes"]) > count(self.attributes)
            && self
                .find_copy(file, std::slice::from_ref(&old))
                .await?
                .is_none()
        {
            bail!(
                "nothing was changed, because {} has attributes that --set does not give; if {} is its new version, {CHOOSE_DOCUMENT_ADVICE}",
                list::describe(&old),
                file.path.display()
            );
        }

        let old_name = json_text(&old["filename"]);
        if old_name.len() > file.name.len() {
            file.name = old_name;
        }
        file.replaces = Some(old);
        Ok(())
    }

    /// A folder is compared with the whole knowledge base, and single files are looked up by their names.
    async fn load_documents(&self, files: &[LocalFile]) -> anyhow::Result<StoredDocuments> {
        let wanted = BTreeSet::from_iter(files.iter().flat_map(LocalFile::possible_names));
        let has_folder = files.iter().any(|file| file.is_from_folder);
        let filters = if has_folder {
            vec![String::new()]
        } else {
            Vec::from_iter(wanted.iter().map(|name| list::filename_filter(name)))
        };

        let mut stored = StoredDocuments::default();
        for filter in filters {
            let mut pages = self.api.paginate(self.documents_path, &filter);
            while let Some(documents) = pages.next_page().await? {
                for document in documents {
                    if document["status"] == "failed" {
                        continue;
                    }
                    if has_folder && document["withdrawn"] != true && self.has_attributes(&document)
                    {
                        stored.searchable.push(json!({
                            "id": document["id"],
                            "filename": document["filename"],
                            "attributes": document["attributes"],
                        }));
                    }
                    let name = json_text(&document["filename"]);
                    if wanted.contains(name.as_str()) {
                        stored.by_name.entry(name).or_default().push(document);
                    }
                }
            }
        }
        Ok(stored)
    }

    async fn find_copy(
        &self,
        file: &LocalFile,
        documents: &[Value],
    ) -> anyhow::Result<Option<Value>> {
        if documents.is_empty() {
            return Ok(None);
        }
        // A file that cannot be read fails when it is added.
        let content = std::fs::read(&file.path).unwrap_or_default();
        list::find_copy(self.api, documents.to_vec(), &content).await
    }

    fn has_attributes(&self, document: &Value) -> bool {
        let mut wanted = self.attributes.as_object().into_iter().flatten();
        wanted.all(|(key, value)| pairs::has_attribute(document, key, &json_text(value)))
    }
}

impl StoredDocuments {
    /// The documents whose names have at least a file's folders, and those whose names have fewer. `taken` has the
    /// names of all files, each of which belongs to that file alone.
    fn candidates(&self, file: &LocalFile, taken: &HashSet<String>) -> (Vec<Value>, Vec<Value>) {
        let names = file.possible_names();
        let documents = names
            .filter(|name| *name == file.name || !taken.contains(*name))
            .filter_map(|name| self.by_name.get(name));
        documents
            .flatten()
            .cloned()
            .partition(|document| json_text(&document["filename"]).len() >= file.name.len())
    }
}
