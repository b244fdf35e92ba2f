//! Leadership while controllers drain or stop: one that leaves hands leadership to another one. If
//! there is none, it continues to lead.
//!
//! A member only hands over to one that stays longer: serving is longer than draining, and draining
//! is longer than stopping. So leadership never moves in a circle, even if every controller drains
//! or the whole site stops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use izar_common::id::NodeId;
use izar_common::quic::Endpoint;
use izar_common::tasks;
use izar_common::wire::peer::Presence;
use izar_consensus::raft::{HAND_OVER, Raft};
use tokio::sync::{Mutex, watch};

use crate::peers;

/// Pause before a leaving controller that still leads checks again whether another one can.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// What each other controller is doing; `None` if it does not answer.
type Others = Vec<(NodeId, Option<Presence>)>;

/// This controller's state in this regard. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Leaving {
    own: Own,
    raft: Raft,
    endpoint: Arc<Endpoint>,
}

/// No other controller serves clients. Contains what the others do instead, in words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "no other controller serves{0}, so clients would have nowhere to go; to drain this one anyway, use izar drain --force"
)]
pub struct LastToServe(String);

impl Leaving {
    pub fn new(raft: Raft, endpoint: Arc<Endpoint>) -> Self {
        Self {
            own: Own::default(),
            raft,
            endpoint,
        }
    }

    /// What this controller tells the others about itself.
    pub fn presence(&self) -> Presence {
        *self.own.presence.borrow()
    }

    /// Starts to drain and calls `begun`. Refused if no other controller serves, unless `force` is
    /// set.
    pub async fn drain(
        &self,
        force: bool,
        begun: impl FnOnce() + Send + 'static,
    ) -> Result<(), LastToServe> {
        let this = self.clone();
        self.own
            .drain(
                force,
                async move { this.ask(&BTreeSet::new()).await },
                begun,
            )
            .await
    }

    /// Ends a drain and calls `ended`.
    pub async fn stay(&self, ended: impl FnOnce()) {
        let _one = self.own.deciding.lock().await;
        if self.own.turn(Presence::Drains, Presence::Serves) {
            ended();
        }
    }

    /// Records that the process is about to end.
    pub fn stop(&self) {
        self.own.presence.send_replace(Presence::Stops);
    }

    /// If this member leads, hands leadership to one that stays longer. Returns the leader, or
    /// `None` if there is no such member.
    pub async fn hand_over(&self) -> Option<NodeId> {
        let mut to = Vec::new();
        if self.raft.leadership().borrow().here {
            let away = self.raft.away().into_iter().map(|(node, _)| node).collect();
            to = successors(self.presence(), self.ask(&away).await);
        }
        self.raft.hand_over(HAND_OVER, &to).await
    }

    /// Keeps a leaving controller from leading while another one can.
    pub async fn watch(&self) {
        let (mut leadership, mut presence) =
            (self.raft.leadership(), self.own.presence.subscribe());
        loop {
            if presence
                .wait_for(|presence| *presence != Presence::Serves)
                .await
                .is_err()
            {
                return;
            }
            tokio::select! {
                led = leadership.wait_for(|lead| lead.here) => if led.is_err() { return },
                // Start again with the new state.
                _ = presence.changed() => continue,
            }
            if self.hand_over().await.is_none() {
                tokio::time::sleep(ASK_AGAIN).await;
            }
        }
    }

    /// Asks the others what they are doing. Does not wait for those that are known to be away.
    async fn ask(&self, away: &BTreeSet<NodeId>) -> Others {
        let here: Vec<_> = self
            .raft
            .others()
            .into_iter()
            .filter(|(node, _)| !away.contains(node))
            .collect();
        let peers = peers::ask_all(&self.endpoint, &here).await;
        peers
            .into_iter()
            .map(|peer| (peer.node, peer.presence))
            .collect()
    }
}

/// The state of this controller. `deciding` allows one decision at a time.
#[derive(Debug, Clone)]
struct Own {
    presence: Arc<watch::Sender<Presence>>,
    deciding: Arc<Mutex<()>>,
}

impl Default for Own {
    fn default() -> Self {
        Self {
            presence: Arc::new(watch::Sender::new(Presence::Serves)),
            deciding: Arc::default(),
        }
    }
}

