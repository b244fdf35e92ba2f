//! One choice of an answer, as a pure state machine: token ids go in, text and the end come out.
//!
//! It detokenizes, looks for stop strings, counts tokens, and decides whether a failed job is
//! retried. A retried job continues after the last token that has arrived. All tokens so far are
//! kept, and so is the state of the detokenizer and of the stop strings. So the answer does not
//! show that it moved to another worker.
//!
//! This file knows no clock, no client and no dialect; `answer::pump` does the I/O.

mod guard;
mod prelude;
mod shown;
mod vectors;

use std::sync::Arc;

use izar_common::chat::{Finish, JobEvent, Logprobs, Token, Usage};
use izar_text::reply::{Kind, Part, Reader};
use izar_text::{Detokenizer, Special, StopMatcher, Text};

pub use guard::Guard;
pub use prelude::Echo;
use prelude::Prelude;
pub use shown::{Piece, Scored, Shown};
use vectors::Vectors;

/// After this many failed workers without a new token, the job itself is probably the cause, and it
/// is not retried.
pub const ATTEMPTS: u32 = 3;

/// How many lost agents or workers count as one error. A loss alone says little about the job, and
/// `izar_scheduler::suspects` limits the crashes that it may have caused.
pub const AGENTS_FOR_A_WORKER: u32 = 3;

/// The result of one event.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Step {
    /// New text for the client.
    pub shown: Shown,
    pub end: Option<End>,
}

/// How a job ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    Finished(Finish),
    /// Its worker failed. The job must be sent to another one as `attempt`, and continue after the
    /// last token that has arrived.
    Again {
        reason: String,
        attempt: u32,
    },
    /// The request cannot be answered.
    Refused {
        reason: String,
    },
    Failed {
        reason: String,
        retryable: bool,
    },
}

/// The options of an answer.
#[derive(Debug, Clone)]
pub struct Settings {
    pub stops: Vec<String>,
    pub special: Special,
    /// Whether the answer includes the stop string that ends it.
    pub include_stop: bool,
    /// Stop strings do not end an answer that has no more tokens than this.
    pub min_tokens: u32,
    pub prompt_tokens: u32,
    pub max_tokens: u32,
    /// Whether workers send log-probabilities with the tokens.
    pub scored: bool,
    /// Whether the answer continues the text of the prompt. Completions do, chats do not.
    pub continues: bool,
    /// The prompt, if the client wants it repeated before the answer. With `scored`, the worker
    /// also sends the prompt's tokens, except for the first one.
    pub echo: Option<Echo>,
    /// Separates thinking and tool calls from the text, if the model writes them.
    pub reader: Option<Reader>,
    /// How many vectors to expect instead of text.
    pub vectors: usize,
    /// The client does not want to read what the model thinks.
    pub hides_reasoning: bool,
    /// The answer ends before a second tool call.
    pub single_call: bool,
}

/// One choice of an answer while it is computed.
#[derive(Debug)]
pub struct Generation {
    text: Arc<Text>,
    settings: Settings,
    detokenizer: Detokenizer,
    stops: StopMatcher,
    usage: Usage,
    /// How many tokens of the prompt came from the worker's cache. Known once the worker has ended
    /// the answer.
    cached: Option<u32>,
    /// The tokens that have arrived.
    delivered: Vec<Token>,
    attempt: u32,
    /// Retries since the last token arrived.
    fruitless: u32,
    /// Evidence since then that the job itself is the cause. A lost agent counts 1, a failed worker
    /// `AGENTS_FOR_A_WORKER`.
    suspicion: u32,
    /// Scored tokens whose text has not been shown yet.
    pending: Vec<Scored>,
    /// How many characters were decoded, and how many of them were shown. Only counted to know
    /// which `pending` tokens to show.
    decoded: usize,
    released: usize,
    /// The echoed prompt, until it is shown. It is shown in one piece, so that the events are the
    /// same whichever worker computes them.
    prelude: Option<Prelude>,
    /// How many tokens of the prompt the worker sends.
    echoed: usize,
    has_calls: bool,
    /// What arrives instead of text if the request is for embeddings.
    pub vectors: Vectors,
}

