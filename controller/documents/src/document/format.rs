//! Detects a document's format from its content. File names mislead: many systems export HTML as `.xls`, and RTF as
//! `.doc`.

use std::io::Cursor;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::package::ZipPackage;
use super::{Error, ScannedPagePolicy, damaged, flat_office, mail, ofd, plain, xml};
use crate::{encoding, image};

const COMPOUND_FILE_MAGIC: &[u8] = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1";
const RTF_MAGIC: &[u8] = b"{\\rtf";
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";
const ARCHIVE_MAGICS: [&[u8]; 4] = [b"\x1f\x8b", b"Rar!\x1a", b"7z\xbc\xaf", b"\xfd7zXZ"];

/// How much of a file [`DocumentFormat::check_start`] examines.
const FORMAT_SNIFF_BYTES: usize = 4096;

/// Office and OFD files begin with one of these entries.
const OFFICE_ZIP_ENTRY_PREFIXES: [&str; 9] = [
    "[Content_Types]",
    "_rels",
    "docProps",
    "customXml",
    "word",
    "xl",
    "ppt",
    "OFD.xml",
    "Doc_",
];

/// The kinds of documents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DocumentFormat {
    #[default]
    Text,
    Markdown,
    Html,
    /// With any separator.
    Csv,
    Pdf,
    Docx,
    Xlsx,
    Pptx,
    /// Also RTF, and the texts of WPS and OpenDocument.
    Doc,
    /// Also XLSB, and the spreadsheets of WPS and OpenDocument.
    Xls,
    /// Also the presentations of WPS and OpenDocument.
    Ppt,
    /// A photo or a scan. Only its content shows that.
    Image,
    /// Also JSON Lines.
    Json,
    /// An email in MIME, a mailbox of them, or a web archive.
    Mail,
    /// An email as Outlook saves it.
    Msg,
    Ofd,
    /// An Office file that is saved as one XML file. Only its content shows that.
    OfficeXml,
    Xml,
}

impl DocumentFormat {
    /// The format that the extension of a file name suggests.
    pub fn from_file_name(name: &str) -> Option<Self> {
        let extension = Path::new(name).extension()?.to_str()?;
        Some(match &*extension.to_ascii_lowercase() {
            "txt" | "text" => Self::Text,
            "md" | "markdown" => Self::Markdown,
            "html" | "htm" | "xhtml" => Self::Html,
            "csv" | "tsv" => Self::Csv,
            "pdf" => Self::Pdf,
            "docx" | "docm" => Self::Docx,
            "xlsx" | "xlsm" => Self::Xlsx,
            "pptx" | "pptm" | "ppsx" => Self::Pptx,
            "doc" | "rtf" | "wps" | "odt" => Self::Doc,
            "xls" | "xlsb" | "et" | "ods" => Self::Xls,
            "ppt" | "pps" | "dps" | "odp" => Self::Ppt,
            "json" | "jsonl" | "ndjson" => Self::Json,
            "eml" | "mbox" | "mht" | "mhtml" => Self::Mail,
            "msg" => Self::Msg,
            "xml" => Self::Xml,
            "ofd" => Self::Ofd,
            _ => return None,
        })
    }

    /// Whether LibreOffice may have to convert a file. This parses nothing, so it needs no confinement.
    pub(crate) fn may_need_conversion(file: &[u8]) -> bool {
        file.starts_with(COMPOUND_FILE_MAGIC)
            || file.starts_with(RTF_MAGIC)
            || detect_open_document(file).is_some()
    }

    /// Refuses a file whose start shows that it cannot be read. This parses no format either.
    pub(crate) fn check_start(
        self,
        scan_policy: ScannedPagePolicy,
        file: &[u8],
        has_libreoffice: impl FnOnce() -> bool,
    ) -> Result<(), Error> {
        let start = &file[..file.len().min(FORMAT_SNIFF_BYTES)];
        if Self::may_need_conversion(start) {
            let is_text_or_slides = start.starts_with(RTF_MAGIC)
                || matches!(
                    detect_open_document(start).unwrap_or(self),
                    Self::Doc | Self::Ppt
                );
            if is_text_or_slides && !has_libreoffice() {
                return Err(Error::NeedsLibreOffice);
            }
        } else if start.starts_with(ZIP_MAGIC) {
            let entry = start.get(30..).unwrap_or_default();
            if self == Self::Text
                && !OFFICE_ZIP_ENTRY_PREFIXES
                    .iter()
                    .any(|name| entry.starts_with(name.as_bytes()))
            {
                return Err(Error::Unsupported("a ZIP archive"));
            }
        } else if let Some(format) = Self::detect_binary(start)? {
            if format == Self::Image && scan_policy == ScannedPagePolicy::Omit {
                return Err(Error::Picture);
            }
        } else if !start.windows(5).any(|bytes| bytes == b"%PDF-") {
            // The start may end within a character, so only the reader can refuse broken ones.
            let (text, ..) = encoding::guess(start).decode(start);
            Self::detect_text(self, &plain::decode(self, text.as_bytes())?)?;
        }
        Ok(())
    }

