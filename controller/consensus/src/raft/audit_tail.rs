//! The newest audit records that the other site has not acknowledged, in memory. They reach the disk up
//! to 100 ms later, which is too long for a client that waits for the other site.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Mutex, MutexGuard};

use izar_state::audit::{AuditFrameBuffer, AuditRecordFrame, MAX_AUDIT_ENVELOPE_BYTES};
use tokio::sync::watch;

/// Older records are read from disk.
const MAX_AUDIT_TAIL_BYTES: usize = 8 << 20;

/// The newest audit records, which the applier passes on to the link between the sites.
#[derive(Debug, Default)]
pub struct AuditTail {
    records: Mutex<ConsecutiveAuditRecordBuffer>,
    /// Signals `ApplyOutput::wakes_partner_link`.
    pub partner_link_wakeup: watch::Sender<()>,
}

/// The frames of consecutive audit records.
#[derive(Debug, Default)]
pub struct ConsecutiveAuditRecordBuffer {
    frames: VecDeque<Vec<u8>>,
    /// The sequence number of the first frame, or of the next one if there is none.
    first_seq: u64,
    bytes: usize,
}

impl AuditTail {
    /// The first frames of a range; `None` if they are only on disk.
    pub fn read(&self, range: &RangeInclusive<u64>) -> Option<Vec<u8>> {
        self.records().read(range)
    }

    pub(super) fn extend(&self, new_frames: &AuditFrameBuffer, acknowledged_seq: u64) {
        let mut records = self.records();
        for (offset, location) in new_frames.locations() {
            let frame = AuditRecordFrame {
                bytes: &new_frames.bytes()[offset..location.end],
                offset,
            };
            if !frame.is_envelope() {
                records.push(location.seq, frame.bytes);
            }
        }
        while (records.first_seq <= acknowledged_seq || records.bytes > MAX_AUDIT_TAIL_BYTES)
            && let Some(oldest) = records.frames.pop_front()
        {
            records.first_seq += 1;
            records.bytes -= oldest.len();
        }
    }

    fn records(&self) -> MutexGuard<'_, ConsecutiveAuditRecordBuffer> {
        self.records
            .lock()
            .expect("no panic while the records are held")
    }
}

impl ConsecutiveAuditRecordBuffer {
    pub fn push(&mut self, seq: u64, frame: &[u8]) {
        if self.first_seq + self.frames.len() as u64 != seq {
            *self = Self {
                first_seq: seq,
                ..Self::default()
            };
        }
        self.bytes += frame.len();
        self.frames.push_back(frame.to_vec());
    }

    /// As many frames of a range as are here and fit into an envelope; `None` if it begins too early.
    pub fn read(&self, range: &RangeInclusive<u64>) -> Option<Vec<u8>> {
        let skipped = range
            .start()
            .checked_sub(self.first_seq)
            .filter(|_| self.first_seq > 0)?;
        let mut out = Vec::new();
        for (_, frame) in range.clone().zip(self.frames.iter().skip(skipped as usize)) {
            if out.len() + frame.len() > MAX_AUDIT_ENVELOPE_BYTES {
                break;
            }
            out.extend_from_slice(frame);
        }
        Some(out)
    }
}
