//! Messages between two sites, and the commands that they cause.

use izar_cluster::sites::protocol::{
    PartnerControllerStatus, PartnerRequest, PartnerRequestError, PartnerResponse,
    PartnerStatusQuery,
};
use izar_common::id::{ContextId, TurnId};
use izar_state::audit::{self, AuditEvent, AuditRecord};
use izar_state::command::{Command, ControllerIncarnation};
use izar_state::partner::PartnerReplicationFeed;
use izar_state::sites::digest::AntiEntropyExpiryCutoff;
use izar_state::sites::feed::{CrossSiteRowBatch, ReplicationBacklog};
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{
    CrossSiteRejection, DrillFault, FailureDrill, PartnerSiteCommand, SenderReceiverSiteLives,
    SiteLife,
};
use izar_state::turns::TurnOpening;
use izar_state::turns::quota_shares::{
    CrossSiteQuotaTransfer, QuotaTransferId, QuotaTransferRequest, QuotaUnit,
};
use izar_state::turns::usage::{CalendarDay, QuotaAccountId};

use super::Frames;
use super::commands::batch;
use super::samples::{hash, name, revocation};

pub(super) const LIVES: SenderReceiverSiteLives = SenderReceiverSiteLives {
    from: SiteLife(1 << 60),
    to: SiteLife(7),
};

