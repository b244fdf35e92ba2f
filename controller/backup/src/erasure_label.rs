//! Says which history a list of erasures belongs to: by the name of its file, and by a label before its
//! sealed content.
//!
//! ```text
//! "izar.ers" | length u32 | header of the backup that it was made with, JSON | SHA-256 of that JSON
//! ```
//! A list outlives its backup and is copied without it, so it has to say this itself, and without a key.
//! Lists from before feature level 3 have neither an id nor a label.

use std::io::{Cursor, Read};

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::id::{ClusterId, SiteId};

use super::{BackupHeader, BackupLineageId, MAX_HEADER_BYTES};

const ERASURE_LIST_HEADER_MAGIC: &[u8] = b"izar.ers";
const ERASURE_LIST_EXTENSION: &str = ".izarerased";

/// The parsed file name of a list of erasures. Within a history and a life, a later list replaces the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ParsedErasureListFileName {
    pub life_number: u64,
    pub applied: u64,
    pub history: Option<BackupLineageId>,
}

impl ParsedErasureListFileName {
    /// `None` unless the file is a list of this cluster and site.
    pub fn parse(file: &str, cluster: &ClusterId, site: &SiteId) -> Option<Self> {
        let mut parts = file
            .strip_prefix(&format!("{cluster}-{site}."))?
            .strip_suffix(ERASURE_LIST_EXTENSION)?
            .splitn(3, '.');
        Some(Self {
            life_number: parts.next()?.parse().ok()?,
            applied: parts.next()?.parse().ok()?,
            history: match parts.next() {
                Some(digits) => Some(digits.to_owned().try_into().ok()?),
                None => None,
            },
        })
    }

    /// As [`BackupHeader::position`].
    pub fn position(&self) -> (u64, u64) {
        (self.life_number, self.applied)
    }
}

/// The name of the list that is made with a backup.
pub fn file_name(backup: &BackupHeader) -> String {
    let BackupHeader { cluster, site, .. } = backup;
    let (life_number, applied) = backup.position();
    match backup.history_id() {
        Some(id) => {
            format!("{cluster}-{site}.{life_number}.{applied}.{id}{ERASURE_LIST_EXTENSION}")
        }
        None => format!("{cluster}-{site}.{life_number}.{applied}{ERASURE_LIST_EXTENSION}"),
    }
}

/// The label with which the list of this backup begins. It is empty if the backup names no history.
pub fn encode(backup: &BackupHeader) -> Vec<u8> {
    if backup.history.is_none() {
        return Vec::new();
    }
    let json = serde_json::to_vec(backup).expect("a header is JSON");
    let length = (json.len() as u32).to_be_bytes();
    [
        ERASURE_LIST_HEADER_MAGIC,
        &length,
        &json,
        &blob::hash(&json).0,
    ]
    .concat()
}

/// Reads the label of a list, if it has one. Also returns the sealed content.
pub fn read(mut input: Box<dyn Read>) -> anyhow::Result<(Option<BackupHeader>, Box<dyn Read>)> {
    let mut read_bytes = |count: usize| {
        let mut bytes = vec![0; count];
        input.read_exact(&mut bytes).context("it is too short")?;
        anyhow::Ok(bytes)
    };
    let magic = read_bytes(ERASURE_LIST_HEADER_MAGIC.len())?;
    if magic != ERASURE_LIST_HEADER_MAGIC {
        return Ok((None, Box::new(Cursor::new(magic).chain(input))));
    }
    let length = u32::from_be_bytes(read_bytes(4)?.try_into().expect("four bytes")) as usize;
    ensure!(length <= MAX_HEADER_BYTES, "its label is damaged");
    let json = read_bytes(length)?;
    ensure!(
        read_bytes(32)? == blob::hash(&json).0,
        "its label is damaged"
    );
    Ok((Some(serde_json::from_slice(&json)?), input))
}
