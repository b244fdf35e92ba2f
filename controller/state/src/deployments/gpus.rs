//! What the cluster remembers about GPUs: cordons, which last until the agent finds the GPU healthy
//! again, quarantine, which only an operator ends, and how often a GPU fell off the bus.
//!
//! Part of the replicated state, so it reads no clock: times come with the command. Agents receive
//! the holds on their GPUs with every assignment.

use izar_common::health::gpu::{GpuHealthHold, RequiredGpuRepair, truncate_reason};
use izar_common::id::{GpuId, NodeId};
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedConfig, ReplicatedState};

/// GPUs with a record. This is more than a site has, because the records of replaced GPUs remain.
pub const MAX_GPU_RECORDS: usize = 4_096;

/// A GPU that falls off the bus twice within this time is quarantined.
pub const GPU_OFF_BUS_QUARANTINE_WINDOW_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// If two agents see the same GPU, each reports a fall with its own time. Falls that are closer
/// together than this count as one.
const GPU_OFF_BUS_DEDUPE_MS: u64 = 60_000;

/// Falls that are remembered for each GPU. The newest two are enough for a decision.
const MAX_REMEMBERED_GPU_OFF_BUS_EVENTS: usize = 4;

/// The record of one GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GpuHealthRecord {
    pub gpu: GpuId,
    /// The agent on the GPU's server.
    pub agent: NodeId,
    pub hold: Option<GpuHealthHold>,
    /// Index of the log entry that last changed the hold. An agent whose assignment is older does
    /// not know the hold yet.
    pub index: u64,
    /// When it fell off the bus, according to its agent, oldest first.
    pub falls_ms: Vec<u64>,
    /// When its last repairs were ordered, oldest first.
    pub ordered_ms: Vec<u64>,
}

impl ReplicatedConfig {
    pub(super) fn set_gpu(&mut self, journal: &mut ApplyJournal, record: GpuHealthRecord) {
        journal.save(&record);
        self.gpus.insert(record.gpu.clone(), record);
    }
}

impl WireMessage for GpuHealthRecord {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 11;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for GpuHealthRecord {
    fn id(&self) -> impl AsRef<[u8]> {
        self.gpu.as_str()
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.gpus.values().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.gpus.insert(self.gpu.clone(), self);
        Ok(())
    }
}

impl ReplicatedState {
    /// Records a hold, and a fall off the bus if there was one. A cordon never replaces quarantine.
    pub(crate) fn hold_gpu(
        &mut self,
        journal: &mut ApplyJournal,
        agent: &NodeId,
        hold: &GpuHealthHold,
        fell_ms: Option<u64>,
    ) -> Result<(), CommandRejection> {
        let id = &hold.gpu;
        if !self.config.gpus.contains_key(id) {
            check_capacity(
                self.config.gpus.len(),
                MAX_GPU_RECORDS,
                "GPUs with a record",
            )?;
        }
        let before = self.config.gpus.get(id);
        let mut record = before.cloned().unwrap_or_else(|| GpuHealthRecord {
            gpu: id.clone(),
            agent: agent.clone(),
            hold: None,
            index: 0,
            falls_ms: Vec::new(),
            ordered_ms: Vec::new(),
        });
        let is_other_agent = record.agent != *agent;
        record.agent = agent.clone();
        let mut hold = GpuHealthHold {
            reason: truncate_reason(hold.reason.clone()),
            ..hold.clone()
        };
        // An agent that starts while the GPU is off the bus reports that fall again, possibly with
        // another time, before it learns of the hold.
        let is_same_fall = |old_hold: &GpuHealthHold| {
            old_hold.boot == hold.boot && old_hold.repair == RequiredGpuRepair::Restart
        };
        let fell_ms =
            fell_ms.filter(|_| is_other_agent || !record.hold.as_ref().is_some_and(is_same_fall));
        if let Some(fell_ms) = fell_ms.filter(|fell_ms| !record.falls_ms.contains(fell_ms)) {
            let min_gap_ms = if is_other_agent {
                GPU_OFF_BUS_DEDUPE_MS
            } else {
                0
            };
            let is_repeat = |other: &u64| {
                (min_gap_ms..GPU_OFF_BUS_QUARANTINE_WINDOW_MS).contains(&fell_ms.abs_diff(*other))
            };
            if record.falls_ms.iter().any(is_repeat) {
                hold.quarantined = true;
                hold.reason = truncate_reason(format!(
                    "it fell off the bus twice within 7 days; {}",
                    hold.reason
                ));
            }
            record.falls_ms.push(fell_ms);
            record.falls_ms.sort_unstable();
            let excess = record
                .falls_ms
                .len()
                .saturating_sub(MAX_REMEMBERED_GPU_OFF_BUS_EVENTS);
            record.falls_ms.drain(..excess);
        }
        match &record.hold {
            Some(old_hold) if old_hold.quarantined => {}
            _ => record.hold = Some(hold),
        }
        if before != Some(&record) {
            // The agent only needs to know if the hold has changed.
            if before
                .is_none_or(|before| (&before.hold, &before.agent) != (&record.hold, &record.agent))
            {
                record.index = journal.index;
            }
            let gpu = record.gpu.clone();
            let agent = record.agent.clone();
            if let Some(hold) = &record.hold {
                let quarantined = hold.quarantined;
                let reason = hold.reason.clone();
                self.audit(
                    journal,
                    AuditEvent::GpuHeld {
                        gpu,
                        agent,
                        quarantined,
                        reason,
                    },
                );
            }
            self.config.set_gpu(journal, record);
        }
        Ok(())
    }

