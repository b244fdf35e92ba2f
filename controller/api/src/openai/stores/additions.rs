//! Checks the files that a request adds to a knowledge base, and makes their documents.

use izar_common::id::ItemId;
use izar_gateway::request::AuthorizedRequest;
use izar_inference::error::Error;
use izar_inference::file_access::FileUse;
use izar_inference::items::{UploadedFileMetadata, ordered_after, retry_on_conflict};
use izar_services::knowledge::{
    self, DocumentMetadata, KnowledgeBaseSettings, documents_of, reindex, versions, withdrawals,
};
use izar_state::items::knowledge_bases::DocumentStatus;
use izar_state::items::{ItemKind, ProjectItem};
use izar_state::preconditions::CommandPrecondition;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::{VectorStoreRouteDeps, refuse_expiry};
use crate::openai::objects::{self, FILE_ID_PREFIX};

/// The most files in one request, as in OpenAI's API.
pub const MAX_VECTOR_STORE_FILES_PER_REQUEST: usize = 2000;

/// The default size of a passage and of its overlap, in tokens: a paragraph or two.
const DEFAULT_PASSAGE_TOKENS: usize = 256;
const DEFAULT_PASSAGE_OVERLAP_TOKENS: usize = 32;

/// The longest JSON of a document's attributes. Valid attributes are never longer, even if every character is escaped.
const MAX_ATTRIBUTES_JSON_BYTES: usize = 128 << 10;

/// Attributes that are checked while the body is parsed, because parsed JSON takes many times its size.
#[derive(Clone, Default, Deserialize)]
#[serde(try_from = "Box<RawValue>")]
pub struct DocumentAttributes(pub Map<String, Value>);

/// A file to add.
#[derive(Deserialize)]
pub struct Addition {
    file_id: String,
    attributes: Option<DocumentAttributes>,
    chunking_strategy: Option<Chunking>,
    /// The file of the document that this one replaces. OpenAI does not have this field.
    #[serde(alias = "replace")]
    replaces: Option<String>,
    /// Whether to force OCR. Without it, a new version is read like the old one. OpenAI does not have this field.
    ocr: Option<bool>,
    expires_after: Option<IgnoredAny>,
}

/// A file that can be added, with the metadata of its document.
pub struct ValidatedVectorStoreFile {
    file: ItemId,
    metadata: DocumentMetadata,
    has_attributes: bool,
    has_ocr_choice: bool,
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
    /// One addition for each file, all with the same settings.
    pub fn for_files(
        ids: Option<Vec<String>>,
        attributes: Option<DocumentAttributes>,
        chunking_strategy: Option<Chunking>,
        ocr: Option<bool>,
    ) -> Vec<Self> {
        let to_addition = |file_id| Self {
            file_id,
            attributes: attributes.clone(),
            chunking_strategy,
            replaces: None,
            ocr,
            expires_after: None,
        };
        // One file too many is enough for `validate_additions` to refuse the request.
        ids.into_iter()
            .flatten()
            .take(MAX_VECTOR_STORE_FILES_PER_REQUEST + 1)
            .map(to_addition)
            .collect()
    }
}

impl TryFrom<Box<RawValue>> for DocumentAttributes {
    type Error = String;

