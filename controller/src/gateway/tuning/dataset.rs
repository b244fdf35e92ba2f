//! Reads a training file, and decides which examples each step gets.
//!
//! The file has one JSON object in each line: a conversation, or a plain text. Each answer of the
//! assistant becomes an example whose prompt is exactly that of a request, and only the answer is learned.

use izar_common::blob;
use izar_common::chat::{Conversation, Message, Role, Token};
use izar_common::text;
use izar_common::text::reply::{CLOSE, Kind};
use izar_common::tune::Example;
use serde::Deserialize;

use super::{Job, STEP_LIMIT};
use crate::gateway::error::Error;
use crate::gateway::models::Served;

/// The most tokens of all examples: 256 MiB. Each answer repeats the conversation before it.
const TOKEN_LIMIT: usize = 64 << 20;

/// The longest line. Encoding takes about 128 times as much memory.
const LINE_BYTES: usize = 1 << 20;

/// The most tokens of a step, so that it fits into a job.
const STEP_TOKENS: usize = 1 << 20;

#[derive(Deserialize)]
struct Line {
    #[serde(default)]
    messages: Vec<Said>,
    text: Option<String>,
    tools: Option<Vec<serde::de::IgnoredAny>>,
}

#[derive(Deserialize)]
struct Said {
    role: Role,
    content: Option<String>,
    reasoning_content: Option<String>,
    tool_calls: Option<Vec<serde::de::IgnoredAny>>,
    /// 0: the answer is not learned.
    weight: Option<u8>,
}

/// The examples of a job, in the order in which they are learned.
pub struct Plan {
    examples: Vec<Example>,
    /// Indexes of examples, for all epochs.
    order: Vec<usize>,
    batch: usize,
}

/// Checks every line, and returns the number of examples.
pub fn check(file: &[u8]) -> Result<usize, Error> {
    let mut count = 0;
    each_line(file, |line| {
        count += line
            .messages
            .iter()
            .filter(|said| said.is_learned())
            .count()
            .max(1);
        Ok(())
    })?;
    match count {
        0 => Err(Error::invalid(
            "training_file",
            "the training file is empty",
        )),
        count => Ok(count),
    }
}

/// Turns a file into examples for a model.
pub fn encode(file: &[u8], model: &Served) -> Result<Vec<Example>, Error> {
    let (end, mut examples, mut total) = (end_of_answer(model), Vec::new(), 0);
    each_line(file, |line| {
        let encoded = line.examples(model, end, |example| {
            total += example.tokens.len();
            let fits = example.tokens.len() <= model.context as usize && total <= TOKEN_LIMIT;
            examples.push(example);
            fits.then_some(()).ok_or(text::Error::TooLong { least: 0 })
        });
        encoded.map_err(|error| match error {
            _ if total > TOKEN_LIMIT => format!(
                "the examples up to here have more than {TOKEN_LIMIT} tokens; split the file"
            ),
            text::Error::TooLong { .. } => format!(
                "it has more than the {} tokens that the model reads; shorten it",
                model.context
            ),
            other => other.to_string(),
        })
    })?;
    Ok(examples)
}

fn each_line(file: &[u8], mut one: impl FnMut(Line) -> Result<(), String>) -> Result<(), Error> {
    let file = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file);
    let lines = (1..).zip(file.split(|byte| *byte == b'\n'));
    for (number, text) in lines.filter(|(_, text)| !text.trim_ascii().is_empty()) {
        Line::read(text).and_then(&mut one).map_err(|reason| {
            Error::invalid(
                "training_file",
                format!("line {number} of the training file: {reason}"),
            )
        })?;
    }
    Ok(())
}

/// Of a model's end tokens, the one that its chat template puts after an answer.
fn end_of_answer(model: &Served) -> Token {
    let chat = [Role::User, Role::Assistant, Role::User].map(|role| Message::new(role, "a"));
    let tokens = model
        .text
        .encode_chat(&chat.to_vec().into())
        .unwrap_or_default();
    let ends = model.text.eos();
    tokens
        .into_iter()
        .skip(1)
        .find(|token| ends.contains(token))
        .unwrap_or(ends[0])
}

impl Line {
    /// Its errors never quote the line.
    fn read(text: &[u8]) -> Result<Self, String> {
        if text.len() > LINE_BYTES {
            return Err("it is longer than 1 MiB; shorten it".to_owned());
        }
        let mut json = serde_json::Deserializer::from_slice(text);
        let line: Self =
            serde_path_to_error::deserialize(&mut json).map_err(|error| {
                match error.inner().is_data() {
                    true if error.path().iter().next().is_some() => {
                        format!("`{}` is incomplete or has a wrong value", error.path())
                    }
                    _ => format!(
                        "it is not a JSON object (column {})",
                        error.inner().column()
                    ),
                }
            })?;
        json.end().map_err(|_| "it has more than one JSON value")?;

        let calls = |said: &Said| {
            said.role == Role::Tool || said.tool_calls.as_ref().is_some_and(|all| !all.is_empty())
        };
        let is_empty =
            |text: &Option<String>| text.as_ref().is_none_or(|text| text.trim().is_empty());
        let reason =
            if line.tools.iter().flatten().next().is_some() || line.messages.iter().any(calls) {
                "tools cannot be trained"
            } else if line.messages.is_empty() == is_empty(&line.text) {
                "it must have either `messages` or `text`"
            } else if line.messages.is_empty() {
                return Ok(line);
            } else if line.messages[0].is_learned() || !line.messages.iter().any(Said::is_learned) {
                "it must have a message of the user, and then one of the assistant"
            } else if line
                .messages
                .iter()
                .any(|said| said.is_learned() && is_empty(&said.content))
            {
                "a message of the assistant has no `content`"
            } else {
                return Ok(line);
            };
        Err(reason.to_owned())
    }

