//! Tests the effects of commands on the state, and provides writes for the tests of the store.

mod access;
mod ageing;
mod attachments;
mod authority;
mod bills;
mod items;
mod objects;
mod sweeps;
mod users;
mod wipes;
mod workload;

use izar_common::chat::TokenUsage;
use izar_common::clock::Hlc;
use proptest::prelude::*;

use super::*;
use crate::base::journal::CommandReply;
use crate::base::rejection::CommandRejection;
use crate::cluster::last_backup::MAX_BACKUP_LOCATION_BYTES;
use crate::command::{Command, CommandBatch};
use crate::fixture::{
    apply, close_turn, create_key, deployment, manifest, name, open_turn, origin,
};
use crate::turns::{ControllerIncarnation, TurnOutcome, idempotency};

fn check(state: &mut ReplicatedState, command: Command, expected: Result<(), CommandRejection>) {
    let reply = expected.map_or_else(CommandReply::Rejected, |()| CommandReply::Done);
    assert_eq!(
        apply(state, vec![command.clone()]).replies,
        [reply],
        "{command:?}"
    );
}

pub(crate) fn state() -> ReplicatedState {
    let mut state = ReplicatedState::new(name("east"));
    check(&mut state, create_key("k"), Ok(()));
    state
}

fn backup(taken_ms: u64, kept_as: &str) -> LastBackup {
    LastBackup {
        node: name("c1"),
        taken_ms,
        applied: u64::MAX,
        kept_as: kept_as.to_owned(),
    }
}

#[test]
fn a_new_site_has_a_tenant_and_a_project() {
    let config = ReplicatedState::new(name("east")).config_snapshot();
    assert!(config.tenants.contains_key("default") && config.projects.contains_key("default"));
    assert_eq!(
        (config.applied, config.life_number, config.plan.version),
        (0, 1, 0)
    );
}

#[test]
fn turns_open_once_and_close_once() {
    let state = &mut state();
    check(state, open_turn(1, "k", 1), Ok(()));
    check(
        state,
        open_turn(1, "k", 1),
        Err(CommandRejection::TurnExists(TurnId(1))),
    );
    check(state, close_turn(1), Ok(()));
    check(
        state,
        close_turn(1),
        Err(CommandRejection::UnknownTurn(TurnId(1))),
    );
    check(
        state,
        open_turn(1, "k", 1),
        Err(CommandRejection::TurnExists(TurnId(1))),
    );
    check(
        state,
        close_turn(2),
        Err(CommandRejection::UnknownTurn(TurnId(2))),
    );
    assert_eq!(state.turn(&TurnId(1)).unwrap().opened, Hlc::from_ms(2));
    assert_eq!((state.turns().count(), state.open_turn_count()), (1, 0));
}

#[test]
fn only_an_active_key_opens_a_turn() {
    let state = &mut state();
    check(
        state,
        open_turn(1, "x", 1),
        Err(CommandRejection::UnknownKey(name("x"))),
    );
    check(state, open_turn(1, "k", 1), Ok(()));
    check(state, Command::RevokeKey(name("k")), Ok(()));
    check(
        state,
        open_turn(2, "k", 1),
        Err(CommandRejection::KeyRevoked(name("k"))),
    );
    let Command::OpenTurn(opening) = open_turn(3, "k", 1) else {
        unreachable!("it opens a turn")
    };
    check(
        state,
        Command::OpenTurn(TurnOpening {
            provisional: true,
            ..opening
        }),
        Ok(()),
    );
    check(state, close_turn(3), Ok(()));
    check(state, close_turn(1), Ok(()));
    check(state, Command::RevokeKey(name("k")), Ok(()));
    check(
        state,
        Command::RevokeKey(name("x")),
        Err(CommandRejection::UnknownKey(name("x"))),
    );
    check(
        state,
        create_key("k"),
        Err(CommandRejection::KeyExists(name("k"))),
    );
}

