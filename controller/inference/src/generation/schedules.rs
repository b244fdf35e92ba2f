//! Property tests: random schedules of failures, delays and faulty messages.
//!
//! Every worker computes the same answer. A schedule says in which pieces its tokens arrive, where
//! workers fail, and which invalid messages they send. Whatever happens, the client must see a
//! prefix of what an undisturbed run shows, and all of it if the turn succeeds.

use izar_text::{TokenizerBundle, echo};
use proptest::prelude::*;

use super::*;

/// An answer and its options. The tokens are from the echo model's vocabulary: bytes, and some
/// words.
#[derive(Debug, Clone)]
struct Answer {
    /// All tokens, including those beyond `max_tokens`.
    tokens: Vec<TokenId>,
    stops: Vec<String>,
    max_tokens: u32,
    scored: bool,
    /// Its workers do not stop at `max_tokens`.
    ignores_limit: bool,
}

/// One step of a schedule.
#[derive(Debug, Clone, Copy)]
enum Act {
    /// The worker sends up to this many tokens, or ends the answer if none are left.
    Give(usize),
    /// The worker fails.
    Die,
    /// The agent, or the connection to it, is lost.
    Lose,
    /// The worker reports a permanent error.
    Refuse,
    /// The worker sends tokens again that have already arrived, and perhaps further ones.
    Repeat { back: usize, count: usize },
    /// The worker leaves out this many tokens.
    Skip(usize),
    /// The worker sends a token without its log-probability.
    Bare,
}

/// Everything that a client sees of a choice.
#[derive(Debug, Clone, Default, PartialEq)]
struct Seen {
    pieces: Vec<(String, Vec<TokenWithLogprobs>)>,
    end: Option<FinishReason>,
    usage: TokenUsage,
}

impl Seen {
    fn take(&mut self, delta: &AnswerDelta) {
        let pieces: Vec<_> = delta
            .pieces()
            .map(|p| (p.text.to_owned(), p.scored_tokens.to_vec()))
            .collect();
        assert_eq!(
            pieces
                .iter()
                .map(|(text, _)| text.as_str())
                .collect::<String>(),
            delta.text()
        );
        self.pieces.extend(pieces);
    }

    fn text(&self) -> String {
        self.pieces.iter().map(|(text, _)| text.as_str()).collect()
    }
}

impl Answer {
    fn generation(&self) -> ChoiceGeneration {
        thread_local!(static TOKENIZER: Arc<ModelTokenizer> = Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).unwrap()));
        let settings = OutputProcessingSettings {
            stop_strings: self.stops.clone(),
            shown_special_tokens: Default::default(),
            include_stop: false,
            min_tokens: 0,
            prompt_tokens: 7,
            max_tokens: self.max_tokens,
            has_logprobs: self.scored,
            continues_prompt: false,
            echo: None,
            answer_parser: None,
            vector_count: 0,
            hides_reasoning: false,
            single_tool_call: false,
        };
        ChoiceGeneration::new(TOKENIZER.with(Arc::clone), settings)
    }

    /// The tokens that a correct worker sends.
    fn expected(&self) -> &[TokenId] {
        &self.tokens[..self.tokens.len().min(self.max_tokens as usize)]
    }

    /// The event with some of the answer's tokens. Log-probabilities depend only on the position.
    fn give(&self, from: usize, to: usize) -> JobEvent {
        let logprob = |at: usize| TokenLogprobs {
            logprob: -(at as f32),
            top: vec![(self.tokens[at], -(at as f32))],
        };
        let logprobs = if self.scored {
            (from..to).map(logprob).collect()
        } else {
            Vec::new()
        };
        JobEvent::Tokens {
            position: from as u32,
            tokens: self.tokens[from..to].to_vec(),
            logprobs,
        }
    }

    /// The event that ends the answer. If the model ended it by itself, the end-of-text token
    /// counts, too.
    fn done(&self) -> JobEvent {
        let given = self.expected().len() as u32;
        let (finish, completion_tokens) = if given < self.max_tokens {
            (FinishReason::Stop, given + 1)
        } else {
            (FinishReason::Length, given)
        };
        JobEvent::Done {
            finish,
            usage: TokenUsage {
                prompt_tokens: 7,
                completion_tokens,
                cached_tokens: 0,
                ..TokenUsage::default()
            },
        }
    }

    /// What the client sees if a correct worker sends one token at a time.
    fn undisturbed(&self) -> Seen {
        let mut generation = self.generation();
        let mut seen = Seen::default();
        let count = self.expected().len();
        for event in (0..count)
            .map(|at| self.give(at, at + 1))
            .chain([self.done()])
        {
            let generated = generation.handle_event(event);
            seen.take(&generated.delta);
            seen.usage = generation.usage();
            match generated.end {
                None => {}
                Some(JobEnd::Finished(finish)) => {
                    seen.end = Some(finish);
                    return seen;
                }
                Some(end) => panic!("an undisturbed answer ended with {end:?}"),
            }
        }
        panic!("an answer has an end")
    }

    /// The text and the end, computed in a simpler way: all bytes at once, cut before the first
    /// stop string.
    fn reference(&self) -> (String, FinishReason) {
        let bytes: Vec<u8> = self
            .expected()
            .iter()
            .flat_map(|token| bytes(*token))
            .collect();
        let whole = String::from_utf8_lossy(&bytes).into_owned();
        let first = self
            .stops
            .iter()
            .filter_map(|s| whole.find(s.as_str()).map(|at| (at + s.len(), at)))
            .min();
        let ended = if self.expected().len() < self.max_tokens as usize {
            FinishReason::Stop
        } else {
            FinishReason::Length
        };
        first.map_or((whole.clone(), ended), |(_, at)| {
            (whole[..at].to_owned(), FinishReason::Stop)
        })
    }
}

