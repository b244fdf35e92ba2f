//! Wipes at one site: they cover what was stored before them, whatever the times in its ids.

use izar_common::id::{Hash, ItemId, TurnId};
use izar_common::wire::level;
use rand::prelude::*;

use super::workload::*;
use crate::audit::{self, AuditTextEncryptionKey, AuditedTextPart, LegalHold};
use crate::base::journal::{CommandReply, MAX_ROWS_REMOVED_PER_LOG_ENTRY};
use crate::base::rejection::CommandRejection;
use crate::command::{self, Command};
use crate::erasures::{ERASE_ALL_ITEMS_ID, ErasureBookkeepingEntry, ErasureRecord};
use crate::fixture::{apply, authorized, name, open_turn};
use crate::items::{self, ItemKind};
use crate::{AuditEvent, ReplicatedState};

/// A time that no entry of these tests reaches.
const FUTURE_MS: u64 = 1 << 40;

fn state() -> ReplicatedState {
    let mut state = ReplicatedState::new(name("east"));
    apply(&mut state, set_up(level::FEATURE_LEVEL_3));
    state
}

fn reply(state: &mut ReplicatedState, command: Command) -> CommandReply {
    apply(state, vec![command]).replies.remove(0)
}

/// Stores a conversation and a file whose ids have this time.
fn store(state: &mut ReplicatedState, ms: u64) {
    apply(state, chat(id(ms), None, Vec::new()));
    assert_eq!(
        reply(state, upload(TurnId(id(ms).0 + 1), None)),
        CommandReply::Done
    );
}

fn counts(state: &ReplicatedState) -> [usize; 2] {
    [exchanges(state).len(), visible_items(state).len()]
}

fn finish_sweeps(state: &mut ReplicatedState) {
    while state.has_pending_erasures() {
        apply(state, vec![Command::Expire]);
    }
}

/// The commands that restore what the tenant has now.
fn backup(state: &ReplicatedState) -> Vec<Command> {
    let wipes = state.applied_wipes(&name("default"), &name("default"));
    let all = exchanges(state).into_iter().map(|it| (it, vec![1]));
    let parts = state.exported_parts();
    parts
        .map(|part| command::import_part(&wipes, part, vec![1]))
        .chain([command::import_exchanges(&wipes, all.collect())])
        .collect()
}

fn add_text_key(created_ms: u64) -> Command {
    Command::Audit(audit::AuditCommand::AddTextKey(AuditTextEncryptionKey {
        id: Hash([1; 32]),
        tenant: name("default"),
        project: name("default"),
        created_ms,
        sealed: vec![1],
    }))
}

#[test]
fn a_wipe_hides_data_from_the_future_at_once_and_spares_later_data_from_the_past() {
    let state = &mut state();
    (0..20).for_each(|at| store(state, FUTURE_MS + 2 * at));
    assert!(
        apply(state, vec![erase_tenant()]).text_changes.len() <= MAX_ROWS_REMOVED_PER_LOG_ENTRY
    );
    assert_eq!(counts(state), [0, 0]);

    store(state, 1);
    store(state, FUTURE_MS + 31);
    assert_eq!(counts(state), [2, 2]);
    apply(state, vec![erase(None)]);
    store(state, 2);
    assert_eq!(counts(state), [1, 3]);

    finish_sweeps(state);
    assert_eq!((counts(state), state.texts().count()), ([1, 3], 4));
    let marks = izar_tables::EncodedTableKey::row::<ErasureBookkeepingEntry>().prefix_range();
    assert_eq!(state.bulk.entries(marks).count(), 0);
}

#[test]
fn a_slow_sweep_shows_what_a_finished_one_leaves() {
    for seed in 0..8 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let mut slow = state();
        let mut quick = state();
        for _ in 0..200 {
            let commands = random_commands(&quick, &mut random);
            assert_eq!(
                apply(&mut slow, commands.clone()).replies,
                apply(&mut quick, commands).replies
            );
            finish_sweeps(&mut quick);
            (slow.applied_index()..quick.applied_index())
                .for_each(|index| slow.advance_applied_index(index + 1));
            assert_eq!(exchanges(&slow), exchanges(&quick));
            assert_eq!(visible_items(&slow), visible_items(&quick));
        }
        finish_sweeps(&mut slow);
        assert!(slow.texts().eq(quick.texts()));
    }
}

#[test]
fn a_repeated_wipe_covers_a_backup_from_before_it_and_nothing_afterwards() {
    let live = &mut state();
    store(live, FUTURE_MS);
    let rows = live.rows().map(|row| row.value);
    let restored =
        &mut ReplicatedState::from_rows(name("east"), live.applied_index(), rows).unwrap();
    apply(live, vec![erase_tenant()]);
    let list = Command::RepeatErasures(live.erasures().collect());
    assert!(!live.erasures().any(|erasure| erasure.targets_one_id()));

    reply(restored, list.clone());
    assert_eq!(counts(restored), [0, 0]);
    store(restored, 1);
    reply(restored, list);
    assert_eq!(counts(restored), [1, 1]);
}

