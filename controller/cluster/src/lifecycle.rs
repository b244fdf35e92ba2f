//! Leadership transfer while controllers drain or stop: one that leaves hands leadership to another one. If there is
//! none, it continues to lead.
//!
//! A member only hands over to one that stays longer: serving is longer than draining, and draining
//! is longer than stopping. So leadership never moves in a circle, even if every controller drains
//! or the whole site stops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use izar_common::id::NodeId;
use izar_common::quic::QuicEndpoint;
use izar_common::tasks;
use izar_common::wire::peer::ControllerLifecycle;
use izar_consensus::raft::{LEADERSHIP_TRANSFER_TIMEOUT, RaftHandle};
use tokio::sync::{Mutex, watch};

use crate::peers;

/// The backoff before a leaving controller that still leads checks again whether another one can.
const LEADERSHIP_TRANSFER_BACKOFF: Duration = Duration::from_secs(2);

/// What each other controller is doing; `None` if it does not respond.
type PeerLifecycles = Vec<(NodeId, Option<ControllerLifecycle>)>;

/// Drains and stops this controller, and transfers its leadership. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ControllerDrainer {
    state: LocalLifecycleState,
    raft: RaftHandle,
    endpoint: Arc<QuicEndpoint>,
}

/// No other controller serves clients. Contains what the others do instead, in words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "no other controller serves{0}, so clients would have nowhere to go; to drain this one anyway, use izar drain --force"
)]
pub struct LastServingControllerError(String);

impl ControllerDrainer {
    pub fn new(raft: RaftHandle, endpoint: Arc<QuicEndpoint>) -> Self {
        Self {
            state: LocalLifecycleState::default(),
            raft,
            endpoint,
        }
    }

    /// What this controller tells the others about itself.
    pub fn lifecycle(&self) -> ControllerLifecycle {
        *self.state.lifecycle.borrow()
    }

    /// Starts to drain and calls `on_begun`. Refused if no other controller serves, unless `force` is set.
    pub async fn drain(
        &self,
        force: bool,
        on_begun: impl FnOnce() + Send + 'static,
    ) -> Result<(), LastServingControllerError> {
        let this = self.clone();
        self.state
            .drain(
                force,
                async move { this.query_peers(&BTreeSet::new()).await },
                on_begun,
            )
            .await
    }

    /// Ends a drain and calls `on_ended`.
    pub async fn cancel_drain(&self, on_ended: impl FnOnce()) {
        let _guard = self.state.decision_lock.lock().await;
        if self
            .state
            .transition(ControllerLifecycle::Drains, ControllerLifecycle::Serves)
        {
            on_ended();
        }
    }

    /// Records that the process is about to end.
    pub fn mark_stopping(&self) {
        self.state
            .lifecycle
            .send_replace(ControllerLifecycle::Stops);
    }

    /// If this member leads, hands leadership to one that stays longer. Returns the leader, or
    /// `None` if there is no such member.
    pub async fn transfer_leadership(&self) -> Option<NodeId> {
        let mut candidates = Vec::new();
        if self.raft.leadership().borrow().is_leader {
            let away = self
                .raft
                .unreachable_peers()
                .into_iter()
                .map(|(node, _)| node)
                .collect();
            candidates = successors(self.lifecycle(), self.query_peers(&away).await);
        }
        self.raft
            .transfer_leadership(LEADERSHIP_TRANSFER_TIMEOUT, &candidates)
            .await
    }

    /// Keeps a leaving controller from leading while another one can.
    pub async fn avoid_leadership(&self) {
        let mut leadership = self.raft.leadership();
        let mut lifecycle = self.state.lifecycle.subscribe();
        loop {
            if lifecycle
                .wait_for(|lifecycle| *lifecycle != ControllerLifecycle::Serves)
                .await
                .is_err()
            {
                return;
            }
            tokio::select! {
                led = leadership.wait_for(|lead| lead.is_leader) => if led.is_err() { return },
                // Start again with the new state.
                _ = lifecycle.changed() => continue,
            }
            if self.transfer_leadership().await.is_none() {
                tokio::time::sleep(LEADERSHIP_TRANSFER_BACKOFF).await;
            }
        }
    }

    /// Asks the others what they are doing. Does not wait for those that are known to be away.
    async fn query_peers(&self, away: &BTreeSet<NodeId>) -> PeerLifecycles {
        let reachable: Vec<_> = self
            .raft
            .peer_addresses()
            .into_iter()
            .filter(|(node, _)| !away.contains(node))
            .collect();
        let peers = peers::query_all(&self.endpoint, &reachable).await;
        peers
            .into_iter()
            .map(|peer| (peer.node, peer.presence))
            .collect()
    }
}

/// The lifecycle of this controller. `decision_lock` allows one decision at a time.
#[derive(Debug, Clone)]
struct LocalLifecycleState {
    lifecycle: Arc<watch::Sender<ControllerLifecycle>>,
    decision_lock: Arc<Mutex<()>>,
}

impl Default for LocalLifecycleState {
    fn default() -> Self {
        Self {
            lifecycle: Arc::new(watch::Sender::new(ControllerLifecycle::Serves)),
            decision_lock: Arc::default(),
        }
    }
}

