//! Finds the data lines in a `text/event-stream` that arrives in pieces. Pure, and fast enough for
//! a load generator.

/// Longest line, far longer than any event of a chat.
const MAX_SSE_LINE_BYTES: usize = 1 << 20;

/// The server sent a line that is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a line of the event stream is longer than {MAX_SSE_LINE_BYTES} bytes")]
pub struct SseLineTooLong;

/// Keeps the incomplete line at the end of a piece until the rest arrives.
#[derive(Debug, Default)]
pub struct SseScanner {
    partial_line: Vec<u8>,
    /// `None` if ids are not needed.
    ids: Option<SseEventIds>,
}

/// The id of the last complete event, and the id of the event that is still arriving. A client
/// resumes after the last complete event.
#[derive(Debug, Default)]
struct SseEventIds {
    last: Vec<u8>,
    next: Vec<u8>,
}

impl SseScanner {
    /// A scanner that keeps the id of the last event.
    pub fn with_ids() -> Self {
        Self {
            ids: Some(SseEventIds::default()),
            ..Self::default()
        }
    }

    /// The id of the last complete event, if ids are kept.
    pub fn last_id(&self) -> Option<&str> {
        let last = self.ids.as_ref().map(|ids| ids.last.as_slice());
        last.filter(|id| !id.is_empty())
            .and_then(|id| std::str::from_utf8(id).ok())
    }

    /// Calls `on_data` with the data of each `data:` line that `bytes` completes. Ignores comments and other fields.
    pub fn push(
        &mut self,
        bytes: &[u8],
        mut on_data: impl FnMut(&[u8]),
    ) -> Result<(), SseLineTooLong> {
        let mut rest = bytes;
        while let Some(end) = rest.iter().position(|&b| b == b'\n') {
            if self.partial_line.is_empty() {
                handle_line(&rest[..end], &mut self.ids, &mut on_data);
            } else {
                self.partial_line.extend_from_slice(&rest[..end]);
                handle_line(&self.partial_line, &mut self.ids, &mut on_data);
                self.partial_line.clear();
            }
            rest = &rest[end + 1..];
        }
        if self.partial_line.len() + rest.len() > MAX_SSE_LINE_BYTES {
            return Err(SseLineTooLong);
        }
        self.partial_line.extend_from_slice(rest);
        Ok(())
    }

    /// Prepares for the next stream of the same answer.
    pub fn clear(&mut self) {
        self.partial_line.clear();
        if let Some(ids) = &mut self.ids {
            ids.next.clear();
        }
    }

    /// Prepares for another answer.
    pub fn reset(&mut self) {
        self.clear();
        if let Some(ids) = &mut self.ids {
            ids.last.clear();
        }
    }
}

fn handle_line(line: &[u8], ids: &mut Option<SseEventIds>, on_data: &mut impl FnMut(&[u8])) {
    if let (Some(ids), Some(id)) = (&mut *ids, line.strip_prefix(b"id: ")) {
        ids.next.clear();
        ids.next.extend_from_slice(id.trim_ascii_end());
        return;
    }
    if let Some(data) = line.strip_prefix(b"data:") {
        let data = data.strip_prefix(b" ").unwrap_or(data);
        on_data(data.strip_suffix(b"\r").unwrap_or(data));
        if let Some(ids) = ids.as_mut().filter(|ids| !ids.next.is_empty()) {
            std::mem::swap(&mut ids.last, &mut ids.next);
            ids.next.clear();
        }
    }
}

/// The text after `"key":` in JSON, without leading spaces, or `None` if the key does not occur.
/// This is a search, not a parser: good enough to count the events of our own server.
pub fn after_key<'a>(json: &'a [u8], quoted_key_and_colon: &[u8]) -> Option<&'a [u8]> {
    let first = *quoted_key_and_colon.first()?;
    let mut rest = json;
    while let Some(at) = rest.iter().position(|&b| b == first) {
        if let Some(value) = rest[at..].strip_prefix(quoted_key_and_colon) {
            return Some(value.trim_ascii_start());
        }
        rest = &rest[at + 1..];
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(pieces: &[&str]) -> Vec<String> {
        let mut scanner = SseScanner::default();
        let mut seen = Vec::new();
        for piece in pieces {
            scanner
                .push(piece.as_bytes(), |e| {
                    seen.push(String::from_utf8_lossy(e).into_owned())
                })
                .unwrap();
        }
        seen
    }

    #[test]
    fn events_are_found_wherever_the_stream_is_split() {
        let text = ": keep-alive\n\ndata: {\"a\":1}\r\n\r\nid: 7\ndata:[DONE]\n\n";
        let expected = ["{\"a\":1}", "[DONE]"];
        for cut in 0..=text.len() {
            assert_eq!(
                scan(&[&text[..cut], &text[cut..]]),
                expected,
                "cut at {cut}"
            );
        }
        let bytes: Vec<String> = text.chars().map(String::from).collect();
        assert_eq!(
            scan(&bytes.iter().map(String::as_str).collect::<Vec<_>>()),
            expected
        );
    }

    #[test]
    fn a_line_that_is_too_long_is_refused() {
        let mut scanner = SseScanner::default();
        assert_eq!(
            scanner.push(&vec![b'x'; MAX_SSE_LINE_BYTES + 1], |_| ()),
            Err(SseLineTooLong)
        );
    }

    #[test]
    fn keys_are_found_with_and_without_spaces() {
        let key = b"\"content\":";
        assert_eq!(
            after_key(br#"{"delta":{"content":"a"}}"#, key),
            Some(&br#""a"}}"#[..])
        );
        assert_eq!(
            after_key(br#"{"delta":{"content": "a"}}"#, key),
            Some(&br#""a"}}"#[..])
        );
        assert_eq!(after_key(br#"{"delta":{}}"#, key), None);
    }

    #[test]
    fn ids_are_kept_for_resuming() {
        let mut scanner = SseScanner::with_ids();
        assert_eq!(scanner.last_id(), None);
        scanner.push(b"id: 1-a\ndata: x\n\nid: 2", |_| ()).unwrap();
        assert_eq!(scanner.last_id(), Some("1-a"));
        scanner.push(b"-b\r\ndata: y\n\n", |_| ()).unwrap();
        assert_eq!(scanner.last_id(), Some("2-b"));
        scanner.push(b"id: 3-c\nda", |_| ()).unwrap();
        assert_eq!(
            scanner.last_id(),
            Some("2-b"),
            "an incomplete event does not count"
        );
        scanner.clear();
        assert_eq!(
            scanner.last_id(),
            Some("2-b"),
            "the answer continues in another stream"
        );
        scanner.reset();
        assert_eq!(scanner.last_id(), None);
        let mut plain = SseScanner::default();
        plain.push(b"id: 1\n", |_| ()).unwrap();
        assert_eq!(plain.last_id(), None);
    }
}
