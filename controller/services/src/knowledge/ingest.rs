//! Reads, splits and embeds a document, and stores its passages. Each step is charged to the memory
//! budget before it takes memory, and runs in its tenant's share of processes and threads.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use izar_documents::document::{Content, Format, Paragraph};
use izar_documents::embedded::Embedded;
use izar_documents::passage::{self, Passage, Size};
use izar_documents::reader;
use izar_inference::error::Error;
use izar_inference::internal;
use izar_inference::items::FILE_PREFIX;
use izar_inference::mandate::Mandate;
use izar_inference::memory::Charge;
use izar_inference::models::Served;
use izar_inference::request_context::RequestContext;
use izar_state::access::policy::Operation;
use izar_state::items::{Item, Kind};

use super::readings::WITH_SUBJECTS;
use super::scans::Scanner;
use super::{Base, Document, Knowledge, Outcome, Store, file_of};

/// What the audit trail shows as the route of its turns.
const ROUTE: &str = "/v1/vector_stores";

/// Passages in one turn: a second or two of a processor's time, so that requests get their turn.
const PASSAGES_AT_ONCE: usize = 64;

/// The most passages of a document, some 30,000 pages.
const PASSAGE_LIMIT: usize = 100_000;

/// How long a turn for passages or for a page is repeated.
pub const PATIENCE: Duration = Duration::from_secs(600);

/// The tokens that a model adds to each text, with a margin for texts that are counted in pieces.
const MARKERS: usize = 8;

/// The tokens that a prefix must leave for a passage. Fewer would hardly hold a sentence.
const LEAST_TOKENS: usize = 32;

/// Refuses a file that plainly cannot be read, before it is added.
pub async fn check_file(
    knowledge: &Knowledge,
    store: &Store,
    file: &Item,
    name: &str,
) -> Result<(), Error> {
    let named = Format::of(name);
    // Version 0.1.0 accepts every file with such a name, so one bad file does not stop a batch.
    if let Some(Format::Text | Format::Markdown | Format::Html | Format::Pdf | Format::Docx) = named
    {
        return Ok(());
    }
    let checked = match file.parts {
        ..=1 => Err(izar_documents::document::Error::Empty),
        _ => reader::check_start(
            named.unwrap_or_default(),
            store.scans(),
            &knowledge.items.part(file, 1).await?,
        ),
    };
    let named = |error| format!("{name:.200} ({FILE_PREFIX}{}): {error}", file.id);
    checked.map_err(|error| Error::invalid("file_id", named(error)))
}

/// Works on a document until it has its passages.
pub async fn ingest(knowledge: &Knowledge, document: &Item) -> Result<(), Error> {
    let store = knowledge
        .items
        .find(&document.project, document.owners[0], |_| true)?;
    let base = Base::load(knowledge, store).await?;
    let label: Document = knowledge.items.label(document).await?;
    let mandate = Mandate {
        key: document.key.clone(),
        operation: Operation::Files,
        model: base.label.model.clone(),
    };
    let work = async {
        let (threads, tenant) = (&knowledge.budget.shares.bulk, &document.tenant);
        let (mut base, ctx) = (base, RequestContext::internal(ROUTE));
        let caller = mandate.caller(&knowledge.keys)?;
        let served = base
            .embedder_for_documents(knowledge, &caller, &ctx)
            .await?;
        let size = size(&served, &base.label, &label)?;
        let (
            Content {
                paragraphs,
                warnings,
                ..
            },
            memory,
        ) = read(knowledge, document, &base.label, &label).await?;
        let has_subjects = label.edition >= Some(WITH_SUBJECTS);
        let (passages, memory) = threads
            .run_in_background(tenant, move || {
                split(paragraphs, size, has_subjects, &served, memory)
            })
            .await?;
        let embedded = embed(knowledge, &mandate, &base, passages).await?;
        let (content, _memory) = threads
            .run(tenant, move || Ok((embedded.to_bytes(), memory)))
            .await?;
        let result = knowledge.items.child(document, Kind::Passages);
        let space = base.space;
        let outcome = Outcome { warnings, space };
        knowledge
            .items
            .put(result, &outcome, &content)
            .await
            .map(drop)
    };
    mandate.run(&knowledge.keys, Box::pin(work)).await
}