impl LocalLifecycleState {
    /// Runs in its own task: if an operator stops waiting, the controller must not be left half
    /// drained.
    async fn drain(
        &self,
        force: bool,
        others: impl Future<Output = PeerLifecycles> + Send + 'static,
        on_begun: impl FnOnce() + Send + 'static,
    ) -> Result<(), LastServingControllerError> {
        let this = self.clone();
        let decide = async move {
            let _guard = this.decision_lock.lock().await;
            // Change the state before asking the others. If two controllers drain at the same time,
            // at least one then sees the other.
            if this.transition(ControllerLifecycle::Serves, ControllerLifecycle::Drains) && !force {
                let others = others.await;
                let refused = !others
                    .iter()
                    .any(|(_, lifecycle)| *lifecycle == Some(ControllerLifecycle::Serves));
                // If the process was asked to stop meanwhile, it stays in that state.
                if refused
                    && this.transition(ControllerLifecycle::Drains, ControllerLifecycle::Serves)
                {
                    return Err(LastServingControllerError(describe_peers(&others)));
                }
            }
            on_begun();
            Ok(())
        };
        tokio::spawn(tasks::reporting_panic("drain", decide))
            .await
            .expect("the decision does not panic")
    }

    /// Changes the lifecycle from `from` to `to`. Returns whether it was `from`.
    fn transition(&self, from: ControllerLifecycle, to: ControllerLifecycle) -> bool {
        self.lifecycle.send_if_modified(|lifecycle| {
            let is_match = *lifecycle == from;
            if is_match {
                *lifecycle = to;
            }
            is_match
        })
    }
}

/// Among the controllers that stay longer than this one, returns those that stay longest.
fn successors(own_lifecycle: ControllerLifecycle, others: PeerLifecycles) -> Vec<NodeId> {
    let longest = others
        .iter()
        .filter_map(|(_, lifecycle)| *lifecycle)
        .min()
        .filter(|best| *best < own_lifecycle);
    others
        .into_iter()
        .filter(|(_, lifecycle)| longest.is_some() && *lifecycle == longest)
        .map(|(node, _)| node)
        .collect()
}

/// Returns for example ` (c2 drains, c3 does not answer)`, or nothing if there is no other
/// controller.
fn describe_peers(others: &[(NodeId, Option<ControllerLifecycle>)]) -> String {
    let word = |lifecycle: &Option<ControllerLifecycle>| match lifecycle {
        Some(ControllerLifecycle::Serves) => "serves",
        Some(ControllerLifecycle::Drains) => "drains",
        Some(ControllerLifecycle::Stops) => "stops",
        None => "does not answer",
    };
    let each: Vec<String> = others
        .iter()
        .map(|(node, lifecycle)| format!("{node} {}", word(lifecycle)))
        .collect();
    if each.is_empty() {
        String::new()
    } else {
        format!(" ({})", each.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;

    use ControllerLifecycle::{Drains, Serves, Stops};

    use super::*;

    fn others(presences: &[Option<ControllerLifecycle>]) -> PeerLifecycles {
        let id = |i: usize| NodeId::new(&format!("c{}", i + 2)).unwrap();
        presences
            .iter()
            .enumerate()
            .map(|(i, lifecycle)| (id(i), *lifecycle))
            .collect()
    }

    #[test]
    fn only_a_member_that_stays_longer_leads_instead() {
        let next = |own, presences: &[Option<ControllerLifecycle>]| {
            successors(own, others(presences))
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(next(Drains, &[Some(Drains), Some(Serves)]), ["c3"]);
        assert_eq!(next(Stops, &[Some(Drains), None]), ["c2"]);
        assert_eq!(
            next(Stops, &[Some(Drains), Some(Serves)]),
            ["c3"],
            "the longest"
        );
        let nobody: [&str; 0] = [];
        assert_eq!(
            next(Drains, &[Some(Drains), Some(Stops)]),
            nobody,
            "or it would come back at once"
        );
        assert_eq!(next(Stops, &[Some(Stops), None]), nobody);
        assert_eq!(next(Serves, &[Some(Serves)]), nobody);
    }

    #[tokio::test]
    async fn a_drain_is_completed_even_if_its_operator_stops_waiting() {
        for (answer, expected) in [(Serves, Drains), (Drains, Serves)] {
            let own = LocalLifecycleState::default();
            let (reply_tx, reply) = tokio::sync::oneshot::channel();
            let on_begun = Arc::new(AtomicBool::new(false));
            let asked = Arc::new(tokio::sync::Notify::new());
            let begins = on_begun.clone();
            let asks = asked.clone();
            let ask = async move {
                asks.notify_one();
                reply.await.unwrap()
            };
            tokio::select! {
                _ = own.drain(false, ask, move || begins.store(true, Relaxed)) => panic!("no controller has answered"),
                () = asked.notified() => {}
            }
            assert_eq!(*own.lifecycle.borrow(), Drains);
            reply_tx.send(others(&[Some(answer)])).unwrap();
            drop(own.decision_lock.lock().await);
            assert_eq!(
                (*own.lifecycle.borrow(), on_begun.load(Relaxed)),
                (expected, expected == Drains)
            );
        }
    }

    #[tokio::test]
    async fn a_refused_drain_does_not_cancel_a_stop() {
        let own = LocalLifecycleState::default();
        let stops = own.clone();
        let ask = async move {
            stops.lifecycle.send_replace(Stops);
            Vec::new()
        };
        assert_eq!(own.drain(false, ask, || ()).await, Ok(()));
        assert_eq!(*own.lifecycle.borrow(), Stops);
        assert!(
            own.drain(false, async { Vec::new() }, || ()).await.is_ok()
                && *own.lifecycle.borrow() == Stops
        );
    }

    #[test]
    fn a_refused_drain_says_what_the_others_do() {
        assert_eq!(
            describe_peers(&others(&[Some(Drains), None])),
            " (c2 drains, c3 does not answer)"
        );
        assert!(
            LastServingControllerError(describe_peers(&[]))
                .to_string()
                .starts_with("no other controller serves, ")
        );
    }
}
