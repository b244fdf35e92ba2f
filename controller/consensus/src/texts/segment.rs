//! A segment: a file of one tenant's texts, named `TENANT.RANDOM.texts`.
//!
//! A record is `length u32 | crc32 u32 | id 17 | sealed text`, big-endian. The length counts what
//! follows it, and the checksum covers id and text. Erasing a record zeroes all but its length.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use izar_common::id::TenantId;
use izar_common::planted_bugs::PlantedBug;
use izar_common::wire::checksum;
use izar_common::{descriptors, durable};
use izar_state::base::text::{SealedText, SealedTextId};

const TEXT_SEGMENT_SUFFIX: &str = ".texts";

/// Where a record is in its file, without its length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TextRecordSpan {
    pub offset: u32,
    pub bytes: u32,
}

/// A name that no other file has.
pub fn new_file_name(tenant: &TenantId) -> String {
    format!(
        "{tenant}.{:016x}{TEXT_SEGMENT_SUFFIX}",
        rand::random::<u64>()
    )
}

/// Whose texts a file holds; `None` for any other file.
pub fn tenant_of(path: &Path) -> Option<TenantId> {
    let stem = path
        .file_name()?
        .to_str()?
        .strip_suffix(TEXT_SEGMENT_SUFFIX)?;
    TenantId::new(stem.rsplit_once('.')?.0).ok()
}

/// Reads the text of one record.
pub fn read(path: &Path, id: SealedTextId, span: TextRecordSpan) -> io::Result<Bytes> {
    let mut record = vec![0; span.bytes as usize];
    descriptors::retry_open(|| File::open(path))?.read_exact_at(&mut record, span.offset.into())?;
    let (_, sealed) = decode_record(&record.into())
        .filter(|(found, _)| *found == id)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a text is damaged"))?;
    Ok(sealed)
}

/// The size of a text's record, without its length.
pub fn record_bytes(text: &SealedText) -> u32 {
    (4 + text.id.0.len() + text.sealed.len()) as u32
}

/// Adds texts to a file that has `length` bytes, and makes them durable. Length 0 creates the file.
pub fn append(path: &Path, length: u32, texts: &[SealedText]) -> io::Result<Vec<TextRecordSpan>> {
    let mut out = Vec::new();
    let mut spans = Vec::new();
    for text in texts {
        let content = [&text.id.0[..], &text.sealed].concat();
        let bytes = record_bytes(text);
        out.extend_from_slice(&bytes.to_be_bytes());
        spans.push(TextRecordSpan {
            offset: length + out.len() as u32,
            bytes,
        });
        out.extend_from_slice(&checksum(&content).to_be_bytes());
        out.extend_from_slice(&content);
    }

    let mut options = File::options();
    options.write(true).create_new(length == 0).mode(0o600);
    let file = descriptors::retry_open(|| options.open(path))?;
    let written = file
        .write_all_at(&out, length.into())
        .and_then(|()| file.sync_data());
    if written.is_err() {
        // No erasure would find these copies before the next start.
        let _ = file.set_len(length.into());
    }
    written?;
    if length == 0 {
        durable::sync_parent(path)?;
    }
    Ok(spans)
}

/// Overwrites records with zeros.
pub fn wipe(path: &Path, spans: &[TextRecordSpan]) -> io::Result<()> {
    if PlantedBug::KeepsErasedText.is_planted() {
        return Ok(());
    }
    let file = descriptors::retry_open(|| File::options().write(true).open(path))?;
    for span in spans {
        file.write_all_at(&vec![0; span.bytes as usize], span.offset.into())?;
    }
    file.sync_data()
}

/// Checks a record, given without its length.
pub fn decode_record(record: &Bytes) -> Option<(SealedTextId, Bytes)> {
    let (crc, content) = record.split_first_chunk()?;
    let (id, sealed) = content.split_first_chunk()?;
    (checksum(content) == u32::from_be_bytes(*crc))
        .then(|| (SealedTextId(*id), record.slice_ref(sealed)))
}