impl Generation {
    pub fn new(text: Arc<Text>, settings: Settings) -> Self {
        let prelude = settings.echo.as_ref().map(|echo| Prelude::new(&text, echo));
        let scored = settings.echo.as_ref().filter(|_| settings.scored);
        let first = scored.and_then(|echo| echo.tokens.first());
        let first = first.map(|token| Scored {
            token: text.token_name(*token),
            logprob: None,
            top: Vec::new(),
            offset: 0,
        });
        let mut detokenizer = text.decoder().with_special(settings.special.clone());
        if settings.continues {
            detokenizer = detokenizer.after_text();
        }
        if let Some(reader) = &settings.reader {
            detokenizer = detokenizer.with_markers(reader.markers());
        }
        Self {
            detokenizer,
            prelude,
            echoed: scored.map_or(0, |echo| echo.tokens.len().saturating_sub(1)),
            stops: StopMatcher::new(settings.stops.clone()).including(settings.include_stop),
            text,
            usage: Usage {
                prompt_tokens: settings.prompt_tokens,
                cached_tokens: 0,
                completion_tokens: 0,
                ..Usage::default()
            },
            cached: None,
            vectors: Vectors::new(settings.vectors),
            settings,
            delivered: Vec::new(),
            attempt: 0,
            fruitless: 0,
            suspicion: 0,
            pending: Vec::from_iter(first),
            decoded: 0,
            released: 0,
            has_calls: false,
        }
    }

    /// Forgets the answer so far, but not its failures.
    pub fn restart(&mut self, settings: Settings) {
        *self = Self {
            attempt: self.attempt,
            fruitless: self.fruitless,
            suspicion: self.suspicion,
            ..Self::new(self.text.clone(), settings)
        };
    }

    /// The usage so far.
    pub fn usage(&self) -> Usage {
        self.usage
    }

    /// How many tokens of the prompt came from a cache, if the worker has said so.
    pub fn cached(&self) -> Option<u32> {
        self.cached
    }

    /// The tokens that have arrived. A retried job continues after them.
    pub fn delivered(&self) -> &[Token] {
        &self.delivered
    }

    /// Retries since the last token arrived.
    pub fn fruitless(&self) -> u32 {
        self.fruitless
    }

    /// Whether the model has called a tool.
    pub fn has_calls(&self) -> bool {
        self.has_calls
    }

    /// The stop string that ended the answer, if one did.
    pub fn stop_string(&self) -> Option<&str> {
        self.stops.matched()
    }

    /// Handles the next event of the job. Must not be called again after an `end` other than
    /// `Again`.
    pub fn on(&mut self, event: JobEvent) -> Step {
        match event {
            JobEvent::Tokens {
                position,
                tokens,
                logprobs,
            } => self.tokens(position, &tokens, logprobs),
            JobEvent::Embeddings { first, vectors } => match self.vectors.push(first, vectors) {
                Ok(()) => {
                    (self.fruitless, self.suspicion) = (0, 0);
                    Step::default()
                }
                Err(reason) => broken(reason),
            },
            JobEvent::Done { finish, usage } => match self.vectors.check_whole() {
                Ok(()) => self.done(finish, usage),
                Err(reason) => broken(reason),
            },
            JobEvent::Failed { reason, retryable } => Step {
                end: Some(self.fail(reason, retryable, AGENTS_FOR_A_WORKER)),
                ..Step::default()
            },
            JobEvent::Drafted(drafted) => {
                self.usage.drafted += *drafted;
                Step::default()
            }
            JobEvent::Lost(loss) => self.agent_lost(loss.0.reason),
            JobEvent::Tuned(_) => broken("the worker does not keep the adapter".to_owned()),
            JobEvent::Refused { reason } => Step {
                end: Some(End::Refused { reason }),
                ..Step::default()
            },
        }
    }

    /// Handles the loss of the job's agent.
    pub fn agent_lost(&mut self, reason: String) -> Step {
        Step {
            end: Some(self.fail(reason, true, 1)),
            ..Step::default()
        }
    }

