//! Tests of single cases. `schedules` has the property tests.

use izar_text::TokenizerBundle;
use izar_text::answer_parser::ThinkingMode;

use super::*;

fn generation(stops: &[&str], max_tokens: u32) -> ChoiceGeneration {
    settings(stops, max_tokens, false)
}

fn settings(stop_strings: &[&str], max_tokens: u32, has_logprobs: bool) -> ChoiceGeneration {
    let tokenizer = Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).unwrap());
    let stop_strings = stop_strings.iter().map(|s| s.to_string()).collect();
    ChoiceGeneration::new(
        tokenizer,
        OutputProcessingSettings {
            stop_strings,
            shown_special_tokens: Default::default(),
            include_stop: false,
            min_tokens: 0,
            prompt_tokens: 7,
            max_tokens,
            has_logprobs,
            continues_prompt: false,
            echo: None,
            answer_parser: None,
            vector_count: 0,
            hides_reasoning: false,
            single_tool_call: false,
        },
    )
}

/// An event with one token per byte. In the vocabulary of the echo model, bytes are tokens.
fn bytes(position: u32, bytes: &[u8]) -> JobEvent {
    JobEvent::Tokens {
        position,
        tokens: bytes.iter().map(|b| TokenId::from(*b)).collect(),
        logprobs: Vec::new(),
    }
}

fn done(tokens: u32) -> JobEvent {
    JobEvent::Done {
        finish: FinishReason::Length,
        usage: TokenUsage {
            prompt_tokens: 7,
            cached_tokens: 0,
            completion_tokens: tokens,
            ..TokenUsage::default()
        },
    }
}

fn shown(text: &str) -> WorkerEventOutput {
    ended(text, None)
}

/// A step that shows `text`, with `|` between its pieces.
fn ended(text: &str, end: Option<JobEnd>) -> WorkerEventOutput {
    let mut delta = AnswerDelta::default();
    text.split('|')
        .for_each(|piece| delta.push_text(piece.into(), []));
    WorkerEventOutput { delta, end }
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
    assert_eq!(generation.handle_event(bytes(0, b"he")), shown("h|e"));
    assert_eq!(generation.handle_event(bytes(2, b"y")), shown("y"));
    assert_eq!(
        generation.handle_event(done(3)),
        ended("", Some(JobEnd::Finished(FinishReason::Length)))
    );
    assert_eq!(
        generation.usage(),
        TokenUsage {
            prompt_tokens: 7,
            cached_tokens: 0,
            completion_tokens: 3,
            ..TokenUsage::default()
        }
    );
}

#[test]
fn tokens_that_arrive_together_are_shown_in_separate_pieces() {
    let mut generation = generation(&[], 10);
    let generated = generation.handle_event(bytes(0, "aé!".as_bytes()));
    assert_eq!(
        (
            generated.delta.pieces().map(|p| p.text).collect::<Vec<_>>(),
            generated.delta.len()
        ),
        (vec!["a", "é", "!"], 3)
    );
    assert_eq!(generated.delta.text(), "aé!");
    assert_eq!(
        (
            AnswerDelta::default().pieces().count(),
            AnswerDelta::default().len()
        ),
        (0, 0)
    );
}

#[test]
fn a_character_is_never_split() {
    let mut generation = generation(&[], 10);
    let e = "é".as_bytes();
    assert_eq!(generation.handle_event(bytes(0, &e[..1])), shown(""));
    assert_eq!(generation.handle_event(bytes(1, &e[1..])), shown("é"));
}

