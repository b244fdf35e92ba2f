//! Parses, splits and embeds a document, and stores its passages. Each step reserves memory from the budget before it
//! allocates, and runs in its tenant's share of processes and threads.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use izar_documents::document::{DocumentContent, DocumentFormat, Paragraph};
use izar_documents::embedded_passages::EmbeddedPassages;
use izar_documents::passage::{self, Passage, PassageSize};
use izar_documents::reader;
use izar_inference::error::Error;
use izar_inference::internal;
use izar_inference::items::FILE_ID_PREFIX;
use izar_inference::job_authorization::BackgroundJobAuthorization;
use izar_inference::memory::MemoryReservation;
use izar_inference::models::ResolvedModel;
use izar_inference::request_context::RequestContext;
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::{ItemKind, ProjectItem};

use super::ocr::{DocumentOcr, check_forced_ocr};
use super::reindex::INGEST_EDITION_WITH_PASSAGE_CONTEXT;
use super::{
    DocumentMetadata, IngestedPassagesMetadata, KnowledgeBase, KnowledgeBaseSettings,
    KnowledgeService, file_of,
};

/// What the audit trail shows as the route of its turns.
const INGEST_AUDIT_ROUTE: &str = "/v1/vector_stores";

/// Passages in one turn: a second or two of a processor's time, so that other requests can run in between.
const EMBEDDING_BATCH_PASSAGES: usize = 64;

/// The most passages of a document, some 30,000 pages.
const MAX_DOCUMENT_PASSAGES: usize = 100_000;

/// How long a turn for passages or for a scanned page is retried.
pub const INGEST_RETRY_TIMEOUT: Duration = Duration::from_secs(600);

/// The special tokens that a model adds to each text, with a margin for texts that are counted in pieces.
const SPECIAL_TOKEN_MARGIN: usize = 8;

/// The tokens that a prefix must leave for a passage. Fewer would hardly hold a sentence.
const MIN_PASSAGE_TOKENS: usize = 32;

/// Refuses a file that plainly cannot be read, before it is added.
pub async fn check_file(
    knowledge_service: &KnowledgeService,
    settings: &KnowledgeBaseSettings,
    file: &ProjectItem,
    name: &str,
) -> Result<(), Error> {
    let named = DocumentFormat::from_file_name(name);
    // Version 0.1.0 accepts every file with such a name, so one bad file does not stop a batch.
    if let Some(
        DocumentFormat::Text
        | DocumentFormat::Markdown
        | DocumentFormat::Html
        | DocumentFormat::Pdf
        | DocumentFormat::Docx,
    ) = named
    {
        return Ok(());
    }
    let checked = match file.parts {
        ..=1 => Err(izar_documents::document::Error::Empty),
        _ => reader::check_start(
            named.unwrap_or_default(),
            settings.scan_policy(false),
            &knowledge_service.items.read_part(file, 1).await?,
        ),
    };
    let named = |error| format!("{name:.200} ({FILE_ID_PREFIX}{}): {error}", file.id);
    checked.map_err(|error| Error::invalid("file_id", named(error)))
}