    fn tokens(&mut self, position: u32, tokens: &[Token], logprobs: Vec<Logprobs>) -> Step {
        if position as usize != self.delivered.len() {
            let reason = format!(
                "the worker sent tokens for position {position}, but {} was expected",
                self.delivered.len()
            );
            return broken(reason);
        }
        if self.settings.scored && logprobs.len() != tokens.len() {
            let reason = format!(
                "the worker sent {} log-probabilities for {} tokens",
                logprobs.len(),
                tokens.len()
            );
            return broken(reason);
        }
        let mut logprobs = logprobs.into_iter();
        let mut shown = Shown::default();
        for &token in tokens {
            // The tokens of an echoed prompt are kept until all of them are here.
            if self.delivered.len() < self.echoed {
                let scored = logprobs.next().map(|logprobs| self.score(token, logprobs));
                self.pending.extend(scored);
                self.delivered.push(token);
                (self.fruitless, self.suspicion) = (0, 0);
                continue;
            }
            self.begin(&mut shown);
            // Workers stop at `max_tokens` by themselves. This is for one that does not.
            if self.usage.completion_tokens >= self.settings.max_tokens {
                let end = self.finish(&mut shown, Finish::Length);
                return Step {
                    shown,
                    end: Some(End::Finished(end)),
                };
            }
            self.usage.completion_tokens += 1;
            self.delivered.push(token);
            (self.fruitless, self.suspicion) = (0, 0);
            let text = self.detokenizer.push(token);
            if self.settings.scored {
                self.pending
                    .extend(logprobs.next().map(|logprobs| self.score(token, logprobs)));
                self.decoded += text.chars().count();
            }
            if self.read(&mut shown, text) {
                return Step {
                    shown,
                    end: Some(End::Finished(Finish::Stop)),
                };
            }
            if self.kind() == Kind::Reasoning {
                self.usage.reasoning_tokens += 1;
            }
        }
        Step { shown, end: None }
    }

    /// Shows the echoed prompt, once all of its tokens have arrived.
    fn begin(&mut self, shown: &mut Shown) {
        if self.delivered.len() < self.echoed {
            return;
        }
        if let Some(Prelude {
            text, detokenizer, ..
        }) = self.prelude.take()
        {
            self.decoded = text.chars().count();
            self.detokenizer = detokenizer.with_special(self.settings.special.clone());
            self.released = self.decoded;
            shown.push(text, self.pending.drain(..));
        }
    }

    /// What the next text belongs to.
    fn kind(&self) -> Kind {
        let reader = self.settings.reader.as_ref();
        reader.map_or(Kind::Text, Reader::kind)
    }

    /// Shows new text of the answer. Returns whether a stop string has ended it.
    fn read(&mut self, shown: &mut Shown, text: String) -> bool {
        let Some(reader) = &mut self.settings.reader else {
            return self.say(shown, text);
        };
        let mut parts = Vec::new();
        reader.push(&text, &mut parts);
        self.show_parts(shown, parts)
    }

    /// Shows parts of the answer. Returns whether a stop string or a second tool call has ended it.
    fn show_parts(&mut self, shown: &mut Shown, parts: Vec<Part>) -> bool {
        for Part { kind, text } in parts {
            if kind == Kind::Text {
                if self.say(shown, text) {
                    return true;
                }
                continue;
            }
            if self.settings.single_call && matches!(kind, Kind::Call(1..)) {
                return true;
            }
            self.has_calls |= matches!(kind, Kind::Call(_));
            let held = self.stops.finish();
            self.show(shown, Kind::Text, held);
            if kind == Kind::Reasoning && self.settings.hides_reasoning {
                self.show(&mut Shown::default(), kind, text);
            } else {
                self.show(shown, kind, text);
            }
        }
        false
    }

    /// Shows what the model says, up to a stop string. Returns whether there was one. Thinking and
    /// the arguments of tools may contain stop strings.
    fn say(&mut self, shown: &mut Shown, text: String) -> bool {
        if self.usage.completion_tokens <= self.settings.min_tokens {
            let text = self.stops.push_early(&text);
            self.show(shown, Kind::Text, text);
            return false;
        }
        let released = self.stops.push(&text);
        self.show(shown, Kind::Text, released.text);
        released.stopped
    }

    /// Shows a piece, together with all pending tokens that begin in it or before it.
    fn show(&mut self, shown: &mut Shown, kind: Kind, text: String) {
        if !self.settings.scored {
            return shown.push_part(kind, text, []);
        }
        self.released += text.chars().count();
        // The markers between the parts of an answer are never shown, so their tokens belong to the
        // next piece.
        let begun = if self.settings.reader.is_some() {
            self.pending.len()
        } else {
            self.pending
                .partition_point(|scored| scored.offset < self.released)
        };
        shown.push_part(kind, text, self.pending.drain(..begun));
    }

