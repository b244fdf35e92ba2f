//! Tells the commands of a conversation from its questions. Pure.

pub const CHAT_HELP_TEXT: &str = "\
/clear  start a new conversation
/exit   exit (also /bye, /quit and Ctrl-D)
/help   show this help (also /?)
Other lines are sent to the model. To send one that starts with a slash, begin it with a space.
Each piped line is one question. In a terminal, paste several lines, or put \"\"\" before and after them.
Ctrl-C stops an answer. Up and Down recall earlier questions, and Ctrl-R searches them.";

/// A line that the user has typed: a slash command or a question.
#[derive(Debug, PartialEq, Eq)]
pub enum ChatInputLine<'a> {
    Empty,
    Exit,
    Clear,
    Help,
    /// It looks like a command, but there is none with this name.
    UnknownCommand(&'a str),
    Question(&'a str),
}

impl<'a> ChatInputLine<'a> {
    pub fn parse(line: &'a str) -> Self {
        let word = line.split_whitespace().next().unwrap_or_default();
        // A question may begin with a path, as in `/etc/fstab: what is it for?`.
        let name = word
            .strip_prefix('/')
            .filter(|name| name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-'));
        match (line.trim(), name) {
            ("", _) => Self::Empty,
            (question, _) if line.starts_with(char::is_whitespace) => Self::Question(question),
            // No command has several lines.
            (question, _) if question.contains('\n') => Self::Question(question),
            ("/exit" | "/quit" | "/bye", _) => Self::Exit,
            ("/clear", _) => Self::Clear,
            ("/help" | "/?", _) => Self::Help,
            (_, Some(_)) => Self::UnknownCommand(word),
            (question, None) => Self::Question(question),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_never_sent_to_the_model() {
        for (line, meaning) in [
            ("/help", ChatInputLine::Help),
            ("/exit \r", ChatInputLine::Exit),
            ("/clear", ChatInputLine::Clear),
            ("  ", ChatInputLine::Empty),
            ("/model gpt-4", ChatInputLine::UnknownCommand("/model")),
            ("/", ChatInputLine::UnknownCommand("/")),
            (
                "/etc/fstab: what is it for?",
                ChatInputLine::Question("/etc/fstab: what is it for?"),
            ),
            (" /help", ChatInputLine::Question("/help")),
            (
                "/var is full.\nWhy?",
                ChatInputLine::Question("/var is full.\nWhy?"),
            ),
            ("Why? ", ChatInputLine::Question("Why?")),
        ] {
            assert_eq!(ChatInputLine::parse(line), meaning, "{line}");
        }
        assert!(
            ["/clear", "/exit", "/bye", "/quit", "/help", "/?"]
                .iter()
                .all(|command| CHAT_HELP_TEXT.contains(command))
        );
    }
}