/// Ingests a document, and returns once its passages are stored.
pub async fn ingest(
    knowledge_service: &KnowledgeService,
    document: &ProjectItem,
) -> Result<(), Error> {
    let base_item = knowledge_service
        .items
        .find(&document.project, document.owners[0], |_| true)?;
    let base = KnowledgeBase::load(knowledge_service, base_item).await?;
    let metadata: DocumentMetadata = knowledge_service.items.read_label(document).await?;
    let authorization = BackgroundJobAuthorization {
        key: document.key.clone(),
        operation: ApiOperationScope::Files,
        model: base.settings.model.clone(),
    };
    let work = async {
        let threads = &knowledge_service.budget.pools.file_processing;
        let tenant = &document.tenant;
        let mut base = base;
        let ctx = RequestContext::internal(INGEST_AUDIT_ROUTE);
        let caller = authorization.authorized_caller(&knowledge_service.keys)?;
        let model = base
            .embedder_for_documents(knowledge_service, &caller, &ctx)
            .await?;
        let size = passage_size(&model, &base.settings, &metadata)?;
        let (
            DocumentContent {
                paragraphs,
                warnings,
                ..
            },
            memory,
        ) = read_content(knowledge_service, document, &base.settings, &metadata).await?;
        let depends_on_vision_model = paragraphs.iter().any(|one| one.read_by.is_some())
            || warnings.iter().any(|warning| !warning.pages.is_empty());
        let has_subjects = metadata.edition >= Some(INGEST_EDITION_WITH_PASSAGE_CONTEXT);
        let (passages, memory) = threads
            .run_at_low_priority(tenant, move || {
                split_into_passages(paragraphs, size, has_subjects, &model, memory)
            })
            .await?;
        let embedded = embed_passages(knowledge_service, &authorization, &base, passages).await?;
        let (content, _memory) = threads
            .run_blocking(tenant, move || Ok((embedded.to_bytes(), memory)))
            .await?;
        let result = knowledge_service
            .items
            .new_child_item(document, ItemKind::Passages);
        let outcome = IngestedPassagesMetadata {
            warnings,
            space: base.embedding_space,
            depends_on_vision_model,
            vision_model: base.settings.vision_model,
        };
        knowledge_service
            .items
            .put(result, &outcome, &content)
            .await
            .map(drop)
    };
    authorization
        .run_while_authorized(&knowledge_service.keys, Box::pin(work))
        .await
}

/// The passage size that the client wants, limited to the model's context.
fn passage_size(
    model: &ResolvedModel,
    settings: &KnowledgeBaseSettings,
    metadata: &DocumentMetadata,
) -> Result<PassageSize, Error> {
    let context_len = model.context_len as usize;
    let prefix_tokens = count_tokens(model, &settings.passage_prefix);
    let free_tokens = context_len.saturating_sub(SPECIAL_TOKEN_MARGIN + prefix_tokens);
    let min_tokens = MIN_PASSAGE_TOKENS.min(context_len / 4);
    if prefix_tokens > 0 && free_tokens < min_tokens {
        let message = format!(
            "`passage_prefix` has {prefix_tokens} tokens, which leaves fewer than {min_tokens} of the model's {context_len} for a passage; use a knowledge base with a shorter one"
        );
        return Err(Error::invalid("passage_prefix", message));
    }
    let tokens = metadata.tokens.min(free_tokens.max(SPECIAL_TOKEN_MARGIN));
    Ok(PassageSize {
        tokens,
        overlap: metadata.overlap.min(tokens / 2),
    })
}

async fn read_content(
    knowledge_service: &KnowledgeService,
    document: &ProjectItem,
    settings: &KnowledgeBaseSettings,
    metadata: &DocumentMetadata,
) -> Result<(DocumentContent, MemoryReservation), Error> {
    let process_permit = knowledge_service
        .budget
        .pools
        .document_readers
        .acquire(&document.tenant)
        .await?;
    let file = knowledge_service
        .items
        .find(&document.project, file_of(document), |_| true)?;
    let mut memory = knowledge_service
        .budget
        .new_reservation(&document.tenant, &document.key);
    memory.grow_for_file(file.bytes as usize)?;
    let file = knowledge_service.items.read_content(&file).await?;
    let reserve = |bytes| memory.grow_for_file(bytes).map_err(Error::from);
    if metadata.forces_ocr {
        // A change at the other site can have replaced the settings since the document was added.
        check_forced_ocr(knowledge_service, settings)?;
    }
    let scan_policy = settings.scan_policy(metadata.forces_ocr);
    let mut content =
        reader::read_document(&metadata.filename, scan_policy, &file, reserve).await?;
    drop(process_permit);

    if let Some(model) = &settings.vision_model
        && !content.scans.is_empty()
    {
        let ocr = DocumentOcr {
            knowledge_service,
            authorization: BackgroundJobAuthorization {
                key: document.key.clone(),
                operation: ApiOperationScope::Files,
                model: model.clone(),
            },
            file: &file,
        };
        content = Box::pin(ocr.transcribe_scans(content, &mut memory)).await?;
    }
    Ok((content, memory))
}

