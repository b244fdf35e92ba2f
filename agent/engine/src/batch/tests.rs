//! Tests the batcher with all kinds of prompts, classes and cache sizes: what it plans, postpones,
//! aborts and resumes.

use std::collections::HashMap;

use izar_common::chat::{FinishReason, TokenId, TokenLogprobs, TokenUsage};
use izar_models::LogitsSelection;
use proptest::prelude::*;

use super::super::sequence::tests::job;
use super::*;

/// The numbers of running and waiting jobs.
fn jobs(b: &BatchScheduler) -> (u32, u32) {
    (b.load().running, b.load().waiting)
}
fn batcher(max_batch: usize) -> BatchScheduler {
    with_blocks(max_batch, 640)
}
fn with_blocks(max_batch: usize, blocks: usize) -> BatchScheduler {
    let limits = SequenceLimits {
        max_context: 1000,
        vocab_size: 100,
        eos_tokens: vec![2],
    };
    BatchScheduler::new(limits, max_batch, blocks, GrammarMaskService::new(None))
}
fn drawn(token: TokenId) -> sampler::SampledToken {
    sampler::SampledToken {
        token,
        logprobs: None,
    }
}
/// Finishes a step in which every draw returns `token`.
fn answer(
    scheduler: &mut BatchScheduler,
    step: &ScheduledStep,
    token: TokenId,
) -> Vec<(u64, JobEvent)> {
    scheduler.finish_step(
        Vec::new(),
        step.sampling_ids
            .iter()
            .map(|id| (*id, Ok(drawn(token))))
            .collect(),
        0.0,
    )
}
/// The chunks of a step, as (start, tokens, wants).
fn chunks(step: &ScheduledStep) -> Vec<(usize, usize, LogitsSelection)> {
    step.batch
        .chunks
        .iter()
        .map(|c| (c.start, c.token_count, c.logits_selection))
        .collect()
}

#[test]
fn without_jobs_there_is_no_step() {
    assert!(batcher(4).schedule().is_none());
}

#[test]
fn jobs_join_while_there_are_places_and_others_wait() {
    let mut b = batcher(2);
    (0..3).for_each(|i| assert_eq!(b.submit(i, job(&[1, 3], &[], 1)), None));
    assert_eq!(jobs(&b), (0, 3));
    let step = b.schedule().unwrap();
    assert_eq!(
        (chunks(&step), jobs(&b)),
        (vec![(0, 2, LogitsSelection::Last); 2], (2, 1))
    );
    let events = answer(&mut b, &step, 9);
    let done = JobEvent::Done {
        finish: FinishReason::Length,
        usage: TokenUsage {
            prompt_tokens: 2,
            cached_tokens: 0,
            completion_tokens: 1,
            ..TokenUsage::default()
        },
    };
    assert_eq!(events.iter().filter(|(_, e)| *e == done).count(), 2);
    let next = b.schedule().unwrap();
    assert_eq!(
        (next.finished_ids, next.sampling_ids.len(), jobs(&b)),
        (vec![SequenceId(0), SequenceId(1)], 1, (1, 0))
    );
}

#[test]
fn running_answers_go_first_and_long_prompts_come_in_chunks() {
    let mut b = batcher(4);
    b.submit(0, job(&[1], &[], 10));
    let step = b.schedule().unwrap();
    answer(&mut b, &step, 9);
    b.submit(1, job(&[1; 40], &[], 10));
    b.submit(2, job(&[3; 40], &[], 10));
    let mut steps = Vec::new();
    for _ in 0..3 {
        let step = b.schedule().unwrap();
        answer(&mut b, &step, 9);
        steps.push(chunks(&step));
    }
    assert_eq!(
        steps[0],
        [
            (1, 1, LogitsSelection::Last),
            (0, 32, LogitsSelection::Nothing)
        ]
    );
    assert_eq!(
        steps[1],
        [
            (2, 1, LogitsSelection::Last),
            (32, 8, LogitsSelection::Last),
            (0, 24, LogitsSelection::Nothing)
        ]
    );
    assert_eq!(
        steps[2],
        [
            (3, 1, LogitsSelection::Last),
            (40, 1, LogitsSelection::Last),
            (24, 16, LogitsSelection::Last)
        ]
    );
}

