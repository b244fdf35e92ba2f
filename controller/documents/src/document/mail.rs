//! Reads emails in MIME (EML), mailboxes of them (mbox), and web archives (MHT), which have the same form.
//!
//! mail-parser finds the parts. Their bytes are decoded here, because it reads text without a charset as UTF-8, and
//! many systems send GBK that way.

mod builder;
mod code_pages;
mod encoded_words;
pub(super) mod outlook;
mod rtf;

use std::borrow::Cow;

use mail_parser::{
    AddressList, Charset, Encoding, Message, MessageParser, MessagePart, PartFlags, PartKind,
};

use super::outline::ParsedBlock;
use super::warnings::{WarningCollector, WarningKind};
use super::{DocumentFormat, Error, damaged, html, plain};
use crate::encoding;
use builder::EmailBuilder;

/// Parts are read recursively. Mail programs nest them up to four deep.
const MAX_MIME_PART_DEPTH: usize = 20;

/// Begins each email of a mailbox.
const MBOX_SEPARATOR: &[u8] = b"From ";

struct MimeReader<'a> {
    email: EmailBuilder,
    warnings: &'a mut WarningCollector,
}

/// Whether a file begins with the headers of an email. People also type "From:" and "Subject:" above a memo, so this
/// requires a header that only programs write.
pub(super) fn is_mime(file: &[u8]) -> bool {
    let technical_headers = [
        "content-type",
        "content-transfer-encoding",
        "message-id",
        "return-path",
    ];
    // Outlook keeps the content of a signed email as an attachment without other headers.
    file.starts_with(b"Content-Type: multipart/")
        || has_header(file, &["mime-version"])
        || (has_sender_or_subject(file) && has_header(file, &technical_headers))
}

pub(super) fn has_sender_or_subject(file: &[u8]) -> bool {
    has_header(file, &["from", "subject"])
}

pub(super) fn read(
    file: &[u8],
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let mut blocks = Vec::new();
    let mut bytes = 0;
    let raw_emails = split_mbox(skip_preamble(file));
    for (number, raw_email) in (1..).zip(&raw_emails) {
        let message = MessageParser::new().parse(*raw_email);
        let message = message.ok_or_else(|| damaged("email", "it has no headers"));
        let email = match message.and_then(|message| read_message(&message, warnings)) {
            Ok(email) => email,
            Err(error) if raw_emails.len() == 1 => return Err(error),
            Err(_) => {
                warnings.skip_email(number);
                continue;
            }
        };
        bytes = builder::add_bytes(bytes, email.text_bytes())?;
        email.write(&mut blocks)?;
    }
    Ok(blocks)
}

/// Skips a byte order mark and empty lines.
fn skip_preamble(file: &[u8]) -> &[u8] {
    let file = file.strip_prefix(b"\xef\xbb\xbf").unwrap_or(file);
    file.trim_ascii_start()
}

fn has_header(file: &[u8], names: &[&str]) -> bool {
    let file = skip_preamble(file);
    let lines = file.split(|byte| *byte == b'\n');
    lines
        .skip(file.starts_with(MBOX_SEPARATOR).into())
        .take_while(|line| !line.trim_ascii().is_empty())
        .filter(|line| !line[0].is_ascii_whitespace())
        .map_while(|line| Some(&line[..line.iter().position(|byte| *byte == b':')?]))
        .take_while(|name| {
            name.iter()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
        })
        .any(|name| {
            names
                .iter()
                .any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
        })
}

/// Splits a mailbox. Any other file is one email.
fn split_mbox(file: &[u8]) -> Vec<&[u8]> {
    if !file.starts_with(MBOX_SEPARATOR) {
        return vec![file];
    }
    let mut emails = Vec::new();
    let mut first = 0;
    let mut next = 0;
    for line in file.split_inclusive(|byte| *byte == b'\n') {
        if line.starts_with(MBOX_SEPARATOR) && has_sender_or_subject(&file[next..]) {
            emails.extend(file.get(first..next).filter(|email| !email.is_empty()));
            first = next + line.len();
        }
        next += line.len();
    }
    emails.push(&file[first..]);
    emails
}

