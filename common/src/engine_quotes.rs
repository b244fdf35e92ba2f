//! Finds text from an external engine in Izar's own messages. An engine may quote a request, so its text stays out of
//! support bundles.
//!
//! Such text always ends the message, and follows one of the markers below. Released agents write the same markers.

/// Precedes each line of an engine's output that follows the reason of a failure.
pub const ENGINE_LOG_LINE_MARKER: &str = " | ";
/// Precedes the three digits of an engine's status, and its error.
pub const ENGINE_ERROR_QUOTE_PREFIX: &str = "the engine answered ";
/// Precedes an engine's name, and why it has refused a request.
pub const ENGINE_REFUSAL_MARKER: &str = "the model runs on ";
/// The parser of an engine's replies quotes a text that it did not expect.
const ENGINE_PARSE_ERROR_MARKER: &str = "invalid type: string";

/// Returns the message without an engine's text, or `None` if it has none.
pub fn strip(message: &str) -> Option<String> {
    let before_colon = |marker| {
        let at = message.find(marker)?;
        Some(at + message[at..].find(':')?)
    };
    let ends = [
        ENGINE_ERROR_QUOTE_PREFIX,
        ENGINE_REFUSAL_MARKER,
        ENGINE_PARSE_ERROR_MARKER,
    ]
    .map(before_colon);
    let end = ends
        .into_iter()
        .flatten()
        .chain(message.find(ENGINE_LOG_LINE_MARKER))
        .min()?;
    Some(format!("{} (engine output left out)", &message[..end]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_ends_where_an_engine_begins_to_speak() {
        for (ours, theirs) in [
            (
                "the engine ended: exit status: 1",
                " | 张伟 | the engine answered 500: x",
            ),
            (
                "it fails its probes: the engine answered 500",
                ": 张伟\n | x",
            ),
            ("the model runs on vllm", ": bad prompt: 张伟"),
            ("invalid type", ": string \"张伟\", expected u32"),
        ] {
            let stripped = strip(&format!("{ours}{theirs}"));
            assert_eq!(stripped, Some(format!("{ours} (engine output left out)")));
        }
        assert_eq!(strip("the worker died (signal: 9)"), None);
    }
}