#[test]
fn a_stop_string_ends_the_answer_and_is_not_shown() {
    let mut generation = generation(&["END"], 10);
    assert_eq!(generation.handle_event(bytes(0, b"a EN")), shown("a| "));
    assert_eq!(
        generation.handle_event(bytes(4, b"Dxx")),
        ended("", Some(JobEnd::Finished(FinishReason::Stop)))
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
    assert_eq!(generation.handle_event(bytes(0, b"END-E")), shown("END|-"));
    assert_eq!(
        generation.handle_event(bytes(5, b"ND")),
        ended("", Some(JobEnd::Finished(FinishReason::Stop)))
    );
}

#[test]
fn an_incomplete_stop_string_is_shown_at_the_end() {
    let mut generation = generation(&["END"], 10);
    assert_eq!(generation.handle_event(bytes(0, b"EN")), shown(""));
    assert_eq!(
        generation.handle_event(done(2)),
        ended("EN", Some(JobEnd::Finished(FinishReason::Length)))
    );
}

#[test]
fn an_answer_ends_at_max_tokens_even_if_the_worker_continues() {
    let mut generation = generation(&[], 2);
    assert_eq!(generation.handle_event(bytes(0, b"ab")).end, None);
    assert_eq!(
        generation.handle_event(bytes(2, b"c")).end,
        Some(JobEnd::Finished(FinishReason::Length))
    );
}

#[test]
fn tokens_out_of_order_fail_the_job_without_a_retry() {
    let mut generation = generation(&[], 10);
    generation.handle_event(bytes(0, b"a"));
    assert!(matches!(
        generation.handle_event(bytes(5, b"b")).end,
        Some(JobEnd::Failed {
            retryable: false,
            ..
        })
    ));
}

#[test]
fn a_retried_job_continues_after_the_tokens_that_have_arrived() {
    let mut generation = generation(&["END"], 10);
    let e = "é".as_bytes();
    assert_eq!(generation.handle_event(bytes(0, &[b'a', e[0]])), shown("a"));
    assert_eq!(
        generation.handle_event(lost()).end,
        Some(JobEnd::Retry {
            reason: "lost".into(),
            attempt: 1
        })
    );
    assert_eq!(
        generation.tokens_from_workers(),
        [u32::from(b'a'), u32::from(e[0])]
    );
    assert_eq!(generation.handle_event(bytes(2, &[e[1], b'E'])), shown("é"));
    assert_eq!(
        generation.handle_event(lost()).end,
        Some(JobEnd::Retry {
            reason: "lost".into(),
            attempt: 2
        })
    );
    assert_eq!(
        generation.handle_event(bytes(4, b"ND")),
        ended("", Some(JobEnd::Finished(FinishReason::Stop)))
    );
    assert_eq!(generation.usage().completion_tokens, 6);
}

#[test]
fn retries_are_limited_only_while_no_new_token_arrives() {
    let mut generation = generation(&[], 100);
    for attempt in 1..20 {
        generation.handle_event(bytes(attempt - 1, b"a"));
        assert_eq!(
            generation.handle_event(lost()).end,
            Some(JobEnd::Retry {
                reason: "lost".into(),
                attempt
            })
        );
    }
    for attempt in 20..20 + MAX_JOB_ATTEMPTS - 2 {
        assert_eq!(
            generation.handle_event(lost()).end,
            Some(JobEnd::Retry {
                reason: "lost".into(),
                attempt
            })
        );
    }
    assert_eq!(
        generation.handle_event(lost()).end,
        Some(JobEnd::Failed {
            reason: "lost".into(),
            retryable: true
        })
    );
}

#[test]
fn a_lost_agent_counts_less_against_a_job_than_a_failed_worker() {
    let mut generation = generation(&[], 100);
    let again = |attempt| {
        Some(JobEnd::Retry {
            reason: "lost".into(),
            attempt,
        })
    };
    for attempt in 1..MAX_JOB_ATTEMPTS {
        assert_eq!(generation.handle_event(lost()).end, again(attempt));
    }
    for attempt in MAX_JOB_ATTEMPTS..MAX_JOB_ATTEMPTS + WORKER_LOSSES_PER_JOB_FAILURE - 1 {
        assert_eq!(
            generation.handle_job_lost("lost".into()).end,
            again(attempt)
        );
    }
    let end = generation.handle_job_lost("lost".into()).end;
    assert_eq!(
        end,
        Some(JobEnd::Failed {
            reason: "lost".into(),
            retryable: true
        }),
        "but enough lost agents end the retries"
    );
}

/// An event with one token per byte. The log-probability of each is its negative position, and
/// the only alternative is `?`.
fn scored(position: u32, bytes: &[u8]) -> JobEvent {
    let top = vec![(TokenId::from(b'?'), 0.0)];
    let logprobs = (position..).zip(bytes).map(|(at, _)| TokenLogprobs {
        logprob: -(at as f32),
        top: top.clone(),
    });
    JobEvent::Tokens {
        position,
        tokens: bytes.iter().map(|b| TokenId::from(*b)).collect(),
        logprobs: logprobs.collect(),
    }
}

/// The text of each piece, and the positions of its tokens.
fn pieces(generated: &WorkerEventOutput) -> Vec<(&str, Vec<i32>)> {
    generated
        .delta
        .pieces()
        .map(|p| {
            (
                p.text,
                p.scored_tokens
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
    assert_eq!(
        pieces(&generation.handle_event(scored(0, b"a"))),
        [("a", vec![0])]
    );
    assert_eq!(pieces(&generation.handle_event(scored(1, &e[..1]))), []);
    let generated = generation.handle_event(scored(2, &e[1..]));
    assert_eq!(pieces(&generated), [("é", vec![1, 2])]);
    let first = &generated.delta.scored_tokens()[0];
    assert_eq!(
        (
            first.token.as_slice(),
            first.char_offset,
            &first.top_logprobs
        ),
        (
            &e[..1],
            1,
            &vec![TopLogprob {
                token: b"?".to_vec(),
                logprob: 0.0
            }]
        )
    );
    assert_eq!(
        pieces(&generation.handle_event(scored(3, b"xE"))),
        [("x", vec![3])]
    );
    let generated = generation.handle_event(scored(5, b"-"));
    assert_eq!(
        (
            pieces(&generated),
            generated.delta.scored_tokens()[0].char_offset
        ),
        (vec![("E-", vec![4, 5])], 3)
    );
    assert_eq!(pieces(&generation.handle_event(scored(6, b"E"))), []);
    assert_eq!(pieces(&generation.handle_event(done(7))), [("E", vec![6])]);
}

#[test]
fn tokens_of_a_stop_string_are_not_shown_but_tokens_without_text_are() {
    let mut generation = settings(&["END"], 20, true);
    let generated = generation.handle_event(scored(0, b"aEND"));
    assert_eq!(pieces(&generated), [("a", vec![0])]);
    assert_eq!(generated.end, Some(JobEnd::Finished(FinishReason::Stop)));
    let mut generation = settings(&[], 20, true);
    assert_eq!(
        pieces(&generation.handle_event(scored(0, &[b'a', 0xc3]))),
        [("a", vec![0])]
    );
    assert!(matches!(
        generation.handle_event(lost()).end,
        Some(JobEnd::Retry { .. })
    ));
    assert_eq!(
        pieces(&generation.handle_event(scored(2, &[0xc3]))),
        [("\u{fffd}", vec![1, 2])]
    );
    assert_eq!(
        pieces(&generation.handle_event(done(3))),
        [("\u{fffd}", vec![])]
    );
}

/// A generation that echoes its prompt, "éh".
fn echoing(max_tokens: u32, has_logprobs: bool) -> ChoiceGeneration {
    let tokenizer = Arc::new(ModelTokenizer::new(&TokenizerBundle::echo()).unwrap());
    let echo = Some(EchoPrompt {
        tokens: tokenizer.encode("éh").unwrap(),
        text: Some("éh".into()),
    });
    ChoiceGeneration::new(
        tokenizer,
        OutputProcessingSettings {
            stop_strings: vec!["h".into()],
            shown_special_tokens: Default::default(),
            include_stop: false,
            min_tokens: 0,
            prompt_tokens: 3,
            max_tokens,
            has_logprobs,
            continues_prompt: true,
            echo,
            answer_parser: None,
            vector_count: 0,
            hides_reasoning: false,
            single_tool_call: false,
        },
    )
}

#[test]
fn an_echoed_prompt_is_shown_in_one_piece_and_not_counted() {
    let mut generation = echoing(2, true);
    assert_eq!(
        pieces(&generation.handle_event(scored(0, &"é".as_bytes()[1..]))),
        []
    );
    assert_eq!(
        generation.handle_event(lost()).end,
        Some(JobEnd::Retry {
            reason: "lost".into(),
            attempt: 1
        })
    );
    let generated = generation.handle_event(scored(1, b"hab"));
    let pieces: Vec<_> = generated
        .delta
        .pieces()
        .map(|piece| (piece.text, piece.scored_tokens.len()))
        .collect();
    assert_eq!(
        pieces,
        [("éh", 3), ("a", 1), ("b", 1)],
        "stop strings do not apply to the prompt"
    );
    let scores: Vec<_> = generated
        .delta
        .scored_tokens()
        .iter()
        .map(|scored| (scored.logprob, scored.char_offset))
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
        TokenUsage {
            prompt_tokens: 3,
            cached_tokens: 0,
            completion_tokens: 2,
            ..TokenUsage::default()
        }
    );
}

#[test]
fn a_prompt_can_be_echoed_without_an_answer_or_without_log_probabilities() {
    let mut generation = echoing(0, true);
    assert_eq!(
        pieces(&generation.handle_event(scored(0, &[0xa9, b'h']))),
        []
    );
    let generated = generation.handle_event(done(0));
    assert_eq!(
        (
            generated.delta.text(),
            generated.delta.scored_tokens().len()
        ),
        ("éh", 3)
    );
    assert_eq!(generated.end, Some(JobEnd::Finished(FinishReason::Length)));
    let mut generation = echoing(2, false);
    assert_eq!(generation.handle_event(bytes(0, b"a")), shown("éh|a"));
    assert_eq!(
        generation.handle_event(bytes(1, b"h")).end,
        Some(JobEnd::Finished(FinishReason::Stop))
    );
}

/// A generation whose model thinks.
fn thinking(hides_reasoning: bool) -> ChoiceGeneration {
    let mut generation = generation(&[], 40);
    generation.settings.answer_parser = Some(AnswerParser::new(ThinkingMode::AlreadyOpen));
    generation.settings.hides_reasoning = hides_reasoning;
    generation
}

#[test]
fn hidden_thinking_is_counted_but_not_shown() {
    for (hidden, expected) in [
        (
            false,
            vec![
                (AnswerPartKind::Reasoning, "hm"),
                (AnswerPartKind::Text, "yes"),
            ],
        ),
        (true, vec![(AnswerPartKind::Text, "yes")]),
    ] {
        let mut generation = thinking(hidden);
        let generated = generation.handle_event(bytes(0, b"hm</think>yes"));
        let mut read: Vec<(AnswerPartKind, String)> = Vec::new();
        for piece in generated.delta.pieces() {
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
        generation.handle_event(bytes(0, b"a")).end,
        Some(JobEnd::Failed {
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
        generation.handle_event(event).end,
        Some(JobEnd::Failed {
            reason: "too long".into(),
            retryable: false
        })
    );
}
