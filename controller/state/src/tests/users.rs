//! Erasures of end users: they cover what was begun before them, and nothing of other users.

use izar_common::wire::level;
use izar_tables::EncodedTableKey;

use super::workload::*;
use crate::ReplicatedState;
use crate::base::journal::CommandReply;
use crate::command::Command;
use crate::conversations::background::BackgroundRequest;
use crate::erasures::{ErasureBookkeepingEntry, ErasureRecord};
use crate::fixture::{apply, name};

fn state() -> ReplicatedState {
    let mut state = ReplicatedState::new(name("east"));
    apply(&mut state, set_up(level::FEATURE_LEVEL_3));
    state
}

fn asked(number: u8, ms: u64) -> Vec<Command> {
    for_user(number, chat(id(ms), None, Vec::new()))
}

/// The times in the ids of the visible turns.
fn stored(state: &ReplicatedState) -> Vec<u64> {
    exchanges(state).iter().map(|it| it.turn.ms()).collect()
}

fn backup(state: &ReplicatedState) -> Command {
    let all = exchanges(state).into_iter().map(|it| (it, vec![1]));
    Command::ImportExchanges(all.collect())
}

#[test]
fn an_erased_user_is_hidden_at_once_and_can_return_during_the_sweep() {
    let state = &mut state();
    apply(state, (100..130).flat_map(|ms| asked(1, ms)).collect());
    apply(state, [asked(2, 2), vec![erase_user(1)]].concat());
    apply(state, asked(1, 1));
    assert!(state.has_pending_erasures());
    assert_eq!(stored(state), [1, 2]);

    while state.has_pending_erasures() {
        apply(state, vec![Command::Expire]);
    }
    assert_eq!((stored(state), state.texts().count()), (vec![1, 2], 2));
    apply(state, vec![erase_user(1)]);
    assert_eq!(stored(state), [2]);
}

#[test]
fn running_turns_and_waiting_requests_go_with_their_user() {
    let state = &mut state();
    let mut ends = Vec::new();
    for number in [1, 2] {
        let mut commands = asked(number, number.into());
        ends.extend(commands.pop());
        commands.push(Command::SubmitForUser {
            user: user(number),
            request: BackgroundRequest {
                tenant: name("default"),
                project: name("default"),
                key: name("k"),
                turn: id(10 + u64::from(number)),
                parent: None,
                idempotency: None,
                bytes: 1,
                expires_ms: 0,
                stop: None,
            },
            sealed: vec![1],
        });
        assert_eq!(
            apply(state, commands).replies,
            [CommandReply::Done, CommandReply::Done]
        );
    }
    apply(state, vec![erase_user(1)]);
    let waiting = state.unfinished_background_requests().iter().map(|it| it.1);
    assert!(waiting.eq([id(12)]));
    assert_eq!(
        state
            .bulk
            .entries(EncodedTableKey::row::<ErasureBookkeepingEntry>().prefix_range())
            .count(),
        1
    );

    apply(state, ends);
    assert_eq!(stored(state), [2]);
}

#[test]
fn a_copy_is_refused_unless_its_site_had_applied_the_erasure() {
    let [here, there, restored] = &mut [state(), state(), state()];
    apply(there, [asked(1, 1), asked(2, 2)].concat());
    apply(here, [vec![erase_user(1)], asked(1, 3)].concat());
    let list = Command::RepeatErasures(here.erasures().collect());

    let copies = vec![list.clone(), backup(here), backup(there), list];
    apply(restored, copies);
    assert_eq!(stored(restored), [2, 3]);
}

#[test]
fn an_erasure_covers_a_copy_from_a_site_whose_clock_was_ahead() {
    let [here, there] = &mut [state(), state()];
    apply(there, vec![erase_user(1)]);
    let at_ms = 1 << 40;
    let ahead = there
        .erasures()
        .map(|it| ErasureRecord { at_ms, ..it })
        .collect();
    apply(there, vec![Command::RepeatErasures(ahead)]);
    apply(there, asked(1, 1));

    apply(here, vec![backup(there)]);
    assert_eq!(stored(here), [1]);
    apply(here, vec![erase_user(1)]);
    assert!(stored(here).is_empty());
}
