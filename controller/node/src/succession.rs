//! Hands leadership to a fitter member while this one cannot do a leader's work.
//!
//! Raft keeps a leader for as long as it sends heartbeats, even if its disk hangs or it hears no agent.
//! So each member tells the others how fit it is. `judge` decides; this gathers the facts.

mod judge;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use izar_cluster::agents::Agents;
use izar_cluster::leave::Leaving;
use izar_cluster::sites::Sites;
use izar_common::planted::Bug;
use izar_common::wire::peer::Presence;
use izar_consensus::raft::{HAND_OVER, Hindrance, Raft};
use izar_state::cluster::members::Stage;

use crate::Cluster;
use judge::{Facts, Judge, Peer};

/// The time between two checks, and so the unit of the judge's limits.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// An agent counts for this long after its last report, so one that only reconnects is never missed.
const HEARD_WITHIN: Duration = Duration::from_secs(5);

/// A handle to the loop. Cheap to clone.
#[derive(Clone)]
pub struct Succession {
    raft: Raft,
    agents: Agents,
    sites: Sites,
    leaving: Leaving,
    has_other_pepper: Arc<AtomicBool>,
}

impl Succession {
    pub(crate) fn new(raft: Raft, cluster: &Cluster) -> Self {
        Self {
            raft,
            agents: cluster.agents.clone(),
            sites: cluster.sites.clone(),
            leaving: cluster.leaving.clone(),
            has_other_pepper: Arc::default(),
        }
    }

    /// Notes whether this member's pepper differs from its site's. The other site would accept nothing from it.
    pub fn set_other_pepper(&self, differs: bool) {
        self.has_other_pepper.store(differs, Relaxed);
    }

    /// Cancellation-safe.
    pub(crate) async fn run(self) {
        let mut judge = Judge::default();
        loop {
            let (fitness, verdict) = judge.check(&self.facts(), &self.voters());
            self.raft.report_fitness(fitness);
            if let Some((reason, successors)) = verdict
                && !Bug::UnfitLeaderStays.is_planted()
            {
                log::warn!(reason:%; "this leader is unfit, and hands over");
                self.raft.hand_over(HAND_OVER, &successors).await;
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    fn facts(&self) -> Facts {
        let raft = &self.raft;
        let leadership = raft.leadership().borrow().clone();
        let hindrance = raft.hindrance();
        Facts {
            leads: leadership.here,
            is_serving: leadership.leader.is_some()
                && hindrance.is_none()
                && !raft.old_copy().is_recovering()
                && self.leaving.presence() == Presence::Serves,
            times_out: matches!(hindrance, Some(Hindrance::Lagging | Hindrance::Stalled)),
            has_other_pepper: self.has_other_pepper.load(Relaxed),
            progress: raft.progress(),
            agents: self.agents.heard_within(HEARD_WITHIN),
            reaches_partner: self.sites.reaches_partner(),
            missing_peers: raft.away().len(),
        }
    }

    /// The other voters that this member reaches.
    fn voters(&self) -> Vec<Peer> {
        let members = self.raft.members();
        let away = self.raft.away();
        let mut reports = self.raft.peer_reports();
        reports.retain(|(node, report)| {
            let votes = members
                .get(node)
                .is_some_and(|it| it.stage == Stage::Voting);
            votes && !report.has_failed && away.iter().all(|(other, _)| other != node)
        });
        reports
            .into_iter()
            .map(|(node, report)| (node, report.fitness))
            .collect()
    }
}
