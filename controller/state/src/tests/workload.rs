//! Random commands that store and erase turns and items. The tests of `izar-disk` use them too.

use izar_common::id::{ContextId, Hash, ItemId, TurnId};
use izar_state::ReplicatedState;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::Command;
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::erasures::{ERASE_ALL_ITEMS_ID, ErasureRecord};
use izar_state::fixture::{authorized, close_turn, create_key, name, open_turn};
use izar_state::items::{self, ItemKind};
use izar_state::turns::user::EndUserDigest;
use izar_tables::{KeyRange, SecondaryIndexKind, TableEntry};
use rand::prelude::*;

pub fn set_up(level: u16) -> Vec<Command> {
    let program = ProgramVersion {
        level,
        ..ProgramVersion::current()
    };
    let members = vec![name("c1")];
    vec![create_key("k"), Command::ReportProgram { program, members }]
}

/// An id from the time of the entry at `index`.
pub fn id(index: u64) -> TurnId {
    TurnId(u128::from(index) << 80 | u128::from(index * 97))
}

pub fn chat(
    turn: TurnId,
    parent: Option<&ConversationExchange>,
    sources: Vec<ItemId>,
) -> Vec<Command> {
    let (Command::OpenTurn(mut opening), Command::CloseTurn { outcome, .. }) =
        (open_turn(turn.0, "k", 1), close_turn(turn.0))
    else {
        unreachable!()
    };
    opening.details.sources = sources;
    opening.admission_terms.link = Some(TurnConversationLink {
        context: parent.map_or(ContextId(turn), |parent| parent.link.context),
        parent: parent.map(|parent| parent.turn),
        branches: true,
    });
    let sealed = vec![0; 10];
    vec![
        Command::OpenTurn(opening),
        Command::AppendTurn {
            turn,
            outcome,
            sealed,
        },
    ]
}

pub fn upload(id: TurnId, owner: Option<items::ProjectItem>) -> Command {
    let file = ItemKind::File {
        digest: Hash([1; 32]),
    };
    let item = items::ProjectItem {
        tenant: name("default"),
        project: name("default"),
        id: ItemId(id),
        kind: file,
        owners: owner.map_or(Vec::new(), |owner| owner.lineage()),
        key: name("k"),
        site: name("east"),
        parts: 1,
        bytes: 0,
    };
    let part = items::ProjectItemPart {
        item,
        index: 0,
        bytes: 1,
        at_ms: 0,
    };
    Command::Items(items::ItemCommand::Put(part, vec![1]))
}

pub fn erase(turn: Option<TurnId>) -> Command {
    Command::Erase {
        project: name("default"),
        turn,
    }
}

pub fn erase_tenant() -> Command {
    Command::Erasures(izar_state::retention::ErasureCommand::Tenant(name(
        "default",
    )))
}

pub fn user(number: u8) -> EndUserDigest {
    EndUserDigest([number; 14])
}

pub fn for_user(number: u8, mut chat: Vec<Command>) -> Vec<Command> {
    if let Command::OpenTurn(opening) = &mut chat[0] {
        user(number).add_to(&mut opening.details.parameters);
    }
    chat
}

pub fn erase_user(number: u8) -> Command {
    Command::Erasures(izar_state::retention::ErasureCommand::User(
        name("default"),
        vec![user(number)],
    ))
}

pub fn exchanges(state: &ReplicatedState) -> Vec<ConversationExchange> {
    state.contexts(&name("default"), None).flatten().collect()
}

pub fn visible_items(state: &ReplicatedState) -> Vec<items::ProjectItem> {
    state
        .items(&name("default"), items::ItemKindDiscriminant::File, ..)
        .collect()
}

pub fn indexes(state: &mut ReplicatedState) -> Vec<TableEntry> {
    let range = KeyRange::indexes().after(SecondaryIndexKind::Stamp.key());
    state.bulk_mut().entries(range).collect()
}

pub fn random_commands(state: &ReplicatedState, random: &mut SmallRng) -> Vec<Command> {
    let now = state.applied_index() + 1;
    let turn = exchanges(state).into_iter().choose(random);
    let item = visible_items(state).into_iter().choose(random);
    let command = match (random.random_range(0..100), item) {
        (0..55, item) => {
            let source = item.filter(|_| random.random()).map(|item| item.id);
            let parent = turn.filter(|_| random.random());
            // Some clocks are wrong.
            let turn = id(now).0 ^ random.random_range(0..4_u128) << 80;
            let chat = chat(TurnId(turn), parent.as_ref(), Vec::from_iter(source));
            return match now % 3 {
                0 => chat,
                number => for_user(number as u8, chat),
            };
        }
        (55..70, owner) => upload(id(now), owner.filter(|_| random.random())),
        (70..75, owner) => authorized("k", upload(id(now), owner.filter(|_| random.random()))),
        (75..81, Some(item)) => Command::Items(items::ItemCommand::Remove {
            key: item.key,
            project: item.project,
            item: item.id,
        }),
        (81..85, _) => erase(turn.map(|exchange| exchange.turn)),
        (85..87, _) => erase(None),
        (87, _) if state.level() >= 3 => erase_tenant(),
        (87..89, _) => Command::RepeatErasures(vec![ErasureRecord {
            tenant: name("default"),
            project: name("default"),
            turn: Some(ERASE_ALL_ITEMS_ID),
            at_ms: now,
            expires_ms: u64::MAX,
        }]),
        (89..92, _) if state.level() >= 3 => erase_user(random.random_range(1..3)),
        _ => Command::Expire,
    };
    vec![command]
}