pub(super) fn messages(frames: &mut Frames) {
    let state = crate::golden_rows::state();
    let rows = state
        .shared_row_names()
        .filter_map(|name| state.shared_row(&name));
    let dated = shipment(vec![SiteSharedRow::Date(Some(1 << 40))], Vec::new());
    frames.check(
        "partner-request",
        "merge-dated",
        &PartnerRequest::Merge(dated),
    );
    frames.check(
        "partner-request",
        "merge-usage",
        &PartnerRequest::Merge(super::bills::shipment()),
    );
    let fields = PartnerRequest::Merge(super::concurrent::shipment());
    frames.check("partner-request", "merge-deployment-fields", &fields);
    let month = PartnerRequest::Merge(super::bills::month_shipment());
    frames.check("partner-request", "merge-month", &month);
    let facts = PartnerRequest::Merge(super::share_facts::shipment());
    frames.check("partner-request", "merge-share-facts", &facts);
    let revocations = PartnerRequest::Merge(super::joining::shipment());
    frames.check("partner-request", "merge-revocations", &revocations);
    let shipment = shipment(rows.collect(), vec![1, 2]);
    let need = QuotaTransferRequest {
        received: rights(),
        missing: 300,
    };
    let cutoff = AntiEntropyExpiryCutoff {
        expires_ms: 1 << 40,
        day: CalendarDay(20_261_124),
    };
    let digest = state.shared_digest(cutoff);

    let origin = ControllerIncarnation {
        node: name("c1"),
        incarnation: 3,
    };
    let mut orders = Vec::from(pairing());
    orders.extend([
        PartnerSiteCommand::Merge(shipment.clone()),
        PartnerSiteCommand::Acknowledge(shipment.to_ack(&(1..=2), 1 << 40, 2)),
        PartnerSiteCommand::Resend(vec![(name("desk"), ContextId(TurnId(7)))]),
        PartnerSiteCommand::Repair(serde_json::from_str("[300]").unwrap()),
        PartnerSiteCommand::HandOver(need.clone()),
        PartnerSiteCommand::StopWaiting(TurnId(7)),
        PartnerSiteCommand::Level(300),
        PartnerSiteCommand::Drill(FailureDrill {
            fault: DrillFault::Site,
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
        PartnerRequest::Standing,
        PartnerRequest::Controllers,
        PartnerRequest::FirstSetting,
        PartnerRequest::Merge(shipment),
        PartnerRequest::HandOver(need),
        PartnerRequest::Digest(cutoff),
        PartnerRequest::Inquire(PartnerStatusQuery::Explain(TurnId(7))),
        PartnerRequest::Inquire(PartnerStatusQuery::MasterKey),
        PartnerRequest::Survival(r#"{"judge_me":"now"}"#.into()),
        PartnerRequest::Drill {
            fault: DrillFault::Link,
            seconds: 10,
        },
    ] {
        let variant = match request {
            PartnerRequest::Standing => "standing",
            PartnerRequest::Controllers => "controllers",
            PartnerRequest::FirstSetting => "first-setting",
            PartnerRequest::Merge(_) => "merge",
            PartnerRequest::Trails(_) => "trails",
            PartnerRequest::RecordHash(_) => "record-hash",
            PartnerRequest::HandOver(_) => "hand-over",
            PartnerRequest::Digest(_) => "digest",
            PartnerRequest::Inquire(PartnerStatusQuery::MasterKey) => "inquire-master-key",
            PartnerRequest::Inquire(_) => "inquire",
            PartnerRequest::Drill { .. } => "drill",
            PartnerRequest::Survival(_) => "survival",
        };
        frames.check("partner-request", variant, &request);
    }
    for answer in [
        PartnerResponse::Failed(PartnerRequestError::Refused(
            CrossSiteRejection::Unacknowledged,
        )),
        PartnerResponse::Done,
        PartnerResponse::FirstSetting(Some(1 << 40)),
        PartnerResponse::Controllers(super::members::published()),
        PartnerResponse::Standing(standing().into()),
        PartnerResponse::Merged { trail: 300 },
        PartnerResponse::Digest(digest),
        PartnerResponse::Json("{}".into()),
    ] {
        let variant = match answer {
            PartnerResponse::Failed(_) => "failed",
            PartnerResponse::Done => "done",
            PartnerResponse::FirstSetting(_) => "first-setting",
            PartnerResponse::Trails(_) => "trails",
            PartnerResponse::RecordHash(_) => "record-hash",
            PartnerResponse::Controllers(_) => "controllers",
            PartnerResponse::Standing(_) => "standing",
            PartnerResponse::Merged { .. } => "merged",
            PartnerResponse::Digest(_) => "digest",
            PartnerResponse::Json(_) => "json",
        };
        frames.check("partner-answer", variant, &answer);
    }
}

/// Commands that leave one of each of the rows for two sites.
pub fn commands(opening: TurnOpening) -> impl Iterator<Item = Command> {
    let mut frames = Vec::new();
    audit::encode(
        &AuditRecord {
            site: name("west"),
            seq: 1,
            at: Default::default(),
            what: AuditEvent::TurnOpened { opening },
        },
        &mut frames,
    );
    let merge = PartnerSiteCommand::Merge(shipment(
        vec![SiteSharedRow::Rights(rights())],
        audit::compress_frames(&frames),
    ));
    pairing().into_iter().chain([merge]).map(Command::Sites)
}

pub fn standing() -> PartnerControllerStatus {
    PartnerControllerStatus {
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
        backlog: ReplicationBacklog {
            rows: 1,
            records: 2,
            lag_ms: 300,
        },
        revoked: vec![revocation()],
    }
}

pub fn shipment(rows: Vec<SiteSharedRow>, trail: Vec<u8>) -> Box<CrossSiteRowBatch> {
    Box::new(CrossSiteRowBatch {
        lives: LIVES,
        feed: PartnerReplicationFeed::Traffic,
        after: 0,
        through: 300,
        reaches_head: true,
        rows,
        trail,
    })
}

pub fn pairing() -> [PartnerSiteCommand; 3] {
    [
        PartnerSiteCommand::Pair {
            partner: name("west"),
            life: LIVES.to,
        },
        PartnerSiteCommand::Meet {
            was: None,
            life: LIVES.from,
            first_met: Some(LIVES.to),
        },
        PartnerSiteCommand::DeclareLost(name("west")),
    ]
}

fn rights() -> CrossSiteQuotaTransfer {
    CrossSiteQuotaTransfer {
        grant: QuotaTransferId {
            day: CalendarDay(20_261_124),
            account: QuotaAccountId::Key(name("key-1")),
            unit: QuotaUnit::Tokens,
            lives: LIVES,
        },
        amount: 300,
        day_began_ms: 1 << 40,
    }
}