    fn try_from(json: Box<RawValue>) -> Result<Self, String> {
        if json.get().len() > MAX_ATTRIBUTES_JSON_BYTES {
            return Err(format!(
                "it is longer than {MAX_ATTRIBUTES_JSON_BYTES} bytes"
            ));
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
    objects::check_metadata_limits(
        "attributes",
        attributes
            .iter()
            .map(|(key, value)| (key, value.as_str().unwrap_or_default())),
    )
}

/// Validates all files before any is added. Returns each file once.
pub async fn validate_additions(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
    settings: &KnowledgeBaseSettings,
    additions: Vec<Addition>,
) -> Result<Vec<ValidatedVectorStoreFile>, Error> {
    if additions.len() > MAX_VECTOR_STORE_FILES_PER_REQUEST {
        return Err(Error::invalid(
            "file_ids",
            format!("at most {MAX_VECTOR_STORE_FILES_PER_REQUEST} files can be added at once"),
        ));
    }
    let mut validated: Vec<ValidatedVectorStoreFile> = Vec::new();
    for addition in additions {
        refuse_expiry(addition.expires_after)?;
        let file = objects::find_file(&deps.items, request, &addition.file_id, FileUse::Input)?;
        let UploadedFileMetadata { name: filename, .. } = deps.items.read_label(&file).await?;
        knowledge::check_file(&deps.knowledge_service, settings, &file, &filename).await?;

        let forces_ocr = addition.ocr == Some(true);
        if forces_ocr {
            knowledge::check_forced_ocr(&deps.knowledge_service, settings)?;
        }

        let replaces = addition
            .replaces
            .map(|id| objects::parse_id(FILE_ID_PREFIX, &id))
            .transpose()?;
        if replaces == Some(file.id) {
            let message = "a file cannot replace itself; upload the new version first";
            return Err(Error::invalid("replaces", message));
        }

        let has_attributes = addition.attributes.is_some();
        let DocumentAttributes(attributes) = addition.attributes.unwrap_or_default();
        let (tokens, overlap) = match addition.chunking_strategy {
            Some(Chunking::Static { r#static: size }) => {
                (size.max_chunk_size_tokens, size.chunk_overlap_tokens)
            }
            _ => (DEFAULT_PASSAGE_TOKENS, DEFAULT_PASSAGE_OVERLAP_TOKENS),
        };
        if !(100..=4096).contains(&tokens) || overlap > tokens / 2 {
            let message = "`max_chunk_size_tokens` must be from 100 to 4096, and `chunk_overlap_tokens` at most half of it";
            return Err(Error::invalid("chunking_strategy", message));
        }
        if let Some(duplicate) = validated.iter().find(|other| other.file == file.id) {
            if duplicate.metadata.attributes == attributes
                && duplicate.replaces == replaces
                && duplicate.metadata.forces_ocr == forces_ocr
            {
                continue;
            }
            let message = format!(
                "{} is named twice, with different attributes, `replaces` or `ocr`",
                addition.file_id
            );
            return Err(Error::invalid("attributes", message));
        }
        let metadata = DocumentMetadata {
            filename,
            attributes,
            tokens,
            overlap,
            edition: None,
            forces_ocr,
        };
        validated.push(ValidatedVectorStoreFile {
            file: file.id,
            metadata,
            has_attributes,
            has_ocr_choice: addition.ocr.is_some(),
            replaces,
        });
    }
    Ok(validated)
}

/// Adds files to a store, and returns their documents. A file that is there already stays as it is,
/// unless it has failed.
pub async fn add_documents(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
    store: &ProjectItem,
    additions: Vec<ValidatedVectorStoreFile>,
) -> Result<Vec<ProjectItem>, Error> {
    for addition in &additions {
        check_against_store(deps, store, addition).await?;
        refuse_withdrawn_copy(deps, store, addition).await?;
    }

    let edition = reindex::edition_for_new_document(&deps.knowledge_service, store).await?;
    let mut added = Vec::new();
    for mut addition in additions {
        addition.metadata.edition = edition;
        // The mark comes first, so that no crash leaves a document without one.
        deps.items
            .mark_knowledge_base_file(&store.project, addition.file)
            .await?;
        added.push(retry_on_conflict(|| try_add_document(deps, request, store, &addition)).await?);
    }
    Ok(added)
}

async fn try_add_document(
    deps: &VectorStoreRouteDeps,
    request: &AuthorizedRequest,
    store: &ProjectItem,
    addition: &ValidatedVectorStoreFile,
) -> Result<ProjectItem, Error> {
    let knowledge_service = &deps.knowledge_service;
    let caller = &request.caller;
    let replaced = addition
        .replaces
        .map(|file| documents_of(knowledge_service, store, file));
    let replaced = replaced.unwrap_or_default();
    // Read the file's documents first, so that `earlier` has no document that another request adds from now on.
    let earlier = documents_of(knowledge_service, store, addition.file);
    let document = match existing_document(deps, store, addition.file) {
        Some(document) => {
            // Another request may have added it since the first check.
            check_against_store(deps, store, addition).await?;
            document
        }
        None => {
            for failed in earlier {
                deps.items.remove(caller, failed.id).await?;
            }
            let owners = vec![store.id, addition.file];
            let mut item = deps.items.new_item(caller, ItemKind::Document, owners);
            let mut metadata = addition.metadata.clone();
            let mut preconditions = vec![CommandPrecondition::NoDocument(
                store.qualified_id(),
                addition.file,
            )];
            if let Some(replaced) = replaced.last() {
                item = ordered_after(replaced, item);
                if !addition.has_ocr_choice {
                    metadata.forces_ocr =
                        reindex::has_forced_ocr(knowledge_service, replaced).await?;
                }
                if !addition.has_attributes {
                    let (attributes, unchanged) =
                        versions::read_attributes(knowledge_service, replaced).await?;
                    metadata.attributes = attributes;
                    preconditions.push(unchanged);
                }
            }
            deps.items
                .put_if_unchanged(preconditions, item, &metadata)
                .await?
        }
    };
    // A copy of a withdrawn document stays withdrawn, because it changes only the name or the lifetime.
    if let Some(replaced) = addition.replaces
        && let file = deps.items.find(&store.project, addition.file, |_| true)?
        && withdrawals::is_withdrawn_copy(knowledge_service, store, replaced, &file).await?
    {
        withdrawals::set_withdrawn(
            knowledge_service,
            caller,
            std::slice::from_ref(&document),
            true,
        )
        .await?;
    }
    for replaced in &replaced {
        versions::replace(knowledge_service, caller, replaced, &document).await?;
    }
    Ok(document)
}

/// Refuses a new copy of a withdrawn document, because searches would find it. A copy that replaces the document is
/// accepted, and stays withdrawn.
async fn refuse_withdrawn_copy(
    deps: &VectorStoreRouteDeps,
    store: &ProjectItem,
    addition: &ValidatedVectorStoreFile,
) -> Result<(), Error> {
    if existing_document(deps, store, addition.file).is_some() {
        return Ok(());
    }
    let file = deps.items.find(&store.project, addition.file, |_| true)?;
    let name = &addition.metadata.filename;
    let mut copies =
        withdrawals::withdrawn_copies(&deps.knowledge_service, &deps.tags, store, &file, name)
            .await?;
    if addition.replaces.is_some_and(|old| copies.contains(&old)) {
        return Ok(());
    }
    copies.retain(|copy| existing_document(deps, store, *copy).is_some());
    let Some(copy) = copies.first() else {
        return Ok(());
    };
    let message = format!(
        "{FILE_ID_PREFIX}{} has the same content as {FILE_ID_PREFIX}{copy}, which is withdrawn; reinstate that document, or remove it first",
        addition.file
    );
    Err(Error::invalid("file_id", message))
}

/// Refuses an addition that contradicts the documents that the store already has.
async fn check_against_store(
    deps: &VectorStoreRouteDeps,
    store: &ProjectItem,
    addition: &ValidatedVectorStoreFile,
) -> Result<(), Error> {
    let knowledge_service = &deps.knowledge_service;
    let existing = existing_document(deps, store, addition.file);
    if let Some(document) = &existing
        && !addition.metadata.attributes.is_empty()
        && versions::current_metadata(knowledge_service, document)
            .await?
            .attributes
            != addition.metadata.attributes
    {
        let message = format!(
            "{FILE_ID_PREFIX}{} is in the knowledge base with other attributes; change them there, or remove it first",
            addition.file
        );
        return Err(Error::invalid("attributes", message));
    }
    if let Some(document) = &existing
        && addition.has_ocr_choice
        && reindex::has_forced_ocr(knowledge_service, document).await?
            != addition.metadata.forces_ocr
    {
        let message = format!(
            "{FILE_ID_PREFIX}{} is in the knowledge base with another `ocr`; send that to its `/reindex` instead",
            addition.file
        );
        return Err(Error::invalid("ocr", message));
    }
    // A client may repeat a request whose response it lost.
    let replaced = existing.map(|document| versions::replaced_files(knowledge_service, &document));
    if let Some(old) = addition.replaces
        && documents_of(knowledge_service, store, old).is_empty()
        && !replaced.unwrap_or_default().contains(&old)
    {
        let message =
            format!("{FILE_ID_PREFIX}{old} is not in the knowledge base, or was replaced already");
        return Err(Error::invalid("replaces", message));
    }
    Ok(())
}

/// The document of a file, unless it has failed.
fn existing_document(
    deps: &VectorStoreRouteDeps,
    store: &ProjectItem,
    file: ItemId,
) -> Option<ProjectItem> {
    let mut documents = documents_of(&deps.knowledge_service, store, file).into_iter();
    documents.find(|document| {
        DocumentStatus::of(reindex::current_result(&deps.knowledge_service, document).as_ref())
            != DocumentStatus::Failed
    })
}
