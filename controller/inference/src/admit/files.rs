//! Replaces the files in a conversation by their text, and joins the parts of its messages.
//!
//! This comes before the word list, so that it sees that text. A picture stays an attachment, and so does a
//! scanned page, for `images` to read.

use std::collections::BTreeSet;
use std::fmt::Write;

use bytes::Bytes;
use izar_common::chat::Message;
use izar_common::id::ItemId;
use izar_common::image::{Attachment, Source};
use izar_documents::document::{Content, Format, Scans};
use izar_documents::{encoding, excerpt, image, reader};
use izar_state::items::Kind;

use super::images;
use crate::Inference;
use crate::attached::{self, Medium, Reason};
use crate::auth::Caller;
use crate::error::Error;
use crate::input::Options;
use crate::items::File;
use crate::memory::Charge;
use crate::omitted::Omitted;
use crate::parts::{self, Part};

/// The most files of a request. Each may need a process.
const LIMIT: usize = 64;
/// The most text of a file: about two million tokens, which is more than any context.
const TEXT_BYTES: usize = 8 << 20;

/// How much of a file's start shows its format.
const START_BYTES: usize = 2048;
/// What office programs write at the start of a document in XML.
const OFFICE_MARKS: [&str; 4] = [
    "mso-application",
    "urn:schemas-microsoft-com:office",
    "<pkg:package",
    "<office:document",
];

pub(super) const END: &str = "[file content end]";

/// Reads the files of one request.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub inference: &'a Inference,
    pub caller: &'a Caller,
    /// What stands between two parts.
    pub separator: &'a str,
    pub reads_images: bool,
}

/// A file of a message, whichever way it came.
struct Loaded {
    name: String,
    content: Bytes,
    upload: Option<ItemId>,
}

