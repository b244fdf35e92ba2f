//! The ids of a stream's events (`Last-Event-ID`). An id says where a client is in its stream, so that any controller
//! can resume it there.
//!
//! An id contains the turn, the numerics id of what computed the answer, and how many events of each choice the client
//! has received. A MAC covers the turn, the API key and the whole request. It proves that the id is ours and that the
//! same client repeats the same request; only then is the answer the same, token for token. The MAC does not cover the
//! counts: a client that changes them only reads its own answer from another position. Pure.

use std::fmt::Write as _;
use std::ops::Not;
use std::str::FromStr;

use bytes::BytesMut;
use izar_common::chat::{SamplingOptions, TokenId};
use izar_common::id::{ApiKeyId, Hash, NumericsId, TurnId};
use izar_common::seal::HmacPepper;
use serde::Serialize;

/// The longest possible id has eight counts of ten digits; longer ones are not parsed.
const MAX_EVENT_ID_BYTES: usize = 200;

/// The most choices that an answer can have.
const MAX_CHOICES: usize = 8;

/// A keyed hash that proves that an event id belongs to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamCursorMac(u64);

/// A turn and everything that determines its answer.
#[derive(Debug, Serialize)]
pub struct StreamCursorMacInputs<'a> {
    pub turn: TurnId,
    pub key: &'a ApiKeyId,
    /// Identifies the model's revision together with the adapter, if any.
    #[serde(rename = "revision")]
    pub weights_hash: Hash,
    pub prompt: &'a [TokenId],
    pub sampling: &'a SamplingOptions,
    #[serde(rename = "stops")]
    pub stop_strings: &'a [String],
    pub echo: bool,
    pub choices: u32,
    /// These decide how the answer is divided into events. Left out if false, so that the
    /// controllers of 0.5.0 compute the same hash.
    #[serde(skip_serializing_if = "Not::not")]
    pub inline_reasoning: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub hides_reasoning: bool,
    #[serde(skip_serializing_if = "Not::not")]
    #[serde(rename = "single_call")]
    pub single_tool_call: bool,
    /// Whether the answer is held back until the guard service has checked it.
    #[serde(skip_serializing_if = "Not::not")]
    #[serde(rename = "is_held")]
    pub is_held_for_guard: bool,
    /// The version of the word list.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "filter")]
    pub word_list_version: Option<Hash>,
}

impl StreamCursorMac {
    /// Computes the MAC of a request.
    pub fn compute(pepper: &HmacPepper, identity: &StreamCursorMacInputs<'_>) -> Self {
        let identity =
            serde_json::to_string(identity).expect("numbers, strings and hashes are JSON");
        // API keys are hashed with the same pepper, but none contains a space.
        let Hash(hash) = pepper.keyed_hash(&format!("stream {identity}"));
        Self(u64::from_be_bytes(
            *hash.first_chunk().expect("a hash has 32 bytes"),
        ))
    }
}

/// A position in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamCursor {
    pub turn: TurnId,
    pub mac: StreamCursorMac,
    /// Identifies what computes the answer, once that is known.
    pub numerics: Option<NumericsId>,
    /// How many events of each choice the client has received. Only events with text and the last
    /// event of a choice count.
    pub received_events: Vec<u32>,
}

/// The text is not an id that a controller has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidEventId;

impl StreamCursor {
    /// The beginning of a stream.
    pub fn at_start(turn: TurnId, mac: StreamCursorMac, choices: u32) -> Self {
        Self {
            turn,
            mac,
            numerics: None,
            received_events: vec![0; choices as usize],
        }
    }
    /// Writes the id of an event.
    pub fn write_event_id(&self, out: &mut BytesMut) {
        let numerics = self.numerics.map_or(0, |numerics| numerics.0);
        write!(
            out,
            "{:032x}-{:016x}-{numerics:016x}",
            self.turn.0, self.mac.0
        )
        .expect("writing to a buffer cannot fail");
        for (i, count) in self.received_events.iter().enumerate() {
            write!(out, "{}{count}", if i == 0 { '-' } else { '.' })
                .expect("writing to a buffer cannot fail");
        }
    }
}

