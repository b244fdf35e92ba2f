//! An hour as it is kept, in memory and in the file. Pure.
//!
//! It is a checksum, a line of names, and then the series as integers in LEB128. A query unpacks millions of
//! counters, which takes too long through serde.

use izar_common::wire::checksum;

use crate::hour::{Hour, Measure, Name, Series};

const CHECKSUM_BYTES: usize = 4;

/// What [`Packed::of`] has written.
pub struct Packed(Box<[u8]>);

impl Packed {
    pub fn of(hour: &Hour) -> Self {
        let mut bytes = serde_json::to_vec(&hour.names).expect("names are strings");
        bytes.push(b'\n');
        for series in &hour.series {
            put(&mut bytes, series.model.into());
            put(&mut bytes, series.project.into());
            put(&mut bytes, series.counters.len() as u64);
            for &(slot, measure, count) in &series.counters {
                let (kind, value) = match measure {
                    Measure::Requests => (0, None),
                    Measure::Failed => (1, None),
                    Measure::Tokens => (2, None),
                    Measure::Refused(code) => (3, Some(code)),
                    Measure::WaitMs(ms) => (4, Some(ms)),
                    Measure::FirstTokenMs(ms) => (5, Some(ms)),
                    Measure::TokensIn100S(tokens) => (6, Some(tokens)),
                };
                put(&mut bytes, u64::from(slot) * 8 + kind);
                if let Some(value) = value {
                    put(&mut bytes, value.into());
                }
                put(&mut bytes, count);
            }
        }
        let sum = checksum(&bytes).to_be_bytes();
        Self([&sum[..], &bytes[..]].concat().into())
    }

    /// Takes what [`Packed::frame`] returned, unless it is damaged.
    pub fn check(frame: Vec<u8>) -> Option<Self> {
        let (sum, rest) = frame.split_first_chunk::<CHECKSUM_BYTES>()?;
        let is_whole = !rest.is_empty() && *sum == checksum(rest).to_be_bytes();
        is_whole.then(|| Self(frame.into()))
    }

    pub fn frame(&self) -> &[u8] {
        &self.0
    }

    pub fn unpack(&self) -> Hour {
        let bytes = &self.0[CHECKSUM_BYTES..];
        let line = memchr::memchr(b'\n', bytes).expect("the checksum was right");
        let names = serde_json::from_slice(&bytes[..line]).expect("the checksum was right");
        let rest = &mut &bytes[line + 1..];
        let mut series = Vec::new();
        while !rest.is_empty() {
            series.push(Series {
                model: take(rest) as Name,
                project: take(rest) as Name,
                counters: (0..take(rest)).map(|_| counter(rest)).collect(),
            });
        }
        Hour { names, series }
    }
}

fn counter(rest: &mut &[u8]) -> (u8, Measure, u64) {
    let first = take(rest) as u8;
    let measure = match first % 8 {
        0 => Measure::Requests,
        1 => Measure::Failed,
        2 => Measure::Tokens,
        3 => Measure::Refused(take(rest) as Name),
        4 => Measure::WaitMs(take(rest) as u32),
        5 => Measure::FirstTokenMs(take(rest) as u32),
        _ => Measure::TokensIn100S(take(rest) as u32),
    };
    (first / 8, measure, take(rest))
}

fn put(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn take(rest: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0u64, 0u32);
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
    use rand::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn any_hour_is_unpacked_as_it_was() {
        for seed in 0..300 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut number = || random.random::<u64>() >> random.random_range(0..64u32);
            let value = number() as u32;
            let measures = [
                Measure::Requests,
                Measure::Failed,
                Measure::Tokens,
                Measure::Refused(value),
                Measure::WaitMs(value),
                Measure::FirstTokenMs(value),
                Measure::TokensIn100S(value),
            ];
            let series = (0..seed % 4).map(|_| Series {
                model: number() as Name,
                project: number() as Name,
                counters: measures
                    .map(|it| ((number() % 12) as u8, it, number()))
                    .to_vec(),
            });
            let hour = Hour {
                names: vec![String::new(), "a\nb".into()],
                series: series.collect(),
            };
            let stored = Packed::check(Packed::of(&hour).frame().to_vec()).unwrap();
            assert_eq!(stored.unpack(), hour, "seed {seed}");
        }
    }
}
