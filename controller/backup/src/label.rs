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

use super::{HEADER_LIMIT, Header, HistoryId};

const MAGIC: &[u8] = b"izar.ers";
const ENDING: &str = ".izarerased";

/// What the name of a list says. Within a history and a life, a later list replaces the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub life: u64,
    pub applied: u64,
    pub history: Option<HistoryId>,
}

impl Name {
    /// `None` unless the file is a list of this cluster and site.
    pub fn parse(file: &str, cluster: &ClusterId, site: &SiteId) -> Option<Self> {
        let mut parts = file
            .strip_prefix(&format!("{cluster}-{site}."))?
            .strip_suffix(ENDING)?
            .splitn(3, '.');
        Some(Self {
            life: parts.next()?.parse().ok()?,
            applied: parts.next()?.parse().ok()?,
            history: match parts.next() {
                Some(digits) => Some(digits.to_owned().try_into().ok()?),
                None => None,
            },
        })
    }

    /// As [`Header::position`].
    pub fn position(&self) -> (u64, u64) {
        (self.life, self.applied)
    }
}

/// The name of the list that is made with a backup.
pub fn file_name(backup: &Header) -> String {
    let Header { cluster, site, .. } = backup;
    let (life, applied) = backup.position();
    match backup.history_id() {
        Some(id) => format!("{cluster}-{site}.{life}.{applied}.{id}{ENDING}"),
        None => format!("{cluster}-{site}.{life}.{applied}{ENDING}"),
    }
}

/// The bytes with which that list begins.
pub fn bytes(backup: &Header) -> Vec<u8> {
    if backup.history.is_none() {
        return Vec::new();
    }
    let json = serde_json::to_vec(backup).expect("a header is JSON");
    let length = (json.len() as u32).to_be_bytes();
    [MAGIC, &length, &json, &blob::hash(&json).0].concat()
}

/// Reads the label of a list, if it has one. Also returns the sealed content.
pub fn split(mut input: Box<dyn Read>) -> anyhow::Result<(Option<Header>, Box<dyn Read>)> {
    let mut take = |count: usize| {
        let mut bytes = vec![0; count];
        input.read_exact(&mut bytes).context("it is too short")?;
        anyhow::Ok(bytes)
    };
    let begin = take(MAGIC.len())?;
    if begin != MAGIC {
        return Ok((None, Box::new(Cursor::new(begin).chain(input))));
    }
    let length = u32::from_be_bytes(take(4)?.try_into().expect("four bytes")) as usize;
    ensure!(length <= HEADER_LIMIT, "its label is damaged");
    let json = take(length)?;
    ensure!(take(32)? == blob::hash(&json).0, "its label is damaged");
    Ok((Some(serde_json::from_slice(&json)?), input))
}
