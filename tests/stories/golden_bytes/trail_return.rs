//! The messages, commands and rows that return the trails of ended lives.

use izar_cluster::sites::protocol::{PartnerRequest, PartnerResponse};
use izar_common::wire::{Extensible, level};
use izar_state::ReplicatedState;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::{Command, ControllerIncarnation};
use izar_state::sites::trail_return::{
    ReturnedRecords, ReturnedTrailPart, TrailExtent, TrailReturn, TrailReturnCommand,
    TrailReturnReceipt,
};
use izar_state::sites::{PartnerSiteCommand, SiteLife};

use super::Frames;
use super::commands::batch;
use super::samples::{hash, name};
use super::sites::{LIVES, pairing};

const EXTENT: TrailExtent = TrailExtent {
    life: SiteLife(9),
    through: 300,
    written: 301,
};

pub(super) fn messages(frames: &mut Frames) {
    let receipt = Extensible(TrailReturnReceipt {
        lives: LIVES,
        trails: vec![EXTENT],
    });
    let request = PartnerRequest::Trails(message(ReturnedRecords::Frames(vec![1, 2])));
    frames.check("partner-request", "trails", &request);
    let response = PartnerResponse::Trails(receipt.clone());
    frames.check("partner-answer", "trails", &response);
    frames.check(
        "partner-request",
        "record-hash",
        &PartnerRequest::RecordHash(300),
    );
    let response = PartnerResponse::RecordHash(Some(hash(1)));
    frames.check("partner-answer", "record-hash", &response);

    let commands = [
        TrailReturnCommand::Receive(message(ReturnedRecords::Omitted)),
        TrailReturnCommand::Receive(message(ReturnedRecords::Lost)),
        TrailReturnCommand::Acknowledge(receipt),
        TrailReturnCommand::Measure(EXTENT.life, 300),
    ];
    let commands = commands.map(PartnerSiteCommand::Trails).map(Command::Sites);
    frames.check("batch", "trail-return", &batch(&origin(), commands.into()));
}

pub fn rows() -> Vec<EncodedRow> {
    let report = Command::ReportProgram {
        program: ProgramVersion {
            level: level::FEATURE_LEVEL_5,
            ..ProgramVersion::current()
        },
        members: vec![name("c1")],
    };
    let mut lost = message(ReturnedRecords::Lost);
    let part = lost.0.part.as_mut().expect("it has a part");
    (part.first, part.last) = (3, 4);
    let parts = [message(ReturnedRecords::Omitted), lost].map(TrailReturnCommand::Receive);
    let of_sites = pairing()
        .into_iter()
        .chain(parts.map(PartnerSiteCommand::Trails));
    let commands = [report].into_iter().chain(of_sites.map(Command::Sites));
    let mut state = ReplicatedState::new(name("east"));
    state.apply(1, &batch(&origin(), commands.collect()));
    state.rows().collect()
}

fn message(content: ReturnedRecords) -> Extensible<TrailReturn> {
    Extensible(TrailReturn {
        lives: LIVES,
        trails: vec![EXTENT],
        part: Some(ReturnedTrailPart {
            life: EXTENT.life,
            first: 1,
            last: 2,
            content,
        }),
    })
}

fn origin() -> ControllerIncarnation {
    ControllerIncarnation {
        node: name("c1"),
        incarnation: 3,
    }
}