#[test]
fn a_tenant_backup_comes_back_only_if_it_is_newer_than_every_wipe() {
    let live = &mut state();
    store(live, FUTURE_MS);
    let before = backup(live);
    apply(live, vec![erase_tenant()]);
    store(live, 1);
    let after = backup(live);

    let other = &mut state();
    reply(other, Command::RepeatErasures(live.erasures().collect()));
    apply(other, before);
    assert_eq!(counts(other), [0, 0]);
    apply(other, after.clone());
    assert_eq!(counts(other), [1, 1]);
    apply(other, vec![erase_tenant()]);
    apply(other, after);
    assert_eq!(counts(other), [0, 0]);
}

#[test]
fn an_answer_or_an_upload_that_a_wipe_interrupts_is_refused() {
    let state = &mut state();
    let put = |index| {
        let part = crate::tests::items::part(7, ItemKind::Store, &[], (index, 2));
        Command::Items(items::ItemCommand::Put(part, vec![1]))
    };
    let [opening, answer]: [Command; 2] = chat(id(FUTURE_MS), None, Vec::new()).try_into().unwrap();
    apply(state, vec![opening, put(0), erase_tenant()]);

    assert_ne!(reply(state, answer), CommandReply::Done);
    assert_ne!(reply(state, put(1)), CommandReply::Done);
    assert_eq!(state.texts().count(), 0);
}

#[test]
fn only_the_audited_texts_of_earlier_turns_are_dropped() {
    let state = &mut state();
    let earlier = id(FUTURE_MS);
    let later = id(1);
    apply(
        state,
        vec![
            add_text_key(FUTURE_MS),
            open_turn(earlier.0, "k", 1),
            erase(None),
            open_turn(later.0, "k", 1),
        ],
    );
    assert!(state.config.text_keys.is_empty());

    let is_recorded = |turn| {
        let text = AuditedTextPart {
            turn,
            project: name("default"),
            is_answer: true,
            part: 0,
            sealed_with: Hash([2; 32]),
            sealed: String::new(),
        };
        let applied = apply(state, vec![Command::Audit(audit::AuditCommand::Text(text))]);
        let records = Vec::from_iter(applied.audit.decoded());
        records
            .iter()
            .any(|record| matches!(record.what, AuditEvent::Text(_)))
    };
    assert_eq!([earlier, later].map(is_recorded), [false, true]);
}

#[test]
fn a_legal_hold_refuses_the_whole_erasure_of_a_tenant() {
    let state = &mut state();
    store(state, 1);
    let hold = LegalHold {
        name: name("case"),
        reason: String::new(),
        since_ms: 0,
    };
    apply(
        state,
        vec![
            add_text_key(1),
            Command::Audit(audit::AuditCommand::Hold(hold)),
        ],
    );
    let refusal = reply(state, erase_tenant());
    assert!(matches!(
        refusal,
        CommandReply::Rejected(CommandRejection::Held { .. })
    ));
    assert_eq!(counts(state), [1, 1]);
}

#[test]
fn a_released_record_still_covers_items_by_their_time() {
    let state = &mut state();
    store(state, 1);
    store(state, FUTURE_MS + 9);
    let released = ErasureRecord {
        tenant: name("default"),
        project: name("default"),
        turn: Some(ERASE_ALL_ITEMS_ID),
        at_ms: FUTURE_MS,
        expires_ms: u64::MAX,
    };
    reply(state, Command::RepeatErasures(vec![released]));
    assert_eq!(counts(state), [2, 1]);

    let earliest_ms = state.earliest_item_ms(&name("default"));
    store(state, earliest_ms);
    assert_eq!(counts(state), [3, 2]);
}

#[test]
fn an_erased_text_that_enters_the_log_again_makes_another_purge_due() {
    let state = &mut state();
    store(state, 1);
    let mut late = backup(state);
    let mut turn = chat(id(2), exchanges(state).first(), Vec::new());
    late.extend(turn.pop());
    apply(state, turn);
    let removal = items::ItemCommand::Remove {
        key: name("k"),
        project: name("default"),
        item: ItemId(TurnId(id(1).0 + 1)),
    };
    apply(state, vec![erase(Some(id(1))), Command::Items(removal)]);
    let erased = state.last_erasure_index();

    for (ms, command) in (10..).zip(late) {
        let through = state.applied_index();
        reply(state, Command::PurgeLog { through });
        store(state, ms);
        assert!(!state.log_has_erased_texts());
        reply(state, command);
        assert!(state.log_has_erased_texts());
    }
    assert_eq!(
        state.last_erasure_index(),
        erased,
        "no new backup is needed"
    );
}

#[test]
fn an_erased_text_makes_a_purge_due_also_if_its_key_is_refused() {
    let state = &mut state();
    store(state, 1);
    let late = backup(state);
    apply(state, vec![erase_tenant(), Command::RevokeKey(name("k"))]);
    finish_sweeps(state);

    for command in late {
        let through = state.applied_index();
        reply(state, Command::PurgeLog { through });
        assert!(!state.log_has_erased_texts());
        assert_ne!(reply(state, authorized("k", command)), CommandReply::Done);
        assert!(state.log_has_erased_texts());
    }
}
