//! Converts `provisional.log`: requests that a controller answered without a quorum. It records them
//! when it runs again.

use anyhow::bail;
use izar_common::id::TurnId;
use izar_common::wire;
use izar_state::turns::{TurnOpening, TurnOutcome};
use serde::{Deserialize, Serialize};

use izar_backup::format0::{TypedFrame, encode, types};

/// The frame type of a record in the file.
const NO_QUORUM_TURN_FRAME_TYPE: u16 = 71;
/// Where a frame's checksum begins. Its payload follows the checksum.
const FRAME_CHECKSUM_OFFSET: usize = 12;

/// A record of the file, in either format.
#[derive(Serialize, Deserialize)]
enum NoQuorumTurnRecord<Begin, End> {
    Opened(Begin),
    Closed(TurnId, End),
}

type Format0NoQuorumTurnFrame = TypedFrame<
    NO_QUORUM_TURN_FRAME_TYPE,
    NoQuorumTurnRecord<types::Format0TurnOpening, types::Format0TurnOutcome>,
>;

/// Returns the file in format 1. Drops only a torn end, which was never acknowledged.
pub fn convert(old: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut new = Vec::new();
    let mut offset = 0;
    while offset < old.len() {
        let (TypedFrame(record), length) = match wire::decode::<Format0NoQuorumTurnFrame>(
            &old[offset..],
        ) {
            Ok(decoded) => decoded,
            Err(wire::Error::Truncated) if !has_complete_record(&old[offset..]) => break,
            Err(error) => bail!(
                "the note at byte {offset} is damaged ({error}); give a copy of the file to your auditor, and truncate it to {offset} bytes"
            ),
        };
        new.extend(encode::<NO_QUORUM_TURN_FRAME_TYPE>(match record {
            NoQuorumTurnRecord::Opened(opening) => {
                NoQuorumTurnRecord::Opened(TurnOpening::from(opening))
            }
            NoQuorumTurnRecord::Closed(turn, outcome) => {
                NoQuorumTurnRecord::Closed(turn, TurnOutcome::from(outcome))
            }
        }));
        offset += length;
    }
    Ok(new)
}

/// Whether the tail holds a complete record. A record with a damaged length looks torn, but its checksum fits, or other
/// records follow it.
fn has_complete_record(tail: &[u8]) -> bool {
    let checked = tail
        .get(FRAME_CHECKSUM_OFFSET..)
        .and_then(<[u8]>::split_first_chunk);
    checked.is_some_and(|(crc, payload)| wire::checksum(payload) == u32::from_be_bytes(*crc))
        || (1..tail.len()).any(|at| wire::decode::<Format0NoQuorumTurnFrame>(&tail[at..]).is_ok())
}
