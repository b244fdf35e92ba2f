//! Reads `provisional.log` after a restart, whatever has happened to it.
//!
//! Only a torn end is dropped: that entry was being written when the machine went down, so its turn had not been
//! answered. Any other unreadable entry may be the only record of an answer, so a copy of the whole file is kept for
//! the operator. Entries contain no prompts or answers.

use std::fs::File;
use std::io;
use std::path::Path;

use izar_common::durable::{self, NewFileReadAccess};
use izar_common::{blob, wire};

use super::NoQuorumTurnEntry;

/// Where a frame's checksum begins. Its payload follows the checksum.
const NO_QUORUM_LOG_CHECKSUM_OFFSET: usize = 12;

/// Returns every readable entry, and leaves only those in the file.
pub(super) fn read_and_repair(path: &Path) -> io::Result<Vec<NoQuorumTurnEntry>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };
    let mut entries = Vec::new();
    let mut readable = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let Ok((entry, length)) = wire::decode::<NoQuorumTurnEntry>(&bytes[at..]) else {
            at += 1;
            continue;
        };
        entries.push(entry);
        readable.extend_from_slice(&bytes[at..at + length]);
        at += length;
    }

    match bytes.strip_prefix(&readable[..]) {
        Some([]) => {}
        Some(end) if is_torn(end) => {
            log::warn!(bytes = end.len(); "ignoring an incomplete entry at the end of provisional.log");
            File::options()
                .write(true)
                .open(path)?
                .set_len(readable.len() as u64)?;
        }
        _ => {
            let copy =
                path.with_extension(format!("log.{:016x}.damaged", blob::hash(&bytes).short()));
            durable::write(&copy, &bytes, NewFileReadAccess::Owner)?;
            durable::write(path, &readable, NewFileReadAccess::Owner)?;
            log::error!(copy:% = copy.display(), bytes = bytes.len() - readable.len(); "provisional.log is damaged, so the audit trail may lack answered requests; give the copy to your auditor");
        }
    }
    Ok(entries)
}

/// Whether these bytes are the beginning of an entry, and not a whole one with a wrong length.
fn is_torn(end: &[u8]) -> bool {
    let checked = end
        .get(NO_QUORUM_LOG_CHECKSUM_OFFSET..)
        .and_then(<[u8]>::split_first_chunk);
    let is_whole =
        checked.is_some_and(|(crc, payload)| wire::checksum(payload) == u32::from_be_bytes(*crc));
    !is_whole
        && matches!(
            wire::decode::<NoQuorumTurnEntry>(end),
            Err(wire::Error::Truncated)
        )
}