#[test]
fn a_prompt_alone_is_computed_in_large_chunks() {
    let mut b = batcher(4);
    b.submit(0, job(&[1; 600], &[], 10));
    assert_eq!(
        chunks(&b.schedule().unwrap()),
        [(0, 512, LogitsSelection::Nothing)]
    );
}

/// Runs until all jobs have ended, and returns the chunks of each step.
fn run(b: &mut BatchScheduler) -> Vec<Vec<(usize, usize, LogitsSelection)>> {
    let mut steps = Vec::new();
    while let Some(step) = b.schedule() {
        steps.push(chunks(&step));
        answer(b, &step, 9);
        assert!(steps.len() < 1000, "no progress");
    }
    assert_eq!(
        (b.load().jobs(), b.load().blocks_used),
        (0, 0),
        "no block is lost"
    );
    steps
}

#[test]
fn what_was_computed_before_is_not_computed_again() {
    let mut b = batcher(4);
    let prompt: Vec<TokenId> = (10..60).collect();
    b.submit(0, job(&prompt, &[], 1));
    assert_eq!(run(&mut b)[0], [(0, 50, LogitsSelection::Last)]);
    b.submit(1, job(&prompt, &[], 1));
    assert_eq!(
        run(&mut b)[0],
        [(48, 2, LogitsSelection::Last)],
        "full blocks are shared"
    );
    b.submit(2, job(&prompt[..48], &[], 1));
    assert_eq!(
        run(&mut b)[0],
        [(47, 1, LogitsSelection::Last)],
        "one token is left to compute, in a copy of its block"
    );
    b.submit(3, job(&[&prompt[..37], &[5; 9]].concat(), &[], 1));
    let step = b.schedule().unwrap();
    assert_eq!(
        (chunks(&step), step.batch.block_copies.len()),
        (vec![(37, 9, LogitsSelection::Last)], 1)
    );
    answer(&mut b, &step, 9);
    run(&mut b);
    let mut other = job(&prompt, &[], 1);
    other.cache_salt = [7; 16];
    b.submit(4, other);
    assert_eq!(
        run(&mut b)[0],
        [(0, 50, LogitsSelection::Last)],
        "another tenant finds nothing"
    );
}

#[test]
fn an_answer_says_how_much_of_its_prompt_came_from_the_cache() {
    let mut b = batcher(4);
    let mut cached = |prompt: &[TokenId], delivered: &[TokenId]| {
        b.submit(0, job(prompt, delivered, 1 + delivered.len() as u32));
        let step = b.schedule().unwrap();
        let mut events = answer(&mut b, &step, 9).into_iter().map(|(_, event)| event);
        let last = events.next_back();
        let Some(JobEvent::Done { usage, .. }) = last else {
            panic!("{last:?}")
        };
        let before_token = events.rev().nth(1);
        assert_eq!(before_token, JobEvent::cache_hit(usage.cached_tokens));
        (usage.prompt_tokens, usage.cached_tokens)
    };
    let prompt: Vec<TokenId> = (10..60).collect();
    assert_eq!(cached(&prompt, &[]), (50, 0));
    assert_eq!(cached(&prompt, &[]), (50, 48));
    assert_eq!(
        cached(&prompt[..37], &[5; 4]),
        (37, 37),
        "delivered tokens do not count as prompt"
    );
}

#[test]
fn a_prompt_with_the_same_beginning_as_a_running_one_waits_for_it() {
    let mut b = batcher(4);
    let prompt: Vec<TokenId> = (10..90).collect();
    (0..3).for_each(|number| assert_eq!(b.submit(number, job(&prompt, &[], 2)), None));
    let steps = run(&mut b);
    assert_eq!(steps[0], [(0, 80, LogitsSelection::Last)]);
    assert_eq!(
        steps[1],
        [
            (80, 1, LogitsSelection::Last),
            (79, 1, LogitsSelection::Last),
            (79, 1, LogitsSelection::Last)
        ]
    );
}

