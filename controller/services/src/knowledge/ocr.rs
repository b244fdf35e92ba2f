//! OCR: has a vision model transcribe the scanned pages of a document.
//!
//! Each page is a request of the document's key, in the class for batches. They go one at a time, so that
//! only one picture is in memory, and no reader process is held while the model works.

use izar_common::chat::{ChatMessage, FinishReason, MessageRole};
use izar_common::id::DeploymentId;
use izar_common::image::{AttachmentSource, MessageAttachment};
use izar_common::wire::level::FEATURE_LEVEL_6;
use izar_documents::document::DocumentContent;
use izar_documents::document::scan::{OcrPageResult, OcrTranscript};
use izar_documents::reader;
use izar_inference::admit::{NewOrExistingTurn, PromptAwaitingAdmission};
use izar_inference::audit_content::AuditedRequestBody;
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::input::{ChatTemplateVariable, GenerationOptions, Prompt};
use izar_inference::internal;
use izar_inference::job_authorization::BackgroundJobAuthorization;
use izar_inference::memory::MemoryReservation;
use izar_inference::models::ResolvedModel;
use izar_inference::request_context::RequestContext;
use izar_text::ImageProcessor;

use super::ingest::INGEST_RETRY_TIMEOUT;
use super::{KnowledgeBaseSettings, KnowledgeService};

/// The field of a knowledge base that names the model.
const VISION_MODEL_FIELD: &str = "vision_model";

/// The most tokens of a page's answer. A dense page has half as many.
const MAX_OCR_PAGE_TOKENS: u64 = 4096;

/// Transcribes the scanned pages of one document.
pub struct DocumentOcr<'a> {
    pub knowledge_service: &'a KnowledgeService,
    /// Its model is the vision model.
    pub authorization: BackgroundJobAuthorization,
    pub file: &'a [u8],
}

/// Why a page has no answer.
enum OcrPageError {
    /// The page's picture cannot be decoded. Other pages may be intact.
    Damaged(String),
    Other(Error),
}

/// Checks the vision model that a request names for a knowledge base.
pub fn check_vision_model(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    name: &str,
) -> Result<DeploymentId, Error> {
    let model = find_vision_model(knowledge_service, caller, name)?;
    if model.adapter.is_some() {
        return Err(Error::invalid(
            VISION_MODEL_FIELD,
            "`vision_model` cannot be an adapter",
        ));
    }
    Ok(model.deployment)
}

/// Refuses to force OCR where it would not happen.
pub fn check_forced_ocr(
    knowledge_service: &KnowledgeService,
    settings: &KnowledgeBaseSettings,
) -> Result<(), Error> {
    let state = knowledge_service.raft.state();
    let message = if settings.vision_model.is_none() {
        "`ocr` needs a `vision_model`; set one with: izar knowledge reindex NAME --vision-model MODEL"
    } else if state.read(|state| state.shared_feature_level()) < FEATURE_LEVEL_6 {
        // A leader of an earlier release would read the document as usual.
        "`ocr` needs feature level 6; finish the upgrade first"
    } else {
        return Ok(());
    };
    Err(Error::invalid("ocr", message))
}