fn read_message(
    message: &Message<'_>,
    warnings: &mut WarningCollector,
) -> Result<EmailBuilder, Error> {
    // At one of its limits, mail-parser leaves out headers or joins the remaining parts.
    let limits = PartFlags::LIMIT_REACHED | PartFlags::HEADER_LIMIT;
    if message.parts().any(|part| part.flags().intersects(limits)) {
        return Err(Error::TooLarge(
            "10,000 parts, 64 levels of them or 1 MiB of headers",
        ));
    }
    let root = message.root_part();
    let content_type = media_type(root);
    if content_type == "multipart/encrypted" || content_type.ends_with("pkcs7-mime") {
        return Err(Error::EncryptedMail);
    }

    let mut email = EmailBuilder::default();
    if let Some(headers) = parse_headers(root) {
        warnings.add(
            WarningKind::UndecodableBytes,
            count_replacement_chars(&shown_text(&headers)),
        );
        email.subject = headers.subject().unwrap_or("").to_owned();
        // The sender of a web archive is the browser that saved it.
        if content_type != "multipart/related" || headers.to().is_some() {
            let date = headers.date().filter(|date| date.is_valid());
            email.add_header("From", &format_addresses(headers.from()));
            email.add_header("To", &format_addresses(headers.to()));
            email.add_header("Cc", &format_addresses(headers.cc()));
            email.add_header(
                "Date",
                &date.map(|date| date.to_rfc3339()).unwrap_or_default(),
            );
        }
    }
    let mut reader = MimeReader { email, warnings };
    reader.read_part(root, 0)?;
    Ok(reader.email)
}

impl MimeReader<'_> {
    fn read_part(&mut self, part: MessagePart<'_>, depth: usize) -> Result<(), Error> {
        if !part.is_multipart() {
            return self.read_leaf_part(part);
        }
        if depth == MAX_MIME_PART_DEPTH {
            return Err(Error::TooLarge("20 levels of nested parts"));
        }
        let mut parts: Vec<_> = part.children().collect();
        // If the last part is cut off, it is counted when it is read.
        let lacks_parts = parts
            .last()
            .is_none_or(|last| is_cut_off(part) && !is_cut_off(*last));
        self.warnings
            .add(WarningKind::DamagedParts, lacks_parts.into());
        let are_alternatives = media_type(part) == "multipart/alternative";
        if are_alternatives {
            // Only HTML has tables and struck-out text.
            parts.sort_by_key(|part| {
                let is_whole_html = matches!(part.kind(), PartKind::Html) && !is_cut_off(*part);
                (!part.is_multipart(), !is_whole_html)
            });
        }
        let before = self.email.text_bytes();
        for part in parts {
            self.read_part(part, depth + 1)?;
            if are_alternatives && self.email.text_bytes() > before {
                break;
            }
        }
        Ok(())
    }

    fn read_leaf_part(&mut self, part: MessagePart<'_>) -> Result<(), Error> {
        let content_type = media_type(part);
        let content = decode_content(part).filter(|_| !content_type.starts_with("multipart/"));
        let is_damaged = is_cut_off(part) || content.is_none();
        self.warnings
            .add(WarningKind::DamagedParts, is_damaged.into());
        let Some(content) = content else {
            return Ok(());
        };

        let headers = parse_headers(part);
        let name = headers
            .as_ref()
            .and_then(|headers| headers.attachment_name())
            .filter(|name| !name.is_empty());
        let is_attached = part
            .content_disposition()
            .is_some_and(|disposition| disposition.is_attachment());
        let is_file = is_attached || name.is_some();
        let has_location = part.content_location().is_some_and(|url| !url.is_empty());
        match &*content_type {
            "text/plain" | "text/html" if !is_file => self.read_body(part, &content)?,
            _ if content_type.ends_with("-signature") => {}
            _ if content_type.starts_with("image/") && !is_attached => {
                builder::count_picture(&content, self.warnings)
            }
            // A style sheet, script or font of a web page.
            _ if !is_file && has_location => {}
            _ => {
                let name = name.unwrap_or("");
                self.warnings
                    .add(WarningKind::UndecodableBytes, count_replacement_chars(name));
                let format_hint = match &*content_type {
                    "message/rfc822" => DocumentFormat::Mail,
                    _ => DocumentFormat::from_file_name(name).unwrap_or_default(),
                };
                self.email
                    .attach_file(name, format_hint, &content, self.warnings)?;
            }
        }
        Ok(())
    }

    fn read_body(&mut self, part: MessagePart<'_>, content: &[u8]) -> Result<(), Error> {
        let label = content_type_parameter(part, "charset");
        // 7-bit encodings, such as ISO-2022-JP, can be recognized only by their declared charset.
        let mut text = if content.is_ascii() {
            let charset = label.and_then(|label| Charset::from_label(label.as_bytes()));
            charset
                .unwrap_or_default()
                .decode(content)
                .replace("\r\n", "\n")
        } else {
            builder::decode_text(content, label, self.warnings)
        };
        if media_type(part) == "text/html" {
            return self.email.add_body(html::read_mail(&text, self.warnings)?);
        }
        // In flowed text, a line that ends with a space goes on in the next one.
        let has_parameter = |name, value: &str| {
            content_type_parameter(part, name)
                .is_some_and(|actual| actual.eq_ignore_ascii_case(value))
        };
        if has_parameter("format", "flowed") {
            text = text.replace(
                " \n",
                if has_parameter("delsp", "yes") {
                    ""
                } else {
                    " "
                },
            );
        }
        self.email
            .add_body(plain::read(DocumentFormat::Text, &text, self.warnings)?)
    }
}

