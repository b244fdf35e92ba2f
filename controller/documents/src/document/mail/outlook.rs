//! Reads emails as Outlook saves them (MSG): a compound file with a stream for each property.
//!
//! The text is taken from its HTML form if there is one, and else from its plain form.
//! Source: Microsoft's [MS-OXMSG].

use std::collections::HashSet;
use std::io::{Cursor, Read};

use cfb::CompoundFile;
use encoding_rs::{Encoding, WINDOWS_1252};
use mail_parser::DateTime;

use super::builder::{self, EmailBuilder};
use super::code_pages::{self, encoding_of};
use super::rtf;
use crate::document::outline::ParsedBlock;
use crate::document::warnings::{WarningCollector, WarningKind};
use crate::document::{DocumentFormat, Error, damaged, html, nested, plain};

/// The stream that holds a message's fixed-length properties: its numbers and dates.
pub const MSG_PROPERTY_STREAM: &str = "__properties_version1.0";

/// A stream's name ends with the id of its property and the code of its type.
const MSG_STREAM_PREFIX: &str = "__substg1.0_";

const PID_MESSAGE_CLASS: &str = "001A";
const PID_SUBJECT: &str = "0037";
const MSG_ADDRESS_PROPERTY_IDS: [(&str, &str); 3] =
    [("From", "0C1A"), ("To", "0E04"), ("Cc", "0E03")];
const PID_PLAIN_BODY: &str = "1000";
const PID_RTF_BODY: &str = "1009";
const PID_HTML_BODY: &str = "1013";
const PID_ATTACHMENT_DATA: &str = "3701";
/// The long name of a file, its short name, and the name that is shown.
const ATTACHMENT_NAME_PROPERTY_IDS: [&str; 3] = ["3707", "3704", "3001"];
const PID_ATTACHMENT_CONTENT_ID: &str = "3712";
/// Property tags, each of which is an id and a type.
const PID_TAG_SUBMIT_TIME: u32 = 0x0039_0040;
const PID_TAG_MESSAGE_CODE_PAGE: u32 = 0x3ffd_0003;
const PID_TAG_INTERNET_CODE_PAGE: u32 = 0x3fde_0003;
const PID_TAG_MESSAGE_LOCALE: u32 = 0x3ff1_0003;

/// A Windows FILETIME counts from 1601, in ticks of 100 ns.
const FILETIME_EPOCH_OFFSET_SECONDS: i64 = 11_644_473_600;
const FILETIME_TICKS_PER_SECOND: i64 = 10_000_000;

struct OutlookMsgReader<'a>(CompoundFile<Cursor<&'a [u8]>>);

pub fn read(file: &[u8], warnings: &mut WarningCollector) -> Result<Vec<ParsedBlock>, Error> {
    let streams = CompoundFile::open(Cursor::new(file)).map_err(|error| damaged("email", error))?;
    OutlookMsgReader(streams).read_message("", warnings)
}

