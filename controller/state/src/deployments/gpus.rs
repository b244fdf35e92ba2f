//! What the cluster remembers about GPUs: cordons, which last until the agent finds the GPU healthy
//! again, quarantine, which only an operator ends, and how often a GPU fell off the bus.
//!
//! Part of the replicated state, so it reads no clock: times come with the command. Agents receive
//! the holds on their GPUs with every assignment.

use izar_common::health::gpu::{Hold, Repair, reason};
use izar_common::id::{GpuId, NodeId};
use izar_common::wire::Wire;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::Step;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
use crate::{Config, Event, State};

/// GPUs with a record. This is more than a site has, because the records of replaced GPUs remain.
pub const GPU_LIMIT: usize = 4_096;

/// A GPU that falls off the bus twice within this time is quarantined.
pub const FALLS_WITHIN_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// If two agents see the same GPU, each reports a fall with its own time. Falls that are closer
/// together than this count as one.
const ONE_FALL_MS: u64 = 60_000;

/// Falls that are remembered for each GPU. The newest two are enough for a decision.
const FALLS: usize = 4;

/// The record of one GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.gpus.GpuRecord")]
pub struct GpuRecord {
    pub gpu: GpuId,
    /// The agent on the GPU's server.
    pub agent: NodeId,
    pub hold: Option<Hold>,
    /// Index of the log entry that last changed the hold. An agent whose assignment is older does
    /// not know the hold yet.
    pub index: u64,
    /// When it fell off the bus, according to its agent, oldest first.
    pub falls_ms: Vec<u64>,
    /// When its last repairs were ordered, oldest first.
    pub ordered_ms: Vec<u64>,
}

impl Config {
    pub(super) fn set_gpu(&mut self, step: &mut Step, record: GpuRecord) {
        step.save(&record);
        self.gpus.insert(record.gpu.clone(), record);
    }
}

impl Wire for GpuRecord {
    const TYPE: u16 = rows::FIRST_TYPE + 11;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for GpuRecord {
    fn id(&self) -> impl AsRef<[u8]> {
        self.gpu.as_str()
    }
    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.gpus.values().for_each(visit);
    }
    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.gpus.insert(self.gpu.clone(), self);
        Ok(())
    }
}

impl State {
    /// Records a hold, and a fall if there was one. A cordon never replaces quarantine.
    pub(crate) fn hold_gpu(
        &mut self,
        step: &mut Step,
        agent: &NodeId,
        hold: &Hold,
        fell_ms: Option<u64>,
    ) -> Result<(), Rejection> {
        let id = &hold.gpu;
        if !self.config.gpus.contains_key(id) {
            check_room(self.config.gpus.len(), GPU_LIMIT, "GPUs with a record")?;
        }
        let before = self.config.gpus.get(id);
        let mut record = before.cloned().unwrap_or_else(|| GpuRecord {
            gpu: id.clone(),
            agent: agent.clone(),
            hold: None,
            index: 0,
            falls_ms: Vec::new(),
            ordered_ms: Vec::new(),
        });
        let another = record.agent != *agent;
        record.agent = agent.clone();
        let mut hold = Hold {
            reason: reason(hold.reason.clone()),
            ..hold.clone()
        };
        // An agent that starts while the GPU is off the bus reports that fall again, possibly with
        // another time, before it learns of the hold.
        let same = |held: &Hold| held.boot == hold.boot && held.repair == Repair::Restart;
        let fell_ms = fell_ms.filter(|_| another || !record.hold.as_ref().is_some_and(same));
        if let Some(fell_ms) = fell_ms.filter(|fell_ms| !record.falls_ms.contains(fell_ms)) {
            let apart_ms = if another { ONE_FALL_MS } else { 0 };
            let again =
                |other: &u64| (apart_ms..FALLS_WITHIN_MS).contains(&fell_ms.abs_diff(*other));
            if record.falls_ms.iter().any(again) {
                hold.quarantined = true;
                hold.reason = reason(format!(
                    "it fell off the bus twice within 7 days; {}",
                    hold.reason
                ));
            }
            record.falls_ms.push(fell_ms);
            record.falls_ms.sort_unstable();
            let old = record.falls_ms.len().saturating_sub(FALLS);
            record.falls_ms.drain(..old);
        }
        match &record.hold {
            Some(held) if held.quarantined => {}
            _ => record.hold = Some(hold),
        }
        if before != Some(&record) {
            // The agent only needs to know if the hold has changed.
            if before
                .is_none_or(|before| (&before.hold, &before.agent) != (&record.hold, &record.agent))
            {
                record.index = step.index;
            }
            let (gpu, agent) = (record.gpu.clone(), record.agent.clone());
            if let Some(hold) = &record.hold {
                let (quarantined, reason) = (hold.quarantined, hold.reason.clone());
                self.audit(
                    step,
                    Event::GpuHeld {
                        gpu,
                        agent,
                        quarantined,
                        reason,
                    },
                );
            }
            self.config.set_gpu(step, record);
        }
        Ok(())
    }

