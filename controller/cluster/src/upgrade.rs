//! Decides which feature level this controller agrees to, and reports it to the group.
//!
//! The site's level rises once every controller has agreed (`state/cluster/level`). A controller withholds
//! its agreement while an agent is too old, or while an operator holds the level.
//!
//! The hold is a file in the data directory, so that it can be set before a new program first starts.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use izar_common::id::NodeId;
use izar_common::wire::level::OLDEST_SERVED_LEVEL;
use izar_consensus::raft::{self, RaftHandle, RaftUnavailableError};
use izar_scheduler::fleet::FleetView;
use izar_state::cluster::level::{NEWEST_FEATURE_LEVEL, ProgramVersion};
use izar_state::command::Command;
use izar_state::{PlacementPlan, ReplicatedState};
use serde::{Deserialize, Serialize};
use tokio::fs::{self, File};
use tokio::sync::{Mutex, watch};

use crate::agents::AgentConnectionPool;

/// While this file exists in a controller's data directory, the level does not rise.
pub const FEATURE_LEVEL_HOLD_FILE: &str = "hold-level";

/// How long agents get to connect after a restart. Those without workers are in no plan, so nothing
/// else shows that they exist. An agent dials at least every four seconds.
const AGENT_RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often the hold and the agents are checked.
const UPGRADE_BLOCKER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What keeps one controller from agreeing to the newest level that it knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpgradeBlockers {
    pub is_held: bool,
    /// Agents that run an older version, or that have workers and have not connected.
    pub agents: BTreeSet<NodeId>,
}

/// A handle to this controller's part in an upgrade. Cheap to clone.
#[derive(Clone)]
pub struct FeatureLevelVoter(Arc<FeatureLevelVoterShared>);

struct FeatureLevelVoterShared {
    raft: RaftHandle,
    agents: AgentConnectionPool,
    data_dir: PathBuf,
    started_at: Instant,
    blockers: watch::Sender<UpgradeBlockers>,
    /// The last report that the group is known to have. Locked from a decision until its report is
    /// applied, so that an earlier agreement cannot overtake a hold.
    reported: Mutex<Option<ProgramVersion>>,
}

impl FeatureLevelVoter {
    pub fn new(options: &raft::RaftOptions, raft: RaftHandle, agents: AgentConnectionPool) -> Self {
        Self(Arc::new(FeatureLevelVoterShared {
            raft,
            agents,
            data_dir: options.data_dir.clone(),
            started_at: Instant::now(),
            blockers: watch::Sender::default(),
            reported: Mutex::default(),
        }))
    }

    /// What the last check found.
    pub fn blockers(&self) -> UpgradeBlockers {
        self.0.blockers.borrow().clone()
    }

    /// Keeps this controller's report up to date for ever. Cancellation-safe.
    pub async fn run(self) {
        let mut leadership = self.0.raft.leadership();
        loop {
            if let Err(error) = self.report_level().await {
                log::debug!(error:%; "could not report this node's version to the group yet");
            }
            tokio::select! {
                () = tokio::time::sleep(UPGRADE_BLOCKER_CHECK_INTERVAL) => {}
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    /// Creates or removes the hold, durably. It takes effect with the next [`FeatureLevelVoter::report_level`].
    pub async fn set_hold(&self, is_held: bool) -> anyhow::Result<()> {
        let path = self.0.data_dir.join(FEATURE_LEVEL_HOLD_FILE);
        let change = async {
            let changed = if is_held {
                File::create_new(&path).await.map(drop)
            } else {
                fs::remove_file(&path).await
            };
            match changed {
                Err(error)
                    if !matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) =>
                {
                    Err(error)
                }
                _ => File::open(&self.0.data_dir).await?.sync_all().await,
            }
        };
        change
            .await
            .with_context(|| format!("change {}", path.display()))
    }

    /// Returns once the group knows the level that this controller agrees to now.
    pub async fn report_level(&self) -> Result<(), RaftUnavailableError> {
        let raft = &self.0.raft;
        raft.rise_to_served_level().await?;
        let mut reported = self.0.reported.lock().await;
        let stored = || {
            raft.state()
                .read(|state| state.programs().get(&raft.origin().node).cloned())
        };
        if Some(self.decide_level().await) == *reported && stored() == *reported {
            return Ok(());
        }

        // This node's state may be outdated: the log can have a newer plan, or an earlier report.
        *reported = None;
        raft.read_index().await?;
        let program = self.decide_level().await;
        if stored().as_ref() != Some(&program) {
            let command = Command::ReportProgram {
                program: program.clone(),
                members: raft.membership().nodes(),
            };
            raft.propose(command).await?;
        }
        *reported = Some(program);
        Ok(())
    }

    async fn decide_level(&self) -> ProgramVersion {
        let FeatureLevelVoterShared {
            raft,
            agents,
            data_dir,
            started_at,
            ..
        } = &*self.0;
        // In doubt, the level counts as held, because a rise cannot be undone.
        let is_held = fs::try_exists(data_dir.join(FEATURE_LEVEL_HOLD_FILE))
            .await
            .unwrap_or(true);
        let config = raft.config().borrow().clone();
        let agents = awaited_agents(&agents.fleet(), &config.plan);
        let has_just_restarted =
            raft.origin().incarnation > 1 && started_at.elapsed() < AGENT_RECONNECT_GRACE_PERIOD;

        let level = if is_held || has_just_restarted || !agents.is_empty() {
            raft.state()
                .read(ReplicatedState::level)
                .max(OLDEST_SERVED_LEVEL)
        } else {
            NEWEST_FEATURE_LEVEL
        };
        self.0
            .blockers
            .send_replace(UpgradeBlockers { is_held, agents });
        ProgramVersion {
            level,
            ..ProgramVersion::current()
        }
    }
}

/// The agents that are not known to support the newest level.
fn awaited_agents(fleet: &FleetView, plan: &PlacementPlan) -> BTreeSet<NodeId> {
    let planned = plan.agents();
    let is_awaited = |agent: &&NodeId| {
        fleet
            .agents
            .get(*agent)
            .is_none_or(|view| view.level < NEWEST_FEATURE_LEVEL)
    };
    planned
        .chain(fleet.agents.keys())
        .filter(is_awaited)
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use izar_scheduler::fixture;
    use izar_state::fixture::name;

    use super::*;

    #[test]
    fn old_agents_and_planned_ones_that_never_connected_are_awaited() {
        let plan = fixture::config("m 2", "m.0@new m.1@unseen").plan;
        let mut fleet = FleetView::new(0);
        for (agent, level) in [
            ("new", NEWEST_FEATURE_LEVEL),
            ("old", NEWEST_FEATURE_LEVEL - 1),
        ] {
            fleet.agents.entry(name(agent)).or_default().level = level;
        }
        assert_eq!(
            awaited_agents(&fleet, &plan),
            [name("old"), name("unseen")].into()
        );

        fleet.forget(&name("old"));
        assert!(awaited_agents(&fleet, &PlacementPlan::default()).is_empty());
    }
}