    /// Releases a GPU. Only an operator can release one from quarantine.
    pub(crate) fn release_gpu(
        &mut self,
        journal: &mut ApplyJournal,
        id: &GpuId,
        why: &str,
        by_operator: bool,
    ) -> Result<(), CommandRejection> {
        let record = self
            .config
            .gpus
            .get(id)
            .filter(|record| record.hold.is_some())
            .cloned();
        let mut record = record.ok_or_else(|| CommandRejection::NotHeld(id.clone()))?;
        if !by_operator && record.hold.as_ref().is_some_and(|hold| hold.quarantined) {
            return Err(CommandRejection::Quarantined(id.clone()));
        }
        record.hold = None;
        record.index = journal.index;
        let gpu = id.clone();
        let agent = record.agent.clone();
        self.audit(
            journal,
            AuditEvent::GpuReleased {
                gpu,
                agent,
                reason: truncate_reason(why.to_owned()),
                operator: by_operator,
            },
        );
        self.config.set_gpu(journal, record);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;

    use super::*;
    use crate::base::journal::CommandReply;
    use crate::command::{Command, CommandBatch};
    use crate::turns::ControllerIncarnation;

    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

    struct Site(ReplicatedState, u64);

    impl Site {
        fn new() -> Self {
            Self(ReplicatedState::new("east".parse().unwrap()), 0)
        }
        fn order(&mut self, command: Command) -> CommandReply {
            self.1 += 1;
            let origin = ControllerIncarnation {
                node: "c1".parse().unwrap(),
                incarnation: 1,
            };
            let batch = CommandBatch {
                origin,
                seq: self.1,
                oldest_in_flight_seq: 0,
                proposed_at: Hlc::from_ms(1),
                commands: vec![command],
            };
            self.0.apply(self.1, &batch).replies.remove(0)
        }
        fn hold(&mut self, quarantined: bool, fell_ms: Option<u64>) {
            self.hold_by("a1", quarantined, fell_ms);
        }
        fn hold_by(&mut self, agent: &str, quarantined: bool, fell_ms: Option<u64>) {
            self.hold_since("b", agent, quarantined, fell_ms);
        }
        fn hold_since(&mut self, boot: &str, agent: &str, quarantined: bool, fell_ms: Option<u64>) {
            let reason = "Xid 79".into();
            let boot = boot.into();
            let repair = RequiredGpuRepair::Restart;
            let hold = GpuHealthHold {
                gpu: gpu(),
                quarantined,
                reason,
                repair,
                standing: false,
                boot,
            };
            assert_eq!(
                self.order(Command::HoldGpu {
                    agent: agent.parse().unwrap(),
                    hold,
                    fell_ms
                }),
                CommandReply::Done
            );
        }
        fn release(&mut self, operator: bool) -> CommandReply {
            self.order(Command::ReleaseGpu {
                gpu: gpu(),
                reason: "replaced".into(),
                operator,
            })
        }
        fn quarantined(&self) -> Option<bool> {
            self.0
                .config
                .gpus
                .get("gpu-7")
                .and_then(|record| Some(record.hold.as_ref()?.quarantined))
        }
    }

    fn gpu() -> GpuId {
        "gpu-7".parse().unwrap()
    }

    #[test]
    fn a_second_fall_within_seven_days_means_quarantine() {
        for (days, expected) in [(6, true), (8, false)] {
            let mut site = Site::new();
            site.hold(false, Some(30 * DAY_MS));
            site.hold(false, Some(30 * DAY_MS));
            assert_eq!(
                site.quarantined(),
                Some(false),
                "the same fall was reported again"
            );
            assert_eq!(site.release(false), CommandReply::Done);
            site.hold(false, Some((30 + days) * DAY_MS));
            assert_eq!(site.quarantined(), Some(expected), "{days} days");
        }
    }

    #[test]
    fn a_fall_that_two_agents_report_counts_once() {
        let mut site = Site::new();
        site.hold_by("a1", false, Some(DAY_MS));
        site.hold_by("a2", false, Some(DAY_MS + GPU_OFF_BUS_DEDUPE_MS - 1));
        site.hold_by("a2", false, Some(DAY_MS + GPU_OFF_BUS_DEDUPE_MS - 1));
        site.hold_by("a1", false, Some(DAY_MS));
        assert_eq!(site.quarantined(), Some(false));
        site.hold_since(
            "another boot",
            "a1",
            false,
            Some(DAY_MS + 2 * GPU_OFF_BUS_DEDUPE_MS),
        );
        assert_eq!(site.quarantined(), Some(true), "the second");
    }

    #[test]
    fn an_agent_that_starts_while_a_gpu_is_off_the_bus_reports_no_second_fall() {
        let mut site = Site::new();
        site.hold(false, Some(DAY_MS));
        site.hold(false, Some(DAY_MS + 3_600_000));
        assert_eq!(
            site.quarantined(),
            Some(false),
            "it has not been back since"
        );
        assert_eq!(site.release(false), CommandReply::Done);
        site.hold(false, Some(DAY_MS + 7_200_000));
        assert_eq!(site.quarantined(), Some(true), "this time it had been back");
    }

    #[test]
    fn only_an_operator_ends_quarantine_and_a_cordon_does_not_replace_it() {
        let mut site = Site::new();
        assert_eq!(
            site.release(true),
            CommandReply::Rejected(CommandRejection::NotHeld(gpu()))
        );
        site.hold(true, None);
        site.hold(false, None);
        assert_eq!(site.quarantined(), Some(true));
        assert_eq!(
            site.release(false),
            CommandReply::Rejected(CommandRejection::Quarantined(gpu()))
        );
        assert_eq!(site.release(true), CommandReply::Done);
        assert_eq!(site.quarantined(), None);
        site.hold(false, None);
        assert_eq!(site.release(false), CommandReply::Done);
    }

    #[test]
    fn reporting_the_same_hold_again_changes_nothing() {
        let mut site = Site::new();
        site.hold(false, Some(5));
        let before = site.0.config.gpus[&gpu()].clone();
        site.hold(false, Some(5));
        assert_eq!(site.0.config.gpus[&gpu()], before);
        assert_eq!(before.index, 1);
    }

    #[test]
    fn records_of_gpus_survive_a_restart() {
        let mut site = Site::new();
        site.hold(true, Some(5));
        let rows = site.0.rows().map(|row| row.value);
        let read =
            ReplicatedState::from_rows("east".parse().unwrap(), site.0.applied_index(), rows)
                .unwrap();
        assert_eq!(
            (read.digest(), read.config.gpus.len()),
            (site.0.digest(), 1)
        );
    }
}
