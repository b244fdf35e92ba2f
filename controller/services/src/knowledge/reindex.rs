//! Ingests a document again, with newer parsers or for another model, for `izar knowledge reindex`.
//!
//! Items never change, and removing a document would erase the conversations that used it. So reindexing adds another
//! [`ItemKind::Document`], which the original owns. The new document replaces the original in searches once it has its
//! passages, and goes wherever the original goes. Clients only see originals.

use izar_common::id::ItemId;
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::items::ordered_after;
use izar_state::ReplicatedState;
use izar_state::items::{ItemKind, ItemKindDiscriminant, ProjectItem};

use super::{
    DocumentMetadata, IngestedPassagesMetadata, KnowledgeBase, KnowledgeBaseSettings,
    KnowledgeService,
};

/// The edition of a new knowledge base. Add one when the parsers have improved so much that stored documents are worth
/// reindexing. What version 0.1.0 stored has no edition, and keeps its texts and scores.
pub const NEWEST_EDITION: Option<u16> = Some(4);

/// From this edition on, a passage knows its document and its record.
pub(super) const INGEST_EDITION_WITH_PASSAGE_CONTEXT: u16 = 3;

/// Earlier editions may have misread tables, so their documents need reindexing. Later ones only gain from it.
pub(super) const MIN_EDITION_WITHOUT_REINDEX: Option<u16> = Some(2);

/// The edition of a document that is added to a knowledge base. It has none until an old knowledge base is reindexed.
pub async fn edition_for_new_document(
    knowledge_service: &KnowledgeService,
    knowledge_base: &ProjectItem,
) -> Result<Option<u16>, Error> {
    let mut latest = knowledge_service
        .items
        .read_label::<KnowledgeBaseSettings>(knowledge_base)
        .await?
        .edition;
    let newest = |state: &ReplicatedState| {
        state
            .owned_items(knowledge_base, ItemKindDiscriminant::Document)
            .next_back()
    };
    if latest.is_none()
        && let Some(newest) = knowledge_service.raft.state().read(newest)
    {
        latest = knowledge_service
            .items
            .read_label::<DocumentMetadata>(&newest)
            .await?
            .edition;
    }
    Ok(latest.and(NEWEST_EDITION))
}

/// The original that a document belongs to, which may be the document itself.
pub fn original_of(document: &ProjectItem) -> ItemId {
    document.owners.get(2).copied().unwrap_or(document.id)
}

/// The passages of an original's current document, or its failure.
pub fn current_result(
    knowledge_service: &KnowledgeService,
    original: &ProjectItem,
) -> Option<ProjectItem> {
    knowledge_service
        .raft
        .state()
        .read(|state| state.result_or_failure(&state.current_document(original)))
}

/// Whether an original's current document should be reindexed.
pub async fn needs_reindex(
    knowledge_service: &KnowledgeService,
    base: &KnowledgeBase,
    original: &ProjectItem,
) -> Result<bool, Error> {
    let document = knowledge_service
        .raft
        .state()
        .read(|state| state.current_document(original));
    is_outdated(
        knowledge_service,
        base,
        &document,
        MIN_EDITION_WITHOUT_REINDEX,
    )
    .await
}

/// Whether an original's current document was read with forced OCR.
pub async fn has_forced_ocr(
    knowledge_service: &KnowledgeService,
    original: &ProjectItem,
) -> Result<bool, Error> {
    let state = knowledge_service.raft.state();
    let document = state.read(|state| state.current_document(original));
    let metadata: DocumentMetadata = knowledge_service.items.read_label(&document).await?;
    Ok(metadata.forces_ocr)
}

/// Whether a document is of an edition before `min_edition`, or has the vectors or the scans of an earlier model.
pub(super) async fn is_outdated(
    knowledge_service: &KnowledgeService,
    base: &KnowledgeBase,
    document: &ProjectItem,
    min_edition: Option<u16>,
) -> Result<bool, Error> {
    let metadata: DocumentMetadata = knowledge_service.items.read_label(document).await?;
    let passages = knowledge_service
        .items
        .result_or_failure(document)
        .filter(|item| item.kind == ItemKind::Passages);
    Ok(match passages {
        _ if metadata.edition < min_edition => true,
        Some(passages) => {
            let ingested = IngestedPassagesMetadata::load(knowledge_service, &passages).await?;
            ingested.space != base.embedding_space
                || (ingested.depends_on_vision_model
                    && ingested.vision_model != base.settings.vision_model)
        }
        None => false,
    })
}

/// Begins to reindex an original, unless an up-to-date document has succeeded or is under way. Without
/// `forces_ocr`, it is read in the same way as before.
pub async fn begin(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    base: &KnowledgeBase,
    original: &ProjectItem,
    forces_ocr: Option<bool>,
) -> Result<(), Error> {
    let items = &knowledge_service.items;
    let reindexed = items.owned_items(original, &ItemKind::Document);
    let newest = reindexed.last().unwrap_or(original);
    let has_failed = items
        .result_or_failure(newest)
        .is_some_and(|ending| ending.kind == ItemKind::Failure);
    let previous: DocumentMetadata = items.read_label(newest).await?;
    let forces_ocr = match forces_ocr {
        Some(wanted) => wanted,
        None if has_failed => has_forced_ocr(knowledge_service, original).await?,
        None => previous.forces_ocr,
    };
    if !has_failed
        && forces_ocr == previous.forces_ocr
        && !is_outdated(knowledge_service, base, newest, NEWEST_EDITION).await?
    {
        return Ok(());
    }
    let metadata = DocumentMetadata {
        edition: NEWEST_EDITION,
        forces_ocr,
        ..previous
    };
    let document = items.new_item(caller, ItemKind::Document, original.lineage());
    items
        .put(ordered_after(newest, document), &metadata, &[])
        .await
        .map(drop)
}