#[test]
fn models_are_deployed_and_planned_in_order() {
    let state = &mut state();
    let unknown = CommandRejection::UnknownModel(manifest().revision());
    check(state, Command::Deploy(deployment(1)), Err(unknown));
    check(state, Command::RegisterModel(manifest()), Ok(()));
    let before = state.config_index();
    check(state, Command::RegisterModel(manifest()), Ok(()));
    assert_eq!(
        state.config_index(),
        before,
        "registering a model again changes nothing"
    );
    check(state, Command::Deploy(deployment(1)), Ok(()));
    check(state, Command::Deploy(deployment(2)), Ok(()));
    let full = CommandRejection::Full {
        what: "replicas of a deployment".into(),
        limit: 1000,
    };
    check(state, Command::Deploy(deployment(1001)), Err(full));
    check(
        state,
        Command::SetPlan {
            based_on: 0,
            plan: PlacementPlan::default(),
        },
        Ok(()),
    );
    check(
        state,
        Command::SetPlan {
            based_on: 0,
            plan: PlacementPlan::default(),
        },
        Err(CommandRejection::OutdatedPlan),
    );
    check(
        state,
        Command::SetPlan {
            based_on: 1,
            plan: PlacementPlan::default(),
        },
        Ok(()),
    );
    let config = state.config_snapshot();
    assert_eq!(
        (config.plan.version, config.deployments["m"].replicas),
        (2, 2)
    );
    assert_eq!(config.applied, state.config_index());
    // Of two concurrent orders, the second was computed from a deployment that the first has
    // changed.
    let redeploy = |was, to| Command::Redeploy {
        was: deployment(was),
        deployment: deployment(to),
    };
    check(state, redeploy(2, 3), Ok(()));
    check(
        state,
        redeploy(2, 1),
        Err(CommandRejection::ChangedMeanwhile(name("m"))),
    );
    assert_eq!(state.config_snapshot().deployments["m"].replicas, 3);
    check(state, Command::Undeploy(name("m")), Ok(()));
    check(
        state,
        redeploy(3, 1),
        Err(CommandRejection::ChangedMeanwhile(name("m"))),
    );
    check(
        state,
        Command::Undeploy(name("m")),
        Err(CommandRejection::UnknownDeployment(name("m"))),
    );
}

#[test]
fn a_batch_that_is_proposed_twice_takes_effect_once() {
    let state = &mut state();
    let batch = CommandBatch {
        origin: origin(1),
        seq: 9,
        oldest_in_flight_seq: 9,
        proposed_at: Hlc::from_ms(5),
        commands: vec![open_turn(1, "k", 1)],
    };
    assert_eq!(state.apply(2, &batch).replies, [CommandReply::Done]);
    let before = state.digest();
    let again = state.apply(3, &batch);
    assert!(again.is_ignored && again.replies.is_empty() && again.audit.bytes().is_empty());
    assert_eq!(
        (state.digest().hash, state.applied_index()),
        (before.hash, 3)
    );
}

#[test]
fn orphans_of_earlier_incarnations_are_closed_as_abandoned() {
    let state = &mut state();
    apply(
        state,
        vec![
            open_turn(3, "k", 1),
            open_turn(1, "k", 1),
            open_turn(2, "k", 2),
        ],
    );
    check(
        state,
        Command::CloseOrphans {
            node: name("c2"),
            before_incarnation: 9,
        },
        Ok(()),
    );
    assert_eq!(state.open_turn_count(), 3);
    let applied = apply(
        state,
        vec![Command::CloseOrphans {
            node: name("c1"),
            before_incarnation: 2,
        }],
    );
    let closed: Vec<_> = applied
        .audit
        .decoded()
        .iter()
        .filter_map(|record| match &record.what {
            AuditEvent::TurnClosed(turns::TurnClosing { turn, outcome, .. }) => {
                Some((turn.0, outcome.clone()))
            }
            _ => None,
        })
        .collect();
    assert_eq!(
        closed,
        [(1, TurnOutcome::Abandoned), (3, TurnOutcome::Abandoned)]
    );
    assert_eq!(state.open_turn_count(), 1);
}