impl DocumentOcr<'_> {
    /// Returns the content with the paragraphs of its scanned pages. `memory` then covers them too.
    pub async fn transcribe_scans(
        &self,
        content: DocumentContent,
        memory: &mut MemoryReservation,
    ) -> Result<DocumentContent, Error> {
        let mut transcript = OcrTranscript {
            model: self.authorization.model.to_string(),
            pages: Vec::new(),
        };
        let mut damage_reasons = Vec::new();
        for &page_number in &content.scans {
            let attempt = || async {
                match self.read_page(page_number, memory.new_for_same_key()).await {
                    Ok(page) => Ok((page, None)),
                    Err(OcrPageError::Damaged(reason)) => {
                        Ok((OcrPageResult::Damaged, Some(reason)))
                    }
                    Err(OcrPageError::Other(error)) => Err(error),
                }
            };
            let (page, damage) = internal::retry_turn(INGEST_RETRY_TIMEOUT, attempt).await?;
            if let OcrPageResult::Read(text) = &page {
                // The text itself, and its JSON for the reader process.
                memory.grow_for_file(2 * text.len())?;
            }
            transcript.pages.push((page_number, page));
            damage_reasons.extend(damage);
        }
        if content.paragraphs.is_empty() && damage_reasons.len() == content.scans.len() {
            return Err(Error::invalid("file", damage_reasons.remove(0)));
        }

        let tenant = self
            .authorization
            .authorized_caller(&self.knowledge_service.keys)?
            .tenant
            .clone();
        let _process_permit = self
            .knowledge_service
            .budget
            .pools
            .document_readers
            .acquire(&tenant)
            .await?;
        let reserve = |bytes| memory.grow_for_file(bytes).map_err(Error::from);
        let scanned = reader::read_transcript(&transcript, reserve).await?;
        content
            .with_scans(scanned)
            .map_err(|error| Error::invalid("file", error.to_string()))
    }

    async fn read_page(
        &self,
        page_number: u32,
        mut memory: MemoryReservation,
    ) -> Result<OcrPageResult, OcrPageError> {
        let caller = self
            .authorization
            .authorized_caller(&self.knowledge_service.keys)?;
        let process_permit = self
            .knowledge_service
            .budget
            .pools
            .document_readers
            .acquire(&caller.tenant)
            .await?;
        let reserve = |bytes| {
            memory
                .grow_for_file(bytes)
                .map_err(|full| OcrPageError::Other(full.into()))
        };
        let png = reader::render_page(self.file, page_number, reserve).await?;
        drop(process_permit);
        Ok(match png {
            Some(png) => Box::pin(self.transcribe_image(caller, png)).await?,
            None => OcrPageResult::Blank,
        })
    }

    async fn transcribe_image(
        &self,
        caller: ApiCaller,
        png: Vec<u8>,
    ) -> Result<OcrPageResult, Error> {
        let knowledge_service = self.knowledge_service;
        let model = self.authorization.model.as_str();
        let prompt = match find_vision_model(knowledge_service, &caller, model)?
            .tokenizer
            .image_processor()
        {
            // This model knows only the prompts of its training.
            Some(ImageProcessor::DeepSeekOcr2(_)) => "Convert the document to markdown.",
            _ => "Transcribe all the text in this image exactly, and add nothing.",
        };
        let png = png.into();
        // A copy in the audit trail would outlive the document.
        let audited_body = AuditedRequestBody {
            text: None,
            ..knowledge_service.inference.audited_body(&caller, &png)
        };
        let mut message = ChatMessage::new(MessageRole::User, prompt);
        message.attachments.push(MessageAttachment {
            offset: 0,
            field: "file".to_owned(),
            source: AttachmentSource::Data(png),
        });
        let request = PromptAwaitingAdmission {
            ctx: RequestContext::internal("/v1/vector_stores"),
            caller,
            model_name: model.to_owned(),
            prompt: Prompt::Chat(vec![message].into()),
            prompt_field: VISION_MODEL_FIELD,
            options: ocr_options(),
            turn_kind: NewOrExistingTurn::New { idempotency: None },
            audited_body,
        };

        let admitted = knowledge_service.inference.admit(request).await?;
        let choice = knowledge_service
            .inference
            .answer(admitted)
            .await?
            .choices
            .remove(0);
        Ok(match choice.ending.finish {
            FinishReason::Stop => OcrPageResult::Read(choice.text),
            FinishReason::Length => OcrPageResult::CutOff,
        })
    }
}

impl From<Error> for OcrPageError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl From<reader::Error> for OcrPageError {
    fn from(error: reader::Error) -> Self {
        match error {
            reader::Error::BadFile(reason) => Self::Damaged(reason),
            error => Self::Other(error.into()),
        }
    }
}

fn find_vision_model(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    name: &str,
) -> Result<ResolvedModel, Error> {
    let model = knowledge_service.models.resolve(caller, name)?;
    if model.tokenizer.image_processor().is_none() {
        let message =
            format!("the model `{name}` cannot read images, so it is no `{VISION_MODEL_FIELD}`");
        return Err(Error::invalid(VISION_MODEL_FIELD, message));
    }
    Ok(model)
}

/// Greedy sampling, without thinking. A repetition penalty would change numbers.
fn ocr_options() -> GenerationOptions {
    GenerationOptions {
        temperature: Some(0.0),
        repetition_penalty: Some(1.0),
        max_tokens: Some(MAX_OCR_PAGE_TOKENS),
        is_document_scan: true,
        template_hints: vec![ChatTemplateVariable {
            name: "enable_thinking".to_owned(),
            value: false.into(),
            field: VISION_MODEL_FIELD.to_owned(),
        }],
        ..GenerationOptions::default()
    }
}