/// Splits paragraphs into passages. `memory` then covers them, their vectors, and the stored form of both.
fn split_into_passages(
    mut paragraphs: Vec<Paragraph>,
    size: PassageSize,
    has_subjects: bool,
    model: &ResolvedModel,
    mut memory: MemoryReservation,
) -> Result<(Vec<Passage>, MemoryReservation), Error> {
    memory.shrink_to(paragraphs.iter().map(paragraph_memory_bytes).sum());
    // A knowledge base of an earlier edition keeps its form until it is reindexed.
    if !has_subjects {
        paragraphs
            .iter_mut()
            .for_each(|paragraph| paragraph.record = None);
    }
    let mut passages = Vec::new();
    passage::split(
        &paragraphs,
        size,
        &|text| count_tokens(model, text),
        |mut passage| {
            if !has_subjects {
                passage.subject = None;
                passage.unembedded.clear();
            }
            if passages.len() == MAX_DOCUMENT_PASSAGES {
                let message =
                    format!("the file has more than {MAX_DOCUMENT_PASSAGES} passages; split it");
                return Err(Error::invalid("file", message));
            }
            memory.grow_for_file(paragraph_memory_bytes(&passage))?;
            passages.push(passage);
            Ok(())
        },
    )?;
    drop(paragraphs);

    let text_bytes = passages.iter().map(paragraph_memory_bytes).sum();
    let vector_bytes =
        passages.len() * model.tokenizer.embedding_dimensions().unwrap_or(0) as usize;
    memory.shrink_to(text_bytes);
    memory.grow_for_file(text_bytes + 2 * vector_bytes)?;
    Ok((passages, memory))
}

async fn embed_passages(
    knowledge_service: &KnowledgeService,
    authorization: &BackgroundJobAuthorization,
    base: &KnowledgeBase,
    passages: Vec<Passage>,
) -> Result<EmbeddedPassages, Error> {
    let settings = &base.settings;
    let ctx = &RequestContext::internal(INGEST_AUDIT_ROUTE);
    let embed_batch = |batch: Vec<Passage>| async move {
        let text =
            |passage: &Passage| format!("{}{}", settings.passage_prefix, passage.embedding_text());
        let attempt = || async {
            let caller = authorization.authorized_caller(&knowledge_service.keys)?;
            Box::pin(base.verified_embedder(knowledge_service, &caller, ctx)).await?;
            let texts = batch.iter().map(text).collect();
            knowledge_service
                .inference
                .embed(&caller, ctx, settings.model.as_str(), texts)
                .await
        };
        let vectors = internal::retry_turn(INGEST_RETRY_TIMEOUT, attempt).await?;
        Ok::<_, Error>(batch.into_iter().zip(vectors))
    };
    // The second turn is prepared while the first one runs.
    let mut turns = stream::iter(passages)
        .chunks(EMBEDDING_BATCH_PASSAGES)
        .map(embed_batch)
        .buffered(2);
    let mut embedded = EmbeddedPassages::default();
    while let Some(batch) = turns.try_next().await? {
        batch.for_each(|(passage, vector)| embedded.push(passage, &vector));
    }
    Ok(embedded)
}

/// The number of tokens of a text.
pub fn count_tokens(model: &ResolvedModel, text: &str) -> usize {
    model
        .tokenizer
        .encode_fragment(text)
        .map_or(text.len(), |tokens| tokens.len())
}

fn paragraph_memory_bytes(paragraph: &Paragraph) -> usize {
    let model = paragraph.read_by.as_ref().map_or(0, String::len);
    let subject = paragraph.subject.as_ref().map_or(0, String::len);
    size_of::<Paragraph>() + paragraph.heading.len() + paragraph.text.len() + model + subject
}
