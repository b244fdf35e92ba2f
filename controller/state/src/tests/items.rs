//! Items: whole or invisible, and gone for good with their owners.

mod indexes;
mod membership;

use super::*;
use crate::items::{ItemCommand, ItemKind, ItemKindDiscriminant, ProjectItem, ProjectItemPart};

fn id(number: u128) -> ItemId {
    ItemId(TurnId(number))
}

pub(super) fn part(
    number: u128,
    kind: ItemKind,
    owners: &[u128],
    (index, parts): (u16, u16),
) -> ProjectItemPart {
    let item = ProjectItem {
        tenant: name("default"),
        project: name("default"),
        id: id(number),
        kind,
        owners: owners.iter().copied().map(id).collect(),
        key: name("k"),
        site: name("east"),
        parts,
        bytes: 0,
    };
    ProjectItemPart {
        item,
        index,
        bytes: 1,
        at_ms: 0,
    }
}

fn put(number: u128, kind: ItemKind, owners: &[u128]) -> Command {
    Command::Items(ItemCommand::Put(
        part(number, kind, owners, (0, 1)),
        vec![1],
    ))
}

fn remove(number: u128) -> Command {
    Command::Items(ItemCommand::Remove {
        key: name("k"),
        project: name("default"),
        item: id(number),
    })
}

fn visible(state: &ReplicatedState) -> Vec<u128> {
    state
        .stored_items(&name("default"), id(0))
        .filter(|item| state.item(&item.project, item.id).is_some())
        .map(|item| item.id.0.0)
        .collect()
}

const FILE: ItemKind = ItemKind::File {
    digest: Hash([1; 32]),
};

#[test]
fn an_item_without_all_its_parts_is_invisible_and_expires() {
    let mut state = state();
    check(
        &mut state,
        Command::Items(ItemCommand::Put(part(1, FILE, &[], (0, 2)), vec![1])),
        Ok(()),
    );
    assert!(visible(&state).is_empty() && state.exported_parts().next().is_none());
    assert!(!state.has_expired(3_600_000) && state.has_expired(25 * 3_600_000));

    check(
        &mut state,
        Command::Items(ItemCommand::Abandon(name("default"), id(1))),
        Ok(()),
    );
    assert!(state.text_ids().is_empty());
    assert_eq!(state.context_bytes(&name("default")), 0);
}

#[test]
fn a_removed_file_takes_all_that_it_owns_and_no_copy_brings_any_back() {
    let mut state = state();
    apply(
        &mut state,
        vec![
            put(1, FILE, &[]),
            put(2, ItemKind::Store, &[]),
            put(3, ItemKind::Document, &[2, 1]),
        ],
    );
    assert_eq!(
        state
            .backlog(ItemKindDiscriminant::Document, &name("default"), 9)
            .len(),
        1
    );
    check(&mut state, put(4, ItemKind::Passages, &[2, 1, 3]), Ok(()));
    assert_eq!(
        state
            .backlog(ItemKindDiscriminant::Document, &name("default"), 9)
            .len(),
        0
    );
    let backup: Vec<ProjectItemPart> = state.exported_parts().collect();

    check(&mut state, remove(1), Ok(()));
    check(
        &mut state,
        put(5, ItemKind::Document, &[2, 1]),
        Err(CommandRejection::UnknownItem(id(1))),
    );
    for part in backup.into_iter().rev() {
        check(
            &mut state,
            Command::Items(ItemCommand::Import(part, vec![1])),
            Ok(()),
        );
    }
    assert_eq!((visible(&state), state.text_ids().len()), (vec![2], 1));
}

#[test]
fn a_batch_ends_once_and_then_has_no_results_in_whichever_order_its_items_arrive() {
    let mut first = state();
    apply(
        &mut first,
        vec![
            put(1, ItemKind::BatchJob, &[]),
            put(2, ItemKind::BatchResults, &[1]),
            put(3, ItemKind::BatchStop, &[1]),
        ],
    );
    let rows: Vec<_> = first.rows().map(|row| row.value).collect();
    let mut first = ReplicatedState::from_rows(name("east"), first.applied_index(), rows).unwrap();
    assert_eq!(first.unfinished_batches().count(), 1);
    check(
        &mut first,
        put(9, ItemKind::BatchStop, &[1]),
        Err(CommandRejection::Finished),
    );
    let mut parts: Vec<ProjectItemPart> = first.exported_parts().collect();

    apply(
        &mut first,
        vec![put(4, FILE, &[1]), put(5, ItemKind::BatchEnd, &[1])],
    );
    for late in [FILE, ItemKind::BatchResults, ItemKind::BatchEnd] {
        check(
            &mut first,
            put(9, late, &[1]),
            Err(CommandRejection::Finished),
        );
    }
    assert_eq!(visible(&first), [1, 3, 4, 5]);

    parts.extend(first.exported_parts().skip(2));
    parts.push(part(6, ItemKind::BatchResults, &[1], (0, 2)));
    for _ in 0..parts.len() {
        parts.rotate_left(1);
        let import =
            |part: &ProjectItemPart| Command::Items(ItemCommand::Import(part.clone(), vec![1]));
        let mut second = state();
        apply(&mut second, parts.iter().map(import).collect());
        assert_eq!(second.text_ids(), first.text_ids());
        assert_eq!(second.unfinished_batches().count(), 0);
        check(&mut second, remove(1), Ok(()));
        assert!(second.text_ids().is_empty());
    }
}

#[test]
fn a_job_keeps_one_checkpoint_until_it_ends_once() {
    let mut state = state();
    apply(
        &mut state,
        vec![put(1, FILE, &[]), put(2, ItemKind::Job, &[1])],
    );
    apply(
        &mut state,
        vec![
            put(3, ItemKind::Checkpoint, &[1, 2]),
            put(4, ItemKind::Checkpoint, &[1, 2]),
        ],
    );
    assert_eq!(visible(&state), [1, 2, 4]);

    let rows: Vec<_> = state.rows().map(|row| row.value).collect();
    let mut state = ReplicatedState::from_rows(name("east"), state.applied_index(), rows).unwrap();
    assert_eq!(
        state
            .backlog(ItemKindDiscriminant::Job, &name("default"), 9)
            .len(),
        1
    );
    check(&mut state, put(5, ItemKind::Failure, &[1, 2]), Ok(()));
    check(
        &mut state,
        put(6, ItemKind::Checkpoint, &[1, 2]),
        Err(CommandRejection::Finished),
    );
    assert_eq!(visible(&state), [1, 2, 5]);
}

#[test]
fn a_removed_item_costs_nothing_after_thirty_days_and_stays_removed() {
    let mut state = state();
    check(&mut state, put(1, FILE, &[]), Ok(()));
    check(&mut state, remove(1), Ok(()));
    for (level, days, bytes) in [(1, 31, 200), (2, 30, 200), (2, 31, 0)] {
        state.head.level = level;
        state.head.latest_change_time = Hlc::from_ms(days * 86_400_000);
        let rows = state.rows().map(|row| row.value);
        let restarted =
            ReplicatedState::from_rows(state.site().clone(), state.applied_index(), rows).unwrap();
        assert_eq!(
            [&state, &restarted].map(|state| state.context_bytes(&name("default"))),
            [bytes; 2]
        );
    }
    check(
        &mut state,
        put(1, FILE, &[]),
        Err(CommandRejection::UnknownItem(id(1))),
    );
}