#[test]
fn a_late_report_corrects_an_abandoned_turn_once() {
    let state = &mut state();
    apply(
        state,
        vec![
            open_turn(1, "k", 1),
            open_turn(2, "k", 1),
            open_turn(3, "k", 1),
        ],
    );
    check(
        state,
        Command::CloseOrphans {
            node: name("c1"),
            before_incarnation: u64::MAX,
        },
        Ok(()),
    );
    let abandoned = Command::CloseTurn {
        turn: TurnId(1),
        outcome: TurnOutcome::Abandoned,
    };
    check(
        state,
        abandoned,
        Err(CommandRejection::UnknownTurn(TurnId(1))),
    );
    let audited = apply(state, vec![close_turn(1)])
        .audit
        .decoded()
        .pop()
        .unwrap()
        .what;
    let Command::CloseTurn { turn, outcome } = close_turn(1) else {
        unreachable!("it closes a turn")
    };
    assert!(
        matches!(audited, AuditEvent::TurnCorrected(end) if (end.turn, &end.outcome) == (turn, &outcome))
    );
    assert_eq!(
        state.turn(&turn).unwrap().closed.as_ref().unwrap().1,
        outcome
    );
    check(
        state,
        close_turn(1),
        Err(CommandRejection::UnknownTurn(turn)),
    );
    // A controller can report the end after a restart, from its disk.
    let from = |state: &mut ReplicatedState, origin: ControllerIncarnation, command: Command| {
        let index = state.applied_index() + 1;
        let batch = CommandBatch {
            origin,
            seq: index,
            oldest_in_flight_seq: index,
            proposed_at: Hlc::from_ms(index),
            commands: vec![command],
        };
        state.apply(index, &batch).replies[0].clone()
    };
    let other = ControllerIncarnation {
        node: name("c2"),
        incarnation: 9,
    };
    assert_eq!(
        from(state, other, close_turn(2)),
        CommandReply::Rejected(CommandRejection::UnknownTurn(TurnId(2)))
    );
    assert_eq!(from(state, origin(2), close_turn(2)), CommandReply::Done);
    assert_eq!((state.open_turn_count(), state.turns().count()), (0, 3));
    let rows = state.rows().map(|row| row.value);
    let again = ReplicatedState::from_rows(name("east"), state.applied_index(), rows).unwrap();
    assert_eq!(
        (again.open_turn_count(), again.digest()),
        (0, state.digest())
    );
}

#[test]
fn the_end_of_an_abandoned_turn_is_accepted_for_a_day() {
    let state = &mut state();
    apply(state, vec![open_turn(1, "k", 1), open_turn(2, "k", 1)]);
    check(
        state,
        Command::CloseOrphans {
            node: name("c1"),
            before_incarnation: u64::MAX,
        },
        Ok(()),
    );
    for turn in 100..102 + turns::MAX_RETAINED_CLOSED_TURNS as u128 {
        apply(state, vec![open_turn(turn, "k", 1), close_turn(turn)]);
    }
    check(state, close_turn(1), Ok(()));
    assert_eq!(
        (state.open_turn_count(), state.turn(&TurnId(1)).is_some()),
        (0, true)
    );
    let index = state.applied_index() + 1;
    let proposed_at = Hlc::from_ms(index + idempotency::IDEMPOTENCY_TTL_MS);
    let commands = vec![open_turn(3, "k", 1), close_turn(3), close_turn(2)];
    let replies = state
        .apply(
            index,
            &CommandBatch {
                origin: origin(1),
                seq: index,
                oldest_in_flight_seq: index,
                proposed_at,
                commands,
            },
        )
        .replies;
    assert_eq!(
        replies[2],
        CommandReply::Rejected(CommandRejection::UnknownTurn(TurnId(2)))
    );
}

#[test]
fn a_revoked_key_can_be_deleted_and_its_turns_continue_to_name_it() {
    let state = &mut state();
    check(state, open_turn(1, "k", 1), Ok(()));
    check(
        state,
        Command::DeleteKey(name("k")),
        Err(CommandRejection::KeyActive(name("k"))),
    );
    check(state, Command::RevokeKey(name("k")), Ok(()));
    check(state, Command::DeleteKey(name("k")), Ok(()));
    check(
        state,
        Command::DeleteKey(name("k")),
        Err(CommandRejection::UnknownKey(name("k"))),
    );
    check(
        state,
        open_turn(2, "k", 1),
        Err(CommandRejection::UnknownKey(name("k"))),
    );
    let Command::OpenTurn(opening) = open_turn(3, "k", 1) else {
        unreachable!("it opens a turn")
    };
    check(
        state,
        Command::OpenTurn(TurnOpening {
            provisional: true,
            ..opening
        }),
        Ok(()),
    );
    check(state, close_turn(1), Ok(()));
    assert_eq!(state.turn(&TurnId(1)).unwrap().opening.key.as_str(), "k");
    assert!(state.config_snapshot().keys.is_empty());
}