    /// Returns `None` for what may be text.
    pub(crate) fn detect_binary(file: &[u8]) -> Result<Option<Self>, Error> {
        if let Some(format) = detect_open_document(file) {
            if is_encrypted_open_document(file) {
                Err(Error::Password(format.display_name()))
            } else {
                Ok(Some(format))
            }
        } else if file.starts_with(ZIP_MAGIC) {
            detect_zip(file).map(Some)
        } else if file.starts_with(COMPOUND_FILE_MAGIC) {
            detect_compound_file(file).map(Some)
        } else if file.starts_with(RTF_MAGIC) {
            Ok(Some(Self::Doc))
        } else if ARCHIVE_MAGICS.iter().any(|magic| file.starts_with(magic)) {
            Err(Error::Unsupported("a compressed archive"))
        } else if mail::is_mime(file) {
            Ok(Some(Self::Mail))
        } else {
            match image::ImageFormat::detect(file) {
                Ok(_) => Ok(Some(Self::Image)),
                Err(error @ image::Error::Unsupported(_)) => Err(error.into()),
                Err(_) => Ok(is_pdf(file).then_some(Self::Pdf)),
            }
        }
    }

    pub(super) fn detect_text(format_hint: Self, text: &str) -> Result<Self, Error> {
        let text = text.trim_start();
        let head = text[..text.floor_char_boundary(2048)].to_ascii_lowercase();
        let has_tag =
            |tags: &[&str]| head.starts_with('<') && tags.iter().any(|tag| head.contains(tag));
        if has_tag(&["<office:document"]) {
            return Err(Error::FlatOpenDocument);
        }
        let is_xml = xml::prolog::is_xml(format_hint, text)?;
        Ok(match format_hint {
            _ if flat_office::is_flat_office(text) => Self::OfficeXml,
            _ if is_xml
                && !matches!(format_hint, Self::Pdf | Self::Ofd | Self::Docx | Self::Pptx) =>
            {
                Self::Xml
            }
            // MinerU wraps each table like a page.
            Self::Markdown if !has_tag(&["<!doctype html", "<head"]) => format_hint,
            _ if has_tag(&["<!doctype html", "<html"]) => Self::Html,
            Self::Markdown | Self::Html => format_hint,
            _ if has_tag(&["<table", "<body", "<div", "<p>", "<h1"]) => Self::Html,
            // Nothing exports plain text under these names, but a failed download leaves some.
            Self::Pdf | Self::Ofd | Self::Docx | Self::Pptx if !text.is_empty() => {
                return Err(damaged(
                    format_hint.display_name(),
                    "it holds plain text; if that is right, name it .txt",
                ));
            }
            Self::Json => Self::Json,
            Self::Csv | Self::Xls | Self::Xlsx => Self::Csv,
            _ => Self::Text,
        })
    }

    pub(super) fn display_name(self) -> &'static str {
        match self {
            Self::Text | Self::Markdown | Self::Html | Self::Csv => "text file",
            Self::Pdf => "PDF",
            Self::Docx => "DOCX",
            Self::Xlsx | Self::Xls => "spreadsheet",
            Self::Pptx | Self::Ppt => "presentation",
            Self::Doc => "Word file",
            Self::Image => "image",
            Self::Json => "JSON",
            Self::Mail | Self::Msg => "email",
            Self::Ofd => "OFD",
            Self::Xml => "XML",
            Self::OfficeXml => "Office XML",
        }
    }
}

/// Viewers accept up to a kilobyte of arbitrary bytes before a PDF's header.
fn is_pdf(file: &[u8]) -> bool {
    file.starts_with(b"%PDF-")
        || (file.windows(5).take(1024).any(|bytes| bytes == b"%PDF-")
            && file
                .windows(5)
                .rev()
                .take(1024)
                .any(|bytes| bytes == b"%%EOF"))
}

/// OpenDocument puts its media type at a fixed offset of the archive.
fn detect_open_document(file: &[u8]) -> Option<DocumentFormat> {
    let name = file.strip_prefix(ZIP_MAGIC)?.get(26..)?;
    match name
        .strip_prefix(b"mimetypeapplication/vnd.oasis.opendocument.")?
        .get(..4)?
    {
        b"text" => Some(DocumentFormat::Doc),
        b"spre" => Some(DocumentFormat::Xls),
        b"pres" => Some(DocumentFormat::Ppt),
        _ => None,
    }
}

fn is_encrypted_open_document(file: &[u8]) -> bool {
    let manifest =
        ZipPackage::open(file).and_then(|package| package.read_xml("meta-inf/manifest.xml"));
    manifest.is_ok_and(|xml| xml.contains(":encryption-data"))
}

fn detect_zip(file: &[u8]) -> Result<DocumentFormat, Error> {
    let package = ZipPackage::open(file)?;
    if package.has_part(ofd::OFD_ROOT_PATH) {
        return Ok(DocumentFormat::Ofd);
    }
    let main_path = package.main_part_path()?;
    match main_path.split('/').next() {
        Some("word") => Ok(DocumentFormat::Docx),
        Some("xl") if main_path.ends_with(".bin") => Ok(DocumentFormat::Xls),
        Some("xl") => Ok(DocumentFormat::Xlsx),
        Some("ppt") => Ok(DocumentFormat::Pptx),
        _ => Err(Error::Unsupported("an Office file of another kind")),
    }
}

fn detect_compound_file(file: &[u8]) -> Result<DocumentFormat, Error> {
    let streams = cfb::CompoundFile::open(Cursor::new(file))
        .map_err(|error| damaged("Office 97 file", error))?;
    if streams.exists("EncryptedPackage") {
        return Err(Error::Password("file"));
    }
    let known = [
        ("WordDocument", DocumentFormat::Doc),
        ("Workbook", DocumentFormat::Xls),
        ("Book", DocumentFormat::Xls),
        ("PowerPoint Document", DocumentFormat::Ppt),
        (mail::outlook::MSG_PROPERTY_STREAM, DocumentFormat::Msg),
    ];
    let found = known.into_iter().find(|(name, _)| streams.exists(name));
    found
        .map(|(_, format)| format)
        .ok_or(Error::Unsupported("an Office 97 file of another kind"))
}