impl FromStr for StreamCursor {
    type Err = InvalidEventId;
    fn from_str(id: &str) -> Result<Self, InvalidEventId> {
        if id.len() > MAX_EVENT_ID_BYTES {
            return Err(InvalidEventId);
        }
        let mut parts = id.split('-');
        let mut hex = |digits: usize| {
            let part = parts
                .next()
                .filter(|part| part.len() == digits)
                .ok_or(InvalidEventId)?;
            u128::from_str_radix(part, 16).map_err(|_| InvalidEventId)
        };
        let turn = hex(32)?;
        let seal = hex(16)?;
        let numerics = hex(16)?;
        let counts = parts.next().ok_or(InvalidEventId)?;
        let received_events: Vec<u32> = counts
            .split('.')
            .map(str::parse)
            .collect::<Result<_, _>>()
            .map_err(|_| InvalidEventId)?;
        if parts.next().is_some() || received_events.len() > MAX_CHOICES {
            return Err(InvalidEventId);
        }
        let numerics = (numerics != 0).then_some(NumericsId(numerics as u64));
        Ok(Self {
            turn: TurnId(turn),
            mac: StreamCursorMac(seal as u64),
            numerics,
            received_events,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(prompt: &[TokenId], seed: u64) -> StreamCursorMac {
        let pepper = HmacPepper::from_bytes([7; 32]);
        let key = ApiKeyId::new("k").unwrap();
        let sampling = &SamplingOptions {
            seed,
            ..SamplingOptions::default()
        };
        let turn = TurnId(5);
        let key = &key;
        let weights_hash = Hash([1; 32]);
        let stop_strings = &["x".to_owned()];
        StreamCursorMac::compute(
            &pepper,
            &StreamCursorMacInputs {
                turn,
                key,
                weights_hash,
                prompt,
                sampling,
                stop_strings,
                echo: false,
                choices: 2,
                inline_reasoning: false,
                hides_reasoning: false,
                single_tool_call: false,
                is_held_for_guard: false,
                word_list_version: None,
            },
        )
    }

    #[test]
    fn an_id_survives_a_round_trip() {
        let mut cursor = StreamCursor::at_start(TurnId(u128::MAX - 3), seal(&[1], 2), 2);
        for numerics in [None, Some(NumericsId(u64::MAX))] {
            cursor.numerics = numerics;
            cursor.received_events = vec![0, u32::MAX];
            let mut out = BytesMut::new();
            cursor.write_event_id(&mut out);
            let id = String::from_utf8(out.to_vec()).unwrap();
            assert_eq!(id.parse(), Ok(cursor.clone()), "{id}");
        }
    }

    #[test]
    fn invalid_ids_are_refused() {
        let good = format!("{:032x}-{:016x}-{:016x}-1.2", 1, 2, 3);
        assert!(good.parse::<StreamCursor>().is_ok());
        for bad in [
            "",
            "7",
            &good[1..],
            &format!("{good}-1"),
            &format!("{good}.x"),
            &format!("{good}.-1"),
        ] {
            assert_eq!(bad.parse::<StreamCursor>(), Err(InvalidEventId), "{bad}");
        }
        let many = format!(
            "{:032x}-{:016x}-{:016x}-1{}",
            1,
            2,
            3,
            ".1".repeat(MAX_CHOICES)
        );
        assert_eq!(many.parse::<StreamCursor>(), Err(InvalidEventId));
    }

    #[test]
    fn requests_that_differ_have_different_seals() {
        assert_eq!(seal(&[1, 2], 3), seal(&[1, 2], 3));
        assert_ne!(seal(&[1, 2], 3), seal(&[1], 3));
        assert_ne!(seal(&[1, 2], 3), seal(&[1, 2], 4));
    }
}
