//! Replaces the files in a conversation by their text, and joins the parts of its messages.
//!
//! This comes before the word list, so that it sees that text. A picture stays an attachment, and so does a
//! scanned page, for `images` to read.

use std::collections::BTreeSet;
use std::fmt::Write;

use bytes::Bytes;
use izar_common::chat::ChatMessage;
use izar_common::id::ItemId;
use izar_common::image::{AttachmentSource, MessageAttachment};
use izar_documents::document::{DocumentContent, DocumentFormat, ScannedPagePolicy};
use izar_documents::{encoding, excerpt, image, reader};
use izar_state::items::ItemKind;

use super::images;
use crate::InferenceService;
use crate::attachments::{self, AttachmentKind, AttachmentOmissionReason};
use crate::auth::ApiCaller;
use crate::error::Error;
use crate::input::GenerationOptions;
use crate::items::UploadedFileMetadata;
use crate::memory::MemoryReservation;
use crate::omissions::OmittedRequestFields;
use crate::parts::{self, MessagePart};

/// The most files in a request. Each may need a reader process.
const MAX_REQUEST_FILES: usize = 64;
/// The most text of a file: about two million tokens, which is more than any context.
const MAX_FILE_TEXT_BYTES: usize = 8 << 20;

/// How much of a file's start shows its format.
const FORMAT_SNIFF_BYTES: usize = 2048;
/// What office programs write at the start of a document in XML.
const OFFICE_XML_SNIFF_STRINGS: [&str; 4] = [
    "mso-application",
    "urn:schemas-microsoft-com:office",
    "<pkg:package",
    "<office:document",
];

const PROMPT_FILE_NAME_MARKER: &str = "[file name]: ";
const PROMPT_FILE_BEGIN_MARKER: &str = "[file content begin]";
pub(super) const PROMPT_FILE_END_MARKER: &str = "[file content end]";

/// Reads the files of one request.
#[derive(Clone, Copy)]
pub struct FileAttachmentReader<'a> {
    pub inference: &'a InferenceService,
    pub caller: &'a ApiCaller,
    /// The separator between two content parts of a message.
    pub separator: &'a str,
    pub supports_images: bool,
}

/// An attached file, which came inline or as an upload.
struct LoadedAttachment {
    name: String,
    content: Bytes,
    upload: Option<ItemId>,
}