    fn score(&self, token: Token, logprobs: Logprobs) -> Scored {
        let name = |token| self.text.token_name(token);
        let top = logprobs
            .top
            .into_iter()
            .map(|(token, logprob)| (name(token), logprob))
            .collect();
        // While the prompt is echoed, the offset is that of the token in the prompt.
        let offset = self
            .prelude
            .as_ref()
            .and_then(|prelude| prelude.offsets.get(self.delivered.len() + 1));
        Scored {
            token: name(token),
            logprob: Some(logprobs.logprob),
            top,
            offset: *offset.unwrap_or(&self.decoded),
        }
    }

    fn done(&mut self, finish: Finish, usage: Usage) -> Step {
        // The worker also counts the end-of-text token, which it may not have sent.
        self.usage.completion_tokens = self.usage.completion_tokens.max(usage.completion_tokens);
        self.cached = Some(usage.cached_tokens.min(self.settings.prompt_tokens));
        let mut shown = Shown::default();
        self.begin(&mut shown);
        let end = self.finish(&mut shown, finish);
        Step {
            shown,
            end: Some(End::Finished(end)),
        }
    }

    /// Shows the text that was held back. Returns how the answer really ended: the rest may
    /// complete a stop string.
    fn finish(&mut self, shown: &mut Shown, finish: Finish) -> Finish {
        let rest = self.detokenizer.finish();
        if self.read(shown, rest) {
            return Finish::Stop;
        }
        if let Some(reader) = &mut self.settings.reader {
            let mut parts = Vec::new();
            reader.finish(&mut parts);
            if self.show_parts(shown, parts) {
                return Finish::Stop;
            }
        }
        shown.push(self.stops.finish(), self.pending.drain(..));
        finish
    }

    fn fail(&mut self, reason: String, retryable: bool, suspicion: u32) -> End {
        self.suspicion += suspicion;
        if !retryable || self.suspicion >= ATTEMPTS * AGENTS_FOR_A_WORKER {
            return End::Failed { reason, retryable };
        }
        self.attempt += 1;
        self.fruitless += 1;
        End::Again {
            reason,
            attempt: self.attempt,
        }
    }
}

/// The end of an answer whose worker sent something that it must not send. Another one would do the
/// same.
fn broken(reason: String) -> Step {
    Step {
        end: Some(End::Failed {
            reason,
            retryable: false,
        }),
        ..Step::default()
    }
}

#[cfg(test)]
mod schedules;

#[cfg(test)]
mod tests {
    use izar_text::Bundle;
    use izar_text::reply::Thinking;

    use super::*;

    fn generation(stops: &[&str], max_tokens: u32) -> Generation {
        settings(stops, max_tokens, false)
    }

    fn settings(stops: &[&str], max_tokens: u32, scored: bool) -> Generation {
        let text = Arc::new(Text::new(&Bundle::echo()).unwrap());
        let stops = stops.iter().map(|s| s.to_string()).collect();
        Generation::new(
            text,
            Settings {
                stops,
                special: Default::default(),
                include_stop: false,
                min_tokens: 0,
                prompt_tokens: 7,
                max_tokens,
                scored,
                continues: false,
                echo: None,
                reader: None,
                vectors: 0,
                hides_reasoning: false,
                single_call: false,
            },
        )
    }

    /// An event with one token per byte. In the vocabulary of the echo model, bytes are tokens.
    fn bytes(position: u32, bytes: &[u8]) -> JobEvent {
        JobEvent::Tokens {
            position,
            tokens: bytes.iter().map(|b| Token::from(*b)).collect(),
            logprobs: Vec::new(),
        }
    }

    fn done(tokens: u32) -> JobEvent {
        JobEvent::Done {
            finish: Finish::Length,
            usage: Usage {
                prompt_tokens: 7,
                cached_tokens: 0,
                completion_tokens: tokens,
                ..Usage::default()
            },
        }
    }

    fn shown(text: &str) -> Step {
        ended(text, None)
    }

    /// A step that shows `text`, with `|` between its pieces.
    fn ended(text: &str, end: Option<End>) -> Step {
        let mut shown = Shown::default();
        text.split('|')
            .for_each(|piece| shown.push(piece.into(), []));
        Step { shown, end }
    }

    fn lost() -> JobEvent {
        JobEvent::Failed {
            reason: "lost".into(),
            retryable: true,
        }
    }

