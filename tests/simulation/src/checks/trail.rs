//! The audit trail and the bill: each answered turn and each act is in them exactly once.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use izar_common::id::DeploymentId;
use izar_common::tasks::blocking;
use izar_state::AuditEvent;
use izar_state::audit::{self, AuditRecord};
use izar_state::reports;
use izar_state::turns::usage::UsageCounts;

use crate::clients::{self, USAGE};
use crate::controller::Controller;
use crate::ledger::{Look, Told, ledger};
use crate::trace::fail;
use crate::world::SITE_NAMES;

/// How often a trail has each record, by the site that wrote it and what it says.
struct Records(BTreeMap<(String, String), usize>);

/// Checks a controller's own trail and its copy of the other site's.
pub async fn check_records(controller: &Controller, look: Look) -> anyhow::Result<()> {
    let disk = controller.raft.wait_for_flush().await?;
    let read = move || {
        let segments = disk.audit_trail()?.segments.into_iter();
        segments
            .map(|segment| segment.read())
            .collect::<anyhow::Result<Vec<_>>>()
    };
    let records = Records::count(&blocking(read).await?, controller)?;

    let node = &controller.config.node;
    let ledger = ledger();
    let mut due = Vec::new();
    for (number, turn) in ledger.turns.iter().enumerate() {
        let opened = format!("opening of {}", turn.id);
        let finished = format!("end of {}", turn.id);
        if turn.is_refused && records.0.keys().any(|(_, what)| *what == opened) {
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
            is_replicated: false,
        });
        due.extend(told.map(|told| (clients::act(write.value), write.began, told)));
    }

    for (what, born, told) in due {
        let count = records
            .0
            .get(&(SITE_NAMES[told.site].to_owned(), what.clone()));
        // After a restore, the other site has a copy of each life's trail, and they begin alike. The restored
        // site does not get back its own later records, nor its copy of the other's.
        let is_comparable = ledger.restore.is_none() || told.site == look.site;
        let own = Told {
            is_replicated: false,
            ..told
        };
        let is_due = ledger.binds(&own, look) && ledger.is_within_audit_retention(born);
        match count {
            _ if !is_comparable => {}
            Some(2..) => fail(format_args!(
                "a record is in the audit trail twice: {node} repeats the {what}; {told}"
            )),
            None if is_due => anyhow::bail!("the audit trail lacks the {what}; {told}"),
            _ => {}
        }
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
    fn count(segments: &[Vec<u8>], controller: &Controller) -> anyhow::Result<Self> {
        let mut counts = BTreeMap::new();
        let mut last_own = None;
        for frame in segments
            .iter()
            .flat_map(|segment| audit::flattened_frames(segment))
        {
            let AuditRecord {
                site, seq, what, ..
            } = frame
                .and_then(|frame| frame.record())
                .context("read the audit trail")?;
            if site == controller.config.site {
                let last = last_own.replace(seq).unwrap_or(seq - 1);
                ensure!(seq == last + 1, "audit record {seq} follows record {last}");
            }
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
            *counts.entry((site.to_string(), what)).or_default() += 1;
        }
        Ok(Self(counts))
    }
}