    /// Passes on each example before it encodes the next one.
    fn examples(
        self,
        model: &Served,
        end: Token,
        mut add: impl FnMut(Example) -> Result<(), text::Error>,
    ) -> Result<(), text::Error> {
        let context = model.context as usize;
        if let Some(text) = self.text.filter(|_| self.messages.is_empty()) {
            return add(Example {
                tokens: [model.text.encode_within(&text, context)?, vec![end]].concat(),
                prompt: 1,
            });
        }
        let mut before = Conversation::default();
        for said in self.messages {
            let content = said.content.as_deref().unwrap_or_default();
            if said.is_learned() {
                let prompt = model.text.encode_chat_within(&before, context)?;
                // Some prompts begin the model's thinking, which the answer has to end.
                let is_thinking = model
                    .text
                    .reader(&prompt, &[])
                    .is_some_and(|reader| reader.kind() == Kind::Reasoning);
                let answer = match (is_thinking, said.reasoning_content.as_deref()) {
                    (true, thoughts) => {
                        format!("{}\n{CLOSE}\n\n{content}", thoughts.unwrap_or_default())
                    }
                    (false, _) => content.to_owned(),
                };
                let tokens = [&prompt[..], &model.text.encode_part(&answer)?, &[end]].concat();
                add(Example {
                    tokens,
                    prompt: prompt.len() as u32,
                })?;
            }
            before.messages.push(Message::new(said.role, content));
        }
        Ok(())
    }
}

impl Said {
    fn is_learned(&self) -> bool {
        self.role == Role::Assistant && self.weight != Some(0)
    }
}

impl Plan {
    pub fn new(examples: Vec<Example>, job: &Job) -> Result<Self, Error> {
        check_steps(examples.len(), job)?;
        let longest = examples.iter().map(|example| example.tokens.len()).max();
        if longest.unwrap_or(0) * job.batch > STEP_TOKENS {
            let message =
                format!("a step could have more than {STEP_TOKENS} tokens; use a lower batch_size");
            return Err(Error::invalid("batch_size", message));
        }
        let shuffled = |epoch: usize| {
            let mut order: Vec<usize> = (0..examples.len()).collect();
            order.sort_by_cached_key(|at| {
                blob::hash(format!("{} {epoch} {at}", job.seed).as_bytes()).short()
            });
            order
        };
        let order = (0..job.epochs).flat_map(shuffled).collect();
        Ok(Self {
            examples,
            order,
            batch: job.batch,
        })
    }

    pub fn steps(&self) -> usize {
        self.order.len().div_ceil(self.batch)
    }

    /// Those of a step, from 0.
    pub fn examples(&self, step: usize) -> Vec<Example> {
        let own = self.order.iter().skip(step * self.batch).take(self.batch);
        own.map(|at| self.examples[*at].clone()).collect()
    }

    /// The number of examples, and that of the tokens of all epochs.
    pub fn size(&self) -> (u64, u64) {
        let tokens = self
            .order
            .iter()
            .map(|at| self.examples[*at].tokens.len() as u64);
        (self.examples.len() as u64, tokens.sum())
    }
}

/// Checks that a job with this many examples is not too long.
pub fn check_steps(examples: usize, job: &Job) -> Result<(), Error> {
    let steps = (examples * job.epochs).div_ceil(job.batch);
    if steps > STEP_LIMIT {
        let message = format!(
            "the job would take {steps} steps, and the limit is {STEP_LIMIT}; use a higher batch_size or fewer epochs"
        );
        return Err(Error::invalid("batch_size", message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str =
        r#"{"messages":[{"role":"user","content":"q"},{"role":"assistant","content":"a"}]}"#;

    #[test]
    fn a_bad_line_is_named_but_not_quoted() {
        assert_eq!(
            check(format!("\u{feff}{GOOD}\r\n\n{{\"text\":\"t\"}}").as_bytes()),
            Ok(2)
        );
        for (line, expected) in [
            (r#"{"messages": [secret"#, "not a JSON object"),
            (r#"{"messages":[{"role":"secret"}]}"#, "`messages[0].role`"),
            (
                r#"{"messages":[{"role":"user","content":"secret"}]}"#,
                "one of the assistant",
            ),
            (r#"{"prompt":"secret"}"#, "either `messages` or `text`"),
        ] {
            let error = check(format!("{GOOD}\n\n{line}").as_bytes())
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with("line 3 ") && error.contains(expected),
                "{error}"
            );
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