    #[test]
    fn text_is_shown_as_it_arrives_and_tokens_are_counted() {
        let mut generation = generation(&[], 10);
        assert_eq!(generation.on(bytes(0, b"he")), shown("h|e"));
        assert_eq!(generation.on(bytes(2, b"y")), shown("y"));
        assert_eq!(
            generation.on(done(3)),
            ended("", Some(End::Finished(Finish::Length)))
        );
        assert_eq!(
            generation.usage(),
            Usage {
                prompt_tokens: 7,
                cached_tokens: 0,
                completion_tokens: 3,
                ..Usage::default()
            }
        );
    }

    #[test]
    fn tokens_that_arrive_together_are_shown_in_separate_pieces() {
        let mut generation = generation(&[], 10);
        let step = generation.on(bytes(0, "aé!".as_bytes()));
        assert_eq!(
            (
                step.shown.pieces().map(|p| p.text).collect::<Vec<_>>(),
                step.shown.len()
            ),
            (vec!["a", "é", "!"], 3)
        );
        assert_eq!(step.shown.text(), "aé!");
        assert_eq!(
            (Shown::default().pieces().count(), Shown::default().len()),
            (0, 0)
        );
    }

    #[test]
    fn a_character_is_never_split() {
        let mut generation = generation(&[], 10);
        let e = "é".as_bytes();
        assert_eq!(generation.on(bytes(0, &e[..1])), shown(""));
        assert_eq!(generation.on(bytes(1, &e[1..])), shown("é"));
    }

    #[test]
    fn a_stop_string_ends_the_answer_and_is_not_shown() {
        let mut generation = generation(&["END"], 10);
        assert_eq!(generation.on(bytes(0, b"a EN")), shown("a| "));
        assert_eq!(
            generation.on(bytes(4, b"Dxx")),
            ended("", Some(End::Finished(Finish::Stop)))
        );
        assert_eq!(
            generation.usage().completion_tokens,
            5,
            "tokens after the stop string do not count"
        );
    }

    #[test]
    fn a_stop_string_does_not_end_an_answer_that_is_too_short() {
        let mut generation = generation(&["END"], 20);
        generation.settings.min_tokens = 4;
        assert_eq!(generation.on(bytes(0, b"END-E")), shown("END|-"));
        assert_eq!(
            generation.on(bytes(5, b"ND")),
            ended("", Some(End::Finished(Finish::Stop)))
        );
    }

    #[test]
    fn an_incomplete_stop_string_is_shown_at_the_end() {
        let mut generation = generation(&["END"], 10);
        assert_eq!(generation.on(bytes(0, b"EN")), shown(""));
        assert_eq!(
            generation.on(done(2)),
            ended("EN", Some(End::Finished(Finish::Length)))
        );
    }

    #[test]
    fn an_answer_ends_at_max_tokens_even_if_the_worker_continues() {
        let mut generation = generation(&[], 2);
        assert_eq!(generation.on(bytes(0, b"ab")).end, None);
        assert_eq!(
            generation.on(bytes(2, b"c")).end,
            Some(End::Finished(Finish::Length))
        );
    }

    #[test]
    fn tokens_out_of_order_fail_the_job_without_a_retry() {
        let mut generation = generation(&[], 10);
        generation.on(bytes(0, b"a"));
        assert!(matches!(
            generation.on(bytes(5, b"b")).end,
            Some(End::Failed {
                retryable: false,
                ..
            })
        ));
    }

    #[test]
    fn a_retried_job_continues_after_the_tokens_that_have_arrived() {
        let mut generation = generation(&["END"], 10);
        let e = "é".as_bytes();
        assert_eq!(generation.on(bytes(0, &[b'a', e[0]])), shown("a"));
        assert_eq!(
            generation.on(lost()).end,
            Some(End::Again {
                reason: "lost".into(),
                attempt: 1
            })
        );
        assert_eq!(generation.delivered(), [u32::from(b'a'), u32::from(e[0])]);
        assert_eq!(generation.on(bytes(2, &[e[1], b'E'])), shown("é"));
        assert_eq!(
            generation.on(lost()).end,
            Some(End::Again {
                reason: "lost".into(),
                attempt: 2
            })
        );
        assert_eq!(
            generation.on(bytes(4, b"ND")),
            ended("", Some(End::Finished(Finish::Stop)))
        );
        assert_eq!(generation.usage().completion_tokens, 6);
    }

