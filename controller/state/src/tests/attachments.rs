//! Images and large bodies: they live exactly as long as their exchange or request.

use izar_common::id::ContextId;

use super::items::part;
use super::*;
use crate::base::names::TurnConversationLink;
use crate::conversations::background::BackgroundRequest;
use crate::items::attachments::owners;
use crate::items::{ItemCommand, ItemKind, ProjectItemPart};

const DAY_MS: u64 = 86_400_000;

/// The turns 1, 2 and 3 follow each other, and 4 is another child of 1.
fn link(turn: u128) -> TurnConversationLink {
    TurnConversationLink {
        context: ContextId(TurnId(1)),
        parent: [None, Some(1), Some(2), Some(1)][turn as usize - 1].map(TurnId),
        branches: true,
    }
}

fn image(turn: u128) -> ProjectItemPart {
    let digest = Hash([1; 32]);
    let mut image = part(turn << 16, ItemKind::Image { digest }, &[], (0, 1));
    image.item.owners = owners(TurnId(turn), link(turn));
    image
}

/// Opens a turn and stores its image.
fn show(state: &mut ReplicatedState, turn: u128) {
    let Command::OpenTurn(mut opening) = open_turn(turn, "k", 1) else {
        unreachable!("it opens a turn")
    };
    opening.admission_terms.link = Some(link(turn));
    check(state, Command::OpenTurn(opening), Ok(()));
    check(
        state,
        Command::Items(ItemCommand::Put(image(turn), vec![1])),
        Ok(()),
    );
}

fn append(state: &mut ReplicatedState, turn: u128) {
    let Command::CloseTurn { turn, outcome } = close_turn(turn) else {
        unreachable!("it closes a turn")
    };
    let sealed = vec![1];
    check(
        state,
        Command::AppendTurn {
            turn,
            outcome,
            sealed,
        },
        Ok(()),
    );
}

fn tree() -> ReplicatedState {
    let mut state = state();
    for turn in 1..=4 {
        show(&mut state, turn);
        append(&mut state, turn);
    }
    state
}

fn reloaded(state: &ReplicatedState) -> ReplicatedState {
    let rows: Vec<_> = state.rows().map(|row| row.value).collect();
    ReplicatedState::from_rows(name("east"), state.applied_index(), rows).unwrap()
}

fn expire(state: &mut ReplicatedState, now_ms: u64) {
    let index = state.applied_index() + 1;
    let batch = CommandBatch {
        origin: origin(1),
        seq: index,
        oldest_in_flight_seq: index,
        proposed_at: Hlc::from_ms(now_ms),
        commands: vec![Command::Expire],
    };
    state.apply(index, &batch);
}

fn erase(state: &mut ReplicatedState, turn: Option<u128>) {
    let project = name("default");
    let turn = turn.map(TurnId);
    check(state, Command::Erase { project, turn }, Ok(()));
}

/// The turns that have an attachment.
fn illustrated(state: &ReplicatedState) -> Vec<u128> {
    let project = name("default");
    state
        .stored_items(&project, ItemId(TurnId(0)))
        .filter(|item| state.item(&project, item.id).is_some())
        .map(|item| item.id.0.0 >> 16)
        .collect()
}

#[test]
fn an_erased_turn_takes_the_images_of_all_that_follow_and_no_backup_brings_them_back() {
    for (erased, left) in [(Some(2), vec![1, 4]), (Some(1), vec![]), (None, vec![])] {
        let mut state = reloaded(&tree());
        erase(&mut state, erased);
        for turn in 1..=4 {
            let import = ItemCommand::Import(image(turn), vec![1]);
            check(&mut state, Command::Items(import), Ok(()));
        }
        assert_eq!(state.text_ids().len(), 2 * left.len());
        assert_eq!(illustrated(&state), left);
    }
}

#[test]
fn an_image_expires_with_its_conversation_or_after_a_day_without_one() {
    for is_reloaded in [false, true] {
        let mut state = state();
        let mut tenant = state.config.tenants["default"].clone();
        tenant.context_hours = 72;
        check(&mut state, Command::PutTenant(tenant), Ok(()));
        show(&mut state, 1);
        append(&mut state, 1);
        show(&mut state, 2);
        check(&mut state, close_turn(2), Ok(()));
        if is_reloaded {
            state = reloaded(&state);
        }

        let chain = state.context(&name("default"), link(1).context, 0);
        let expires_ms = chain.unwrap()[0].expires_ms;
        for (now_ms, left) in [
            (DAY_MS - 1, vec![1, 2]),
            (expires_ms - 1, vec![1]),
            (expires_ms, vec![]),
        ] {
            expire(&mut state, now_ms);
            assert_eq!(illustrated(&state), left);
        }
        assert_eq!(state.context_bytes(&name("default")), 0);
    }
}

#[test]
fn the_image_of_an_erased_project_is_refused_when_it_arrives_late() {
    let mut state = state();
    let put = Command::Items(ItemCommand::Put(image(1), vec![1]));
    check(&mut state, put.clone(), Ok(()));
    erase(&mut state, None);
    check(
        &mut state,
        put,
        Err(CommandRejection::UnknownItem(image(1).item.id)),
    );
    assert!(state.text_ids().is_empty());
}

#[test]
fn a_large_body_stays_at_its_site_until_its_request_is_answered() {
    let mut state = state();
    let body = part(9 << 16, ItemKind::Request, &[1], (0, 1));
    let request = BackgroundRequest {
        tenant: name("default"),
        project: name("default"),
        key: name("k"),
        turn: TurnId(1),
        parent: None,
        idempotency: None,
        bytes: 1,
        expires_ms: 0,
        stop: None,
    };
    let sealed = vec![1];
    let put = Command::Items(ItemCommand::Put(body, vec![1]));
    apply(&mut state, vec![put, Command::Submit { request, sealed }]);
    assert!(state.exported_parts().next().is_none());
    for state in [&state, &reloaded(&state)] {
        assert!(state.expired_items(2 * DAY_MS).next().is_none());
    }
    assert!(
        state
            .item(&name("default"), ItemId(TurnId(9 << 16)))
            .is_some()
    );

    show(&mut state, 1);
    append(&mut state, 1);
    assert_eq!(illustrated(&state), [1]);
}
