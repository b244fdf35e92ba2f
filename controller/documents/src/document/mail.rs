//! Reads emails in MIME (EML), mailboxes of them (mbox), and web archives (MHT), which have the same form.
//!
//! mail-parser finds the parts. Their bytes are decoded here, because it takes text without a label for
//! UTF-8 and trusts a wrong label, and many systems send GBK either way.

mod code_pages;
mod letter;
pub(super) mod outlook;
mod rtf;
mod words;

use std::borrow::Cow;

use mail_parser::decoders::base64::base64_decode;
use mail_parser::{Address, Message, MessageParser, MessagePart, MimeHeaders, PartType};

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::{Error, Format, damaged, html, plain};
use crate::encoding;
use letter::Letter;

/// Parts are read recursively. Mail programs nest them up to four deep.
const PART_DEPTH: usize = 20;

/// Begins each email of a mailbox.
const SEPARATOR: &[u8] = b"From ";

struct Reader<'a> {
    message: &'a Message<'a>,
    letter: Letter,
    gaps: &'a mut Gaps,
}

/// Whether a file begins with the headers of an email. People also type "From:" and "Subject:" above a
/// memo, so it takes one that only programs write.
pub(super) fn is_mime(file: &[u8]) -> bool {
    let technical = [
        "content-type",
        "content-transfer-encoding",
        "message-id",
        "return-path",
    ];
    // Outlook keeps the content of a signed email as an attachment without other headers.
    file.starts_with(b"Content-Type: multipart/")
        || has_header(file, &["mime-version"])
        || (has_sender_or_subject(file) && has_header(file, &technical))
}

pub(super) fn has_sender_or_subject(file: &[u8]) -> bool {
    has_header(file, &["from", "subject"])
}

pub(super) fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let mut blocks = Vec::new();
    let mut bytes = 0;
    let emails = emails(start(file));
    for (number, email) in (1..).zip(&emails) {
        let message = MessageParser::new().parse(*email);
        let message = message.ok_or_else(|| damaged("email", "it has no headers"));
        let letter = match message.and_then(|message| letter(&message, gaps)) {
            Ok(letter) => letter,
            Err(error) if emails.len() == 1 => return Err(error),
            Err(_) => {
                gaps.skip_email(number);
                continue;
            }
        };
        bytes = letter::add_bytes(bytes, letter.bytes())?;
        letter.write(&mut blocks)?;
    }
    Ok(blocks)
}

/// Skips a byte order mark and empty lines.
fn start(file: &[u8]) -> &[u8] {
    let file = file.strip_prefix(b"\xef\xbb\xbf").unwrap_or(file);
    file.trim_ascii_start()
}