#[test]
fn a_resumed_turn_can_only_be_closed_by_its_new_controller() {
    let state = &mut state();
    apply(
        state,
        vec![
            open_turn(1, "k", 1),
            open_turn(2, "k", 1),
            open_turn(3, "k", 1),
            close_turn(2),
        ],
    );
    let resume = |turn: u128, key: &str| Command::ResumeTurn {
        turn: TurnId(turn),
        key: name(key),
        origin: origin(2),
    };
    check(state, resume(1, "k"), Ok(()));
    check(
        state,
        close_turn(1),
        Err(CommandRejection::UnknownTurn(TurnId(1))),
    );
    check(state, resume(2, "k"), Ok(()));
    assert_eq!(
        state.open_turn_count(),
        2,
        "a finished turn stays as it was recorded"
    );
    check(
        state,
        resume(3, "other"),
        Err(CommandRejection::UnknownTurn(TurnId(3))),
    );
    check(
        state,
        resume(9, "k"),
        Err(CommandRejection::UnknownTurn(TurnId(9))),
    );
    // These were closed as abandoned before their client returned.
    check(
        state,
        Command::CloseOrphans {
            node: name("c1"),
            before_incarnation: 2,
        },
        Ok(()),
    );
    assert_eq!(state.open_turn_count(), 1);
    check(state, resume(3, "k"), Ok(()));
    assert_eq!(state.open_turn_count(), 2);
    let index = state.applied_index() + 1;
    let batch = CommandBatch {
        origin: origin(2),
        seq: 1,
        oldest_in_flight_seq: 1,
        proposed_at: Hlc::from_ms(99),
        commands: vec![close_turn(1), close_turn(3)],
    };
    assert_eq!(
        state.apply(index, &batch).replies,
        [CommandReply::Done, CommandReply::Done]
    );
    assert_eq!(state.open_turn_count(), 0);
}

#[test]
fn an_idempotency_key_opens_one_turn_within_a_day() {
    let state = &mut state();
    let once = |turn: u128, name: u8, request: u8| {
        let Command::OpenTurn(opening) = open_turn(turn, "k", 1) else {
            unreachable!("it opens a turn")
        };
        let once = turns::IdempotencyHashes {
            key_hash: Hash([name; 32]),
            request: Hash([request; 32]),
        };
        Command::OpenTurn(TurnOpening {
            idempotency: Some(once),
            ..opening
        })
    };
    check(state, once(1, 7, 1), Ok(()));
    check(
        state,
        once(1, 7, 1),
        Err(CommandRejection::TurnExists(TurnId(1))),
    );
    check(
        state,
        once(2, 7, 1),
        Err(CommandRejection::Repeats(TurnId(1))),
    );
    check(
        state,
        once(3, 7, 2),
        Err(CommandRejection::OtherRequest(TurnId(1))),
    );
    check(state, once(4, 8, 2), Ok(()));
    check(state, close_turn(1), Ok(()));
    check(
        state,
        once(5, 7, 1),
        Err(CommandRejection::Repeats(TurnId(1))),
    );
    assert_eq!(
        state
            .turn_by_idempotency_key(&Hash([7; 32]))
            .unwrap()
            .opening
            .turn,
        TurnId(1)
    );
    // A restarted member knows it, too.
    let rows = state.rows().map(|row| row.value);
    let again = &mut ReplicatedState::from_rows(name("east"), state.applied_index(), rows).unwrap();
    check(
        again,
        once(6, 7, 1),
        Err(CommandRejection::Repeats(TurnId(1))),
    );
    for turn in 100..100 + turns::MAX_RETAINED_CLOSED_TURNS as u128 {
        apply(state, vec![open_turn(turn, "k", 1), close_turn(turn)]);
    }
    check(
        state,
        once(7, 7, 2),
        Err(CommandRejection::OtherRequest(TurnId(1))),
    );
    let index = state.applied_index() + 1;
    let proposed_at = Hlc::from_ms(index + idempotency::IDEMPOTENCY_TTL_MS);
    let commands = vec![open_turn(8, "k", 1), close_turn(8), once(9, 7, 2)];
    let replies = state
        .apply(
            index,
            &CommandBatch {
                origin: origin(1),
                seq: index,
                oldest_in_flight_seq: index,
                proposed_at,
                commands,
            },
        )
        .replies;
    assert_eq!(
        replies,
        [CommandReply::Done, CommandReply::Done, CommandReply::Done]
    );
}