    #[test]
    fn retries_are_limited_only_while_no_new_token_arrives() {
        let mut generation = generation(&[], 100);
        for attempt in 1..20 {
            generation.on(bytes(attempt - 1, b"a"));
            assert_eq!(
                generation.on(lost()).end,
                Some(End::Again {
                    reason: "lost".into(),
                    attempt
                })
            );
        }
        for attempt in 20..20 + ATTEMPTS - 2 {
            assert_eq!(
                generation.on(lost()).end,
                Some(End::Again {
                    reason: "lost".into(),
                    attempt
                })
            );
        }
        assert_eq!(
            generation.on(lost()).end,
            Some(End::Failed {
                reason: "lost".into(),
                retryable: true
            })
        );
    }

    #[test]
    fn a_lost_agent_counts_less_against_a_job_than_a_failed_worker() {
        let mut generation = generation(&[], 100);
        let again = |attempt| {
            Some(End::Again {
                reason: "lost".into(),
                attempt,
            })
        };
        for attempt in 1..ATTEMPTS {
            assert_eq!(generation.on(lost()).end, again(attempt));
        }
        for attempt in ATTEMPTS..ATTEMPTS + AGENTS_FOR_A_WORKER - 1 {
            assert_eq!(generation.agent_lost("lost".into()).end, again(attempt));
        }
        let end = generation.agent_lost("lost".into()).end;
        assert_eq!(
            end,
            Some(End::Failed {
                reason: "lost".into(),
                retryable: true
            }),
            "but enough lost agents end the retries"
        );
    }

    /// An event with one token per byte. The log-probability of each is its negative position, and
    /// the only alternative is `?`.
    fn scored(position: u32, bytes: &[u8]) -> JobEvent {
        let top = vec![(Token::from(b'?'), 0.0)];
        let logprobs = (position..).zip(bytes).map(|(at, _)| Logprobs {
            logprob: -(at as f32),
            top: top.clone(),
        });
        JobEvent::Tokens {
            position,
            tokens: bytes.iter().map(|b| Token::from(*b)).collect(),
            logprobs: logprobs.collect(),
        }
    }

    /// The text of each piece, and the positions of its tokens.
    fn pieces(step: &Step) -> Vec<(&str, Vec<i32>)> {
        step.shown
            .pieces()
            .map(|p| {
                (
                    p.text,
                    p.scored
                        .iter()
                        .map(|s| -s.logprob.unwrap() as i32)
                        .collect(),
                )
            })
            .collect()
    }

    #[test]
    fn tokens_are_shown_with_the_text_that_they_begin_and_none_is_lost() {
        let mut generation = settings(&["END"], 20, true);
        let e = "é".as_bytes();
        assert_eq!(pieces(&generation.on(scored(0, b"a"))), [("a", vec![0])]);
        assert_eq!(pieces(&generation.on(scored(1, &e[..1]))), []);
        let step = generation.on(scored(2, &e[1..]));
        assert_eq!(pieces(&step), [("é", vec![1, 2])]);
        let first = &step.shown.scored()[0];
        assert_eq!(
            (first.token.as_slice(), first.offset, &first.top),
            (&e[..1], 1, &vec![(b"?".to_vec(), 0.0)])
        );
        assert_eq!(pieces(&generation.on(scored(3, b"xE"))), [("x", vec![3])]);
        let step = generation.on(scored(5, b"-"));
        assert_eq!(
            (pieces(&step), step.shown.scored()[0].offset),
            (vec![("E-", vec![4, 5])], 3)
        );
        assert_eq!(pieces(&generation.on(scored(6, b"E"))), []);
        assert_eq!(pieces(&generation.on(done(7))), [("E", vec![6])]);
    }

    #[test]
    fn tokens_of_a_stop_string_are_not_shown_but_tokens_without_text_are() {
        let mut generation = settings(&["END"], 20, true);
        let step = generation.on(scored(0, b"aEND"));
        assert_eq!(pieces(&step), [("a", vec![0])]);
        assert_eq!(step.end, Some(End::Finished(Finish::Stop)));
        let mut generation = settings(&[], 20, true);
        assert_eq!(
            pieces(&generation.on(scored(0, &[b'a', 0xc3]))),
            [("a", vec![0])]
        );
        assert!(matches!(generation.on(lost()).end, Some(End::Again { .. })));
        assert_eq!(
            pieces(&generation.on(scored(2, &[0xc3]))),
            [("\u{fffd}", vec![1, 2])]
        );
        assert_eq!(pieces(&generation.on(done(3))), [("\u{fffd}", vec![])]);
    }

