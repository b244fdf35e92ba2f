//! The other side of a rejoin: says where the group stands, and sends the state.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::id::{ClusterId, Identity, NodeId};
use izar_common::quic::{self, Receiver, Sender};
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_common::wire::peer::{RejoinAnswer, RejoinRequest};
use izar_state::command::{Command, Reply};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::codec::{Codec, Frozen};
use super::transfer::{self, Sending};
use crate::pieces;
use crate::raft::Raft;

/// How long a request may take to arrive.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);

/// What a started member needs to answer one that has not started.
#[derive(Clone)]
pub struct Giver {
    pub raft: Raft,
    pub store: blob::Store,
    pub key: Arc<MasterKey>,
    pub cluster: ClusterId,
    pub codec: Codec,
    /// Only one transfer runs at a time, because each reads the whole state from disk.
    pub one: Arc<Semaphore>,
    pub sending: Sending,
}

impl Giver {
    /// Answers on a stream that `peer` opened with `Open::Rejoin`.
    pub async fn serve(
        &self,
        peer: &Identity,
        mut tx: Sender,
        mut rx: Receiver,
    ) -> anyhow::Result<()> {
        ensure!(
            self.raft.is_peer(&peer.node),
            "{peer} is no member of this group"
        );
        let peer = &peer.node;
        match timeout(REQUEST_LIMIT, rx.expect()).await?? {
            RejoinRequest::Standing => {
                let lead = self.raft.leadership().borrow().clone();
                // The other member trusts the leader's answer, so a leader first confirms that it
                // still leads and has applied everything that was committed.
                let sure = !lead.here || self.raft.read_index().await.is_ok();
                // A later life begins with a state that is in no log, so a member without data must
                // receive that state. After a change of members, it cannot know who voted at first.
                let known = self.raft.state().read(|state| {
                    state.starts_of(peer) > 0
                        || state.incarnation() > 1
                        || state.members().is_some()
                });
                if known {
                    self.raft.hold_log_for(peer);
                }
                let same = *self.raft.leadership().borrow() == lead;
                let leader = lead.leader.filter(|_| sure && same);
                tx.send(&RejoinAnswer::Standing {
                    term: lead.term,
                    leader,
                    known,
                })
                .await?;
            }
            RejoinRequest::Snapshot => match self.snapshot(peer).await {
                Ok((term, frozen, place)) => {
                    tx.send(&RejoinAnswer::Snapshot { term }).await?;
                    self.give(peer, frozen, place, &mut tx).await?;
                    log::info!(peer:%; "sent the state to a member that had lost its data");
                }
                Err(reason) => {
                    tx.send(&RejoinAnswer::Refused {
                        reason: format!("{reason:#}"),
                    })
                    .await?
                }
            },
            RejoinRequest::State => match self.state().await {
                Ok((term, frozen, place)) => {
                    tx.send(&RejoinAnswer::State {
                        applied: frozen.cut.applied,
                        term,
                    })
                    .await?;
                    self.give(peer, frozen, place, &mut tx).await?;
                    log::info!(peer:%; "sent the state to a member that was away for too long, or lacks texts");
                }
                Err(reason) => {
                    tx.send(&RejoinAnswer::Refused {
                        reason: format!("{reason:#}"),
                    })
                    .await?
                }
            },
        }
        quic::finish(&mut tx);
        quic::stopped(&mut tx).await;
        Ok(())
    }

    async fn give(
        &self,
        peer: &NodeId,
        frozen: Frozen,
        place: impl Send + 'static,
        tx: &mut Sender,
    ) -> anyhow::Result<()> {
        let store = self.store.clone();
        let cluster = self.cluster.clone();
        let key = self.key.clone();
        let write = self.codec.write;
        let pieces = pieces::give(move |out| {
            let written = write(frozen, &cluster, &key, &store, out);
            drop(place);
            written
        });
        let report = |bytes| {
            self.sending.send_replace(Some((peer.clone(), bytes)));
        };
        let given = transfer::give(pieces, tx, report).await;
        self.sending.send_replace(None);
        if given.is_err() {
            // The receiver must not take a partial transfer for a complete one.
            quic::reset(tx);
        }
        given
    }

    /// Reads the state on disk, and the term of its last entry. This needs no quorum, because all
    /// of it was committed.
    async fn state(&self) -> anyhow::Result<(u64, Frozen, impl Send + use<>)> {
        let place = self
            .one
            .clone()
            .try_acquire_owned()
            .context("it is being sent to another member")?;
        let frozen = Frozen::of(&self.raft, self.raft.on_disk()).await?;
        let (raft, applied) = (self.raft.clone(), frozen.cut.applied);
        let term = spawn_blocking(move || raft.term_of(applied))
            .await
            .context("read the log")??;
        Ok((term, frozen, place))
    }

    /// Commits an entry and reads the state at that entry or a later one. All entries since then
    /// are of the returned term.
    async fn snapshot(&self, peer: &NodeId) -> anyhow::Result<(u64, Frozen, impl Send + use<>)> {
        let place = self
            .one
            .clone()
            .try_acquire_owned()
            .context("it is being sent to another member")?;
        let lead = self.raft.leadership().borrow().clone();
        ensure!(lead.here, "it does not lead");
        let reply = self
            .raft
            .propose(Command::Readmit { node: peer.clone() })
            .await?;
        ensure!(reply == Reply::Done, "the entry was refused: {reply:?}");
        let disk = self.raft.durable().await?;
        let frozen = Frozen::of(&self.raft, disk).await?;
        // If this member has led in the same term all the time, the entries are of that term.
        ensure!(
            *self.raft.leadership().borrow() == lead,
            "it no longer leads"
        );
        Ok((lead.term, frozen, place))
    }
}
