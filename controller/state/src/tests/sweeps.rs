//! Erasure and expiry in batches.

use izar_common::clock::Hlc;
use izar_common::id::{ContextId, ItemId};
use rand::prelude::*;

use super::workload::*;
use crate::base::journal::MAX_ROWS_REMOVED_PER_LOG_ENTRY;
use crate::command::{Command, CommandBatch};
use crate::fixture::{apply, name, origin};
use crate::items::ItemCommand;
use crate::{AuditEvent, ReplicatedState, reports};

#[test]
fn an_erasure_in_batches_shows_at_once_what_one_in_a_single_entry_leaves() {
    let mut pending = 0;
    for seed in 0..12 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let [mut at_once, mut batched] = [1, 2].map(|level| {
            let mut state = ReplicatedState::new(name("east"));
            apply(&mut state, set_up(level));
            state
        });
        for _ in 0..200 {
            let commands = random_commands(&at_once, &mut random);
            assert_eq!(
                apply(&mut batched, commands.clone()).replies,
                apply(&mut at_once, commands).replies
            );
            assert_eq!(exchanges(&batched), exchanges(&at_once));
            assert_eq!(visible_items(&batched), visible_items(&at_once));
            pending += usize::from(batched.has_pending_erasures());
        }
        while batched.has_pending_erasures() {
            apply(&mut batched, vec![Command::Expire]);
        }
        assert!(batched.texts().eq(at_once.texts()));
        let rows = batched.rows().map(|row| row.value);
        let mut rebuilt = ReplicatedState::from_rows(name("east"), 0, rows).unwrap();
        assert_eq!(indexes(&mut rebuilt), indexes(&mut batched));
    }
    assert!(pending > 500, "{pending}");
}

#[test]
fn no_entry_removes_more_than_a_batch_and_the_audit_trail_counts_all() {
    for (first, at_ms, recorded) in [(erase(None), 100, 30), (Command::Expire, 1 << 40, 0)] {
        let mut state = ReplicatedState::new(name("east"));
        apply(&mut state, set_up(2));
        for index in 1..=30 {
            apply(&mut state, chat(id(index), None, Vec::new()));
        }
        let mut counted = 0;
        let mut next = Some(first);
        while let Some(command) = next {
            let seq = state.applied_index() + 1;
            let batch = CommandBatch {
                origin: origin(1),
                seq,
                oldest_in_flight_seq: seq,
                proposed_at: Hlc::from_ms(at_ms),
                commands: vec![command],
            };
            let applied = state.apply(seq, &batch);
            assert!(applied.text_changes.len() <= MAX_ROWS_REMOVED_PER_LOG_ENTRY);
            assert_eq!(
                state.context(&name("default"), ContextId(id(30)), at_ms),
                None
            );
            for record in applied.audit.decoded() {
                if let AuditEvent::Erased { count, .. } = record.what {
                    counted += count;
                }
            }
            next = state.has_expired(at_ms).then_some(Command::Expire);
        }
        assert_eq!((state.texts().count(), counted), (0, recorded));
    }
}

#[test]
fn a_small_erasure_does_not_wait_for_a_large_one() {
    let mut state = ReplicatedState::new(name("east"));
    apply(&mut state, set_up(2));
    let mut removals = Vec::new();
    for (first, owned) in [(1, 200), (1_000, 10)] {
        apply(&mut state, vec![upload(id(first), None)]);
        let owner = state.item(&name("default"), ItemId(id(first))).unwrap();
        let uploads = (1..=owned).map(|at| upload(id(first + at), Some(owner.clone())));
        apply(&mut state, uploads.collect());
        removals.push(Command::Items(ItemCommand::Remove {
            key: owner.key,
            project: owner.project,
            item: owner.id,
        }));
    }
    apply(&mut state, removals);

    let is_stored = |state: &ReplicatedState, index| {
        let item = state.stored_item(&name("default"), ItemId(id(index)));
        item.is_some()
    };
    assert!(is_stored(&state, 1_000));
    while is_stored(&state, 1_000) {
        apply(&mut state, vec![Command::Expire]);
    }
    assert!(is_stored(&state, 1));
}

#[test]
fn a_page_of_contexts_does_not_read_all_that_an_erasure_hides() {
    let mut state = ReplicatedState::new(name("east"));
    let project = name("default");
    let item = ItemId(id(1));
    apply(&mut state, set_up(2));
    apply(&mut state, vec![upload(item.0, None)]);
    for index in 2..=60 {
        let cited = (index % 30 != 0).then_some(item);
        apply(&mut state, chat(id(index), None, Vec::from_iter(cited)));
    }
    let removal = ItemCommand::Remove {
        key: name("k"),
        project: name("default"),
        item,
    };
    apply(&mut state, vec![Command::Items(removal)]);

    let first = reports::list_contexts(&state, &project, None);
    assert!(first.contexts.is_empty());
    let pages = std::iter::successors(Some(first), |page| {
        let after = page.next.as_ref()?.parse().unwrap();
        Some(reports::list_contexts(&state, &project, Some(after)))
    });
    let listed = pages.flat_map(|page| page.contexts);
    let spared = [30, 60].map(|index| ContextId(id(index)).to_string());
    assert!(listed.map(|line| line.context_id).eq(spared));
}