#[test]
fn the_youngest_gives_way_when_blocks_run_out_and_comes_back() {
    // Two answers of up to 64 tokens in a cache of 96.
    let mut b = with_blocks(4, 6);
    b.submit(0, job(&[1; 20], &[], 40));
    b.submit(1, job(&[3; 20], &[], 40));
    let steps = run(&mut b);
    let together = steps.iter().filter(|chunks| chunks.len() == 2).count();
    assert!((20..40).contains(&together), "{together}");
    let tokens: usize = steps.iter().flatten().map(|chunk| chunk.1).sum();
    assert!(tokens > 2 * 59, "something was computed twice: {tokens}");
}

#[test]
fn jobs_join_only_if_there_are_blocks_for_their_prompt() {
    let mut b = with_blocks(4, 6);
    b.submit(0, job(&[1; 60], &[], 3));
    b.submit(1, job(&[3; 60], &[], 3));
    b.schedule().unwrap();
    assert_eq!(jobs(&b), (1, 1));
}

#[test]
fn a_cancelled_job_frees_its_cache_and_its_late_token_is_dropped() {
    let mut b = batcher(1);
    b.submit(0, job(&[1], &[], 10));
    b.submit(1, job(&[1], &[], 10));
    let step = b.schedule().unwrap();
    b.cancel(0);
    b.cancel(1);
    assert_eq!(answer(&mut b, &step, 9), []);
    assert_eq!(jobs(&b), (0, 0));
    let last = b.schedule().unwrap();
    assert_eq!(
        (last.finished_ids, last.batch.chunks.len()),
        (vec![SequenceId(0)], 0)
    );
    assert!(b.schedule().is_none());
}

#[test]
fn a_full_queue_refuses_instead_of_waiting() {
    let mut b = batcher(1);
    (0..MAX_WAITING_JOBS as u64).for_each(|i| assert_eq!(b.submit(i, job(&[1], &[], 1)), None));
    assert!(matches!(
        b.submit(9999, job(&[1], &[], 1)),
        Some(JobEvent::Failed {
            retryable: true,
            ..
        })
    ));
}

#[test]
fn impossible_jobs_fail_for_good_and_finished_ones_end_at_once() {
    let mut b = batcher(1);
    assert!(matches!(
        b.submit(0, job(&[], &[], 1)),
        Some(JobEvent::Failed {
            retryable: false,
            ..
        })
    ));
    assert!(matches!(
        b.submit(1, job(&[1], &[5], 1)),
        Some(JobEvent::Done { .. })
    ));
    assert!(b.schedule().is_none());
}

#[test]
fn each_answer_brings_its_sampler_once_and_refused_ones_bring_none() {
    let mut b = batcher(1);
    b.submit(0, job(&[1], &[], 10));
    let mut structured = job(&[1], &[], 10);
    structured.sampling.grammar = Some(izar_common::chat::OutputGrammar::JsonObject);
    assert!(
        matches!(
            b.submit(1, structured),
            Some(JobEvent::Failed {
                retryable: false,
                ..
            })
        ),
        "no tokenizer"
    );
    let opened = |step: &ScheduledStep| {
        step.new_samplers
            .iter()
            .map(|(id, _)| *id)
            .collect::<Vec<_>>()
    };
    let step = b.schedule().unwrap();
    assert_eq!(opened(&step), step.sampling_ids);
    answer(&mut b, &step, 9);
    assert_eq!(opened(&b.schedule().unwrap()), []);
}

#[test]
fn a_broken_row_fails_only_its_own_job() {
    let mut b = batcher(2);
    b.submit(0, job(&[1], &[], 10));
    b.submit(1, job(&[1], &[], 10));
    let step = b.schedule().unwrap();
    let events = b.finish_step(
        Vec::new(),
        vec![
            (
                step.sampling_ids[0],
                Err(SamplingFailure {
                    reason: "no number".into(),
                    retryable: true,
                    is_request_fault: false,
                }),
            ),
            (step.sampling_ids[1], Ok(drawn(9))),
        ],
        0.0,
    );
    assert!(matches!(
        events[0],
        (
            0,
            JobEvent::Failed {
                retryable: true,
                ..
            }
        )
    ));
    assert!(matches!(events[1], (1, JobEvent::Tokens { .. })));
    assert_eq!(jobs(&b), (1, 0));
}

