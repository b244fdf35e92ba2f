//! Finds server-sent events in a `text/event-stream` that arrives in pieces. Pure.
//!
//! This is the home of `sse-core`, which follows the HTML standard and limits what it keeps of an event.

use std::collections::VecDeque;
use std::num::NonZeroUsize;

use sse_core::{SseDecoder, SseEvent};

/// Parses a stream whose events have at most `MAX_EVENT_BYTES` of data.
#[derive(Debug)]
pub struct EventParser<const MAX_EVENT_BYTES: usize> {
    decoder: SseDecoder,
    unparsed: VecDeque<u8>,
}

/// An event exceeds the limit, which is in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an event of the stream has more than {0} bytes")]
pub struct EventTooLarge(usize);

impl<const MAX_EVENT_BYTES: usize> Default for EventParser<MAX_EVENT_BYTES> {
    fn default() -> Self {
        let limit = NonZeroUsize::new(MAX_EVENT_BYTES).expect("no caller's limit is zero");
        Self {
            decoder: SseDecoder::with_limit(limit),
            unparsed: VecDeque::new(),
        }
    }
}

impl<const MAX_EVENT_BYTES: usize> EventParser<MAX_EVENT_BYTES> {
    /// Adds a piece. Take all events before adding the next one, or the limit does not bound the memory.
    pub fn push(&mut self, piece: &[u8]) {
        self.unparsed.extend(piece);
    }

    /// The data of the next event, or `None` if that needs another piece.
    pub fn next_data(&mut self) -> Result<Option<String>, EventTooLarge> {
        while let Some(event) = self.decoder.next(&mut self.unparsed) {
            if let SseEvent::Message(message) = event.map_err(|_| EventTooLarge(MAX_EVENT_BYTES))? {
                return Ok(Some(message.data));
            }
        }
        Ok(None)
    }

    /// The id after which an interrupted stream resumes: that of the last complete event.
    pub fn last_id(&self) -> Option<&str> {
        self.decoder.last_event_id().map(|id| &**id)
    }

    /// Prepares for the stream that resumes this one. Keeps only the last id.
    pub fn reconnect(&mut self) {
        self.unparsed.clear();
        self.decoder.reconnect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type SmallParser = EventParser<16>;

    fn parse(parser: &mut SmallParser, piece: &[u8]) -> Vec<String> {
        parser.push(piece);
        std::iter::from_fn(|| parser.next_data().unwrap()).collect()
    }

    #[test]
    fn events_are_found_wherever_the_stream_is_split() {
        let stream = ": ping\n\nretry: 5\ndata: 医生\r\n\r\nid: 7\ndata:[DONE]\n\n".as_bytes();
        for size in 1..=stream.len() {
            let mut parser = SmallParser::default();
            let pieces = stream.chunks(size);
            let events: Vec<_> = pieces.flat_map(|piece| parse(&mut parser, piece)).collect();
            assert_eq!(events, ["医生", "[DONE]"], "pieces of {size} bytes");
        }
    }

    #[test]
    fn an_event_that_is_too_large_is_refused_before_it_ends() {
        for stream in [
            "data: 12345678901234567",
            "data: 123456789\ndata: 123456789",
        ] {
            let mut parser = SmallParser::default();
            parser.push(stream.as_bytes());
            assert_eq!(parser.next_data(), Err(EventTooLarge(16)));
        }
    }

    #[test]
    fn a_stream_resumes_after_its_last_complete_event() {
        let mut parser = SmallParser::default();
        assert_eq!(parser.last_id(), None);
        assert_eq!(
            parse(&mut parser, b"id: 1\ndata: a\n\nid: 2\ndata: b"),
            ["a"]
        );

        parser.reconnect();
        assert_eq!(parser.last_id(), Some("1"));
        assert_eq!(parse(&mut parser, b"id: 2\ndata: b\n\n"), ["b"]);
        assert_eq!(parser.last_id(), Some("2"));
    }
}