fn has_header(file: &[u8], names: &[&str]) -> bool {
    let file = start(file);
    let lines = file.split(|byte| *byte == b'\n');
    lines
        .skip(file.starts_with(SEPARATOR).into())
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
fn emails(file: &[u8]) -> Vec<&[u8]> {
    if !file.starts_with(SEPARATOR) {
        return vec![file];
    }
    let mut emails = Vec::new();
    let (mut first, mut next) = (0, 0);
    for line in file.split_inclusive(|byte| *byte == b'\n') {
        if line.starts_with(SEPARATOR) && has_sender_or_subject(&file[next..]) {
            emails.extend(file.get(first..next).filter(|email| !email.is_empty()));
            first = next + line.len();
        }
        next += line.len();
    }
    emails.push(&file[first..]);
    emails
}

fn letter(message: &Message<'_>, gaps: &mut Gaps) -> Result<Letter, Error> {
    let root = message.parts.first();
    let root = root.ok_or_else(|| damaged("email", "it has no content"))?;
    let kind = media_type(root);
    if kind == "multipart/encrypted" || kind.ends_with("pkcs7-mime") {
        return Err(Error::SealedMail);
    }

    let mut letter = Letter::default();
    if let Some(headers) = headers(message, root) {
        gaps.add(Gap::Undecodable, undecodable(&headers));
        letter.subject = headers.subject().unwrap_or("").to_owned();
        // The sender of a web archive is the browser that saved it.
        if kind != "multipart/related" || headers.to().is_some() {
            let date = headers.date().filter(|date| date.is_valid());
            letter.detail("From", &addresses(headers.from()));
            letter.detail("To", &addresses(headers.to()));
            letter.detail("Cc", &addresses(headers.cc()));
            letter.detail(
                "Date",
                &date.map(|date| date.to_rfc3339()).unwrap_or_default(),
            );
        }
    }
    let mut reader = Reader {
        message,
        letter,
        gaps,
    };
    reader.part(root, 0)?;
    Ok(reader.letter)
}

impl Reader<'_> {
    fn part(&mut self, part: &MessagePart<'_>, depth: usize) -> Result<(), Error> {
        let PartType::Multipart(ids) = &part.body else {
            return self.leaf(part);
        };
        if depth == PART_DEPTH {
            return Err(Error::TooLarge("20 levels of nested parts"));
        }
        self.gaps.add(Gap::DamagedParts, ids.is_empty().into());
        let message = self.message;
        let mut parts: Vec<_> = ids.iter().filter_map(|id| message.part(*id)).collect();
        let are_alternatives = media_type(part) == "multipart/alternative";
        if are_alternatives {
            // Only HTML has tables and struck-out text.
            parts.sort_by_key(|part| (!part.is_multipart(), !part.is_text_html()));
        }
        let before = self.letter.bytes();
        for part in parts {
            self.part(part, depth + 1)?;
            if are_alternatives && self.letter.bytes() > before {
                break;
            }
        }
        Ok(())
    }

    fn leaf(&mut self, part: &MessagePart<'_>) -> Result<(), Error> {
        let kind = media_type(part);
        let content = content(self.message, part).filter(|_| !kind.starts_with("multipart/"));
        let is_damaged = part.is_encoding_problem || content.is_none();
        self.gaps.add(Gap::DamagedParts, is_damaged.into());
        let Some(content) = content else {
            return Ok(());
        };

        let headers = headers(self.message, part);
        let name = headers
            .as_ref()
            .and_then(|headers| headers.attachment_name());
        let is_attached = part
            .content_disposition()
            .is_some_and(|how| how.is_attachment());
        let is_file = is_attached || name.is_some();
        match &*kind {
            "text/plain" | "text/html" if !is_file => self.body(part, &content)?,
            _ if kind.ends_with("-signature") => {}
            _ if kind.starts_with("image/") && !is_attached => {
                letter::count_picture(&content, self.gaps)
            }
            // A style sheet, script or font of a web page.
            _ if !is_file && part.content_location().is_some() => {}
            _ => {
                let name = name.unwrap_or("");
                self.gaps.add(Gap::Undecodable, broken_characters(name));
                let named = match &*kind {
                    "message/rfc822" => Format::Mail,
                    _ => Format::of(name).unwrap_or_default(),
                };
                self.letter.attach_file(name, named, &content, self.gaps)?;
            }
        }
        Ok(())
    }

    fn body(&mut self, part: &MessagePart<'_>, content: &[u8]) -> Result<(), Error> {
        let mut text = match part.text_contents() {
            // Encodings of seven bits, such as ISO-2022-JP, are known only by their label.
            Some(text) if content.is_ascii() && !part.is_encoding_problem => {
                text.replace("\r\n", "\n")
            }
            _ => letter::decode(content, parameter(part, "charset"), self.gaps),
        };
        if media_type(part) == "text/html" {
            return self.letter.add_body(html::read_mail(&text, self.gaps)?);
        }
        // In flowed text, a line that ends with a space goes on in the next one.
        let is = |name, value: &str| {
            parameter(part, name).is_some_and(|given| given.eq_ignore_ascii_case(value))
        };
        if is("format", "flowed") {
            text = text.replace(" \n", if is("delsp", "yes") { "" } else { " " });
        }
        self.letter
            .add_body(plain::read(Format::Text, &text, self.gaps)?)
    }
}