fn of_class(class: PriorityClass, prompt: &[TokenId], max_tokens: u32) -> WorkerJob {
    WorkerJob {
        class,
        ..job(prompt, &[], max_tokens)
    }
}

#[test]
fn an_urgent_job_passes_a_full_batch_and_others_pause_for_it() {
    let mut b = batcher(2);
    (0..4).for_each(|i| drop(b.submit(i, of_class(PriorityClass::Batch, &[1, 3], 5))));
    let step = b.schedule().unwrap();
    answer(&mut b, &step, 9);
    b.submit(7, of_class(PriorityClass::Urgent, &[5; 128], 3));
    let mut steps = Vec::new();
    for _ in 0..4 {
        let step = b.schedule().unwrap();
        answer(&mut b, &step, 9);
        steps.push(chunks(&step));
    }
    assert_eq!(
        steps[0],
        [(0, 128, LogitsSelection::Last)],
        "its whole prompt at once, despite running answers"
    );
    assert_eq!(
        (&steps[1], &steps[2]),
        (
            &vec![(128, 1, LogitsSelection::Last)],
            &vec![(129, 1, LogitsSelection::Last)]
        )
    );
    assert_eq!(
        steps[3],
        [(2, 1, LogitsSelection::Last); 2],
        "the others continue where they were"
    );
    run(&mut b);
}

#[test]
fn after_an_urgent_job_only_the_steps_of_others_are_short_and_only_for_a_while() {
    let mut b = batcher(2);
    for token in [5, 6] {
        b.submit(0, of_class(PriorityClass::Urgent, &[token; 200], 1));
        assert_eq!(run(&mut b)[0], [(0, 200, LogitsSelection::Last)]);
    }
    b.submit(1, job(&[1; 900], &[], 1));
    for expected in [64, 64, 512] {
        assert_eq!(b.schedule().unwrap().batch.tokens.len(), expected);
        b.finish_step(
            Vec::new(),
            Vec::new(),
            0.5 * URGENT_JOB_ANTICIPATION_SECONDS,
        );
    }
}

#[test]
fn an_urgent_prompt_outlasts_others_in_an_eighth_of_the_cache_unless_a_job_needs_it() {
    for (class, other_length, cached) in [
        (PriorityClass::Urgent, 200, 64),
        (PriorityClass::Interactive, 200, 0),
        (PriorityClass::Urgent, 510, 0),
    ] {
        let mut b = with_blocks(2, 32);
        b.submit(0, of_class(class, &[5; 100], 1));
        run(&mut b);
        for token in 10..20 {
            b.submit(1, job(&vec![token; other_length], &[], 1));
            run(&mut b);
        }
        b.submit(2, of_class(class, &[5; 100], 1));
        assert_eq!(run(&mut b)[0][0].0, cached, "{class:?}, {other_length}");
    }
}

#[test]
fn waiting_jobs_are_admitted_by_class_then_by_age() {
    let mut b = batcher(1);
    b.submit(0, job(&[1], &[], 1));
    let first = b.schedule().unwrap();
    let waiting = [
        (1, PriorityClass::Batch),
        (2, PriorityClass::Interactive),
        (3, PriorityClass::Batch),
        (4, PriorityClass::Interactive),
    ];
    waiting
        .iter()
        .for_each(|(i, class)| drop(b.submit(*i, of_class(*class, &[1], 1))));
    let mut ended = Vec::new();
    let mut step = Some(first);
    while let Some(now) = step {
        let events = answer(&mut b, &now, 9);
        ended.extend(
            events
                .iter()
                .filter(|(_, e)| matches!(e, JobEvent::Done { .. }))
                .map(|(job, _)| *job),
        );
        step = b.schedule();
    }
    assert_eq!(ended, [0, 2, 4, 1, 3]);
}

