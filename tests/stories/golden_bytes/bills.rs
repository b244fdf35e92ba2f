//! The commands and rows of archived usage, cached tokens, budgets, display names and the last use of keys.

use izar_common::wire::Extensible;
use izar_state::access::tenants::DisplayNameOwner;
use izar_state::base::rows::EncodedRow;
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::Command;
use izar_state::sites::feed::CrossSiteRowBatch;
use izar_state::sites::merge::SiteSharedRow;
use izar_state::sites::{PartnerSiteCommand, SenderReceiverSiteLives, SiteLife};
use izar_state::turns::quota_shares::{CrossSiteQuotaTransfer, QuotaTransferId, QuotaUnit};
use izar_state::turns::release::TurnTokenReservationRelease;
use izar_state::turns::usage::archive::MonthlyUsageSheet;
use izar_state::turns::usage::cached::CachedTokenSheet;
use izar_state::turns::usage::{
    CalendarDay, DailyUsageTally, MonthlyUsageId, QuotaAccountId, UsageCounts,
};
use izar_state::{ReplicatedState, fixture};

use super::samples::{job, name};

pub fn set_display_name() -> Command {
    Command::SetDisplayName {
        of: DisplayNameOwner::Project(name("default"), name("default")),
        name: Some("心内科".into()),
    }
}

pub fn set_monthly_budget() -> Command {
    Command::SetMonthlyBudget {
        account: QuotaAccountId::Tenant(name("default")),
        tokens: Some(1 << 33),
    }
}

pub fn release_tokens() -> Command {
    Command::ReleaseTokens(Extensible(TurnTokenReservationRelease {
        turn: job().turn,
        closing: 7,
        most_tokens: 300,
    }))
}

pub fn shipment() -> Box<CrossSiteRowBatch> {
    let spent = UsageCounts {
        calls: 1,
        prompt_tokens: 300,
        completion_tokens: 3,
        reserved_tokens: 4,
    };
    let sheet = MonthlyUsageSheet::from(&DailyUsageTally {
        day: CalendarDay(20_261_124),
        tenant: name("bank"),
        project: name("desk"),
        key: name("k"),
        model: name("m"),
        life: SiteLife(7),
        version: 2,
        spent,
    });
    let rows = vec![
        SiteSharedRow::Sheet(sheet),
        SiteSharedRow::DroppedDays(CalendarDay(20_261_031)),
    ];
    super::sites::shipment(rows, izar_state::audit::compress_frames(&[]))
}

/// Rows that include a sheet, the gaps and a last use.
pub fn rows() -> Vec<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
    let report = Command::ReportProgram {
        program: ProgramVersion::current(),
        members: vec![name("c1")],
    };
    let mut commands = vec![
        report,
        fixture::create_key("k"),
        fixture::open_turn(1, "k", 1),
    ];
    commands.extend(super::sites::pairing().map(Command::Sites));
    commands.push(Command::Sites(PartnerSiteCommand::Merge(shipment())));
    fixture::apply(&mut state, commands);
    state.forget_partner();
    state.begin_life(2);
    state.rows().collect()
}

/// The decision about a display name.
pub fn decision() -> Option<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
    fixture::apply(&mut state, vec![set_display_name()]);
    state.rows().last()
}

/// Cached tokens, and a transfer of a monthly budget.
pub fn month_shipment() -> Box<CrossSiteRowBatch> {
    let month = CalendarDay(20_261_124).month();
    let cached = CachedTokenSheet {
        name: MonthlyUsageId {
            month,
            project: name("desk"),
            tenant: name("bank"),
            line: (name("k"), name("m"), SiteLife(7)),
        },
        is_hosted: true,
        days: [(CalendarDay(20_261_124), (2, 256))].into(),
    };
    let transfer = CrossSiteQuotaTransfer {
        grant: QuotaTransferId {
            day: month.last_day_number(),
            account: QuotaAccountId::Tenant(name("bank")),
            unit: QuotaUnit::MonthlyTokens,
            lives: SenderReceiverSiteLives {
                from: SiteLife(7),
                to: SiteLife(8),
            },
        },
        amount: 1 << 33,
        day_began_ms: 1 << 40,
    };
    let rows = vec![
        SiteSharedRow::CachedTokens(Extensible(cached)),
        SiteSharedRow::Rights(transfer),
    ];
    super::sites::shipment(rows, izar_state::audit::compress_frames(&[]))
}

/// Rows that include cached tokens, and a budget with its decision.
pub fn month_rows() -> Vec<EncodedRow> {
    let mut state = ReplicatedState::new(name("east"));
    let mut commands = vec![set_monthly_budget()];
    commands.extend(super::sites::pairing().map(Command::Sites));
    commands.push(Command::Sites(PartnerSiteCommand::Merge(month_shipment())));
    fixture::apply(&mut state, commands);
    state.rows().collect()
}