/// Such as `text/html`.
fn media_type(part: &MessagePart<'_>) -> String {
    match part.content_type() {
        Some(kind) => format!("{}/{}", kind.ctype(), kind.subtype().unwrap_or("")).to_lowercase(),
        None if part.is_message() => "message/rfc822".to_owned(),
        None => "text/plain".to_owned(),
    }
}

fn parameter<'a>(part: &'a MessagePart<'_>, name: &str) -> Option<&'a str> {
    part.content_type()?.attribute(name)
}

/// The headers of a part. If they are not UTF-8, they are taken to be in the encoding of its text.
fn headers(message: &Message<'_>, part: &MessagePart<'_>) -> Option<Message<'static>> {
    let range = part.offset_header as usize..part.offset_body as usize;
    let raw = message.raw_message.get(range)?;
    let parsed = MessageParser::new().parse_headers(raw)?;
    if undecodable(&parsed) == 0 {
        return Some(parsed.into_owned());
    }
    let decoded = encoding::decode_declared(raw, parameter(part, "charset")).ok()?;
    let joined = words::join(&decoded.text);
    Some(MessageParser::new().parse_headers(&joined)?.into_owned())
}

/// Counts the broken characters in the headers that are shown.
fn undecodable(headers: &Message<'_>) -> usize {
    let people = addresses(headers.from()) + &addresses(headers.to()) + &addresses(headers.cc());
    let texts = [headers.subject(), headers.attachment_name(), Some(&people)];
    texts.into_iter().flatten().map(broken_characters).sum()
}

fn broken_characters(text: &str) -> usize {
    text.matches(char::REPLACEMENT_CHARACTER).count()
}

/// The bytes of a part, without their transfer encoding.
fn content<'a>(message: &'a Message<'_>, part: &'a MessagePart<'_>) -> Option<Cow<'a, [u8]>> {
    if part.is_binary() && !part.is_encoding_problem {
        return Some(part.contents().into());
    }
    let range = part.offset_body as usize..part.offset_end as usize;
    let raw = message.raw_message.get(range)?;
    let transfer = part.content_transfer_encoding().unwrap_or("");
    // Some programs misspell it, as in `8-bit`.
    match transfer.to_ascii_lowercase() {
        name if name.contains("base64") => base64_decode(raw).map(Cow::from),
        name if name.contains("quoted") => Some(unquote(raw).into()),
        name if name.contains("uue") => None,
        _ => Some(raw.into()),
    }
}

/// Decodes quoted-printable. Like mail programs, and unlike mail-parser, it keeps a stray `=`.
fn unquote(mut rest: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let digit = |at: Option<&u8>| char::from(*at?).to_digit(16);
    while let Some(&byte) = rest.split_off_first() {
        if byte != b'=' {
            bytes.push(byte);
        } else if let Some((high, low)) = digit(rest.first()).zip(digit(rest.get(1))) {
            bytes.push((high * 16 + low) as u8);
            rest = &rest[2..];
        } else {
            // At the end of a line, it joins the next one.
            match rest.iter().position(|byte| !b" \t\r".contains(byte)) {
                Some(end) if rest[end] == b'\n' => rest = &rest[end + 1..],
                Some(_) => bytes.push(byte),
                None => break,
            }
        }
    }
    bytes
}

fn addresses(list: Option<&Address<'_>>) -> String {
    let people = list.into_iter().flat_map(Address::iter);
    let written = people.filter_map(|one| match (one.name(), one.address()) {
        (Some(name), Some(address)) => Some(format!("{name} <{address}>")),
        (name, address) => name.or(address).map(str::to_owned),
    });
    written.collect::<Vec<_>>().join(", ")
}
