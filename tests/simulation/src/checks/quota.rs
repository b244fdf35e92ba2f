//! Daily quotas and monthly budgets: the sites spend no more than a quota, and all of it can be spent.
//!
//! A meter is a project or a key with a small daily quota of calls, or a project or a tenant with the tokens of as many
//! calls for a month. Only spending that no surviving site knew may exceed it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::fixture::name;
use izar_state::turns::quota::QuotaExceeded;
use izar_state::turns::usage::{CalendarDay, QuotaAccountId};
use izar_state::{Project, Tenant, reports};
use tokio::task::JoinSet;

use crate::clients::{self, USAGE};
use crate::controller::Controller;
use crate::kernel;
use crate::ledger::{Spending, Told, ledger};
use crate::trace::{self, fail};

pub const BUDGET_RENEWED: &str = "a budget that was used in one month serves in the next";

/// The calls that a meter allows in its period.
pub const QUOTA: usize = 8;
/// What each of them reserves and uses.
const TOKENS_PER_CALL: u64 = (USAGE.0 + USAGE.1) as u64;
/// How often the API asks the other site for more before it refuses a request.
const TRANSFER_ATTEMPTS: usize = 8;

/// The answer to a call that counts against a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Served,
    /// The quota is used up.
    UsedUp,
    /// Some of the quota is left, but this site may not spend it.
    NoShare,
}

/// Creates a meter's tenant, project and key. The quota is the project's in every other one.
pub async fn create_meter(controller: Controller, meter: usize) -> anyhow::Result<()> {
    let owner = owner(meter);
    let mut project = Project::new(name(&owner), name(&owner));
    let Command::CreateKey(mut key) = clients::key(&owner, &owner) else {
        unreachable!("it creates a key");
    };
    let policy = if meter.is_multiple_of(2) {
        &mut project.policy
    } else {
        &mut key.policy
    };
    policy.calls_per_day = (!is_monthly(meter)).then_some(QUOTA as u64);

    let tenant = Tenant::new(name(&owner));
    controller.propose(Command::PutTenant(tenant)).await?;
    controller.propose(Command::PutProject(project)).await?;
    if is_monthly(meter) {
        let accounts = QuotaAccountId::project_and_tenant(&name(&owner), &name(&owner));
        let budget = Command::SetMonthlyBudget {
            account: accounts[meter % 2].clone(),
            tokens: Some(QUOTA as u64 * TOKENS_PER_CALL),
        };
        controller.propose(budget).await?;
    }
    // An earlier attempt may have created it.
    controller.raft.propose(Command::CreateKey(key)).await?;
    Ok(())
}

/// A client's call with one of the newest meters.
pub async fn spend_any(controller: &Controller) -> anyhow::Result<()> {
    let meter = ledger().meters.checked_sub(rand::random_range(1..=2));
    spend(controller.clone(), meter.context("there is no meter")?).await?;
    Ok(())
}

/// Makes several calls at once. Fails unless each gets an answer.
pub async fn spend_many(
    controller: Controller,
    meter: usize,
    calls: usize,
) -> anyhow::Result<Vec<Answer>> {
    let calls: JoinSet<_> = (0..calls)
        .map(|_| spend(controller.clone(), meter))
        .collect();
    calls.join_all().await.into_iter().collect()
}

/// The models of the turns whose spending this site knows.
pub async fn known_spending(controller: Controller) -> anyhow::Result<BTreeSet<String>> {
    controller.raft.read_index().await?;
    let report = reports::usage_report(controller.raft.state(), None, &Default::default(), 0)?;
    let lines = report.lines.iter();
    Ok(lines.map(|line| line.model.to_string()).collect())
}

fn owner(meter: usize) -> String {
    format!("meter-{meter}")
}

fn is_monthly(meter: usize) -> bool {
    ledger().monthly_meters.contains(&meter)
}

async fn spend(controller: Controller, meter: usize) -> anyhow::Result<Answer> {
    let site = controller.site;
    let node = &controller.config.node;
    let mut opening = controller.opening(&owner(meter));
    let turn = opening.turn;
    opening.admission_terms.tokens = TOKENS_PER_CALL;
    let mut day = opening.admission_terms.day;
    if is_monthly(meter) {
        day = day.month().last_day_number();
    }
    let number = clients::add_turn(&mut opening);
    let is_unknown = is_unaware_of_its_loss(&controller);
    ledger().turns[number].spending = Some(Spending {
        meter,
        day,
        site,
        is_unknown,
    });

    if let CommandReply::Rejected(rejection) = open(&controller, Command::OpenTurn(opening)).await?
    {
        ledger().turns[number].is_refused = true;
        trace::note(format_args!("refuses turn {number}: {rejection}"));
        return match rejection {
            CommandRejection::Quota(QuotaExceeded::Share(_)) => Ok(Answer::NoShare),
            CommandRejection::Quota(
                QuotaExceeded::Calls { .. } | QuotaExceeded::MonthlyTokens { .. },
            ) => {
                check_used_up(meter, day);
                Ok(Answer::UsedUp)
            }
            other => Err(other.into()),
        };
    }
    ledger().turns[number].opened = Some(Told::now(site));
    trace::note(format_args!("has opened turn {number} of meter {meter}"));
    let spent = ledger().known_spending(meter, day);
    let month_before = CalendarDay(day.0 - 100);
    if spent == 1 && is_monthly(meter) && ledger().known_spending(meter, month_before) > 0 {
        trace::count(BUDGET_RENEWED);
    }
    if spent > QUOTA && !is_long_over(day) {
        fail(format_args!(
            "a quota is overdrawn: with turn {number} at {node}, meter {meter} has spent {spent} of {QUOTA} calls \
             on {day}, besides those that no surviving site knew"
        ));
    }

    let outcome = clients::finished();
    controller
        .propose(Command::CloseTurn { turn, outcome })
        .await?;
    ledger().turns[number].finished = Some(Told::now(site));
    Ok(Answer::Served)
}

/// Proposes an opening as the API does, which asks the other site for more if this one's share is used up.
async fn open(controller: &Controller, opening: Command) -> anyhow::Result<CommandReply> {
    let mut attempts = 0..TRANSFER_ATTEMPTS;
    loop {
        match controller.raft.propose(opening.clone()).await? {
            CommandReply::Rejected(CommandRejection::Quota(QuotaExceeded::Share(need)))
                if attempts.next().is_some()
                    && controller.sites.request_quota_transfer(&need).await => {}
            reply => return Ok(reply),
        }
    }
}

/// operating.md, on clocks: a clock that is behind charges an earlier day, whose count may have been archived.
fn is_long_over(day: CalendarDay) -> bool {
    let yesterday = kernel::true_wall_time() - Duration::from_hours(24);
    day < clients::day_at(yesterday.as_millis() as u64)
}

fn check_used_up(meter: usize, day: CalendarDay) {
    let most = ledger().possible_spending(meter, day);
    if most < QUOTA {
        fail(format_args!(
            "a quota is used up too early: meter {meter} has spent at most {most} of {QUOTA} calls on {day}"
        ));
    }
}

/// sites.md, "Limits": a site that is started behind a cut link cannot know that it was declared lost.
pub fn is_unaware_of_its_loss(controller: &Controller) -> bool {
    let Some(declared) = ledger().repaired_after.clone() else {
        return false;
    };
    declared.site == controller.config.site
        && controller.raft.state().read(|state| {
            let mut known = state.losses();
            !known.any(|loss| loss.site == declared.site && loss.from_ms == declared.from_ms)
        })
}
