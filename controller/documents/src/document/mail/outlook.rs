//! Reads emails as Outlook saves them (MSG): a compound file with a stream for each property.
//!
//! The text is taken from its HTML form if there is one, and else from its plain form.
//! Source: Microsoft's [MS-OXMSG].

use std::collections::HashSet;
use std::io::{Cursor, Read};

use cfb::CompoundFile;
use encoding_rs::{Encoding, WINDOWS_1252};
use mail_parser::DateTime;

use super::code_pages::{self, code_page};
use super::letter::{self, Letter};
use super::rtf;
use crate::document::gaps::{Gap, Gaps};
use crate::document::outline::Block;
use crate::document::{Error, Format, damaged, html, nested, plain};

/// The stream of a message with its numbers and dates.
pub const PROPERTIES: &str = "__properties_version1.0";

/// A stream's name ends with the id of its property and the code of its type.
const STREAM: &str = "__substg1.0_";

const CLASS: &str = "001A";
const SUBJECT: &str = "0037";
const DETAILS: [(&str, &str); 3] = [("From", "0C1A"), ("To", "0E04"), ("Cc", "0E03")];
const PLAIN_BODY: &str = "1000";
const RTF_BODY: &str = "1009";
const HTML_BODY: &str = "1013";
const ATTACHED_DATA: &str = "3701";
/// The long name of a file, its short name, and the name that is shown.
const ATTACHED_NAMES: [&str; 3] = ["3707", "3704", "3001"];
const CONTENT_ID: &str = "3712";
/// With their types.
const SENT_AT: u32 = 0x0039_0040;
const CODE_PAGE: u32 = 0x3ffd_0003;
const TRANSPORT_CODE_PAGE: u32 = 0x3fde_0003;
const LOCALE: u32 = 0x3ff1_0003;

/// Windows counts from 1601, in steps of 100 ns.
const SECONDS_BEFORE_1970: i64 = 11_644_473_600;
const STEPS_PER_SECOND: i64 = 10_000_000;

struct Storage<'a>(CompoundFile<Cursor<&'a [u8]>>);

pub fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let streams = CompoundFile::open(Cursor::new(file)).map_err(|error| damaged("email", error))?;
    Storage(streams).message("", gaps)
}

