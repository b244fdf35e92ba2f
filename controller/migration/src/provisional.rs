//! Converts `provisional.log`: requests that a controller answered without a quorum. It records them
//! when it runs again.

use anyhow::bail;
use izar_common::id::TurnId;
use izar_common::wire;
use izar_state::turns::{Opening, Outcome};
use serde::{Deserialize, Serialize};

use izar_backup::format0::{Frame, encode, types};

/// The frame type of a note.
const NOTE: u16 = 71;
/// Where a frame's checksum begins. Its payload follows the checksum.
const CHECKSUM_AT: usize = 12;

/// A note of either format.
#[derive(Serialize, Deserialize)]
enum Note<Begin, End> {
    Opened(Begin),
    Closed(TurnId, End),
}

type Old = Frame<NOTE, Note<types::Opening, types::Outcome>>;

/// Returns the file in format 1. Drops only a torn end, which was never acknowledged.
pub fn convert(old: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut new = Vec::new();
    let mut at = 0;
    while at < old.len() {
        let (Frame(note), length) = match wire::decode::<Old>(&old[at..]) {
            Ok(decoded) => decoded,
            Err(wire::Error::Truncated) if !has_whole_note(&old[at..]) => break,
            Err(error) => bail!(
                "the note at byte {at} is damaged ({error}); give a copy of the file to your auditor, and truncate it to {at} bytes"
            ),
        };
        new.extend(encode::<NOTE>(match note {
            Note::Opened(opening) => Note::Opened(Opening::from(opening)),
            Note::Closed(turn, outcome) => Note::Closed(turn, Outcome::from(outcome)),
        }));
        at += length;
    }
    Ok(new)
}

/// A note with a damaged length looks torn, but its checksum fits, or other notes follow it.
fn has_whole_note(end: &[u8]) -> bool {
    let checked = end.get(CHECKSUM_AT..).and_then(<[u8]>::split_first_chunk);
    checked.is_some_and(|(crc, payload)| wire::checksum(payload) == u32::from_be_bytes(*crc))
        || (1..end.len()).any(|at| wire::decode::<Old>(&end[at..]).is_ok())
}