impl FileAttachmentReader<'_> {
    /// Returns the uploads that were read. `memory` grows by what the messages gain.
    pub async fn read(
        self,
        messages: &mut [ChatMessage],
        options: &mut GenerationOptions,
        memory: &mut MemoryReservation,
    ) -> Result<BTreeSet<ItemId>, Error> {
        if options.attachments.has_only_images() {
            messages
                .iter_mut()
                .for_each(|message| parts::join(message, self.separator));
            return Ok(BTreeSet::new());
        }
        Box::pin(self.read_all(messages, options, memory)).await
    }

    async fn read_all(
        self,
        messages: &mut [ChatMessage],
        options: &mut GenerationOptions,
        memory: &mut MemoryReservation,
    ) -> Result<BTreeSet<ItemId>, Error> {
        let is_file = |attachment: &&MessageAttachment| {
            matches!(
                options.attachments.kind_of(attachment),
                AttachmentKind::File(_)
            )
        };
        if let Some(MessageAttachment { field, .. }) = images::all_attachments(messages)
            .filter(is_file)
            .nth(MAX_REQUEST_FILES)
        {
            let message =
                format!("`{field}`: a request may have at most {MAX_REQUEST_FILES} files");
            return Err(Error::invalid(field, message));
        }

        let mut uploads = BTreeSet::new();
        for (is_required, message) in attachments::required_messages(messages)
            .into_iter()
            .zip(messages)
        {
            for part in parts::take(message) {
                let replacement = match part {
                    MessagePart::Attachment(attachment)
                        if *options.attachments.kind_of(&attachment) != AttachmentKind::Image =>
                    {
                        let (replacement, upload) = self
                            .read_attachment(
                                &attachment,
                                is_required,
                                options,
                                memory.new_for_same_key(),
                            )
                            .await?;
                        memory.grow(replacement.iter().map(part_bytes).sum())?;
                        uploads.extend(upload);
                        replacement
                    }
                    part => vec![part],
                };
                parts::append_joined(message, replacement, self.separator);
            }
        }
        Ok(uploads)
    }

    /// Returns the parts that replace an attachment, and the upload that it is from.
    async fn read_attachment(
        self,
        attachment: &MessageAttachment,
        is_required: bool,
        options: &mut GenerationOptions,
        mut memory: MemoryReservation,
    ) -> Result<(Vec<MessagePart>, Option<ItemId>), Error> {
        let GenerationOptions {
            attachments,
            omissions,
            ..
        } = options;
        let (name, media_type, reason) = match attachments.kind_of(attachment) {
            AttachmentKind::Other(media_type) => {
                ("", *media_type, AttachmentOmissionReason::Unsupported)
            }
            AttachmentKind::File(name) => (&**name, "file", AttachmentOmissionReason::Unreadable),
            AttachmentKind::Image => ("", "image", AttachmentOmissionReason::Unreadable),
        };
        let result = async {
            attachments.check_has_content(attachment)?;
            let file = self.load(attachment, name, &mut memory).await?;
            let parts = self
                .convert_to_parts(attachment, &file, is_required, omissions, &mut memory)
                .await?;
            Ok((parts, file.upload))
        };
        match result.await {
            Err(Error::Invalid { .. } | Error::Unsupported { .. } | Error::OutOfScope { .. })
                if !is_required =>
            {
                let note = attachments::omission_note(attachment, media_type, reason, omissions);
                Ok((vec![MessagePart::Text(note)], None))
            }
            result => result.map_err(|error| attribute_to_field(&attachment.field, error)),
        }
    }

    async fn load(
        self,
        attachment: &MessageAttachment,
        name: &str,
        memory: &mut MemoryReservation,
    ) -> Result<LoadedAttachment, Error> {
        if let AttachmentSource::Data(content) = &attachment.source {
            return Ok(LoadedAttachment {
                name: name.to_owned(),
                content: content.clone(),
                upload: None,
            });
        }
        let is_upload = |kind: &ItemKind| matches!(kind, ItemKind::File { .. });
        let item =
            images::find_stored_file(self.inference, self.caller, attachment, is_upload).await?;
        memory.grow_for_file(item.bytes as usize)?;
        let label: UploadedFileMetadata = self.inference.items.read_label(&item).await?;
        Ok(LoadedAttachment {
            name: label.name,
            content: self.inference.items.read_content(&item).await?.into(),
            upload: Some(item.id),
        })
    }

    /// Converts a file into the text and images that the model gets.
    async fn convert_to_parts(
        self,
        attachment: &MessageAttachment,
        file: &LoadedAttachment,
        is_required: bool,
        omissions: &mut OmittedRequestFields,
        memory: &mut MemoryReservation,
    ) -> Result<Vec<MessagePart>, Error> {
        if image::check_start(&file.content).is_ok() {
            return Ok(vec![MessagePart::Attachment(attachment.clone())]);
        }
        if let Some(text) = plain_text(&file.name, &file.content) {
            check_text_size(text.len())?;
            return Ok(vec![MessagePart::Text(with_file_markers(
                &file.name, &text,
            ))]);
        }

        let _process_permit = self
            .inference
            .budget
            .pools
            .document_readers
            .acquire(&self.caller.tenant)
            .await?;
        let mut reserve = |bytes| memory.grow_for_file(bytes).map_err(Error::from);
        let content = reader::read_document(
            &file.name,
            ScannedPagePolicy::List,
            &file.content,
            &mut reserve,
        )
        .await?;
        let mut text = self.trim_cut_terms(render_paragraphs(&content)?).await?;
        if content.scans.len() > images::MAX_PROMPT_IMAGES {
            let pages = content.scans.len();
            let max_images = images::MAX_PROMPT_IMAGES;
            return Err(unreadable_file(format!(
                "the file has {pages} scanned pages, and a request may have at most {max_images} images; add it to a knowledge base"
            )));
        }

        let mut scan_parts = Vec::new();
        let mut omitted_pages = Vec::new();
        for &page in &content.scans {
            let Some(png) = reader::render_page(&file.content, page, &mut reserve).await? else {
                continue;
            };
            if self.supports_images {
                scan_parts.push(MessagePart::Text(format!("[page {page}]")));
                let source = AttachmentSource::Data(png.into());
                scan_parts.push(MessagePart::Attachment(MessageAttachment {
                    source,
                    ..attachment.clone()
                }));
            } else if is_required {
                return Err(unreadable_file(format!(
                    "page {page} of the file is a scan, which only a model with vision can read; use one, or run the file through OCR first"
                )));
            } else {
                omitted_pages.push(page);
            }
        }
        if !omitted_pages.is_empty() {
            omissions.add(&attachment.field, "scanned_pages");
            text += &format!("\n[scanned pages omitted: {omitted_pages:?}]");
        }
        for warning in &content.warnings {
            omissions.add(&attachment.field, &warning.code);
            text += &format!("\n[{}]", warning.message);
        }

        if scan_parts.is_empty() {
            return Ok(vec![MessagePart::Text(with_file_markers(
                &file.name, &text,
            ))]);
        }
        scan_parts.insert(0, MessagePart::Text(file_header(&file.name) + &text));
        scan_parts.push(MessagePart::Text(PROMPT_FILE_END_MARKER.to_owned()));
        Ok(scan_parts)
    }

    /// Trims text at the points where document readers have shortened long titles. The word list would not find a part
    /// of a term.
    async fn trim_cut_terms(self, text: String) -> Result<String, Error> {
        let Some(word_list) = self.inference.word_list(&self.caller.project.id).await? else {
            return Ok(text);
        };
        let trim = move || excerpt::trim_cut_terms(&word_list, &text);
        let budget = &self.inference.budget;
        let trimmed = budget.run_blocking(&self.caller.key.id, None, trim).await?;
        trimmed.ok_or_else(|| Error::Failed {
            reason: "checking the file failed".to_owned(),
        })
    }
}