impl Reader<'_> {
    /// Returns the uploads that were read. `memory` is charged for what the messages gain.
    pub async fn read(
        self,
        messages: &mut [Message],
        options: &mut Options,
        memory: &mut Charge,
    ) -> Result<BTreeSet<ItemId>, Error> {
        if options.attached.has_only_images() {
            messages
                .iter_mut()
                .for_each(|message| parts::join(message, self.separator));
            return Ok(BTreeSet::new());
        }
        Box::pin(self.read_all(messages, options, memory)).await
    }

    async fn read_all(
        self,
        messages: &mut [Message],
        options: &mut Options,
        memory: &mut Charge,
    ) -> Result<BTreeSet<ItemId>, Error> {
        let is_file = |one: &&Attachment| matches!(options.attached.medium(one), Medium::File(_));
        if let Some(Attachment { field, .. }) =
            images::attachments(messages).filter(is_file).nth(LIMIT)
        {
            let message = format!("`{field}`: a request may have at most {LIMIT} files");
            return Err(Error::invalid(field, message));
        }

        let mut uploads = BTreeSet::new();
        for (is_needed, message) in attached::needed(messages).into_iter().zip(messages) {
            for part in parts::take(message) {
                let read = match part {
                    Part::Attachment(one) if *options.attached.medium(&one) != Medium::Image => {
                        let (read, upload) = self
                            .read_one(&one, is_needed, options, memory.another())
                            .await?;
                        memory.grow(read.iter().map(bytes).sum())?;
                        uploads.extend(upload);
                        read
                    }
                    part => vec![part],
                };
                parts::put(message, read, self.separator);
            }
        }
        Ok(uploads)
    }

    /// Returns what stands for an attachment, and the upload that it is from.
    async fn read_one(
        self,
        attachment: &Attachment,
        is_needed: bool,
        options: &mut Options,
        mut memory: Charge,
    ) -> Result<(Vec<Part>, Option<ItemId>), Error> {
        let Options {
            attached, omitted, ..
        } = options;
        let (name, word, reason) = match attached.medium(attachment) {
            Medium::Other(word) => ("", *word, Reason::Unsupported),
            Medium::File(name) => (&**name, "file", Reason::Unreadable),
            Medium::Image => ("", "image", Reason::Unreadable),
        };
        let read = async {
            attached.check(attachment)?;
            let file = self.load(attachment, name, &mut memory).await?;
            let parts = self
                .parts(attachment, &file, is_needed, omitted, &mut memory)
                .await?;
            Ok((parts, file.upload))
        };
        match read.await {
            Err(Error::Invalid { .. } | Error::Unsupported { .. }) if !is_needed => {
                let note = attached::omit(attachment, word, reason, omitted);
                Ok((vec![Part::Text(note)], None))
            }
            read => read.map_err(|error| blame(&attachment.field, error)),
        }
    }

    async fn load(
        self,
        attachment: &Attachment,
        name: &str,
        memory: &mut Charge,
    ) -> Result<Loaded, Error> {
        if let Source::Data(content) = &attachment.source {
            return Ok(Loaded {
                name: name.to_owned(),
                content: content.clone(),
                upload: None,
            });
        }
        let is_upload = |kind: &Kind| matches!(kind, Kind::File { .. });
        let item = images::find(self.inference, self.caller, attachment, is_upload).await?;
        memory.reserve(item.bytes as usize)?;
        let label: File = self.inference.items.label(&item).await?;
        Ok(Loaded {
            name: label.name,
            content: self.inference.items.content(&item).await?.into(),
            upload: Some(item.id),
        })
    }

    /// What the model gets of a file.
    async fn parts(
        self,
        attachment: &Attachment,
        file: &Loaded,
        is_needed: bool,
        omitted: &mut Omitted,
        memory: &mut Charge,
    ) -> Result<Vec<Part>, Error> {
        if image::check_start(&file.content).is_ok() {
            return Ok(vec![Part::Attachment(attachment.clone())]);
        }
        if let Some(text) = plain_text(&file.name, &file.content) {
            check_size(text.len())?;
            return Ok(vec![Part::Text(framed(&file.name, &text))]);
        }

        let _process = self
            .inference
            .budget
            .shares
            .readers
            .enter(&self.caller.tenant)
            .await?;
        let mut reserve = |bytes| memory.reserve(bytes).map_err(Error::from);
        let content =
            reader::document(&file.name, Scans::List, &file.content, &mut reserve).await?;
        let mut text = self.trim_cuts(text_of(&content)?).await?;
        if content.scans.len() > images::LIMIT {
            let (pages, most) = (content.scans.len(), images::LIMIT);
            return Err(unreadable(format!(
                "the file has {pages} scanned pages, and a request may have at most {most} images; add it to a knowledge base"
            )));
        }

        let (mut scans, mut unread) = (Vec::new(), Vec::new());
        for &page in &content.scans {
            let Some(png) = reader::page(&file.content, page, &mut reserve).await? else {
                continue;
            };
            if self.reads_images {
                scans.push(Part::Text(format!("[page {page}]")));
                let source = Source::Data(png.into());
                scans.push(Part::Attachment(Attachment {
                    source,
                    ..attachment.clone()
                }));
            } else if is_needed {
                return Err(unreadable(format!(
                    "page {page} of the file is a scan, which only a model with vision can read; use one, or run the file through OCR first"
                )));
            } else {
                unread.push(page);
            }
        }
        if !unread.is_empty() {
            omitted.add(&attachment.field, "scanned_pages");
            text += &format!("\n[scanned pages omitted: {unread:?}]");
        }
        for warning in &content.warnings {
            omitted.add(&attachment.field, &warning.code);
            text += &format!("\n[{}]", warning.message);
        }

        if scans.is_empty() {
            return Ok(vec![Part::Text(framed(&file.name, &text))]);
        }
        scans.insert(0, Part::Text(heading(&file.name) + &text));
        scans.push(Part::Text(END.to_owned()));
        Ok(scans)
    }

    /// The readers shorten long titles, and the word list would not find a part of a term.
    async fn trim_cuts(self, text: String) -> Result<String, Error> {
        let Some(list) = self.inference.word_list(&self.caller.project.id).await? else {
            return Ok(text);
        };
        let trim = move || excerpt::trim(&list, &text);
        let budget = &self.inference.budget;
        let trimmed = budget.compute(&self.caller.key.id, None, trim).await?;
        trimmed.ok_or_else(|| Error::Failed {
            reason: "checking the file failed".to_owned(),
        })
    }
}