#[test]
fn each_turn_is_audited_and_records_are_numbered_without_a_gap() {
    let state = &mut state();
    let mut records = apply(
        state,
        vec![
            open_turn(1, "k", 1),
            open_turn(1, "k", 1),
            open_turn(2, "k", 1),
            close_turn(2),
        ],
    )
    .audit
    .decoded();
    records.extend(apply(state, vec![close_turn(1)]).audit.decoded());
    let numbers: Vec<u64> = records.iter().map(|record| record.seq).collect();
    assert_eq!(numbers, [2, 3, 4, 5]);
}

#[test]
fn changes_have_ascending_times_even_if_a_proposers_clock_is_behind() {
    let state = &mut state();
    let mut previous = (0, Hlc::default());
    for at_ms in [500, 100, 100, 600] {
        let index = state.applied_index() + 1;
        let batch = CommandBatch {
            origin: origin(1),
            seq: index,
            oldest_in_flight_seq: index,
            proposed_at: Hlc::from_ms(at_ms),
            commands: vec![Command::NoteBackup(backup(at_ms, "/srv/izar"))],
        };
        for change in state.apply(index, &batch).changes {
            assert!((change.log_index, change.time) > previous && change.time > previous.1);
            assert_eq!(change.log_index, index);
        }
        previous = (index, state.latest_change_time());
    }
    assert_eq!(state.latest_change_time(), Hlc::from_ms(600));
}

#[test]
fn the_oldest_closed_turns_are_forgotten_and_open_ones_are_not() {
    let state = &mut state();
    apply(state, vec![open_turn(1, "k", 1)]);
    let many = turns::MAX_RETAINED_CLOSED_TURNS as u128 + 2;
    for turn in 2..2 + many {
        apply(state, vec![open_turn(turn, "k", 1), close_turn(turn)]);
    }
    assert_eq!(state.turns().count(), turns::MAX_RETAINED_CLOSED_TURNS + 1);
    let kept: Vec<_> = (1..5)
        .filter(|turn| state.turn(&TurnId(*turn)).is_some())
        .collect();
    assert_eq!(kept, [1, 4]);
}

#[test]
fn long_reasons_are_cut_at_a_character() {
    let reason = format!("a{}", "é".repeat(turns::MAX_FAILURE_REASON_BYTES));
    let TurnOutcome::Failed { reason, .. } = (TurnOutcome::Failed {
        reason,
        status: 500,
        usage: TokenUsage::default(),
        details: Box::default(),
    })
    .truncate_reason() else {
        panic!("the kind of outcome stays the same")
    };
    assert_eq!(reason.len(), turns::MAX_FAILURE_REASON_BYTES - 1);
}

#[test]
fn a_model_can_be_removed_once_nothing_uses_it() {
    let state = &mut state();
    let revision = manifest().revision();
    check(
        state,
        Command::RemoveModel(revision),
        Err(CommandRejection::UnknownModel(revision)),
    );
    check(state, Command::RegisterModel(manifest()), Ok(()));
    check(state, Command::Deploy(deployment(1)), Ok(()));
    let in_use = Err(CommandRejection::ModelInUse {
        revision,
        deployment: name("m"),
    });
    check(state, Command::RemoveModel(revision), in_use.clone());
    let engine = Default::default();
    let retiring_ms = Some(1);
    let ending = WorkerPlacement {
        deployment: name("m"),
        agent: name("a1"),
        revision,
        engine,
        retiring_ms,
    };
    let plan = |workers| Command::SetPlan {
        based_on: 0,
        plan: PlacementPlan {
            version: 1,
            workers,
        },
    };
    check(state, plan([(name("m.0"), ending)].into()), Ok(()));
    check(state, Command::Undeploy(name("m")), Ok(()));
    check(state, Command::RemoveModel(revision), in_use);
    check(
        state,
        Command::SetPlan {
            based_on: 1,
            plan: PlacementPlan {
                version: 2,
                workers: Default::default(),
            },
        },
        Ok(()),
    );
    check(state, Command::RemoveModel(revision), Ok(()));
    assert!(state.config_snapshot().models.is_empty());
    check(state, Command::RegisterModel(manifest()), Ok(()));
}

