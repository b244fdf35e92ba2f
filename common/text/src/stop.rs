//! Stop strings: ends an answer just before the first of them, even if it spans several tokens.
//!
//! The first stop string to be complete wins; if two are completed together, the longer one. So the
//! result does not depend on how the text is split into pieces. Text is held back only while it may
//! be the start of a stop string. An answer that is still too short ignores stop strings.

use std::fmt;

/// The text that may be sent to the client.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StopMatcherOutput {
    pub text: String,
    /// A stop string occurred, so the answer ends after `text`.
    pub stopped: bool,
}

/// Searches for stop strings in a text that arrives in pieces.
pub struct StopMatcher {
    stops: Vec<String>,
    /// Held back: the longest end of the text so far that is the start of a stop string.
    pending: String,
    /// How many bytes of `pending` came before the answer's minimum length, so that no stop string may end in them.
    early_bytes: usize,
    /// Whether the text includes the stop string that ends it.
    includes_stop_string: bool,
    /// The stop string that ended the text.
    matched: Option<usize>,
}

/// A stop string in a text.
struct StopMatch {
    start: usize,
    /// Which of the stop strings it is.
    index: usize,
}

/// Does not print the answer.
impl fmt::Debug for StopMatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StopMatcher")
            .field("matched", &self.matched)
            .finish_non_exhaustive()
    }
}

impl StopMatcher {
    /// Ignores empty stop strings, which would end every answer before it begins.
    pub fn new(mut stops: Vec<String>) -> Self {
        stops.retain(|s| !s.is_empty());
        Self {
            stops,
            pending: String::new(),
            early_bytes: 0,
            includes_stop_string: false,
            matched: None,
        }
    }
    /// Decides whether the text includes the stop string that ends it.
    pub fn include_stop_string(self, includes_stop_string: bool) -> Self {
        Self {
            includes_stop_string,
            ..self
        }
    }
    /// Adds the next piece. After a stop, all further text is dropped.
    pub fn push(&mut self, piece: &str) -> StopMatcherOutput {
        if self.matched.is_some() {
            return StopMatcherOutput {
                text: String::new(),
                stopped: true,
            };
        }
        if self.stops.is_empty() {
            return StopMatcherOutput {
                text: piece.to_owned(),
                stopped: false,
            };
        }
        let mut text = std::mem::take(&mut self.pending);
        text.push_str(piece);
        if let Some(StopMatch { start, index }) = self.first_match(&text) {
            let end = if self.includes_stop_string {
                start + self.stops[index].len()
            } else {
                start
            };
            text.truncate(end);
            self.matched = Some(index);
            return StopMatcherOutput {
                text,
                stopped: true,
            };
        }
        self.hold_back_partial_match(&mut text);
        StopMatcherOutput {
            text,
            stopped: false,
        }
    }
    /// Adds the next piece of a text that is still too short to end. Stop strings may begin in the
    /// piece, but those that are complete have no effect.
    pub fn push_early(&mut self, piece: &str) -> String {
        let mut text = std::mem::take(&mut self.pending);
        text.push_str(piece);
        self.early_bytes = text.len();
        self.hold_back_partial_match(&mut text);
        text
    }
    /// Moves the end of a text to `pending` if it may be the start of a stop string.
    fn hold_back_partial_match(&mut self, text: &mut String) {
        let released = text.len() - self.partial_match_len(text.as_bytes());
        self.pending = text.split_off(released);
        self.early_bytes = self.early_bytes.saturating_sub(released);
    }
    /// Ends the text and returns what was held back.
    pub fn finish(&mut self) -> String {
        std::mem::take(&mut self.pending)
    }

    /// The stop string that ended the text.
    pub fn matched(&self) -> Option<&str> {
        self.matched.map(|stop| self.stops[stop].as_str())
    }

