//! Has a vision model read the scanned pages of a document.
//!
//! Each page is a request of the document's key, in the class for batches. They go one at a time, so that
//! only one picture is in memory, and no reader process is held while the model works.

use izar_common::chat::{Finish, Message, Role};
use izar_common::id::DeploymentId;
use izar_common::image::{Attachment, Source};
use izar_common::wire::level;
use izar_documents::document::Content;
use izar_documents::document::scan::{Page, Transcript};
use izar_documents::reader;
use izar_inference::admit::{Claim, Query};
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::evidence::Asked;
use izar_inference::input::{Options, Prompt, Variable};
use izar_inference::internal;
use izar_inference::mandate::Mandate;
use izar_inference::memory::Charge;
use izar_inference::models::Served;
use izar_inference::request_context::RequestContext;
use izar_state::State;
use izar_state::command::Rejection;
use izar_text::Processor;

use super::Knowledge;
use super::ingest::PATIENCE;

/// The field of a knowledge base that names the model.
const FIELD: &str = "vision_model";

/// The most tokens of a page's answer. A dense page has half as many.
const PAGE_TOKENS: u64 = 4096;

/// The scans of one document.
pub struct Scanner<'a> {
    pub knowledge: &'a Knowledge,
    /// Its model is the vision model.
    pub mandate: Mandate,
    pub file: &'a [u8],
}

/// Why a page has no answer.
enum Failure {
    /// Its picture cannot be decoded. Other pages may be sound.
    Damaged(String),
    Other(Error),
}

/// Checks the vision model that a new knowledge base names.
pub fn vision_model(
    knowledge: &Knowledge,
    caller: &Caller,
    name: &str,
) -> Result<DeploymentId, Error> {
    // An older controller would ignore the field, and leave scans out.
    if knowledge.raft.state().read(State::usable_level) < level::SECOND {
        let too_low = Rejection::Level {
            needed: level::SECOND,
            level: level::FIRST,
        };
        return Err(Error::unsupported(FIELD, &too_low.to_string()));
    }
    let served = find(knowledge, caller, name)?;
    if served.adapter.is_some() {
        return Err(Error::invalid(FIELD, "`vision_model` cannot be an adapter"));
    }
    Ok(served.deployment)
}

impl Scanner<'_> {
    /// Returns the content with the paragraphs of its scans. `memory` then pays for them too.
    pub async fn complete(&self, content: Content, memory: &mut Charge) -> Result<Content, Error> {
        let mut transcript = Transcript {
            model: self.mandate.model.to_string(),
            pages: Vec::new(),
        };
        let mut damages = Vec::new();
        for &number in &content.scans {
            let attempt = || async {
                match self.read_page(number, memory.another()).await {
                    Ok(page) => Ok((page, None)),
                    Err(Failure::Damaged(reason)) => Ok((Page::Damaged, Some(reason))),
                    Err(Failure::Other(error)) => Err(error),
                }
            };
            let (page, damage) = internal::persist(PATIENCE, attempt).await?;
            if let Page::Read(text) = &page {
                // Itself, and its JSON for the reader process.
                memory.reserve(2 * text.len())?;
            }
            transcript.pages.push((number, page));
            damages.extend(damage);
        }
        if content.paragraphs.is_empty() && damages.len() == content.scans.len() {
            return Err(Error::invalid("file", damages.remove(0)));
        }

        let tenant = self.mandate.caller(&self.knowledge.keys)?.tenant.clone();
        let _process = self.knowledge.budget.shares.readers.enter(&tenant).await?;
        let reserve = |bytes| memory.reserve(bytes).map_err(Error::from);
        let read = reader::transcript(&transcript, reserve).await?;
        content
            .with_scans(read)
            .map_err(|error| Error::invalid("file", error.to_string()))
    }

    async fn read_page(&self, number: u32, mut memory: Charge) -> Result<Page, Failure> {
        let caller = self.mandate.caller(&self.knowledge.keys)?;
        let process = self
            .knowledge
            .budget
            .shares
            .readers
            .enter(&caller.tenant)
            .await?;
        let reserve = |bytes| {
            memory
                .reserve(bytes)
                .map_err(|full| Failure::Other(full.into()))
        };
        let png = reader::page(self.file, number, reserve).await?;
        drop(process);
        Ok(match png {
            Some(png) => Box::pin(self.ask(caller, png)).await?,
            None => Page::Blank,
        })
    }

    async fn ask(&self, caller: Caller, png: Vec<u8>) -> Result<Page, Error> {
        let (knowledge, model) = (self.knowledge, self.mandate.model.as_str());
        let prompt = match find(knowledge, &caller, model)?.text.vision() {
            // It knows only the sentences of its training.
            Some(Processor::DeepSeekOcr2(_)) => "Convert the document to markdown.",
            _ => "Transcribe all the text in this image exactly, and add nothing.",
        };
        let png = png.into();
        // A copy in the audit trail would outlive the document.
        let asked = Asked {
            text: None,
            ..knowledge.inference.asked(&caller, &png)
        };
        let mut message = Message::new(Role::User, prompt);
        message.attachments.push(Attachment {
            at: 0,
            field: "file".to_owned(),
            source: Source::Data(png),
        });
        let query = Query {
            ctx: RequestContext::internal("/v1/vector_stores"),
            caller,
            model: model.to_owned(),
            prompt: Prompt::Chat(vec![message].into()),
            prompt_field: FIELD,
            options: options(),
            claim: Claim::Begin { once: None },
            asked,
        };

        let admitted = knowledge.inference.admit(query).await?;
        let choice = knowledge
            .inference
            .answer(admitted)
            .await?
            .choices
            .remove(0);
        Ok(match choice.ending.finish {
            Finish::Stop => Page::Read(choice.text),
            Finish::Length => Page::CutOff,
        })
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl From<reader::Error> for Failure {
    fn from(error: reader::Error) -> Self {
        match error {
            reader::Error::File(reason) => Self::Damaged(reason),
            error => Self::Other(error.into()),
        }
    }
}

fn find(knowledge: &Knowledge, caller: &Caller, name: &str) -> Result<Served, Error> {
    let served = knowledge.models.find(caller, name)?;
    if served.text.vision().is_none() {
        let message = format!("the model `{name}` cannot read images, so it is no `{FIELD}`");
        return Err(Error::invalid(FIELD, message));
    }
    Ok(served)
}

/// The likeliest tokens, without thinking. A penalty for repetition would change numbers.
fn options() -> Options {
    Options {
        temperature: Some(0.0),
        repetition_penalty: Some(1.0),
        max_tokens: Some(PAGE_TOKENS),
        reads_document: true,
        hints: vec![Variable {
            name: "enable_thinking".to_owned(),
            value: false.into(),
            field: FIELD.to_owned(),
        }],
        ..Options::default()
    }
}
