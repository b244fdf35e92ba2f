//! The audit trail and the bill: each answered turn and each act is in them exactly once.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use izar_common::id::{DeploymentId, NodeId};
use izar_state::AuditEvent;
use izar_state::audit::AuditRecord;
use izar_state::reports;
use izar_state::turns::usage::UsageCounts;

use super::export::Export;
use crate::clients::{self, USAGE};
use crate::controller::Controller;
use crate::ledger::{Look, Told, ledger};
use crate::trace::fail;
use crate::world::SITE_NAMES;

/// What the records of an export say, each with the site that wrote it.
#[derive(Default)]
struct Records {
    all: BTreeSet<(String, String)>,
    /// Those that one trail has twice. Two may share a record, because a restored site's trail begins like the
    /// one before.
    repeated: BTreeSet<(String, String)>,
}

/// Checks a controller's own trail and its copies of those of other lives.
pub fn check_records(export: &Export, node: &NodeId, look: Look) -> anyhow::Result<()> {
    let records = Records::read(export)?;

    let ledger = ledger();
    let mut due = Vec::new();
    for (number, turn) in ledger.turns.iter().enumerate() {
        let opened = format!("opening of {}", turn.id);
        let finished = format!("end of {}", turn.id);
        if turn.is_refused && records.all.iter().any(|(_, what)| *what == opened) {
            fail(format_args!(
                "a refused turn is audited as opened: {node} has turn {number}"
            ));
        }
        due.extend(turn.opened.map(|told| (opened, turn.born, told)));
        due.extend(turn.finished.map(|told| (finished, turn.born, told)));
    }
    for write in ledger.accesses.iter().filter(|access| access.is_write) {
        let told = write.ended.map(|at| Told {
            site: write.site,
            at,
            replicated_to: None,
        });
        due.extend(told.map(|told| (clients::act(write.value), write.began, told)));
    }

    for (what, born, told) in due {
        let is_due = ledger.binds(&told, look) && ledger.is_within_audit_retention(born);
        let record = (SITE_NAMES[told.site].to_owned(), what);
        if records.repeated.contains(&record) {
            fail(format_args!(
                "a record is in the audit trail twice: {node} repeats the {}; {told}",
                record.1
            ));
        }
        ensure!(
            !is_due || records.all.contains(&record),
            "the audit trail of {node} lacks the {}; {told}",
            record.1
        );
    }
    Ok(())
}

/// Checks the usage. Each turn names a model of its own, so each has a line of its own.
pub fn check_charges(controller: &Controller, look: Look) -> anyhow::Result<()> {
    let mut charged = BTreeMap::<DeploymentId, UsageCounts>::new();
    for line in reports::usage_report(controller.raft.state(), None, &Default::default(), 0)?.lines
    {
        let sum = charged.entry(line.model).or_default();
        *sum = sum.plus(UsageCounts {
            calls: line.calls,
            prompt_tokens: line.prompt_tokens,
            completion_tokens: line.completion_tokens,
            reserved_tokens: line.reserved_tokens,
        });
    }

    let ledger = ledger();
    for (number, turn) in ledger.turns.iter().enumerate() {
        let spent = charged
            .get(clients::model(number).as_str())
            .copied()
            .unwrap_or_default();
        let tokens = u64::from(USAGE.0 + USAGE.1);
        if spent.calls > u64::from(!turn.is_refused) || spent.used_tokens() > tokens {
            let node = &controller.config.node;
            fail(format_args!(
                "a turn is charged too much: {node} has {spent:?} for turn {number}"
            ));
        }
        if let Some(told) = turn.opened.filter(|told| ledger.binds(told, look)) {
            ensure!(
                spent.calls == 1,
                "turn {number} is not charged, although it was opened; {told}"
            );
        }
        if let Some(told) = turn.finished.filter(|told| ledger.binds(told, look)) {
            ensure!(
                spent.tokens() == tokens,
                "turn {number} is charged {spent:?}, although it has finished; {told}"
            );
        }
    }
    Ok(())
}

impl Records {
    fn read(export: &Export) -> anyhow::Result<Self> {
        let mut records = Self::default();
        for lines in export.trails.values() {
            let mut seen = BTreeSet::new();
            for line in lines {
                let AuditRecord { site, what, .. } =
                    serde_json::from_str(line).context("read the audit trail")?;
                let what = match what {
                    AuditEvent::TurnOpened { opening } => format!("opening of {}", opening.turn),
                    AuditEvent::TurnClosed(closing) | AuditEvent::TurnCorrected(closing)
                        if closing.status == 200 =>
                    {
                        format!("end of {}", closing.turn)
                    }
                    AuditEvent::Administered { act } => act.call.request,
                    _ => continue,
                };
                let record = (site.to_string(), what);
                records.repeated.extend(seen.replace(record));
            }
            records.all.append(&mut seen);
        }
        Ok(records)
    }
}