fn bytes(token: TokenId) -> Vec<u8> {
    match token.checked_sub(echo::ECHO_FIRST_WORD_TOKEN) {
        None => vec![token as u8],
        Some(word) => format!(" {}", echo::ECHO_VOCABULARY_WORDS[word as usize]).into_bytes(),
    }
}

/// Runs a schedule, then a correct worker to the end. Checks after every step what the client has
/// seen.
fn check(answer: &Answer, schedule: &[Act]) {
    let expected = answer.undisturbed();
    let mut generation = answer.generation();
    let mut seen = Seen::default();
    let mut fruitless = 0;
    let mut suspicion = 0;
    let mut placed = 0;
    let last = if answer.ignores_limit {
        answer.tokens.len()
    } else {
        answer.expected().len()
    };
    for act in schedule
        .iter()
        .copied()
        .chain(std::iter::repeat(Act::Give(1)))
    {
        let at = generation.tokens_from_workers().len();
        let event = match act {
            Act::Lose => JobEvent::Failed {
                reason: "unused".into(),
                retryable: true,
            },
            Act::Give(count) if at < last => answer.give(at, last.min(at + count)),
            Act::Give(_) => answer.done(),
            Act::Die => JobEvent::Failed {
                reason: "lost".into(),
                retryable: true,
            },
            Act::Refuse => JobEvent::Failed {
                reason: "no".into(),
                retryable: false,
            },
            Act::Repeat { back, count } if (1..=at).contains(&back) => {
                answer.give(at - back, answer.tokens.len().min(at - back + count))
            }
            Act::Skip(count) if at + count < answer.tokens.len() => {
                answer.give(at + count, at + count + 1)
            }
            Act::Bare if answer.scored && at < last => JobEvent::Tokens {
                position: at as u32,
                tokens: vec![answer.tokens[at]],
                logprobs: Vec::new(),
            },
            Act::Repeat { .. } | Act::Skip(_) | Act::Bare => continue,
        };
        let generated = if let Act::Lose = act {
            generation.handle_job_lost("lost".into())
        } else {
            generation.handle_event(event)
        };
        seen.take(&generated.delta);
        seen.usage = generation.usage();
        assert!(
            expected.pieces.starts_with(&seen.pieces),
            "{:?} instead of {:?}",
            seen.pieces,
            expected.pieces
        );
        let came = generation.tokens_from_workers().len() - at;
        assert_eq!(
            generation.tokens_from_workers(),
            &answer.tokens[..at + came],
            "the next worker continues after the tokens that have arrived"
        );
        if came > 0 {
            fruitless = 0;
            suspicion = 0;
        }
        suspicion += match act {
            Act::Die => WORKER_LOSSES_PER_JOB_FAILURE,
            Act::Lose => 1,
            _ => 0,
        };
        match (act, generated.end) {
            (Act::Give(_), None) => assert!(at < last),
            (Act::Give(_), Some(JobEnd::Finished(finish))) => {
                seen.end = Some(finish);
                assert_eq!(seen, expected);
                return;
            }
            (Act::Die | Act::Lose, Some(JobEnd::Retry { attempt, .. })) => {
                fruitless += 1;
                placed += 1;
                assert!(attempt == placed && fruitless == generation.retries_without_progress());
                assert!(suspicion < MAX_JOB_ATTEMPTS * WORKER_LOSSES_PER_JOB_FAILURE);
            }
            (
                Act::Die | Act::Lose,
                Some(JobEnd::Failed {
                    retryable: true, ..
                }),
            ) => {
                assert!(
                    suspicion >= MAX_JOB_ATTEMPTS * WORKER_LOSSES_PER_JOB_FAILURE,
                    "the job was given up too early"
                );
                return;
            }
            (Act::Die | Act::Lose | Act::Give(_), end) => panic!("{act:?} led to {end:?}"),
            (
                _,
                Some(JobEnd::Failed {
                    retryable: false, ..
                }),
            ) => {
                return assert!(
                    generated.delta.is_empty() && came == 0,
                    "nothing of an invalid message is shown"
                );
            }
            (act, end) => panic!("{act:?} led to {end:?}"),
        }
    }
}

