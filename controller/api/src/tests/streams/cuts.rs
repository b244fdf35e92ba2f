//! Property tests: streams that break off anywhere and are resumed on another controller, again and
//! again. A client that resumes by event ids must end up with exactly the same events as one whose
//! stream was never interrupted.
//!
//! Each controller starts with the first token of every choice, as agents keep them. It receives
//! the tokens in different pieces, and its workers fail at different times.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use izar_common::chat::{FinishReason, JobEvent, TokenId};
use izar_common::id::TurnId;
use izar_inference::generation::{ChoiceGeneration, JobEnd, OutputProcessingSettings};
use izar_inference::memory;
use izar_inference::stream_buffer::{StreamBufferReader, new_stream_buffer};
use izar_text::{ModelTokenizer, TokenizerBundle, echo};
use proptest::prelude::*;

use super::*;

const SILENCE: Duration = Duration::from_secs(15);

/// An answer.
#[derive(Debug, Clone)]
struct Fixture {
    /// The tokens of each choice.
    choices: Vec<Vec<TokenId>>,
    stops: Vec<String>,
    usage: bool,
}

/// What a client has received.
#[derive(Debug, Default)]
struct Reader {
    /// The choice and the data of each complete event, without comments.
    events: Vec<(Option<u64>, String)>,
    last_id: Option<StreamCursor>,
    /// How many events there are up to the one with that id. A resumed stream repeats later ones.
    confirmed: usize,
    done: bool,
}

impl Reader {
    /// Reads the beginning of a stream. Ignores an incomplete event at its end.
    fn read(&mut self, bytes: &str) {
        self.events.truncate(self.confirmed);
        for block in bytes
            .split_inclusive("\n\n")
            .filter(|block| block.ends_with("\n\n"))
        {
            let Some(data) = block.lines().find_map(|line| line.strip_prefix("data: ")) else {
                continue;
            };
            if data == "[DONE]" {
                self.done = true;
                return;
            }
            let event: serde_json::Value = serde_json::from_str(data).expect("an event is JSON");
            self.events
                .push((event["choices"][0]["index"].as_u64(), data.to_owned()));
            if let Some(id) = block.lines().find_map(|line| line.strip_prefix("id: ")) {
                self.last_id = Some(id.parse().expect("an id is a cursor"));
                self.confirmed = self.events.len();
            }
        }
    }

    /// The events of each choice. The order between choices is not defined.
    fn by_choice(&self) -> Vec<Vec<&str>> {
        let of = |choice| {
            self.events
                .iter()
                .filter(move |e| e.0 == choice)
                .map(|e| e.1.as_str())
                .collect()
        };
        [None, Some(0), Some(1), Some(2)]
            .into_iter()
            .map(of)
            .collect()
    }
}

