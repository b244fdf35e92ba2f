//! Checks the files that a request adds to a knowledge base, and makes their documents.

use izar_common::id::ItemId;
use izar_gateway::request::Taken;
use izar_inference::error::Error;
use izar_inference::items::{File, following, repeating};
use izar_services::knowledge::{
    self, Document, Store, documents_of, readings, versions, withdrawals,
};
use izar_state::expected::Expected;
use izar_state::items::stores::Status;
use izar_state::items::{Item, Kind};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::{Handles, refuse_expiry};
use crate::openai::objects::{self, FILE};

/// The most files in one request, as in OpenAI's API.
pub const FILES: usize = 2000;

/// The usual size of a passage and of its overlap, in tokens: a paragraph or two.
const TOKENS: usize = 256;
const OVERLAP: usize = 32;

/// No valid attributes have more bytes of JSON, even if every character is escaped.
const ATTRIBUTE_BYTES: usize = 128 << 10;

/// Attributes that are checked while the body is parsed, because parsed JSON takes many times its size.
#[derive(Clone, Default, Deserialize)]
#[serde(try_from = "Box<RawValue>")]
pub struct Attributes(pub Map<String, Value>);

/// A file to add.
#[derive(Deserialize)]
pub struct Addition {
    file_id: String,
    attributes: Option<Attributes>,
    chunking_strategy: Option<Chunking>,
    /// The file of the document that it corrects. OpenAI does not have this.
    #[serde(alias = "replace")]
    replaces: Option<String>,
    expires_after: Option<IgnoredAny>,
}