/// Characters of one to four bytes, invalid bytes, and words. There are only a few different ones,
/// so that stop strings often match.
fn tokens() -> impl Strategy<Value = Vec<TokenId>> {
    let character = prop::sample::select(vec!["a", "b", "E", "é", "€", "😀", " "]);
    let some = prop_oneof![
        8 => character.prop_map(|c| c.bytes().map(TokenId::from).collect::<Vec<_>>()),
        1 => any::<u8>().prop_map(|byte| vec![TokenId::from(byte)]),
        2 => (0..4_u32).prop_map(|word| vec![echo::ECHO_FIRST_WORD_TOKEN + word]),
    ];
    prop::collection::vec(some, 0..24).prop_map(|parts: Vec<Vec<TokenId>>| parts.concat())
}

fn stops() -> impl Strategy<Value = Vec<String>> {
    let words = prop::sample::select(vec![" the", "e of", "of an", "\u{fffd}", "😀😀"])
        .prop_map(str::to_owned);
    prop::collection::vec(prop_oneof!["[abEé€]{1,5}", words], 0..4)
}

prop_compose! {
    fn answers()(
        tokens in tokens(), stops in stops(), max_tokens in 1..40_u32, scored: bool, ignores_limit: bool,
    ) -> Answer {
        Answer { tokens, stops, max_tokens, scored, ignores_limit }
    }
}

/// Mostly tokens, with failures among them.
fn failures() -> impl Strategy<Value = Act> {
    prop_oneof![4 => (0..5_usize).prop_map(Act::Give), 1 => Just(Act::Die), 2 => Just(Act::Lose)]
}

fn everything() -> impl Strategy<Value = Act> {
    prop_oneof![
        20 => failures(),
        1 => Just(Act::Refuse),
        2 => (1..8_usize, 1..8_usize).prop_map(|(back, count)| Act::Repeat { back, count }),
        1 => (1..4_usize).prop_map(Act::Skip),
        1 => Just(Act::Bare),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn an_answer_is_the_same_whatever_fails_while_it_is_computed(
        answer in answers(), schedule in prop::collection::vec(failures(), 0..60),
    ) {
        check(&answer, &schedule);
    }

    #[test]
    fn an_invalid_message_ends_the_turn_and_is_never_shown(
        answer in answers(), schedule in prop::collection::vec(everything(), 0..60),
    ) {
        check(&answer, &schedule);
    }

    #[test]
    fn an_undisturbed_answer_ends_before_the_first_stop_string(answer in answers()) {
        let seen = answer.undisturbed();
        prop_assert_eq!((seen.text(), seen.end.unwrap()), answer.reference());
        if answer.scored {
            let scored: Vec<&TokenWithLogprobs> = seen.pieces.iter().flat_map(|(_, scored)| scored).collect();
            let places: Vec<i32> = scored.iter().map(|scored| -scored.logprob.unwrap() as i32).collect();
            prop_assert_eq!(&places, &(0..scored.len() as i32).collect::<Vec<_>>(), "each token appears once, in order");
        }
    }
}

#[test]
fn an_answer_never_exceeds_max_tokens_however_they_arrive() {
    let tokens = b"abcdef".map(TokenId::from).to_vec();
    let answer = Answer {
        tokens,
        stops: Vec::new(),
        max_tokens: 3,
        scored: true,
        ignores_limit: true,
    };
    for schedule in [
        vec![Act::Give(6)],
        vec![Act::Give(3), Act::Die],
        vec![Act::Give(2), Act::Give(4)],
    ] {
        check(&answer, &schedule);
    }
    assert_eq!(answer.undisturbed().text(), "abc");
}