/// Everything that one controller writes, starting where the client is. `order` says which choice
/// receives tokens next, and how many; 0 means that its worker fails.
fn serve(fixture: &Fixture, from: Option<&StreamCursor>, order: &[(usize, usize)]) -> String {
    thread_local!(static TOKENIZER: Arc<ModelTokenizer> = Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).unwrap()));
    let count = fixture.choices.len();
    let cursor = from
        .cloned()
        .unwrap_or_else(|| StreamCursor::at_start(TurnId(1), Default::default(), count as u32));
    let (tx, _rx) = oneshot::channel();
    let (stream_buffer, body) = new_stream_buffer(10_000, memory::large_test_reservation());
    let mut client = ClientSink::streaming(
        tx,
        stream_buffer,
        chat_events(fixture.usage),
        cursor,
        SILENCE,
    );
    let generation = |tokens: &Vec<TokenId>| {
        let max_tokens = tokens.len().max(1) as u32;
        ChoiceGeneration::new(
            TOKENIZER.with(Arc::clone),
            OutputProcessingSettings {
                shown_special_tokens: Default::default(),
                stop_strings: fixture.stops.clone(),
                include_stop: false,
                min_tokens: 0,
                prompt_tokens: 1,
                max_tokens,
                has_logprobs: false,
                continues_prompt: false,
                echo: None,
                answer_parser: None,
                vector_count: 0,
                hides_reasoning: false,
                single_tool_call: false,
            },
        )
    };
    let mut turns: Vec<Option<ChoiceGeneration>> = fixture
        .choices
        .iter()
        .map(|tokens| Some(generation(tokens)))
        .collect();
    let to_the_end = (0..count).map(|choice| (choice, usize::MAX)).cycle();
    for (choice, take) in order.iter().copied().chain(to_the_end) {
        let (choice, tokens) = (choice % count, &fixture.choices[choice % count]);
        let Some(turn) = &mut turns[choice] else {
            continue;
        };
        let at = turn.tokens_from_workers().len();
        let completion_tokens = tokens.len() as u32;
        let event = match take {
            0 if turn.retries_without_progress() == 0 => JobEvent::Failed {
                reason: "lost".into(),
                retryable: true,
            },
            _ if at < tokens.len() => {
                let tokens = tokens[at..].iter().copied().take(take.max(1)).collect();
                JobEvent::Tokens {
                    position: at as u32,
                    tokens,
                    logprobs: Vec::new(),
                }
            }
            _ => JobEvent::Done {
                finish: FinishReason::Length,
                usage: TokenUsage {
                    prompt_tokens: 1,
                    completion_tokens,
                    ..TokenUsage::default()
                },
            },
        };
        let step = turn.handle_event(event);
        if !step.delta.is_empty() {
            client
                .send_text(choice as u32, &step.delta, Instant::now())
                .unwrap();
        }
        let Some(JobEnd::Finished(finish)) = step.end else {
            continue;
        };
        turns[choice] = None;
        if turns.iter().all(Option::is_none) {
            client.finish(choice as u32, finish.into(), TokenUsage::default());
            return everything(body);
        }
        client.end_choice(choice as u32, finish.into()).unwrap();
    }
    unreachable!("every choice ends")
}

fn everything(mut body: StreamBufferReader) -> String {
    let mut all = Vec::new();
    let mut cx = Context::from_waker(Waker::noop());
    while let Poll::Ready(Some(frame)) = body.poll_next_unpin(&mut cx) {
        all.extend_from_slice(&frame.unwrap());
    }
    String::from_utf8(all).expect("events are text")
}

prop_compose! {
    fn fixture()(
        choices in prop::collection::vec(prop::collection::vec(prop_oneof![
            prop::sample::select(vec![b'a', b'b', b'E', 0xc3, 0xa9]).prop_map(TokenId::from),
            (0..3_u32).prop_map(|word| echo::ECHO_FIRST_WORD_TOKEN + word),
        ], 0..20), 1..4),
        stops in prop::collection::vec("[abE]{2,3}", 0..3),
        usage: bool,
    ) -> Fixture {
        Fixture { choices, stops, usage }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn a_stream_that_breaks_off_anywhere_can_be_resumed_without_lost_or_repeated_events(
        fixture in fixture(),
        cuts in prop::collection::vec(
            (any::<prop::sample::Index>(), prop::collection::vec((0..3_usize, 0..4_usize), 0..30)), 0..6),
        last in prop::collection::vec((0..3_usize, 0..4_usize), 0..30),
    ) {
        let mut undisturbed = Reader::default();
        undisturbed.read(&serve(&fixture, None, &[]));
        prop_assert!(undisturbed.done);
        let mut client = Reader::default();
        for (cut, order) in &cuts {
            let stream = serve(&fixture, client.last_id.as_ref(), order);
            // Cutting a string needs a character boundary. For the client it makes no difference,
            // because it ignores incomplete events.
            let at = (0..=cut.index(stream.len() + 1)).rev().find(|at| stream.is_char_boundary(*at)).unwrap_or(0);
            if !client.done {
                client.read(&stream[..at]);
            }
        }
        if !client.done {
            client.read(&serve(&fixture, client.last_id.as_ref(), &last));
        }
        prop_assert!(client.done);
        prop_assert_eq!(client.by_choice(), undisturbed.by_choice());
    }
}