    /// The stop string that is complete first.
    fn first_match(&self, text: &str) -> Option<StopMatch> {
        let matches = self.stops.iter().enumerate().filter_map(|(i, stop)| {
            // It must not end within the early part.
            let from = text.ceil_char_boundary((self.early_bytes + 1).saturating_sub(stop.len()));
            let start = from + text[from..].find(stop.as_str())?;
            Some((start + stop.len(), start, i))
        });
        matches
            .min()
            .map(|(_, start, index)| StopMatch { start, index })
    }
    /// How many bytes at the end of `text` are the start of a stop string. They begin at a
    /// character boundary, because the stop string does.
    fn partial_match_len(&self, text: &[u8]) -> usize {
        let longest = |stop: &String| {
            let limit = text.len().min(stop.len() - 1);
            (1..=limit)
                .rev()
                .find(|n| text.ends_with(&stop.as_bytes()[..*n]))
                .unwrap_or(0)
        };
        self.stops.iter().map(longest).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn run(stops: &[&str], pieces: &[&str]) -> (Vec<String>, bool) {
        let mut matcher = StopMatcher::new(stops.iter().map(|s| (*s).to_owned()).collect());
        let mut out = Vec::new();
        let mut stopped = false;
        for piece in pieces {
            let released = matcher.push(piece);
            out.push(released.text);
            stopped = released.stopped;
        }
        out.push(matcher.finish());
        (out, stopped)
    }
    fn check(stops: &[&str], pieces: &[&str], expected: &[&str], stopped: bool) {
        assert_eq!(
            run(stops, pieces),
            (expected.iter().map(|s| (*s).to_owned()).collect(), stopped)
        );
    }

    #[test]
    fn a_stop_across_pieces_is_found() {
        check(
            &["END"],
            &["a E", "N", "D b", "c"],
            &["a ", "", "", "", ""],
            true,
        );
    }

    #[test]
    fn only_a_partial_match_is_held_back() {
        check(
            &["END"],
            &["xE", "Ny", "EN"],
            &["x", "ENy", "", "EN"],
            false,
        );
        check(&["aab"], &["aaa", "ab"], &["a", "a", ""], true);
        check(&["né!"], &["n", "é", "?"], &["", "", "né?", ""], false);
    }

    #[test]
    fn the_first_complete_stop_string_wins_and_then_the_longer_one() {
        check(&["abc", "b"], &["zabc"], &["za", ""], true);
        check(&["abc", "b"], &["za", "b", "c"], &["z", "a", "", ""], true);
        check(&["c", "abc"], &["zabc"], &["z", ""], true);
    }

    #[test]
    fn a_text_that_is_too_short_to_end_ignores_stop_strings() {
        let mut matcher = StopMatcher::new(vec!["END".into()]);
        assert_eq!(matcher.push_early("aENDE"), "aEND");
        assert_eq!(matcher.push("N").text, "");
        assert!(matcher.push("D").stopped, "it ends after the early part");
        let mut matcher = StopMatcher::new(vec!["xENDy".into(), "END".into(), "é".into()]);
        assert_eq!(matcher.push_early("éxEND"), "é");
        let released = matcher.push("é");
        assert_eq!((released.text.as_str(), released.stopped), ("xEND", true));
    }

    #[test]
    fn a_text_can_include_the_stop_string_that_ends_it() {
        let mut matcher = StopMatcher::new(vec!["END".into()]).include_stop_string(true);
        assert_eq!(matcher.push("a E").text, "a ");
        let released = matcher.push("NDx");
        assert_eq!((released.text.as_str(), released.stopped), ("END", true));
        assert_eq!(matcher.finish(), "");
    }

    #[test]
    fn without_stops_everything_passes() {
        check(&[], &["a", "b"], &["a", "b", ""], false);
        check(&[""], &["a", "b"], &["a", "b", ""], false);
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_how_the_text_is_split(
            stops in proptest::collection::vec("[abé]{1,4}", 0..4),
            pieces in proptest::collection::vec("[abcé]{0,5}", 0..12),
        ) {
            let borrowed: Vec<&str> = stops.iter().map(String::as_str).collect();
            let (out, stopped) = run(&borrowed, &pieces.iter().map(String::as_str).collect::<Vec<_>>());
            let (whole, out) = (pieces.concat(), out.concat());
            let first = stops.iter().filter_map(|s| whole.find(s.as_str()).map(|at| (at + s.len(), at))).min();
            prop_assert_eq!(stopped, first.is_some());
            prop_assert_eq!(&out, &whole[..first.map_or(whole.len(), |(_, at)| at)]);
            prop_assert!(stops.iter().all(|s| !out.contains(s.as_str())));
        }
    }
}