#[test]
fn endless_urgent_jobs_let_the_others_continue_now_and_then() {
    let mut b = batcher(2);
    b.submit(0, of_class(PriorityClass::Batch, &[3; 100], 2));
    let step = b.schedule().unwrap();
    answer(&mut b, &step, 9);
    b.submit(1, of_class(PriorityClass::Urgent, &[1], 300));
    b.submit(2, of_class(PriorityClass::Interactive, &[4; 100], 2));
    let mut steps = Vec::new();
    let mut held = Vec::new();
    for _ in 0..3 * (MAX_URGENT_STREAK_STEPS as usize + 1) {
        let step = b.schedule().unwrap();
        let tokens = step.batch.tokens.len();
        if tokens > 1 {
            assert!(!b.may_abort_step(), "an urgent job waits for it");
            assert!(
                tokens <= 2 + MAX_ANTI_STARVATION_PREFILL_TOKENS,
                "{tokens} tokens"
            );
            held.push(steps.len());
        }
        answer(&mut b, &step, 9);
        steps.push(chunks(&step));
    }
    let every = MAX_URGENT_STREAK_STEPS as usize + 1;
    assert_eq!(held, [every - 1, 2 * every - 1, 3 * every - 1]);
    run(&mut b);
}

#[test]
fn with_long_steps_others_pause_for_at_most_a_second() {
    let mut b = batcher(2);
    b.submit(0, of_class(PriorityClass::Batch, &[3], 50));
    let step = b.schedule().unwrap();
    answer(&mut b, &step, 9);
    b.submit(1, of_class(PriorityClass::Urgent, &[1], 50));
    let mut sizes = Vec::new();
    for _ in 0..6 {
        let step = b.schedule().unwrap();
        b.finish_step(
            Vec::new(),
            step.sampling_ids
                .iter()
                .map(|id| (*id, Ok(drawn(9))))
                .collect(),
            0.5 * MAX_URGENT_STREAK_SECONDS,
        );
        sizes.push(step.sampling_ids.len());
    }
    assert_eq!(sizes, [1, 1, 2, 1, 1, 2]);
}

#[test]
fn an_urgent_job_takes_blocks_from_the_youngest_of_the_least_urgent() {
    let mut b = with_blocks(4, 12);
    b.submit(0, of_class(PriorityClass::Batch, &[1; 60], 3));
    b.submit(1, of_class(PriorityClass::Interactive, &[3; 60], 3));
    let step = b.schedule().unwrap();
    answer(&mut b, &step, 9);
    assert_eq!(jobs(&b), (2, 0));
    b.submit(2, of_class(PriorityClass::Urgent, &[4; 100], 1));
    let step = b.schedule().unwrap();
    assert_eq!(
        (chunks(&step), jobs(&b)),
        (vec![(0, 100, LogitsSelection::Last)], (2, 1))
    );
    assert_eq!(b.waiting[0].sequence.job_id, 0);
    answer(&mut b, &step, 9);
    run(&mut b);
}

#[test]
fn a_flood_of_less_urgent_jobs_does_not_keep_urgent_ones_out() {
    let mut b = batcher(1);
    let mut flood = |class| {
        (0..)
            .map(|i| b.submit(i, of_class(class, &[1], 1)))
            .take_while(Option::is_none)
            .count()
    };
    let batch = flood(PriorityClass::Batch);
    let interactive = flood(PriorityClass::Interactive);
    assert_eq!((batch, interactive), (MAX_WAITING_JOBS, MAX_WAITING_JOBS));
    assert_eq!(
        b.submit(9999, of_class(PriorityClass::Urgent, &[1], 1)),
        None
    );
}

#[test]
fn an_aborted_step_is_planned_again() {
    let mut b = batcher(4);
    let prompt: Vec<TokenId> = (10..60).collect();
    b.submit(0, job(&prompt, &[], 1));
    run(&mut b);
    // One that continues in a copy of a block, and a new one.
    b.submit(1, job(&prompt[..37], &[], 3));
    b.submit(2, job(&[7; 20], &[], 3));
    let step = b.schedule().unwrap();
    assert!(b.may_abort_step() && step.batch.block_copies.len() == 1);
    b.abort_step();
    let again = b.schedule().unwrap();
    assert_eq!(
        (chunks(&again), again.sampling_ids.len()),
        (chunks(&step), 2)
    );
    assert_eq!(
        (again.new_samplers.len(), again.batch.block_copies.len()),
        (0, 0),
        "the copy has been made"
    );
    answer(&mut b, &again, 9);
    run(&mut b);
}

