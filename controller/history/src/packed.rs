//! The compact encoding of an hour's counters, in memory and in the file. Pure.
//!
//! It is a checksum, a line of names, and then the series as integers in LEB128. A query unpacks millions of
//! counters, which takes too long through serde.

use izar_common::wire::checksum;

use crate::hour::{CounterKind, HourCounters, InternedNameId, TimeSlotCount, TrafficSeries};

const CHECKSUM_BYTES: usize = 4;
/// The kinds of counters. With up to ten, a counter's slot and tag share one byte.
const COUNTER_TAGS: u8 = 9;

/// An hour's counters, as [`PackedHour::pack`] has encoded them.
pub struct PackedHour(Box<[u8]>);

impl PackedHour {
    pub fn pack(hour: &HourCounters) -> Self {
        let mut bytes = serde_json::to_vec(&hour.names).expect("names are strings");
        bytes.push(b'\n');
        for series in &hour.series {
            write_varint(&mut bytes, series.model.into());
            write_varint(&mut bytes, series.project.into());
            write_varint(&mut bytes, series.counters.len() as u64);
            for &TimeSlotCount { slot, kind, count } in &series.counters {
                let (tag, value) = match kind {
                    CounterKind::Requests => (0, None),
                    CounterKind::Failed => (1, None),
                    CounterKind::Tokens => (2, None),
                    CounterKind::Refused(code) => (3, Some(code)),
                    CounterKind::WaitMs(ms) => (4, Some(ms)),
                    CounterKind::FirstTokenMs(ms) => (5, Some(ms)),
                    CounterKind::TokensIn100S(tokens) => (6, Some(tokens)),
                    CounterKind::PrefixHitTokens => (7, None),
                    CounterKind::PrefixMissTokens => (8, None),
                };
                write_varint(&mut bytes, u64::from(slot) * u64::from(COUNTER_TAGS) + tag);
                if let Some(value) = value {
                    write_varint(&mut bytes, value.into());
                }
                write_varint(&mut bytes, count);
            }
        }
        let sum = checksum(&bytes).to_be_bytes();
        Self([&sum[..], &bytes[..]].concat().into())
    }

    /// Takes what [`PackedHour::frame`] returned, unless it is damaged.
    pub fn from_frame(frame: Vec<u8>) -> Option<Self> {
        let (sum, rest) = frame.split_first_chunk::<CHECKSUM_BYTES>()?;
        let is_intact = !rest.is_empty() && *sum == checksum(rest).to_be_bytes();
        is_intact.then(|| Self(frame.into()))
    }

    pub fn frame(&self) -> &[u8] {
        &self.0
    }

    pub fn unpack(&self) -> HourCounters {
        let bytes = &self.0[CHECKSUM_BYTES..];
        let line = memchr::memchr(b'\n', bytes).expect("the checksum was right");
        let names = serde_json::from_slice(&bytes[..line]).expect("the checksum was right");
        let rest = &mut &bytes[line + 1..];
        let mut series = Vec::new();
        while !rest.is_empty() {
            series.push(TrafficSeries {
                model: read_varint(rest) as InternedNameId,
                project: read_varint(rest) as InternedNameId,
                counters: (0..read_varint(rest)).map(|_| read_counter(rest)).collect(),
            });
        }
        HourCounters { names, series }
    }
}

fn read_counter(rest: &mut &[u8]) -> TimeSlotCount {
    let first = read_varint(rest) as u8;
    let kind = match first % COUNTER_TAGS {
        0 => CounterKind::Requests,
        1 => CounterKind::Failed,
        2 => CounterKind::Tokens,
        3 => CounterKind::Refused(read_varint(rest) as InternedNameId),
        4 => CounterKind::WaitMs(read_varint(rest) as u32),
        5 => CounterKind::FirstTokenMs(read_varint(rest) as u32),
        6 => CounterKind::TokensIn100S(read_varint(rest) as u32),
        7 => CounterKind::PrefixHitTokens,
        _ => CounterKind::PrefixMissTokens,
    };
    TimeSlotCount {
        slot: first / COUNTER_TAGS,
        kind,
        count: read_varint(rest),
    }
}

fn write_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn read_varint(rest: &mut &[u8]) -> u64 {
    let mut number = 0u64;
    let mut shift = 0u32;
    while let Some(&byte) = rest.split_off_first() {
        number |= u64::from(byte & 0x7f).wrapping_shl(shift);
        if byte < 0x80 {
            break;
        }
        shift += 7;
    }
    number
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn any_hour_is_unpacked_as_it_was() {
        for seed in 0..300 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut number = || random.random::<u64>() >> random.random_range(0..64u32);
            let value = number() as u32;
            let kinds = [
                CounterKind::Requests,
                CounterKind::Failed,
                CounterKind::Tokens,
                CounterKind::Refused(value),
                CounterKind::WaitMs(value),
                CounterKind::FirstTokenMs(value),
                CounterKind::TokensIn100S(value),
                CounterKind::PrefixHitTokens,
                CounterKind::PrefixMissTokens,
            ];
            let series = (0..seed % 4).map(|_| TrafficSeries {
                model: number() as InternedNameId,
                project: number() as InternedNameId,
                counters: kinds
                    .map(|kind| TimeSlotCount {
                        slot: (number() % 12) as u8,
                        kind,
                        count: number(),
                    })
                    .to_vec(),
            });
            let hour = HourCounters {
                names: vec![String::new(), "a\nb".into()],
                series: series.collect(),
            };
            let stored = PackedHour::from_frame(PackedHour::pack(&hour).frame().to_vec()).unwrap();
            assert_eq!(stored.unpack(), hour, "seed {seed}");
        }
    }
}