/// A file's text between the markers that DeepSeek recommends for uploads.
pub fn framed(name: &str, text: &str) -> String {
    format!("{}{}\n{END}", heading(name), text.trim_end())
}

fn heading(name: &str) -> String {
    match name.replace(char::is_control, " ").trim() {
        "" => "[file content begin]\n".to_owned(),
        name => format!("[file name]: {name}\n[file content begin]\n"),
    }
}

/// The text of a file that a model reads best as it is, such as source code, whose tags and indentation the
/// readers would not keep. This parses no format, so it needs no confinement.
fn plain_text(name: &str, file: &[u8]) -> Option<String> {
    let is_plain = matches!(
        Format::of(name).unwrap_or_default(),
        Format::Text | Format::Markdown | Format::Csv | Format::Json | Format::Xml
    );
    let is_pdf = file
        .windows(5)
        .take(START_BYTES)
        .any(|bytes| bytes == b"%PDF-");
    if !is_plain || is_pdf || file.starts_with(b"PK\x03\x04") || file.starts_with(b"{\\rtf") {
        return None;
    }

    let text = encoding::decode(file).ok()?.complete().ok()?;
    let start = text[..text.floor_char_boundary(START_BYTES)].trim_start();
    // Without a name, tags are more likely those of a page than of a program.
    let is_document = start.starts_with('<')
        && (!name.contains('.') || OFFICE_MARKS.iter().any(|mark| start.contains(mark)));
    let is_binary = text
        .bytes()
        .any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    (!is_document && !is_binary && !text.trim().is_empty()).then_some(text)
}

/// Writes paragraphs with their pages and headings.
fn text_of(content: &Content) -> Result<String, Error> {
    let (mut text, mut page, mut heading) = (String::new(), None, "");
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
        check_size(text.len())?;
    }
    text.pop();
    Ok(text)
}

fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes <= TEXT_BYTES {
        return Ok(());
    }
    let mib = TEXT_BYTES >> 20;
    Err(unreadable(format!(
        "the file has more than {mib} MiB of text; add it to a knowledge base"
    )))
}

fn bytes(part: &Part) -> usize {
    match part {
        Part::Text(text) => text.len(),
        Part::Attachment(Attachment {
            source: Source::Data(file),
            ..
        }) => file.len(),
        Part::Attachment(_) => 0,
    }
}

/// An error in the form that readers give theirs.
fn unreadable(message: String) -> Error {
    Error::invalid("file", message)
}

/// Makes a reader's error name the part of the request.
fn blame(field: &str, error: Error) -> Error {
    match error {
        Error::Invalid {
            field: Some(named),
            message,
        } if named == "file" => Error::invalid(field, format!("`{field}`: {message}")),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_any_encoding_is_taken_as_it_is_but_documents_are_not() {
        let code = "<script>\n  剂量 = 35\n\n  pay(剂量)\n</script>\n";
        let utf16 = code.encode_utf16().flat_map(u16::to_le_bytes);
        for name in ["App.vue", "README.md", "a.txt"] {
            assert_eq!(plain_text(name, code.as_bytes()).as_deref(), Some(code));
        }
        assert_eq!(
            plain_text("a.php", &Vec::from_iter(utf16)).as_deref(),
            Some(code)
        );
        assert_eq!(
            plain_text("", b"\xbc\xc1\xc1\xbf:\r\n\r\n  35").as_deref(),
            Some("剂量:\n\n  35")
        );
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