/// A file's text between the markers that DeepSeek recommends for uploads.
pub fn with_file_markers(name: &str, text: &str) -> String {
    format!(
        "{}{}\n{PROMPT_FILE_END_MARKER}",
        file_header(name),
        text.trim_end()
    )
}

/// Whether a line is one of those that [`with_file_markers`] adds.
pub(crate) fn is_file_marker(line: &str) -> bool {
    line.starts_with(PROMPT_FILE_NAME_MARKER)
        || [PROMPT_FILE_BEGIN_MARKER, PROMPT_FILE_END_MARKER].contains(&line.trim_end())
}

fn file_header(name: &str) -> String {
    match name.replace(char::is_control, " ").trim() {
        "" => format!("{PROMPT_FILE_BEGIN_MARKER}\n"),
        name => format!("{PROMPT_FILE_NAME_MARKER}{name}\n{PROMPT_FILE_BEGIN_MARKER}\n"),
    }
}

/// The text of a file that a model reads best as it is, such as source code, whose tags and indentation the
/// readers would not keep. This parses no format, so it needs no confinement.
fn plain_text(name: &str, file: &[u8]) -> Option<String> {
    let is_plain = matches!(
        DocumentFormat::from_file_name(name).unwrap_or_default(),
        DocumentFormat::Text
            | DocumentFormat::Markdown
            | DocumentFormat::Csv
            | DocumentFormat::Json
            | DocumentFormat::Xml
    );
    let is_pdf = file
        .windows(5)
        .take(FORMAT_SNIFF_BYTES)
        .any(|bytes| bytes == b"%PDF-");
    if !is_plain || is_pdf || file.starts_with(b"PK\x03\x04") || file.starts_with(b"{\\rtf") {
        return None;
    }

    let text = encoding::decode(file).ok()?;
    let start = text[..text.floor_char_boundary(FORMAT_SNIFF_BYTES)].trim_start();
    // Without a name, tags are more likely those of a page than of a program.
    let is_document = start.starts_with('<')
        && (!name.contains('.')
            || OFFICE_XML_SNIFF_STRINGS
                .iter()
                .any(|mark| start.contains(mark)));
    let is_binary = text
        .bytes()
        .any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    (!is_document && !is_binary && !text.trim().is_empty()).then_some(text)
}