/// Whether a part ends within its headers, or without the delimiter that should follow it.
fn is_cut_off(part: MessagePart<'_>) -> bool {
    let flags = PartFlags::NO_BLANK_LINE | PartFlags::MISSING_DELIMITER | PartFlags::UNTERMINATED;
    part.flags().intersects(flags)
}

/// Such as `text/html`.
fn media_type(part: MessagePart<'_>) -> String {
    match part.content_type() {
        Some(kind) => format!("{}/{}", kind.ctype(), kind.subtype().unwrap_or("")).to_lowercase(),
        None if part.is_message() => "message/rfc822".to_owned(),
        None => "text/plain".to_owned(),
    }
}

fn content_type_parameter<'a>(part: MessagePart<'a>, name: &str) -> Option<&'a str> {
    part.content_type()?.attribute(name)
}

/// The headers of a part. If they are not UTF-8, they are taken to be in the encoding of its text.
fn parse_headers(part: MessagePart<'_>) -> Option<Message<'static>> {
    let raw = part.raw_headers();
    let parsed = MessageParser::new().parse_headers(raw)?;
    let shown = shown_text(&parsed);
    if count_replacement_chars(&shown) == 0 && !shown.contains(encoded_words::WORD_END) {
        return Some(parsed.into_owned());
    }
    let Ok(text) = encoding::decode_declared(raw, content_type_parameter(part, "charset")) else {
        // The caller warns of its replacement characters.
        return Some(parsed.into_owned());
    };
    let joined = encoded_words::normalize(&text);
    Some(MessageParser::new().parse_headers(&joined)?.into_owned())
}

/// The values of all headers that are shown.
fn shown_text(headers: &Message<'_>) -> String {
    let people = [headers.from(), headers.to(), headers.cc()].map(format_addresses);
    people.concat() + headers.subject().unwrap_or("") + headers.attachment_name().unwrap_or("")
}

fn count_replacement_chars(text: &str) -> usize {
    text.matches(char::REPLACEMENT_CHARACTER).count()
}

/// The bytes of a part, without their transfer encoding.
fn decode_content(part: MessagePart<'_>) -> Option<Cow<'_, [u8]>> {
    let raw = part.raw_body();
    let transfer = part.content_transfer_encoding().unwrap_or("");
    // Some programs misspell it, as in `8-bit`.
    match transfer.to_ascii_lowercase() {
        name if name.contains("base64") => decode_base64(raw),
        name if name.contains("quoted") => Some(decode_quoted_printable(raw).into()),
        name if name.contains("uue") => None,
        _ => Some(raw.into()),
    }
}

/// `None` if it has a foreign character. That may have replaced a digit, and skipping it would garble the rest.
fn decode_base64(digits: &[u8]) -> Option<Cow<'_, [u8]>> {
    let (bytes, is_malformed) = Encoding::Base64.decode_checked(digits);
    (!is_malformed).then_some(bytes)
}

/// Decodes quoted-printable. Like mail programs, it keeps a stray `=`. Unlike mail-parser, it also keeps the spaces at
/// the end of a line, which mean something in flowed text.
fn decode_quoted_printable(mut rest: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let digit = |at: Option<&u8>| char::from(*at?).to_digit(16);
    while let Some(&byte) = rest.split_off_first() {
        if byte != b'=' {
            bytes.push(byte);
        } else if let Some((high, low)) = digit(rest.first()).zip(digit(rest.get(1))) {
            bytes.push((high * 16 + low) as u8);
            rest = &rest[2..];
        } else {
            // At the end of a line, it is a soft line break.
            match rest.iter().position(|byte| !b" \t\r".contains(byte)) {
                Some(end) if rest[end] == b'\n' => rest = &rest[end + 1..],
                Some(_) => bytes.push(byte),
                None => break,
            }
        }
    }
    bytes
}

fn format_addresses(list: Option<AddressList<'_>>) -> String {
    let people = list.into_iter().flat_map(|list| list.mailboxes());
    let written = people.filter_map(|mailbox| match (mailbox.name(), mailbox.address()) {
        (Some(name), Some(address)) => Some(format!("{name} <{address}>")),
        (name, address) => name.or(address).map(str::to_owned),
    });
    written.collect::<Vec<_>>().join(", ")
}