#[test]
fn the_log_is_never_dropped_beyond_the_entry_that_compacts_it() {
    let state = &mut state();
    check(state, Command::CompactLog { through: 1 }, Ok(()));
    check(state, Command::CompactLog { through: 99 }, Ok(()));
    assert_eq!(state.compactable_index(), 3);
}

#[test]
fn no_command_takes_more_bytes_than_its_weight() {
    let long = "x".repeat(63);
    let worker = |i: u32| {
        let engine = Default::default();
        let retiring_ms = Some(u64::MAX);
        let deployment = name(&"x".repeat(101));
        let agent = name(&long);
        let place = WorkerPlacement {
            deployment,
            agent,
            revision: Hash([9; 32]),
            engine,
            retiring_ms,
        };
        (name(&format!("{i:0101}")), place)
    };
    let plan = PlacementPlan {
        version: 1,
        workers: (0..100).map(worker).collect(),
    };
    let failed = TurnOutcome::Failed {
        reason: "r".repeat(9000),
        status: 500,
        usage: TokenUsage::default(),
        details: Box::default(),
    };
    let commands = [
        create_key(&long),
        open_turn(u128::MAX, &long, u64::MAX),
        Command::CloseTurn {
            turn: TurnId(u128::MAX),
            outcome: failed,
        },
        Command::RegisterModel(manifest()),
        Command::Deploy(deployment(9)),
        Command::Redeploy {
            was: deployment(8),
            deployment: deployment(9),
        },
        Command::SetPlan { based_on: 1, plan },
        Command::NoteBackup(backup(u64::MAX, &"p".repeat(MAX_BACKUP_LOCATION_BYTES))),
    ];
    for command in commands {
        let weight = command.estimated_bytes();
        let batch = CommandBatch {
            origin: origin(1),
            seq: 1,
            oldest_in_flight_seq: 1,
            proposed_at: Hlc(0),
            commands: vec![command],
        };
        let bytes = izar_common::wire::to_bytes(&batch).len();
        assert!(bytes <= weight, "{bytes} bytes, weight {weight}: {batch:?}");
    }
}

fn any_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (0..4u8).prop_map(|k| create_key(&format!("k{k}"))),
        (0..4u8).prop_map(|k| Command::RevokeKey(name(&format!("k{k}")))),
        (0..4u8).prop_map(|k| Command::DeleteKey(name(&format!("k{k}")))),
        (0..40u128, 0..4u8, 1..3u64).prop_map(|(turn, k, i)| open_turn(turn, &format!("k{k}"), i)),
        (0..40u128).prop_map(close_turn),
        Just(Command::RegisterModel(manifest())),
        (0..3u32).prop_map(|replicas| Command::Deploy(deployment(replicas))),
        Just(Command::Undeploy(name("m"))),
        Just(Command::RemoveModel(manifest().revision())),
        (0..3u64).prop_map(|based_on| Command::SetPlan {
            based_on,
            plan: PlacementPlan::default()
        }),
        (0..3u64).prop_map(|i| Command::CloseOrphans {
            node: name("c1"),
            before_incarnation: i
        }),
        (0..9u64).prop_map(|through| Command::CompactLog { through }),
        (0..9u64).prop_map(|taken_ms| Command::NoteBackup(backup(taken_ms, "/srv/izar"))),
    ]
}

proptest! {
    /// Storing every change of the feed gives the whole state.
    #[test]
    fn the_feed_of_changes_gives_the_state(batches in prop::collection::vec(prop::collection::vec(any_command(), 0..6), 0..30)) {
        let mut state = ReplicatedState::new(name("east"));
        let mut rows: BTreeMap<Vec<u8>, Vec<u8>> =
            state.rows().map(|key| (key.key, key.value)).collect();
        for commands in batches {
            for RowChange { key, value, .. } in apply(&mut state, commands).changes {
                match value {
                    Some(value) => drop(rows.insert(key, value)),
                    None => drop(rows.remove(&key)),
                }
            }
        }
        let stored: Vec<_> = state.rows().map(|key| (key.key, key.value)).collect();
        prop_assert_eq!(rows.clone().into_iter().collect::<Vec<_>>(), stored);
        let loaded = ReplicatedState::from_rows(name("east"), state.applied_index(), rows.values()).unwrap();
        prop_assert_eq!(loaded.digest(), state.digest());
        prop_assert_eq!(loaded.config_snapshot(), state.config_snapshot());
    }
}
