//! Finds what an external engine has said in one of Izar's own messages. An engine may quote a request, so its words
//! stay out of support bundles.
//!
//! They always end their message, after one of the marks below. Released agents write the same marks.

/// Precedes each line of an engine's output that follows the reason of a failure.
pub const OUTPUT: &str = " | ";
/// Precedes the three digits of an engine's status, and its error.
pub const ERROR: &str = "the engine answered ";
/// Precedes an engine's name, and why it has refused a request.
pub const REFUSAL: &str = "the model runs on ";
/// The parser of an engine's replies quotes a text that it did not expect.
const UNEXPECTED: &str = "invalid type: string";

/// Returns the message without an engine's words, or `None` if it has none.
pub fn strip(message: &str) -> Option<String> {
    let before_colon = |mark| {
        let at = message.find(mark)?;
        Some(at + message[at..].find(':')?)
    };
    let ends = [ERROR, REFUSAL, UNEXPECTED].map(before_colon);
    let end = ends
        .into_iter()
        .flatten()
        .chain(message.find(OUTPUT))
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