impl Own {
    /// Runs in its own task: if an operator stops waiting, the controller must not be left half
    /// drained.
    async fn drain(
        &self,
        force: bool,
        others: impl Future<Output = Others> + Send + 'static,
        begun: impl FnOnce() + Send + 'static,
    ) -> Result<(), LastToServe> {
        let this = self.clone();
        let decide = async move {
            let _one = this.deciding.lock().await;
            // Change the state before asking the others. If two controllers drain at the same time,
            // at least one then sees the other.
            if this.turn(Presence::Serves, Presence::Drains) && !force {
                let others = others.await;
                let refused = !others
                    .iter()
                    .any(|(_, presence)| *presence == Some(Presence::Serves));
                // If the process was was_asked to stop meanwhile, that stays.
                if refused && this.turn(Presence::Drains, Presence::Serves) {
                    return Err(LastToServe(in_words(&others)));
                }
            }
            begun();
            Ok(())
        };
        tokio::spawn(tasks::job("drain", decide))
            .await
            .expect("the decision does not panic")
    }

    /// Changes from one presence to another; returns whether it was in the first.
    fn turn(&self, from: Presence, to: Presence) -> bool {
        self.presence.send_if_modified(|presence| {
            let turns = *presence == from;
            if turns {
                *presence = to;
            }
            turns
        })
    }
}

/// Among the controllers that stay longer than this one, returns those that stay longest.
fn successors(own: Presence, others: Others) -> Vec<NodeId> {
    let stays = others
        .iter()
        .filter_map(|(_, presence)| *presence)
        .min()
        .filter(|best| *best < own);
    others
        .into_iter()
        .filter(|(_, presence)| stays.is_some() && *presence == stays)
        .map(|(node, _)| node)
        .collect()
}

/// Returns for example ` (c2 drains, c3 does not answer)`, or nothing if there is no other
/// controller.
fn in_words(others: &[(NodeId, Option<Presence>)]) -> String {
    let word = |presence: &Option<Presence>| match presence {
        Some(Presence::Serves) => "serves",
        Some(Presence::Drains) => "drains",
        Some(Presence::Stops) => "stops",
        None => "does not answer",
    };
    let each: Vec<String> = others
        .iter()
        .map(|(node, presence)| format!("{node} {}", word(presence)))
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

    use Presence::{Drains, Serves, Stops};

    use super::*;

    fn others(presences: &[Option<Presence>]) -> Others {
        let id = |i: usize| NodeId::new(&format!("c{}", i + 2)).unwrap();
        presences
            .iter()
            .enumerate()
            .map(|(i, presence)| (id(i), *presence))
            .collect()
    }

    #[test]
    fn only_a_member_that_stays_longer_leads_instead() {
        let next = |own, presences: &[Option<Presence>]| {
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
            let (own, (reply_tx, reply)) = (Own::default(), tokio::sync::oneshot::channel());
            let (begun, asked) = (
                Arc::new(AtomicBool::new(false)),
                Arc::new(tokio::sync::Notify::new()),
            );
            let (begins, asks) = (begun.clone(), asked.clone());
            let ask = async move {
                asks.notify_one();
                reply.await.unwrap()
            };
            tokio::select! {
                _ = own.drain(false, ask, move || begins.store(true, Relaxed)) => panic!("no controller has answered"),
                () = asked.notified() => {}
            }
            assert_eq!(*own.presence.borrow(), Drains);
            reply_tx.send(others(&[Some(answer)])).unwrap();
            drop(own.deciding.lock().await);
            assert_eq!(
                (*own.presence.borrow(), begun.load(Relaxed)),
                (expected, expected == Drains)
            );
        }
    }

    #[tokio::test]
    async fn a_refused_drain_does_not_cancel_a_stop() {
        let own = Own::default();
        let stops = own.clone();
        let ask = async move {
            stops.presence.send_replace(Stops);
            Vec::new()
        };
        assert_eq!(own.drain(false, ask, || ()).await, Ok(()));
        assert_eq!(*own.presence.borrow(), Stops);
        assert!(
            own.drain(false, async { Vec::new() }, || ()).await.is_ok()
                && *own.presence.borrow() == Stops
        );
    }

    #[test]
    fn a_refused_drain_says_what_the_others_do() {
        assert_eq!(
            in_words(&others(&[Some(Drains), None])),
            " (c2 drains, c3 does not answer)"
        );
        assert!(
            LastToServe(in_words(&[]))
                .to_string()
                .starts_with("no other controller serves, ")
        );
    }
}
