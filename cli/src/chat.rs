//! `izar chat`: one question, or a conversation in the terminal. This program keeps the conversation in memory, and
//! sends all of it with each question.
//!
//! Standard output gets only answers. Thinking, warnings and errors go to standard error.

mod answer;
mod editor;
mod images;
mod input_line;
mod piped;
mod printer;
mod session;
mod target;

use std::io::{ErrorKind, IsTerminal};
use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;

use crate::{GlobalArgs, printable, show};
use editor::LineEditor;
use input_line::{CHAT_HELP_TEXT, ChatInputLine};
use piped::PipedInput;
use session::{ChatSession, ChatSettings};
pub use target::{ApiConnectionArgs, ChatTarget, ChatTargetArgs, default_model, format_api_error};

#[derive(Debug, Args)]
pub struct ChatArgs {
    /// Answer this question and exit; text on standard input is put before it [default: start a
    /// conversation, in which each piped line is one question]
    #[arg(value_name = "QUESTION", conflicts_with = "once")]
    words: Vec<String>,
    #[command(flatten)]
    target: ChatTargetArgs,
    /// System message: instructions for the model
    #[arg(long)]
    system: Option<String>,
    /// Image for the first question: PNG, JPEG, WebP, GIF, BMP or TIFF; can be repeated
    #[arg(long = "image", value_name = "FILE")]
    images: Vec<PathBuf>,
    /// Maximum number of tokens in an answer, thinking included [default: as many as the server
    /// allows]
    #[arg(long)]
    max_tokens: Option<u32>,
    /// Sampling temperature: 0 always takes the likeliest token, 2 is the most random [default: set
    /// by the server]
    #[arg(long)]
    temperature: Option<f32>,
    /// Answer this question and exit, without reading standard input
    #[arg(long, value_name = "QUESTION")]
    once: Option<String>,
}

pub async fn run(args: ChatArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let images = args.images.iter().map(|path| images::read_image_part(path));
    let images = images.collect::<anyhow::Result<Vec<_>>>()?;
    let single_question = match args.once {
        None if !args.words.is_empty() => Some(with_piped_text(&args.words.join(" ")).await?),
        once => once,
    };

    let target = args.target.resolve(globals, !images.is_empty()).await?;
    let model = printable::line(&target.model);
    let settings = ChatSettings {
        system: args.system,
        images,
        max_tokens: args.max_tokens,
        temperature: args.temperature,
        json: globals.json,
    };
    let mut session = ChatSession::new(target, settings);
    let result = match single_question {
        Some(question) => session.ask(question).await,
        None => converse(&mut session, &model).await,
    };
    match result {
        Err(error) if is_output_closed(&error) => Ok(()),
        other => other,
    }
}

/// Whether the reader has had enough, as in `izar chat QUESTION | head`.
fn is_output_closed(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<std::io::Error>();
    cause.is_some_and(|cause| cause.kind() == ErrorKind::BrokenPipe)
}

/// Puts the piped text first, because models follow an instruction better after a long document than before it.
async fn with_piped_text(question: &str) -> anyhow::Result<String> {
    let piped = if std::io::stdin().is_terminal() {
        String::new()
    } else {
        PipedInput::new(tokio::io::stdin()).read_all().await?
    };
    let parts = [piped.trim_end(), question.trim()];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    ensure!(
        !parts.is_empty(),
        "the question is empty; for a conversation, run izar chat without one"
    );
    Ok(parts.join("\n\n"))
}

/// Answers questions until the input ends. A failed answer does not end the conversation, but a script learns of it
/// from the exit code.
async fn converse(session: &mut ChatSession, model: &str) -> anyhow::Result<()> {
    let is_terminal = std::io::stdin().is_terminal();
    if is_terminal {
        eprintln!("Chatting with {model}. /help lists commands, /exit exits.");
    }
    let mut editor = LineEditor::open()?;
    let mut plain_input = PipedInput::new(tokio::io::stdin());
    let mut failures = 0;
    loop {
        let line = if let Some(editor) = &mut editor {
            editor.read_line()?
        } else {
            if is_terminal {
                eprint!("{}", editor::PROMPT);
            }
            tokio::select! {
                line = plain_input.read_line() => line?,
                _ = tokio::signal::ctrl_c() => None,
            }
        };
        let Some(line) = line else { break };
        match ChatInputLine::parse(&line) {
            ChatInputLine::Empty => {}
            ChatInputLine::Exit => break,
            ChatInputLine::Clear => session.clear(),
            ChatInputLine::Help => eprintln!("{CHAT_HELP_TEXT}"),
            ChatInputLine::UnknownCommand(command) => {
                eprintln!("izar: unknown command {command}\n{CHAT_HELP_TEXT}")
            }
            ChatInputLine::Question(question) => {
                match session.ask(question.to_owned()).await {
                    Ok(()) => {}
                    Err(error) if is_output_closed(&error) => return Err(error),
                    Err(error) => {
                        show::print_error(&error);
                        failures += 1;
                    }
                }
                if is_terminal {
                    eprintln!();
                }
            }
        }
    }
    ensure!(
        is_terminal || failures == 0,
        "{failures} of the questions got no whole answer"
    );
    Ok(())
}