/// A batcher with one answer in its first step of decoding, at position 15.
fn decoding(max_batch: usize, blocks: usize) -> (BatchScheduler, ScheduledStep) {
    let mut b = with_blocks(max_batch, blocks);
    b.submit(0, job(&[1; 15], &[], 10));
    let step = b.schedule().unwrap();
    assert!(
        b.schedule_ahead().is_none(),
        "a prompt may still be aborted"
    );
    answer(&mut b, &step, 9);
    let step = b.schedule().unwrap();
    (b, step)
}

#[test]
fn a_step_that_is_planned_ahead_has_its_block_and_gets_its_token_later() {
    let (mut b, step) = decoding(4, 2);
    let mut next = b.schedule_ahead().unwrap();
    assert_eq!(chunks(&next), [(16, 1, LogitsSelection::Last)]);
    assert!(b.schedule_ahead().is_none() && !b.may_abort_step());
    answer(&mut b, &step, 7);
    next.fill_input_tokens(&[(SequenceId(0), 7)].into());
    assert_eq!(next.batch.tokens, [7]);

    let mut last = b.schedule_ahead().unwrap();
    answer(&mut b, &next, 2);
    assert_eq!(answer(&mut b, &last, 9), [], "the answer had ended");
    assert_eq!(run(&mut b), [[]]);
    last.fill_input_tokens(&HashMap::new());
    assert_eq!(
        (chunks(&last), last.sampling_ids),
        (vec![(17, 1, LogitsSelection::Nothing)], vec![]),
        "after a draw that failed"
    );
}

#[test]
fn nothing_is_planned_ahead_without_a_block_or_while_a_job_could_join() {
    assert!(decoding(4, 1).0.schedule_ahead().is_none());
    for (max_batch, class, is_planned) in [
        (2, PriorityClass::Interactive, false),
        (1, PriorityClass::Interactive, true),
        (1, PriorityClass::Urgent, false),
    ] {
        let (mut b, _) = decoding(max_batch, 8);
        b.submit(1, of_class(class, &[3], 5));
        assert_eq!(b.schedule_ahead().is_some(), is_planned);
    }
}

#[test]
fn a_block_that_changed_its_tenant_for_an_unplanned_step_is_still_cleared() {
    let mut b = with_blocks(4, 5);
    let mut other = job(&[1; 70], &[], 1);
    other.cache_salt = [7; 16];
    b.submit(0, other);
    run(&mut b);

    // Both answers need a third block after this step, and only one is left.
    b.submit(1, job(&[3; 31], &[], 10));
    b.submit(2, job(&[4; 31], &[], 10));
    let step = b.schedule().unwrap();
    answer(&mut b, &step, 9);
    let step = b.schedule().unwrap();
    assert!(b.schedule_ahead().is_none());
    answer(&mut b, &step, 2);
    run(&mut b);

    b.submit(3, job(&[5], &[], 1));
    assert_eq!(b.schedule().unwrap().batch.blocks_to_clear.len(), 1);
}

proptest! {
    #[test]
    fn whatever_happens_every_job_ends_and_no_block_is_lost(acts in proptest::collection::vec((0_u8..6, 0_usize..8), 0..300)) {
        let mut b = with_blocks(3, 70);
        let mut number = 0;
        let mut ended = 0;
        let mut cancelled = 0;
        for (act, pick) in acts {
            match act {
                0..=2 => {
                    let class = PriorityClass::ALL[usize::from(act)];
                    b.submit(number, of_class(class, &vec![pick as TokenId + 3; 10 + 30 * pick], 1 + 9 * pick as u32));
                    number += 1;
                }
                3 => {
                    let before = b.load().jobs();
                    b.cancel(number.saturating_sub(1 + pick as u64));
                    cancelled += before - b.load().jobs();
                }
                _ => {
                    let Some(step) = b.schedule() else { continue };
                    if act == 4 && b.may_abort_step() {
                        b.abort_step();
                    } else {
                        ended += answer(&mut b, &step, 9).iter().filter(|(_, e)| matches!(e, JobEvent::Done { .. })).count();
                    }
                }
            }
        }
        let mut steps = 0;
        let mut ahead = None;
        while let Some(step) = ahead.or_else(|| b.schedule()) {
            ahead = b.schedule_ahead();
            ended += answer(&mut b, &step, 9).iter().filter(|(_, e)| matches!(e, JobEvent::Done { .. })).count();
            steps += 1;
            prop_assert!(steps < 20_000, "no progress");
        }
        prop_assert_eq!(ended as u64 + u64::from(cancelled), number);
        prop_assert_eq!((b.load().jobs(), b.load().blocks_used), (0, 0));
    }
}