    /// Releases a GPU. Only an operator can release one from quarantine.
    pub(crate) fn release_gpu(
        &mut self,
        step: &mut Step,
        id: &GpuId,
        why: &str,
        operator: bool,
    ) -> Result<(), Rejection> {
        let record = self
            .config
            .gpus
            .get(id)
            .filter(|record| record.hold.is_some())
            .cloned();
        let mut record = record.ok_or_else(|| Rejection::NotHeld(id.clone()))?;
        if !operator && record.hold.as_ref().is_some_and(|hold| hold.quarantined) {
            return Err(Rejection::Quarantined(id.clone()));
        }
        (record.hold, record.index) = (None, step.index);
        let (gpu, agent) = (id.clone(), record.agent.clone());
        self.audit(
            step,
            Event::GpuReleased {
                gpu,
                agent,
                reason: reason(why.to_owned()),
                operator,
            },
        );
        self.config.set_gpu(step, record);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use izar_common::clock::Hlc;

    use super::*;
    use crate::base::journal::Reply;
    use crate::command::{Batch, Command};
    use crate::turns::Origin;

    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

    struct Site(State, u64);

    impl Site {
        fn new() -> Self {
            Self(State::new("east".parse().unwrap()), 0)
        }
        fn order(&mut self, command: Command) -> Reply {
            self.1 += 1;
            let origin = Origin {
                node: "c1".parse().unwrap(),
                incarnation: 1,
            };
            let batch = Batch {
                origin,
                seq: self.1,
                floor: 0,
                at: Hlc::from_ms(1),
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
            let (reason, boot, repair) = ("Xid 79".into(), boot.into(), Repair::Restart);
            let hold = Hold {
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
                Reply::Done
            );
        }
        fn release(&mut self, operator: bool) -> Reply {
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
            assert_eq!(site.release(false), Reply::Done);
            site.hold(false, Some((30 + days) * DAY_MS));
            assert_eq!(site.quarantined(), Some(expected), "{days} days");
        }
    }

    #[test]
    fn a_fall_that_two_agents_report_counts_once() {
        let mut site = Site::new();
        site.hold_by("a1", false, Some(DAY_MS));
        site.hold_by("a2", false, Some(DAY_MS + ONE_FALL_MS - 1));
        site.hold_by("a2", false, Some(DAY_MS + ONE_FALL_MS - 1));
        site.hold_by("a1", false, Some(DAY_MS));
        assert_eq!(site.quarantined(), Some(false));
        site.hold_since("another boot", "a1", false, Some(DAY_MS + 2 * ONE_FALL_MS));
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
        assert_eq!(site.release(false), Reply::Done);
        site.hold(false, Some(DAY_MS + 7_200_000));
        assert_eq!(site.quarantined(), Some(true), "this time it had been back");
    }

    #[test]
    fn only_an_operator_ends_quarantine_and_a_cordon_does_not_replace_it() {
        let mut site = Site::new();
        assert_eq!(
            site.release(true),
            Reply::Rejected(Rejection::NotHeld(gpu()))
        );
        site.hold(true, None);
        site.hold(false, None);
        assert_eq!(site.quarantined(), Some(true));
        assert_eq!(
            site.release(false),
            Reply::Rejected(Rejection::Quarantined(gpu()))
        );
        assert_eq!(site.release(true), Reply::Done);
        assert_eq!(site.quarantined(), None);
        site.hold(false, None);
        assert_eq!(site.release(false), Reply::Done);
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
        let read = State::from_rows("east".parse().unwrap(), site.0.applied(), rows).unwrap();
        assert_eq!(
            (read.digest(), read.config.gpus.len()),
            (site.0.digest(), 1)
        );
    }
}
