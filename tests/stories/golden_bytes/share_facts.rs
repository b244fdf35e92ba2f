//! The facts by which two sites agree on who spends whose share of the quotas.

use izar_state::base::rows::EncodedRow;
use izar_state::command::Command;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use izar_state::turns::quota_shares::QuotaShareFact;
use izar_state::{ReplicatedState, audit, fixture};

use super::samples::name;

/// One fact of each kind.
pub fn shipment() -> Box<CrossSiteRowBatch> {
    let facts = [
        QuotaShareFact::Holds {
            life: SiteLife(1 << 60),
            site: name("west"),
            partner: name("east"),
        },
        QuotaShareFact::DaysDivided(name("east"), 1 << 40),
        QuotaShareFact::GivenBack(name("east"), 1 << 40),
    ];
    let rows = facts.map(SiteSharedRow::ShareFact).into();
    super::sites::shipment(rows, audit::compress_frames(&[]))
}

/// Rows that include those facts.
pub fn rows() -> Vec<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
    let orders = super::sites::pairing()
        .into_iter()
        .chain([PartnerSiteCommand::Merge(shipment())]);
    fixture::apply(&mut state, orders.map(Command::Sites).collect());
    state.rows().collect()
}