#[test]
fn a_broken_engine_fails_running_and_waiting_jobs_as_retryable() {
    let mut b = batcher(1);
    b.submit(0, job(&[1], &[], 10));
    b.submit(1, job(&[1], &[], 10));
    b.schedule();
    let events = b.fail_all("broken");
    assert_eq!(events.len(), 2);
    assert!(events.iter().all(|(_, e)| matches!(
        e,
        JobEvent::Failed {
            retryable: true,
            ..
        }
    )));
    assert_eq!(jobs(&b), (0, 0));
}

/// A job that scores its prompt and wants up to `max_tokens` more tokens.
fn scoring(prompt: &[TokenId], max_tokens: u32) -> WorkerJob {
    let mut job = job(prompt, &[], max_tokens);
    job.sampling.echo = true;
    job.sampling.logprobs = Some(0);
    job
}
/// Finishes a step in which the log-probability of each known token is its own number.
fn answer_scores(
    b: &mut BatchScheduler,
    step: &ScheduledStep,
    token: TokenId,
) -> Vec<(u64, JobEvent)> {
    let logprobs = |token: &TokenId| TokenLogprobs {
        logprob: *token as f32,
        top: Vec::new(),
    };
    let scored = |score: &PromptLogprobsRequest| {
        (
            score.sequence_id,
            Ok(score.tokens.iter().map(logprobs).collect()),
        )
    };
    let sampled = |id: &SequenceId| {
        (
            *id,
            Ok(sampler::SampledToken {
                token,
                logprobs: Some(logprobs(&token)),
            }),
        )
    };
    b.finish_step(
        step.logprob_requests.iter().map(scored).collect(),
        step.sampling_ids.iter().map(sampled).collect(),
        0.0,
    )
}

#[test]
fn every_token_of_a_scored_prompt_is_sent_once_whatever_the_cache_holds() {
    let prompt: Vec<TokenId> = (10..90).collect();
    for max_tokens in [0, 1, 3] {
        let mut b = batcher(4);
        b.submit(0, job(&prompt, &[], 1));
        run(&mut b);
        // With a large vocabulary, a step has only a few rows of logits.
        b.limits.vocab_size = MAX_PROMPT_LOGPROB_LOGITS / 30;
        assert_eq!(b.submit(1, scoring(&prompt, max_tokens)), None);
        let mut sent = Vec::new();
        let mut done = None;
        while let Some(step) = b.schedule() {
            assert!(step.batch.logit_rows().len() <= 30);
            for (_, event) in answer_scores(&mut b, &step, 9) {
                match event {
                    JobEvent::Tokens {
                        position,
                        tokens,
                        logprobs,
                    } => {
                        assert_eq!(
                            (position as usize, tokens.len()),
                            (sent.len(), logprobs.len())
                        );
                        assert!(
                            tokens
                                .iter()
                                .zip(&logprobs)
                                .all(|(token, l)| *token as f32 == l.logprob)
                        );
                        sent.extend(tokens);
                    }
                    end => done = Some(end),
                }
            }
        }
        assert_eq!(sent, [&prompt[1..], &vec![9; max_tokens as usize]].concat());
        let usage = TokenUsage {
            prompt_tokens: 80,
            cached_tokens: 0,
            completion_tokens: max_tokens,
            ..TokenUsage::default()
        };
        assert_eq!(
            done,
            Some(JobEvent::Done {
                finish: FinishReason::Length,
                usage
            })
        );
        assert_eq!(b.load().blocks_used, 0);
    }
}