/// A file that can be added, with the label of its document.
pub struct Checked {
    file: ItemId,
    label: Document,
    has_attributes: bool,
    replaces: Option<ItemId>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Chunking {
    Auto,
    Static { r#static: Size },
}

#[derive(Clone, Copy, Deserialize)]
pub struct Size {
    max_chunk_size_tokens: usize,
    chunk_overlap_tokens: usize,
}

impl Addition {
    /// Several files with the same settings.
    pub fn each(
        ids: Option<Vec<String>>,
        attributes: Option<Attributes>,
        chunking_strategy: Option<Chunking>,
    ) -> Vec<Self> {
        let one = |file_id| Self {
            file_id,
            attributes: attributes.clone(),
            chunking_strategy,
            replaces: None,
            expires_after: None,
        };
        // One too many is enough for `check` to refuse them.
        ids.into_iter().flatten().take(FILES + 1).map(one).collect()
    }
}

impl TryFrom<Box<RawValue>> for Attributes {
    type Error = String;

    fn try_from(json: Box<RawValue>) -> Result<Self, String> {
        if json.get().len() > ATTRIBUTE_BYTES {
            return Err(format!("it is longer than {ATTRIBUTE_BYTES} bytes"));
        }
        let attributes = serde_json::from_str(json.get()).map_err(|_| "it must be an object")?;
        check_attributes(&attributes).map_err(|error| error.to_string())?;
        Ok(Self(attributes))
    }
}

fn check_attributes(attributes: &Map<String, Value>) -> Result<(), Error> {
    if !attributes
        .values()
        .all(|value| value.is_string() || value.is_number() || value.is_boolean())
    {
        return Err(Error::invalid(
            "attributes",
            "`attributes` can have only strings, numbers and booleans",
        ));
    }
    objects::check_pairs(
        "attributes",
        attributes
            .iter()
            .map(|(key, value)| (key, value.as_str().unwrap_or_default())),
    )
}

/// Checks all files before any is added. Returns each once.
pub async fn check(
    handles: &Handles,
    taken: &Taken,
    store: &Store,
    additions: Vec<Addition>,
) -> Result<Vec<Checked>, Error> {
    if additions.len() > FILES {
        return Err(Error::invalid(
            "file_ids",
            format!("at most {FILES} files can be added at once"),
        ));
    }
    let mut checked: Vec<Checked> = Vec::new();
    for addition in additions {
        refuse_expiry(addition.expires_after)?;
        let file = objects::find(&handles.items, taken, FILE, &addition.file_id)?;
        let File { name: filename, .. } = handles.items.label(&file).await?;
        knowledge::check_file(&handles.knowledge, store, &file, &filename).await?;

        let replaces = addition
            .replaces
            .map(|id| objects::id(FILE, &id))
            .transpose()?;
        if let Some(old) = replaces {
            handles
                .items
                .check_level("replaces", Kind::Replacement.level())?;
            if old == file.id {
                let message = "a file cannot replace itself; upload the new version first";
                return Err(Error::invalid("replaces", message));
            }
        }

        let has_attributes = addition.attributes.is_some();
        let Attributes(attributes) = addition.attributes.unwrap_or_default();
        let (tokens, overlap) = match addition.chunking_strategy {
            Some(Chunking::Static { r#static: size }) => {
                (size.max_chunk_size_tokens, size.chunk_overlap_tokens)
            }
            _ => (TOKENS, OVERLAP),
        };
        if !(100..=4096).contains(&tokens) || overlap > tokens / 2 {
            let message = "`max_chunk_size_tokens` must be from 100 to 4096, and `chunk_overlap_tokens` at most half of it";
            return Err(Error::invalid("chunking_strategy", message));
        }
        if let Some(first) = checked.iter().find(|one| one.file == file.id) {
            if first.label.attributes == attributes && first.replaces == replaces {
                continue;
            }
            let message = format!(
                "{} is named twice, with different attributes or `replaces`",
                addition.file_id
            );
            return Err(Error::invalid("attributes", message));
        }
        let label = Document {
            filename,
            attributes,
            tokens,
            overlap,
            edition: None,
        };
        checked.push(Checked {
            file: file.id,
            label,
            has_attributes,
            replaces,
        });
    }
    Ok(checked)
}

/// Adds files to a store, and returns their documents. A file that is there already stays as it is,
/// unless it has failed.
pub async fn add(
    handles: &Handles,
    taken: &Taken,
    store: &Item,
    checked: Vec<Checked>,
) -> Result<Vec<Item>, Error> {
    for one in &checked {
        check_in_store(handles, store, one).await?;
        refuse_withdrawn(handles, store, one).await?;
    }

    let edition = readings::edition_in(&handles.knowledge, store).await?;
    let mut added = Vec::new();
    for mut one in checked {
        one.label.edition = edition;
        added.push(repeating(|| try_add(handles, taken, store, &one)).await?);
    }
    Ok(added)
}

async fn try_add(
    handles: &Handles,
    taken: &Taken,
    store: &Item,
    one: &Checked,
) -> Result<Item, Error> {
    let (knowledge, caller) = (&handles.knowledge, &taken.caller);
    let old = one
        .replaces
        .map(|file| documents_of(knowledge, store, file));
    let old = old.unwrap_or_default();
    // Read first, so that it has no document that another request adds from now on.
    let earlier = documents_of(knowledge, store, one.file);
    let document = match existing(handles, store, one.file) {
        Some(document) => {
            // Another request may have added it since the first check.
            check_in_store(handles, store, one).await?;
            document
        }
        None => {
            for failed in earlier {
                handles.items.remove(caller, failed.id).await?;
            }
            let owners = vec![store.id, one.file];
            let mut item = handles.items.describe(caller, Kind::Document, owners);
            let mut label = one.label.clone();
            let mut expected = vec![Expected::NoDocument(store.name(), one.file)];
            if let Some(old) = old.last() {
                item = following(old, item);
                if !one.has_attributes {
                    let (attributes, unchanged) = versions::read_attributes(knowledge, old).await?;
                    label.attributes = attributes;
                    expected.push(unchanged);
                }
            }
            handles.items.put_if(expected, item, &label).await?
        }
    };
    // A copy corrects nothing but a name or a lifetime.
    if let Some(old) = one.replaces
        && let file = handles.items.find(&store.project, one.file, |_| true)?
        && withdrawals::is_withdrawn_copy(knowledge, store, old, &file).await?
    {
        withdrawals::set(knowledge, caller, std::slice::from_ref(&document), true).await?;
    }
    for old in &old {
        versions::replace(knowledge, caller, old, &document).await?;
    }
    Ok(document)
}

/// Refuses a new copy of a withdrawn document, which searches would find. One that replaces it stays withdrawn.
async fn refuse_withdrawn(handles: &Handles, store: &Item, one: &Checked) -> Result<(), Error> {
    if existing(handles, store, one.file).is_some() {
        return Ok(());
    }
    let file = handles.items.find(&store.project, one.file, |_| true)?;
    let name = &one.label.filename;
    let mut copies =
        withdrawals::copies(&handles.knowledge, &handles.tags, store, &file, name).await?;
    if one.replaces.is_some_and(|old| copies.contains(&old)) {
        return Ok(());
    }
    copies.retain(|copy| existing(handles, store, *copy).is_some());
    let Some(copy) = copies.first() else {
        return Ok(());
    };
    let message = format!(
        "{FILE}{} has the same content as {FILE}{copy}, which is withdrawn; reinstate that document, or remove it first",
        one.file
    );
    Err(Error::invalid("file_id", message))
}

/// Refuses what contradicts the documents that the store has.
async fn check_in_store(handles: &Handles, store: &Item, one: &Checked) -> Result<(), Error> {
    let knowledge = &handles.knowledge;
    let existing = existing(handles, store, one.file);
    if let Some(document) = &existing
        && !one.label.attributes.is_empty()
        && versions::label(knowledge, document).await?.attributes != one.label.attributes
    {
        let message = format!(
            "{FILE}{} is in the knowledge base with other attributes; change them there, or remove it first",
            one.file
        );
        return Err(Error::invalid("attributes", message));
    }
    // A client may repeat a request whose answer it lost.
    let replaced = existing.map(|document| versions::replaced_files(knowledge, &document));
    if let Some(old) = one.replaces
        && documents_of(knowledge, store, old).is_empty()
        && !replaced.unwrap_or_default().contains(&old)
    {
        let message = format!("{FILE}{old} is not in the knowledge base, or was replaced already");
        return Err(Error::invalid("replaces", message));
    }
    Ok(())
}

/// The document of a file, unless it has failed.
fn existing(handles: &Handles, store: &Item, file: ItemId) -> Option<Item> {
    let mut documents = documents_of(&handles.knowledge, store, file).into_iter();
    documents.find(|document| {
        Status::of(readings::ending(&handles.knowledge, document).as_ref()) != Status::Failed
    })
}