impl OutlookMsgReader<'_> {
    fn read_message(
        &mut self,
        storage: &str,
        warnings: &mut WarningCollector,
    ) -> Result<Vec<ParsedBlock>, Error> {
        if self
            .text_property(storage, PID_MESSAGE_CLASS, warnings)
            .as_deref()
            == Some("IPM.Note.SMIME")
        {
            return Err(Error::EncryptedMail);
        }
        let mut email = EmailBuilder::default();
        email.subject = self
            .text_property(storage, PID_SUBJECT, warnings)
            .unwrap_or_default();
        for (name, id) in MSG_ADDRESS_PROPERTY_IDS {
            email.add_header(
                name,
                &self
                    .text_property(storage, id, warnings)
                    .unwrap_or_default(),
            );
        }
        email.add_header("Date", &self.sent_date(storage).unwrap_or_default());
        email.add_body(self.read_body(storage, warnings)?)?;

        let entries = self.0.read_storage(format!("{storage}/"));
        let attachments: Vec<_> = entries
            .map_err(|error| damaged("email", error))?
            .filter(|entry| entry.name().starts_with("__attach"))
            .map(|entry| format!("{storage}/{}", entry.name()))
            .collect();
        for storage in attachments {
            self.read_attachment(&storage, &mut email, warnings)?;
        }
        let mut blocks = Vec::new();
        email.write(&mut blocks)?;
        Ok(blocks)
    }

    fn read_body(
        &mut self,
        storage: &str,
        warnings: &mut WarningCollector,
    ) -> Result<Vec<ParsedBlock>, Error> {
        if let Some(html) = self.text_property(storage, PID_HTML_BODY, warnings) {
            return html::read_mail(&html, warnings);
        }
        let text = self.text_property(storage, PID_PLAIN_BODY, warnings);
        let rtf_body = self.binary_property(storage, PID_RTF_BODY, warnings);
        let html = rtf_body.as_deref().and_then(rtf::extract_html);
        match (html, text) {
            (Some(html), None) => html::read_mail(&html, warnings),
            (Some(html), Some(text)) if has_letters_of(&html, &text) => {
                html::read_mail(&html, warnings)
            }
            (_, Some(text)) => plain::read(DocumentFormat::Text, &text, warnings),
            (None, None) => {
                warnings.add(WarningKind::EmbeddedObjects, rtf_body.is_some().into());
                Ok(Vec::new())
            }
        }
    }

    fn read_attachment(
        &mut self,
        storage: &str,
        email: &mut EmailBuilder,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        let name = ATTACHMENT_NAME_PROPERTY_IDS
            .iter()
            .find_map(|id| self.text_property(storage, id, warnings));
        let name = name.unwrap_or_default();
        let embedded_message = format!("{storage}/{MSG_STREAM_PREFIX}{PID_ATTACHMENT_DATA}000D");
        if self
            .0
            .exists(format!("{embedded_message}/{MSG_PROPERTY_STREAM}"))
        {
            let blocks = nested::run_reader(warnings, |warnings| {
                self.read_message(&embedded_message, warnings)
            });
            return email.attach(&name, blocks.unwrap_or_default());
        }
        let Some(file) = self.binary_property(storage, PID_ATTACHMENT_DATA, warnings) else {
            warnings.add(WarningKind::EmbeddedObjects, 1);
            return Ok(());
        };
        if crate::image::ImageFormat::detect(&file).is_ok()
            && self
                .text_property(storage, PID_ATTACHMENT_CONTENT_ID, warnings)
                .is_some()
        {
            builder::count_picture(&file, warnings);
            return Ok(());
        }
        email.attach_file(
            &name,
            DocumentFormat::from_file_name(&name).unwrap_or_default(),
            &file,
            warnings,
        )
    }

    /// A text is in UTF-16, in the sender's code page, or stored as bytes.
    fn text_property(
        &mut self,
        storage: &str,
        id: &str,
        warnings: &mut WarningCollector,
    ) -> Option<String> {
        let text =
            match self.read_stream(&format!("{storage}/{MSG_STREAM_PREFIX}{id}001F"), warnings) {
                Some(bytes) => encoding_rs::UTF_16LE.decode(&bytes).0.replace("\r\n", "\n"),
                None => {
                    let narrow = self
                        .read_stream(&format!("{storage}/{MSG_STREAM_PREFIX}{id}001E"), warnings);
                    let bytes = narrow.or_else(|| self.binary_property(storage, id, warnings))?;
                    let end = bytes.iter().rposition(|byte| *byte != 0)?;
                    // Windows' default is also stated where nobody chose an encoding.
                    let declared = self
                        .text_encoding(storage, id)
                        .filter(|declared| *declared != WINDOWS_1252);
                    builder::decode_text(&bytes[..=end], declared.map(Encoding::name), warnings)
                }
            };
        Some(text.trim_end_matches('\0').to_owned()).filter(|text| !text.is_empty())
    }

    fn binary_property(
        &mut self,
        storage: &str,
        id: &str,
        warnings: &mut WarningCollector,
    ) -> Option<Vec<u8>> {
        self.read_stream(&format!("{storage}/{MSG_STREAM_PREFIX}{id}0102"), warnings)
    }

    /// The encoding of a text that is not in UTF-16. An attachment has that of its message.
    fn text_encoding(&mut self, storage: &str, id: &str) -> Option<&'static Encoding> {
        let attachment = storage
            .rsplit_once('/')
            .filter(|(_, last)| last.starts_with("__attach"));
        let message = attachment.map_or(storage, |(message, _)| message);
        let mut number = |tag| {
            self.integer_property(message, tag)
                .map(|value| value as i32)
        };
        if id == PID_HTML_BODY {
            return encoding_of(number(PID_TAG_INTERNET_CODE_PAGE)?);
        }
        let message_encoding = number(PID_TAG_MESSAGE_CODE_PAGE).and_then(encoding_of);
        message_encoding
            .or_else(|| code_pages::encoding_of_transport(number(PID_TAG_INTERNET_CODE_PAGE)?))
            .or_else(|| code_pages::encoding_of_locale(number(PID_TAG_MESSAGE_LOCALE)?))
    }

    /// After a header, each property has 16 bytes: its id and type, flags, and its value.
    fn integer_property(&mut self, storage: &str, tag: u32) -> Option<i64> {
        let bytes = self.read_stream(
            &format!("{storage}/{MSG_PROPERTY_STREAM}"),
            &mut WarningCollector::default(),
        )?;
        let header = if storage.is_empty() { 32 } else { 24 };
        let (entries, _) = bytes.get(header..)?.as_chunks::<16>();
        let entry = entries
            .iter()
            .find(|entry| entry.starts_with(&tag.to_le_bytes()))?;
        Some(i64::from_le_bytes(*entry.last_chunk()?))
    }

    fn sent_date(&mut self, storage: &str) -> Option<String> {
        let ticks = self.integer_property(storage, PID_TAG_SUBMIT_TIME)?;
        let date = DateTime::from_timestamp(
            ticks / FILETIME_TICKS_PER_SECOND - FILETIME_EPOCH_OFFSET_SECONDS,
        );
        date.is_valid().then(|| date.to_rfc3339())
    }

    fn read_stream(&mut self, path: &str, warnings: &mut WarningCollector) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let result = self.0.open_stream(path).ok()?.read_to_end(&mut bytes);
        warnings.add(WarningKind::DamagedParts, result.is_err().into());
        result.ok().map(|_| bytes)
    }
}

/// RTF mixes code pages, so its text is checked against the plain form, which has only one.
fn has_letters_of(html: &str, text: &str) -> bool {
    let present: HashSet<char> = html.chars().collect();
    let mut letters = text.chars().filter(|c| c.is_alphabetic() && !c.is_ascii());
    letters.all(|c| present.contains(&c))
}