#[test]
fn a_postponed_scored_prompt_continues_after_the_tokens_already_sent() {
    let prompt: Vec<TokenId> = (10..90).collect();
    let mut b = batcher(4);
    b.limits.vocab_size = MAX_PROMPT_LOGPROB_LOGITS / 30;
    b.submit(0, scoring(&prompt, 1));
    let step = b.schedule().unwrap();
    assert_eq!(
        (chunks(&step), answer_scores(&mut b, &step, 9).len()),
        (vec![(0, 30, LogitsSelection::All)], 1)
    );
    assert_eq!(b.preempt(PriorityClass::Interactive), Some(0));
    let again = b.schedule().unwrap();
    assert_eq!(
        (chunks(&again), again.logprob_requests.len()),
        (vec![(16, 14, LogitsSelection::Nothing)], 0),
        "a block is still there"
    );
    answer_scores(&mut b, &again, 9);
    let next = b.schedule().unwrap();
    assert_eq!(
        (chunks(&next), &next.logprob_requests[0].tokens[..]),
        (vec![(30, 30, LogitsSelection::All)], &prompt[31..61])
    );
    // The same for an answer that another worker started.
    let mut moved = WorkerJob {
        delivered: prompt[1..80].to_vec(),
        ..scoring(&prompt, 1)
    };
    moved.delivered.push(9);
    let usage = TokenUsage {
        prompt_tokens: 80,
        cached_tokens: 0,
        completion_tokens: 1,
        ..TokenUsage::default()
    };
    assert_eq!(
        b.submit(1, moved),
        Some(JobEvent::Done {
            finish: FinishReason::Length,
            usage
        })
    );
}

#[test]
fn a_scored_prompts_end_token_is_sent_like_any_other() {
    let mut b = batcher(4);
    b.submit(0, scoring(&[10], 1));
    let step = b.schedule().unwrap();
    let events = answer_scores(&mut b, &step, 2);
    assert!(
        matches!(&events[0].1, JobEvent::Tokens { position: 0, tokens, .. } if *tokens == [2]),
        "{events:?}"
    );
    assert!(
        matches!(
            events[1].1,
            JobEvent::Done {
                finish: FinishReason::Stop,
                ..
            }
        ),
        "{events:?}"
    );
}

#[test]
fn a_model_with_state_continues_only_from_checkpoints() {
    let mut b = batcher(4).with_checkpoints(Some(3));
    let mut start = |prompt: &[&[TokenId]], answer| {
        b.submit(0, job(&prompt.concat(), &[], answer));
        run(&mut b)[0][0].0
    };
    let system = &[5; 40][..];
    let question = &[6; 30][..];
    assert_eq!(start(&[system, question], 50), 0);
    assert_eq!(start(&[system, question], 1), 64, "the end of a prompt");
    assert_eq!(
        start(&[system, question, &[9; 50]], 1),
        112,
        "the end of an answer"
    );
    assert_eq!(start(&[system, &[7; 30]], 1), 0);
    assert_eq!(
        start(&[system, &[8; 30]], 1),
        32,
        "where earlier prompts diverged"
    );
    assert_eq!(start(&[system, question], 1), 32, "the oldest one is gone");
}

#[test]
fn the_next_turn_finds_a_checkpoint_although_it_lacks_the_opening_of_the_answer() {
    for length in 48..64 {
        let mut b = batcher(4).with_checkpoints(Some(3));
        let history = vec![5; length];
        b.submit(0, job(&[&history[..], &[6; 4]].concat(), &[], 40));
        run(&mut b);
        b.submit(1, job(&[&history[..], &[7; 30]].concat(), &[], 1));
        assert!(run(&mut b)[0][0].0 >= length - 16, "{length}");
    }
}

#[test]
fn the_early_chunks_of_a_prompt_know_that_nothing_needs_them() {
    let mut b = batcher(4).with_checkpoints(Some(3));
    b.submit(0, job(&[1; 905], &[], 1));
    assert_eq!(b.schedule().unwrap().batch.chunks[0].state.needed_from, 896);
}

#[test]
fn a_burst_of_questions_about_one_document_reads_it_only_twice() {
    let mut b = batcher(8).with_checkpoints(Some(16));
    for question in 10..18 {
        b.submit(
            question.into(),
            job(&[[5; 64], [question; 64]].concat(), &[], 1),
        );
    }
    assert_eq!(
        run(&mut b)
            .concat()
            .iter()
            .filter(|(start, ..)| *start == 0)
            .count(),
        2
    );
}
