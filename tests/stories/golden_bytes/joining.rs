//! The first meeting of two sites, and the revoked certificates that they share.

use izar_common::wire::{Extensible, level};
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::{Command, ControllerIncarnation};
use izar_state::sites::certificates::SiteRevocations;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::sites::joining::FirstMeeting;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use izar_state::{ReplicatedState, fixture};

use super::commands::batch;
use super::samples::{name, revocation};

pub fn join() -> Command {
    Command::Sites(PartnerSiteCommand::Join(Extensible(FirstMeeting {
        life: SiteLife(1 << 60),
        first_met: Some(SiteLife(300)),
        level: level::FEATURE_LEVEL_5,
        is_partner_older: true,
    })))
}

pub fn shipment() -> Box<CrossSiteRowBatch> {
    let row = SiteSharedRow::Revocations(Extensible(SiteRevocations {
        site: name("west"),
        revocations: vec![revocation()],
    }));
    let mut shipment = super::sites::shipment(vec![row], izar_state::audit::compress_frames(&[]));
    shipment.reaches_head = false;
    shipment
}

/// The rows of a restored site that yields, and has the partner's revocations.
pub fn rows() -> Vec<EncodedRow> {
    let report = Command::ReportProgram {
        program: ProgramVersion {
            level: level::FEATURE_LEVEL_5,
            ..ProgramVersion::current()
        },
        members: vec![name("c1")],
    };
    let pair = PartnerSiteCommand::Pair {
        partner: name("west"),
        life: SiteLife(7),
    };
    let commands = vec![
        Command::Sites(pair),
        fixture::create_key("k"),
        join(),
        Command::Sites(PartnerSiteCommand::Merge(shipment())),
    ];
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, vec![report]);
    let origin = ControllerIncarnation {
        node: name("c1"),
        incarnation: state.begin_life(2).starts + 1,
    };
    state.apply(state.applied_index() + 1, &batch(&origin, commands));
    state.rows().collect()
}