/// Writes paragraphs with their pages and headings.
fn render_paragraphs(content: &DocumentContent) -> Result<String, Error> {
    let mut text = String::new();
    let mut page = None;
    let mut heading = "";
    for paragraph in &content.paragraphs {
        if let Some(number) = paragraph.page.filter(|number| page != Some(*number)) {
            page = Some(number);
            writeln!(text, "[page {number}]").expect("writing to a string succeeds");
        }
        if paragraph.heading != heading {
            heading = &paragraph.heading;
            let line = if heading.is_empty() {
                "---".to_owned()
            } else {
                format!("# {heading}")
            };
            writeln!(text, "{line}").expect("writing to a string succeeds");
        }
        text.extend([&paragraph.text, "\n"]);
        check_text_size(text.len())?;
    }
    text.pop();
    Ok(text)
}

fn check_text_size(bytes: usize) -> Result<(), Error> {
    if bytes <= MAX_FILE_TEXT_BYTES {
        return Ok(());
    }
    let mib = MAX_FILE_TEXT_BYTES >> 20;
    Err(unreadable_file(format!(
        "the file has more than {mib} MiB of text; add it to a knowledge base"
    )))
}

fn part_bytes(part: &MessagePart) -> usize {
    match part {
        MessagePart::Text(text) => text.len(),
        MessagePart::Attachment(MessageAttachment {
            source: AttachmentSource::Data(file),
            ..
        }) => file.len(),
        MessagePart::Attachment(_) => 0,
    }
}

/// An error in the form that document readers use.
fn unreadable_file(message: String) -> Error {
    Error::invalid("file", message)
}

/// Makes a document reader's error name the field of the request.
fn attribute_to_field(field: &str, error: Error) -> Error {
    match error {
        Error::Invalid {
            field: Some(error_field),
            message,
        } if error_field == "file" => Error::invalid(field, format!("`{field}`: {message}")),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_any_encoding_is_taken_as_it_is_but_documents_are_not() {
        let code = "<script>\n  剂量 = 35\n\n  pay(剂量)\n</script>\n";
        let marked = format!("\u{feff}{code}");
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes);
        for name in ["App.vue", "README.md", "a.txt"] {
            assert_eq!(plain_text(name, code.as_bytes()).as_deref(), Some(code));
        }
        assert_eq!(
            plain_text("a.php", &Vec::from_iter(utf16)).as_deref(),
            Some(code)
        );
        let gbk = b"\xbc\xc1\xc1\xbf\xb5\xf7\xd5\xfb:\r\n\r\n  35";
        assert_eq!(plain_text("", gbk).as_deref(), Some("剂量调整:\n\n  35"));
        for (name, file) in [
            ("a.docx", &b"text"[..]),
            ("a.html", b"text"),
            ("", b" <html>"),
            ("a.txt", b"%PDF-1.4"),
            ("", b"{\\rtf1 a}"),
            (
                "a.xml",
                b"<?xml?><?mso-application progid=\"Excel.Sheet\"?>",
            ),
            ("a.txt", b"a\0\0\0\x01b"),
            ("a.txt", b" \n"),
        ] {
            assert_eq!(plain_text(name, file), None, "{name} {file:?}");
        }
    }
}