    /// A generation that echoes its prompt, "éh".
    fn echoing(max_tokens: u32, scored: bool) -> Generation {
        let text = Arc::new(Text::new(&Bundle::echo()).unwrap());
        let echo = Some(Echo {
            tokens: text.encode("éh").unwrap(),
            text: Some("éh".into()),
        });
        Generation::new(
            text,
            Settings {
                stops: vec!["h".into()],
                special: Default::default(),
                include_stop: false,
                min_tokens: 0,
                prompt_tokens: 3,
                max_tokens,
                scored,
                continues: true,
                echo,
                reader: None,
                vectors: 0,
                hides_reasoning: false,
                single_call: false,
            },
        )
    }

    #[test]
    fn an_echoed_prompt_is_shown_in_one_piece_and_not_counted() {
        let mut generation = echoing(2, true);
        assert_eq!(pieces(&generation.on(scored(0, &"é".as_bytes()[1..]))), []);
        assert_eq!(
            generation.on(lost()).end,
            Some(End::Again {
                reason: "lost".into(),
                attempt: 1
            })
        );
        let step = generation.on(scored(1, b"hab"));
        let pieces: Vec<_> = step
            .shown
            .pieces()
            .map(|piece| (piece.text, piece.scored.len()))
            .collect();
        assert_eq!(
            pieces,
            [("éh", 3), ("a", 1), ("b", 1)],
            "stop strings do not apply to the prompt"
        );
        let scores: Vec<_> = step
            .shown
            .scored()
            .iter()
            .map(|scored| (scored.logprob, scored.offset))
            .collect();
        assert_eq!(
            scores,
            [
                (None, 0),
                (Some(-0.0), 0),
                (Some(-1.0), 1),
                (Some(-2.0), 2),
                (Some(-3.0), 3)
            ]
        );
        assert_eq!(
            generation.usage(),
            Usage {
                prompt_tokens: 3,
                cached_tokens: 0,
                completion_tokens: 2,
                ..Usage::default()
            }
        );
    }

    #[test]
    fn a_prompt_can_be_echoed_without_an_answer_or_without_log_probabilities() {
        let mut generation = echoing(0, true);
        assert_eq!(pieces(&generation.on(scored(0, &[0xa9, b'h']))), []);
        let step = generation.on(done(0));
        assert_eq!((step.shown.text(), step.shown.scored().len()), ("éh", 3));
        assert_eq!(step.end, Some(End::Finished(Finish::Length)));
        let mut generation = echoing(2, false);
        assert_eq!(generation.on(bytes(0, b"a")), shown("éh|a"));
        assert_eq!(
            generation.on(bytes(1, b"h")).end,
            Some(End::Finished(Finish::Stop))
        );
    }

    /// A generation whose model thinks.
    fn thinking(hides_reasoning: bool) -> Generation {
        let mut generation = generation(&[], 40);
        generation.settings.reader = Some(Reader::new(Thinking::Begun));
        generation.settings.hides_reasoning = hides_reasoning;
        generation
    }

    #[test]
    fn hidden_thinking_is_counted_but_not_shown() {
        for (hidden, expected) in [
            (false, vec![(Kind::Reasoning, "hm"), (Kind::Text, "yes")]),
            (true, vec![(Kind::Text, "yes")]),
        ] {
            let mut generation = thinking(hidden);
            let step = generation.on(bytes(0, b"hm</think>yes"));
            let mut read: Vec<(Kind, String)> = Vec::new();
            for piece in step.shown.pieces() {
                match read.last_mut() {
                    Some((kind, text)) if *kind == piece.kind => text.push_str(piece.text),
                    _ => read.push((piece.kind, piece.text.to_owned())),
                }
            }
            let read: Vec<_> = read.iter().map(|(kind, text)| (*kind, &**text)).collect();
            assert_eq!(read, expected);
            assert_eq!(generation.usage().reasoning_tokens, 9);
        }
    }

    #[test]
    fn missing_log_probabilities_fail_the_job() {
        let mut generation = settings(&[], 20, true);
        assert!(matches!(
            generation.on(bytes(0, b"a")).end,
            Some(End::Failed {
                retryable: false,
                ..
            })
        ));
    }

    #[test]
    fn a_permanent_failure_is_not_retried() {
        let mut generation = generation(&[], 10);
        let event = JobEvent::Failed {
            reason: "too long".into(),
            retryable: false,
        };
        assert_eq!(
            generation.on(event).end,
            Some(End::Failed {
                reason: "too long".into(),
                retryable: false
            })
        );
    }
}