impl Storage<'_> {
    fn message(&mut self, folder: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
        if self.text(folder, CLASS, gaps).as_deref() == Some("IPM.Note.SMIME") {
            return Err(Error::SealedMail);
        }
        let mut letter = Letter::default();
        letter.subject = self.text(folder, SUBJECT, gaps).unwrap_or_default();
        for (name, id) in DETAILS {
            letter.detail(name, &self.text(folder, id, gaps).unwrap_or_default());
        }
        letter.detail("Date", &self.date(folder).unwrap_or_default());
        letter.add_body(self.body(folder, gaps)?)?;

        let entries = self.0.read_storage(format!("{folder}/"));
        let attachments: Vec<_> = entries
            .map_err(|error| damaged("email", error))?
            .filter(|entry| entry.name().starts_with("__attach"))
            .map(|entry| format!("{folder}/{}", entry.name()))
            .collect();
        for folder in attachments {
            self.attachment(&folder, &mut letter, gaps)?;
        }
        let mut blocks = Vec::new();
        letter.write(&mut blocks)?;
        Ok(blocks)
    }

    fn body(&mut self, folder: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
        if let Some(page) = self.text(folder, HTML_BODY, gaps) {
            return html::read_mail(&page, gaps);
        }
        let text = self.text(folder, PLAIN_BODY, gaps);
        let wrapped = self.binary(folder, RTF_BODY, gaps);
        let page = wrapped.as_deref().and_then(rtf::html);
        match (page, text) {
            (Some(page), None) => html::read_mail(&page, gaps),
            (Some(page), Some(text)) if has_letters_of(&page, &text) => {
                html::read_mail(&page, gaps)
            }
            (_, Some(text)) => plain::read(Format::Text, &text, gaps),
            (None, None) => {
                gaps.add(Gap::Objects, wrapped.is_some().into());
                Ok(Vec::new())
            }
        }
    }

    fn attachment(
        &mut self,
        folder: &str,
        letter: &mut Letter,
        gaps: &mut Gaps,
    ) -> Result<(), Error> {
        let name = ATTACHED_NAMES
            .iter()
            .find_map(|id| self.text(folder, id, gaps));
        let name = name.unwrap_or_default();
        let inner = format!("{folder}/{STREAM}{ATTACHED_DATA}000D");
        if self.0.exists(format!("{inner}/{PROPERTIES}")) {
            let blocks = nested::within(gaps, |gaps| self.message(&inner, gaps));
            return letter.attach(&name, blocks.unwrap_or_default());
        }
        let Some(file) = self.binary(folder, ATTACHED_DATA, gaps) else {
            gaps.add(Gap::Objects, 1);
            return Ok(());
        };
        if crate::image::Format::of(&file).is_ok() && self.text(folder, CONTENT_ID, gaps).is_some()
        {
            letter::count_picture(&file, gaps);
            return Ok(());
        }
        letter.attach_file(&name, Format::of(&name).unwrap_or_default(), &file, gaps)
    }

    /// A text is in UTF-16, in the sender's code page, or stored as bytes.
    fn text(&mut self, folder: &str, id: &str, gaps: &mut Gaps) -> Option<String> {
        let text = match self.stream(&format!("{folder}/{STREAM}{id}001F"), gaps) {
            Some(bytes) => encoding_rs::UTF_16LE.decode(&bytes).0.replace("\r\n", "\n"),
            None => {
                let narrow = self.stream(&format!("{folder}/{STREAM}{id}001E"), gaps);
                let bytes = narrow.or_else(|| self.binary(folder, id, gaps))?;
                let stated = self.encoding(folder, id);
                decode(bytes.strip_suffix(b"\0").unwrap_or(&bytes), stated, gaps)
            }
        };
        Some(text.trim_end_matches('\0').to_owned()).filter(|text| !text.is_empty())
    }

    fn binary(&mut self, folder: &str, id: &str, gaps: &mut Gaps) -> Option<Vec<u8>> {
        self.stream(&format!("{folder}/{STREAM}{id}0102"), gaps)
    }

    /// The encoding of a text that is not in UTF-16. An attachment has that of its message.
    fn encoding(&mut self, folder: &str, id: &str) -> Option<&'static Encoding> {
        let attachment = folder
            .rsplit_once('/')
            .filter(|(_, last)| last.starts_with("__attach"));
        let message = attachment.map_or(folder, |(message, _)| message);
        let mut number = |tag| self.number(message, tag).map(|value| value as i32);
        if id == HTML_BODY {
            return code_page(number(TRANSPORT_CODE_PAGE)?);
        }
        let own = number(CODE_PAGE).and_then(code_page);
        own.or_else(|| code_pages::of_transport(number(TRANSPORT_CODE_PAGE)?))
            .or_else(|| code_pages::of_locale(number(LOCALE)?))
    }

    /// After a header, each property has 16 bytes: its id and type, flags, and its value.
    fn number(&mut self, folder: &str, tag: u32) -> Option<i64> {
        let bytes = self.stream(&format!("{folder}/{PROPERTIES}"), &mut Gaps::default())?;
        let header = if folder.is_empty() { 32 } else { 24 };
        let (entries, _) = bytes.get(header..)?.as_chunks::<16>();
        let entry = entries
            .iter()
            .find(|entry| entry.starts_with(&tag.to_le_bytes()))?;
        Some(i64::from_le_bytes(*entry.last_chunk()?))
    }

    fn date(&mut self, folder: &str) -> Option<String> {
        let steps = self.number(folder, SENT_AT)?;
        let date = DateTime::from_timestamp(steps / STEPS_PER_SECOND - SECONDS_BEFORE_1970);
        date.is_valid().then(|| date.to_rfc3339())
    }

    fn stream(&mut self, path: &str, gaps: &mut Gaps) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let result = self.0.open_stream(path).ok()?.read_to_end(&mut bytes);
        gaps.add(Gap::DamagedParts, result.is_err().into());
        result.ok().map(|_| bytes)
    }
}

/// A stated encoding outranks a guess if the bytes fit it, unless it is only Windows' default.
fn decode(bytes: &[u8], stated: Option<&'static Encoding>, gaps: &mut Gaps) -> String {
    let trusted = stated.filter(|stated| *stated != WINDOWS_1252 && str::from_utf8(bytes).is_err());
    match trusted.and_then(|one| one.decode_without_bom_handling_and_without_replacement(bytes)) {
        Some(text) => text.replace("\r\n", "\n"),
        None => letter::decode(bytes, stated.map(Encoding::name), gaps),
    }
}

/// RTF mixes code pages, so its text is checked against the plain form, which has only one.
fn has_letters_of(page: &str, text: &str) -> bool {
    let present: HashSet<char> = page.chars().collect();
    let mut letters = text.chars().filter(|c| c.is_alphabetic() && !c.is_ascii());
    letters.all(|c| present.contains(&c))
}
