//! The commands and rows of wipes, and of the erasure of end users.

use izar_common::id::{ContextId, ItemId, NodeRole, TurnId};
use izar_common::tls::Revocation;
use izar_common::wire::level;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::Command;
use izar_state::conversations::background::BackgroundRequest;
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::erasures::ErasureRecord;
use izar_state::items::{self, ItemKind, ProjectItem, ProjectItemPart};
use izar_state::prohibitions::{Prohibition, ProhibitionBatch};
use izar_state::retention::ErasureCommand;
use izar_state::turns::user::EndUserDigest;
use izar_state::{ReplicatedState, fixture};

use super::samples::name;

pub fn label(command: &ErasureCommand) -> &'static str {
    match command {
        ErasureCommand::Tenant(_) => "erase-tenant",
        ErasureCommand::Project(_) => "erase-project",
        ErasureCommand::User(..) => "erase-user",
        ErasureCommand::ImportExchanges(..) => "import-exchanges-after-wipes",
        ErasureCommand::ImportPart(..) => "import-part-after-wipes",
    }
}

pub fn commands() -> impl Iterator<Item = Command> {
    let wipes: Vec<ErasureRecord> = wiped().erasures().collect();
    let exchange = ConversationExchange {
        tenant: name("default"),
        project: name("default"),
        link: TurnConversationLink {
            context: ContextId(TurnId(8)),
            parent: None,
            branches: true,
        },
        turn: TurnId(8),
        place: 0,
        expires_ms: 1 << 41,
        bytes: 1,
        after_erasure_ms: 0,
        sources: Vec::new(),
    };
    [
        ErasureCommand::Tenant(name("bank")),
        ErasureCommand::Project(name("risk")),
        ErasureCommand::User(name("risk"), vec![EndUserDigest([7; 14])]),
        ErasureCommand::ImportExchanges(wipes.clone(), vec![(exchange, vec![9])]),
        ErasureCommand::ImportPart(wipes, Box::new(part(7)), vec![9]),
    ]
    .into_iter()
    .map(Command::Erasures)
    .chain([submit_for_user()])
}

/// The rows of a state with an unfinished wipe, and with one mark of each kind.
pub fn rows() -> Vec<EncodedRow> {
    let mut state = wiped();
    fixture::apply(&mut state, vec![submit_for_user()]);
    state.rows().collect()
}

/// One prohibition of each kind.
pub fn prohibitions() -> ProhibitionBatch {
    let revocation = Revocation {
        role: NodeRole::Agent,
        node: name("a1"),
        before_s: 0,
    };
    let commands = vec![fixture::create_key("k"), Command::RevokeKey(name("k"))];
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, commands);

    let mut all: Vec<_> = state.prohibitions(|_| None).collect();
    all.push(Prohibition::Certificates(revocation));
    all.push(Prohibition::Withdrawal(part(7).into(), vec![9]));
    ProhibitionBatch(all)
}

fn submit_for_user() -> Command {
    Command::SubmitForUser {
        user: EndUserDigest([7; 14]),
        request: BackgroundRequest {
            tenant: name("default"),
            project: name("default"),
            key: name("k"),
            turn: TurnId(901),
            parent: None,
            idempotency: None,
            bytes: 1,
            expires_ms: 0,
            stop: None,
        },
        sealed: vec![9],
    }
}

fn wiped() -> ReplicatedState {
    let put = |id| Command::Items(items::ItemCommand::Put(part(id), vec![9]));
    let report = Command::ReportProgram {
        program: ProgramVersion {
            level: level::FEATURE_LEVEL_3,
            ..ProgramVersion::current()
        },
        members: vec![name("c1")],
    };
    let mut commands = vec![
        report,
        fixture::create_key("k"),
        fixture::open_turn(900, "k", 1),
    ];
    commands.extend((1..=150).map(put));
    commands.extend([
        Command::Erasures(ErasureCommand::Tenant(name("default"))),
        put(150),
        put(151),
    ]);

    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, commands);
    state
}

fn part(id: u128) -> ProjectItemPart {
    let item = ProjectItem {
        tenant: name("default"),
        project: name("default"),
        id: ItemId(TurnId(id)),
        kind: ItemKind::Store,
        owners: Vec::new(),
        key: name("k"),
        site: name("east"),
        parts: 1,
        bytes: 0,
    };
    ProjectItemPart {
        item,
        index: 0,
        bytes: 1,
        at_ms: 0,
    }
}
