//! Adds examples to the `--help` of the most used commands, and so to the man pages and the reference.
//!
//! `examples.txt` has a paragraph for each command: its name in brackets, then the lines to show.

use clap::Command;

const HELP_EXAMPLES_TEXT: &str = include_str!("examples.txt");

/// Adds the examples to the subcommands of `izar`.
pub fn with_examples(mut root: Command) -> Command {
    let header = *root.get_styles().get_header();
    for paragraph in HELP_EXAMPLES_TEXT.split("\n\n") {
        let mut lines = paragraph.lines();
        let title = lines.next().unwrap_or_default().trim_matches(['[', ']']);
        let mut command = &mut root;
        for name in title.split(' ').skip(1) {
            command = command
                .find_subcommand_mut(name)
                .expect("every test of the command line looks up these names");
        }
        let body = lines.collect::<Vec<_>>().join("\n  ");
        *command =
            std::mem::take(command).after_help(format!("{header}Examples:{header:#}\n  {body}"));
    }
    root
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    #[test]
    fn every_example_is_a_valid_command() {
        for line in HELP_EXAMPLES_TEXT
            .lines()
            .filter(|line| line.starts_with("izar "))
        {
            let mut words = Vec::new();
            for (index, part) in line.split('"').enumerate() {
                match index % 2 {
                    0 => words.extend(part.split_whitespace()),
                    _ => words.push(part),
                }
            }
            if let Err(error) = crate::parse_args(words.into_iter().map(OsString::from)) {
                panic!("{line}: {error}");
            }
        }
    }
}
