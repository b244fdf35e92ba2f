//! The other side of a rejoin: responds to status queries, and sends snapshots.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::blob;
use izar_common::id::{ClusterId, NodeId, NodeIdentity};
use izar_common::quic::{self, StreamReceiver, StreamSender};
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_common::wire::peer::{RejoinRequest, RejoinResponse};
use izar_state::command::{Command, CommandReply};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::codec::{RaftSnapshot, SnapshotCodec};
use super::transfer::{self, SnapshotSendProgress};
use crate::chunk_pipe;
use crate::raft::RaftHandle;

/// How long a request may take to arrive.
const REJOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the rejoin requests of members that have not started, and of members that lack texts.
#[derive(Clone)]
pub struct RejoinRequestServer {
    pub raft: RaftHandle,
    pub models: blob::BlobStore,
    pub master_key: Arc<MasterKey>,
    pub cluster: ClusterId,
    pub codec: SnapshotCodec,
    /// Only one transfer runs at a time, because each reads the whole state from disk.
    pub transfer_slot: Arc<Semaphore>,
    pub progress: SnapshotSendProgress,
}

/// A snapshot that is ready to be sent.
struct PreparedSnapshot {
    /// The term of its last entry.
    term: u64,
    snapshot: RaftSnapshot,
    /// Holds [`RejoinRequestServer::transfer_slot`] until the snapshot has been written.
    permit: OwnedSemaphorePermit,
}

impl RejoinRequestServer {
    /// Responds on a stream that `peer` opened with `StreamKind::Rejoin`.
    pub async fn serve(
        &self,
        peer: &NodeIdentity,
        mut tx: StreamSender,
        mut rx: StreamReceiver,
    ) -> anyhow::Result<()> {
        ensure!(
            self.raft.is_peer(&peer.node),
            "{peer} is no member of this group"
        );
        let peer = &peer.node;
        match timeout(REJOIN_REQUEST_TIMEOUT, rx.expect()).await?? {
            RejoinRequest::Standing => {
                let leadership = self.raft.leadership().borrow().clone();
                // The other member trusts the leader's response, so a leader first confirms with a read index that it
                // still leads and has applied everything that was committed.
                let is_confirmed = !leadership.is_leader || self.raft.read_index().await.is_ok();
                // A later life begins with a state that is in no log, so a member without data must install a snapshot.
                // After a conf change, it cannot know the initial voters.
                let requires_snapshot = self.raft.state().read(|state| {
                    state.last_incarnation_of(peer) > 0
                        || state.life_number() > 1
                        || state.members().is_some()
                });
                if requires_snapshot {
                    self.raft.hold_compaction_for(peer);
                }
                let is_unchanged = *self.raft.leadership().borrow() == leadership;
                let leader = leadership.leader.filter(|_| is_confirmed && is_unchanged);
                tx.send(&RejoinResponse::Standing {
                    term: leadership.term,
                    leader,
                    known: requires_snapshot,
                })
                .await?;
            }
            RejoinRequest::Snapshot => match self.snapshot_after_readmit(peer).await {
                Ok(PreparedSnapshot {
                    term,
                    snapshot,
                    permit,
                }) => {
                    tx.send(&RejoinResponse::Snapshot { term }).await?;
                    self.send_snapshot(peer, snapshot, permit, &mut tx).await?;
                    log::info!(peer:%; "sent the state to a member that had lost its data");
                }
                Err(reason) => {
                    tx.send(&RejoinResponse::Refused {
                        reason: format!("{reason:#}"),
                    })
                    .await?
                }
            },
            RejoinRequest::State => match self.snapshot_for_lagging_member().await {
                Ok(PreparedSnapshot {
                    term,
                    snapshot,
                    permit,
                }) => {
                    tx.send(&RejoinResponse::State {
                        applied: snapshot.audit_trail.applied_index,
                        term,
                    })
                    .await?;
                    self.send_snapshot(peer, snapshot, permit, &mut tx).await?;
                    log::info!(peer:%; "sent the state to a member that was away for too long, or lacks texts");
                }
                Err(reason) => {
                    tx.send(&RejoinResponse::Refused {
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

    async fn send_snapshot(
        &self,
        peer: &NodeId,
        snapshot: RaftSnapshot,
        permit: OwnedSemaphorePermit,
        tx: &mut StreamSender,
    ) -> anyhow::Result<()> {
        let models = self.models.clone();
        let cluster = self.cluster.clone();
        let key = self.master_key.clone();
        let write = self.codec.write;
        let chunks = chunk_pipe::spawn_chunk_writer(move |out| {
            let written = write(snapshot, &cluster, &key, &models, out);
            drop(permit);
            written
        });
        let report_progress = |bytes| {
            self.progress.send_replace(Some((peer.clone(), bytes)));
        };
        let sent = transfer::send_chunks(chunks, tx, report_progress).await;
        self.progress.send_replace(None);
        if sent.is_err() {
            // The receiver must not take a partial transfer for a complete one.
            quic::reset(tx);
        }
        sent
    }

    /// Takes a snapshot of the state on disk, and reads the term of its last entry. This needs no quorum, because all
    /// of it was committed.
    async fn snapshot_for_lagging_member(&self) -> anyhow::Result<PreparedSnapshot> {
        let permit = self
            .transfer_slot
            .clone()
            .try_acquire_owned()
            .context("it is being sent to another member")?;
        let snapshot = RaftSnapshot::capture(&self.raft, self.raft.disk_reader()).await?;
        let raft = self.raft.clone();
        let applied_index = snapshot.audit_trail.applied_index;
        let term = spawn_blocking(move || raft.term_of(applied_index))
            .await
            .context("read the log")??;
        Ok(PreparedSnapshot {
            term,
            snapshot,
            permit,
        })
    }

    /// Commits a `Readmit` entry, and takes a snapshot at that entry or a later one. All entries since then are of the
    /// returned term.
    async fn snapshot_after_readmit(&self, peer: &NodeId) -> anyhow::Result<PreparedSnapshot> {
        let permit = self
            .transfer_slot
            .clone()
            .try_acquire_owned()
            .context("it is being sent to another member")?;
        let leadership = self.raft.leadership().borrow().clone();
        ensure!(leadership.is_leader, "it does not lead");
        let reply = self
            .raft
            .propose(Command::Readmit { node: peer.clone() })
            .await?;
        ensure!(
            reply == CommandReply::Done,
            "the entry was refused: {reply:?}"
        );
        let reader = self.raft.wait_for_flush().await?;
        let snapshot = RaftSnapshot::capture(&self.raft, reader).await?;
        // If this member has led in the same term all the time, the entries are of that term.
        ensure!(
            *self.raft.leadership().borrow() == leadership,
            "it no longer leads"
        );
        Ok(PreparedSnapshot {
            term: leadership.term,
            snapshot,
            permit,
        })
    }
}