/// The size of passages that the client wants, as far as the model reads them.
fn size(served: &Served, store: &Store, label: &Document) -> Result<Size, Error> {
    let (context, prefix) = (
        served.context as usize,
        count(served, &store.passage_prefix),
    );
    let room = context.saturating_sub(MARKERS + prefix);
    let least = LEAST_TOKENS.min(context / 4);
    if prefix > 0 && room < least {
        let message = format!(
            "`passage_prefix` has {prefix} tokens, which leaves fewer than {least} of the model's {context} for a passage; use a knowledge base with a shorter one"
        );
        return Err(Error::invalid("passage_prefix", message));
    }
    let tokens = label.tokens.min(room.max(MARKERS));
    Ok(Size {
        tokens,
        overlap: label.overlap.min(tokens / 2),
    })
}

async fn read(
    knowledge: &Knowledge,
    document: &Item,
    store: &Store,
    label: &Document,
) -> Result<(Content, Charge), Error> {
    let process = knowledge
        .budget
        .shares
        .readers
        .enter(&document.tenant)
        .await?;
    let file = knowledge
        .items
        .find(&document.project, file_of(document), |_| true)?;
    let mut memory = knowledge.budget.open(&document.tenant, &document.key);
    memory.reserve(file.bytes as usize)?;
    let file = knowledge.items.content(&file).await?;
    let reserve = |bytes| memory.reserve(bytes).map_err(Error::from);
    let mut content = reader::document(&label.filename, store.scans(), &file, reserve).await?;
    drop(process);

    if let Some(model) = &store.vision_model
        && !content.scans.is_empty()
    {
        let scanner = Scanner {
            knowledge,
            mandate: Mandate {
                key: document.key.clone(),
                operation: Operation::Files,
                model: model.clone(),
            },
            file: &file,
        };
        content = Box::pin(scanner.complete(content, &mut memory)).await?;
    }
    Ok((content, memory))
}

/// Returns the passages. `memory` then pays for them, for their vectors, and for the stored form of both.
fn split(
    mut paragraphs: Vec<Paragraph>,
    size: Size,
    has_subjects: bool,
    served: &Served,
    mut memory: Charge,
) -> Result<(Vec<Passage>, Charge), Error> {
    memory.keep(paragraphs.iter().map(bytes).sum());
    // Older controllers must search and mask the passages as this one does.
    if !has_subjects {
        paragraphs.iter_mut().for_each(|one| one.record = None);
    }
    let mut passages = Vec::new();
    passage::split(
        &paragraphs,
        size,
        &|text| count(served, text),
        |mut passage| {
            if !has_subjects {
                passage.subject = None;
                passage.unembedded.clear();
            }
            if passages.len() == PASSAGE_LIMIT {
                let message = format!("the file has more than {PASSAGE_LIMIT} passages; split it");
                return Err(Error::invalid("file", message));
            }
            memory.reserve(bytes(&passage))?;
            passages.push(passage);
            Ok(())
        },
    )?;
    drop(paragraphs);

    let texts = passages.iter().map(bytes).sum();
    let vectors = passages.len() * served.text.dimensions().unwrap_or(0) as usize;
    memory.keep(texts);
    memory.reserve(texts + 2 * vectors)?;
    Ok((passages, memory))
}

async fn embed(
    knowledge: &Knowledge,
    mandate: &Mandate,
    base: &Base,
    passages: Vec<Passage>,
) -> Result<Embedded, Error> {
    let (store, ctx) = (&base.label, &RequestContext::internal(ROUTE));
    let turn = |some: Vec<Passage>| async move {
        let text = |passage: &Passage| format!("{}{}", store.passage_prefix, passage.embedded());
        let attempt = || async {
            let caller = mandate.caller(&knowledge.keys)?;
            Box::pin(base.embedder(knowledge, &caller, ctx)).await?;
            let texts = some.iter().map(text).collect();
            knowledge
                .inference
                .embed(&caller, ctx, store.model.as_str(), texts)
                .await
        };
        let vectors = internal::persist(PATIENCE, attempt).await?;
        Ok::<_, Error>(some.into_iter().zip(vectors))
    };
    // The second turn is prepared while the first one runs.
    let mut turns = stream::iter(passages)
        .chunks(PASSAGES_AT_ONCE)
        .map(turn)
        .buffered(2);
    let mut embedded = Embedded::default();
    while let Some(some) = turns.try_next().await? {
        some.for_each(|(passage, vector)| embedded.push(passage, &vector));
    }
    Ok(embedded)
}

/// The tokens of a text.
pub fn count(served: &Served, text: &str) -> usize {
    served
        .text
        .encode_part(text)
        .map_or(text.len(), |tokens| tokens.len())
}

fn bytes(paragraph: &Paragraph) -> usize {
    let model = paragraph.read_by.as_ref().map_or(0, String::len);
    let subject = paragraph.subject.as_ref().map_or(0, String::len);
    size_of::<Paragraph>() + paragraph.heading.len() + paragraph.text.len() + model + subject
}
