//! Messages between two sites, and the commands that they cause.

use izar_cluster::sites::protocol::{Answer, Failure, Question, Request, Standing};
use izar_common::id::{ContextId, TurnId};
use izar_state::audit::{self, Event, Record};
use izar_state::command::{Command, Origin};
use izar_state::partner::Feed;
use izar_state::sites::digest::Horizon;
use izar_state::sites::feed::{Backlog, Shipment};
use izar_state::sites::merge::SharedRow;
use izar_state::sites::{Drill, Fault, Life, Lives, Order, Refusal};
use izar_state::turns::Opening;
use izar_state::turns::rights::{Grant, Need, Rights, Unit};
use izar_state::turns::usage::{Account, Day};

use super::Frames;
use super::commands::batch;
use super::samples::{hash, name, revocation};

const LIVES: Lives = Lives {
    from: Life(1 << 60),
    to: Life(7),
};

pub(super) fn messages(frames: &mut Frames) {
    let state = crate::golden_rows::state();
    let rows = state
        .shared_names()
        .filter_map(|name| state.shared_row(&name));
    let dated = shipment(vec![SharedRow::Date(Some(1 << 40))], Vec::new());
    frames.check("partner-request", "merge-dated", &Request::Merge(dated));
    frames.check(
        "partner-request",
        "merge-usage",
        &Request::Merge(super::bills::shipment()),
    );
    let fields = Request::Merge(super::concurrent::shipment());
    frames.check("partner-request", "merge-deployment-fields", &fields);
    let shipment = shipment(rows.collect(), vec![1, 2]);
    let need = Need {
        received: rights(),
        missing: 300,
    };
    let horizon = Horizon {
        expires_ms: 1 << 40,
        day: Day(20_261_124),
    };
    let digest = state.shared_digest(horizon);

    let origin = Origin {
        node: name("c1"),
        incarnation: 3,
    };
    let mut orders = Vec::from(pairing());
    orders.extend([
        Order::Merge(shipment.clone()),
        Order::Acknowledge(shipment.receipt(&(1..=2), 1 << 40, 2)),
        Order::Resend(vec![(name("desk"), ContextId(TurnId(7)))]),
        Order::Repair(serde_json::from_str("[300]").unwrap()),
        Order::HandOver(need.clone()),
        Order::StopWaiting(TurnId(7)),
        Order::Level(300),
        Order::Drill(Drill {
            fault: Fault::Site,
            from_ms: 1 << 40,
            until_ms: 1 << 41,
        }),
    ]);
    frames.check(
        "batch",
        "sites",
        &batch(&origin, orders.into_iter().map(Command::Sites).collect()),
    );

    for request in [
        Request::Standing,
        Request::Controllers,
        Request::Merge(shipment),
        Request::HandOver(need),
        Request::Digest(horizon),
        Request::Inquire(Question::Explain(TurnId(7))),
        Request::Inquire(Question::MasterKey),
        Request::Drill {
            fault: Fault::Link,
            seconds: 10,
        },
    ] {
        let variant = match request {
            Request::Standing => "standing",
            Request::Controllers => "controllers",
            Request::Merge(_) => "merge",
            Request::HandOver(_) => "hand-over",
            Request::Digest(_) => "digest",
            Request::Inquire(Question::MasterKey) => "inquire-master-key",
            Request::Inquire(_) => "inquire",
            Request::Drill { .. } => "drill",
        };
        frames.check("partner-request", variant, &request);
    }
    for answer in [
        Answer::Failed(Failure::Refused(Refusal::Unacknowledged)),
        Answer::Done,
        Answer::Controllers(super::members::published()),
        Answer::Standing(standing().into()),
        Answer::Merged { trail: 300 },
        Answer::Digest(digest),
        Answer::Json("{}".into()),
    ] {
        let variant = match answer {
            Answer::Failed(_) => "failed",
            Answer::Done => "done",
            Answer::Controllers(_) => "controllers",
            Answer::Standing(_) => "standing",
            Answer::Merged { .. } => "merged",
            Answer::Digest(_) => "digest",
            Answer::Json(_) => "json",
        };
        frames.check("partner-answer", variant, &answer);
    }
}

/// Commands that leave one of each of the rows for two sites.
pub fn commands(opening: Opening) -> impl Iterator<Item = Command> {
    let mut frames = Vec::new();
    audit::encode(
        &Record {
            site: name("west"),
            seq: 1,
            at: Default::default(),
            what: Event::TurnOpened { opening },
        },
        &mut frames,
    );
    let merge = Order::Merge(shipment(
        vec![SharedRow::Rights(rights())],
        audit::pack(&frames),
    ));
    pairing().into_iter().chain([merge]).map(Command::Sites)
}

pub fn standing() -> Standing {
    Standing {
        version: "9.0.0".into(),
        level: 300,
        pepper: hash(1),
        proof: vec![1, 2],
        now_ms: 1 << 40,
        term: Some(5),
        leads: true,
        life: Some(LIVES.from),
        first_met: Some(LIVES.to),
        lives: Some(LIVES),
        heads: [1, 300, 2],
        backlog: Backlog {
            rows: 1,
            records: 2,
            lag_ms: 300,
        },
        revoked: vec![revocation()],
    }
}

pub fn shipment(rows: Vec<SharedRow>, trail: Vec<u8>) -> Box<Shipment> {
    Box::new(Shipment {
        lives: LIVES,
        feed: Feed::Traffic,
        after: 0,
        through: 300,
        reaches_head: true,
        rows,
        trail,
    })
}

pub fn pairing() -> [Order; 3] {
    [
        Order::Pair {
            partner: name("west"),
            life: LIVES.to,
        },
        Order::Meet {
            was: None,
            life: LIVES.from,
            first_met: Some(LIVES.to),
        },
        Order::DeclareLost(name("west")),
    ]
}

fn rights() -> Rights {
    Rights {
        grant: Grant {
            day: Day(20_261_124),
            account: Account::Key(name("key-1")),
            unit: Unit::Tokens,
            lives: LIVES,
        },
        amount: 300,
        day_began_ms: 1 << 40,
    }
}
