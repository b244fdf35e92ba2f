//! The reasons why a job gets no worker, in the words that its client reads.

use std::fmt;

use izar_common::id::{DeploymentId, WorkerId};

/// Why no worker can take a job.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RoutingError {
    #[error("there is no deployment {0}")]
    NoDeployment(DeploymentId),
    #[error("no replica of {deployment} is ready ({states})")]
    NoReplicaReady {
        deployment: DeploymentId,
        states: UnavailableReplicaCounts,
    },
    #[error("all {replicas} ready replicas of {deployment} are full")]
    AllFull {
        deployment: DeploymentId,
        replicas: u32,
    },
    #[error(
        "a worker of {deployment} crashed while it had this request, and no replica can be spared to retry it"
    )]
    NoSpareReplica {
        deployment: DeploymentId,
        /// A crashed replica is expected back, and the job waits for it however long it loads.
        is_replica_expected: bool,
    },
    #[error("this request crashes workers")]
    CrashesWorkers,
    #[error("the replica {0}, which X-Izar-Replica names, cannot take the request")]
    PinnedReplicaUnavailable(WorkerId),
}

/// Counts the replicas that cannot take the job, by their state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UnavailableReplicaCounts {
    /// No agent has been found for it yet.
    pub unplaced: u32,
    /// Its agent is not connected to this controller.
    pub unreachable: u32,
    /// Assigned to an agent that has not reported it yet.
    pub unreported: u32,
    pub fetching: u32,
    pub loading: u32,
    pub backoff: u32,
    /// Its GPU or its server is not healthy.
    pub fenced: u32,
    /// Ready, but with another revision of the model.
    pub other_revision: u32,
}

impl fmt::Display for UnavailableReplicaCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            (self.unplaced, "without an agent"),
            (self.unreachable, "unreachable"),
            (self.unreported, "starting"),
            (self.fetching, "fetching the model"),
            (self.loading, "loading the model"),
            (self.backoff, "failed and waiting for a restart"),
            (self.fenced, "on an unhealthy GPU or server"),
            (self.other_revision, "with another revision"),
        ];
        let mut separator = "";
        for (count, label) in parts.into_iter().filter(|(count, _)| *count > 0) {
            write!(f, "{separator}{count} {label}")?;
            separator = ", ";
        }
        if separator.is_empty() {
            f.write_str("none is wanted")
        } else {
            Ok(())
        }
    }
}
