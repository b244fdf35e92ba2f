//! Tripwires: TCP connections that agents hold open, and that break the moment their agent's
//! process dies.
//!
//! QUIC only notices a dead peer by its silence. A tripwire carries nothing but the random token that identifies it. It
//! is only a hint: if its connection breaks and the agent reports right afterwards, the agent is fine. So nobody gains
//! anything by cutting one, and if it cannot be opened, for example because of a firewall, noticing a dead agent takes
//! a second longer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use izar_common::descriptors::ConnectionDirection;
use izar_common::tasks;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The random bytes that identify a tripwire.
pub type LivenessTripwireToken = [u8; 16];

/// One connection for each agent that the fleet view can hold, and as many again that come and go.
const MAX_LIVENESS_TRIPWIRE_CONNECTIONS: usize = 2048;

/// How long a new connection may take to send its token.
const LIVENESS_TRIPWIRE_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// All tripwires of this controller.
#[derive(Debug, Default)]
pub struct LivenessTripwireRegistry {
    armed: Mutex<HashMap<LivenessTripwireToken, Arc<Notify>>>,
}

/// The tripwire of one session, until it is dropped.
#[derive(Debug)]
pub struct AgentLivenessTripwire {
    pub token: LivenessTripwireToken,
    broken: Arc<Notify>,
    server: Arc<LivenessTripwireRegistry>,
}

impl LivenessTripwireRegistry {
    fn armed(&self) -> MutexGuard<'_, HashMap<LivenessTripwireToken, Arc<Notify>>> {
        self.armed
            .lock()
            .expect("no panic while the wires are held")
    }

    /// Creates a tripwire that an agent can be told about.
    pub fn arm(self: &Arc<Self>) -> AgentLivenessTripwire {
        let token = rand::random();
        let broken = Arc::new(Notify::new());
        self.armed().insert(token, broken.clone());
        AgentLivenessTripwire {
            token,
            broken,
            server: self.clone(),
        }
    }

    /// Accepts connections until `stop`.
    pub async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        stop: CancellationToken,
        tasks: TaskTracker,
    ) {
        let permits = Arc::new(Semaphore::new(MAX_LIVENESS_TRIPWIRE_CONNECTIONS));
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            // If there is no free permit or no file descriptor left, agents are watched by their reports alone.
            let (Ok((stream, _)), Ok(permit)) = (accepted, permits.clone().try_acquire_owned())
            else {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };
            if !ConnectionDirection::Incoming.has_capacity_for(&stream) {
                continue;
            }
            let server = self.clone();
            let stop = stop.clone();
            tasks.spawn(tasks::reporting_panic("tripwire", async move {
                stop.run_until_cancelled(server.watch_connection(stream))
                    .await;
                drop(permit);
            }));
        }
    }

    /// Waits until a connection breaks, and notifies the session that it belongs to.
    async fn watch_connection(&self, mut stream: TcpStream) {
        let mut token = LivenessTripwireToken::default();
        match tokio::time::timeout(
            LIVENESS_TRIPWIRE_HANDSHAKE_TIMEOUT,
            stream.read_exact(&mut token),
        )
        .await
        {
            Ok(Ok(_)) => {}
            _ => return,
        }
        let Some(broken) = self.armed().get(&token).cloned() else {
            return;
        };
        // Agents send nothing more. If a byte arrives, the connection is not from one of them.
        let _ = stream.read(&mut [0]).await;
        broken.notify_one();
    }
}

impl AgentLivenessTripwire {
    /// Waits until the connection that presented this token breaks. Cancellation-safe.
    pub async fn wait_until_broken(&self) {
        self.broken.notified().await;
    }
}

impl Drop for AgentLivenessTripwire {
    fn drop(&mut self) {
        self.server.armed().remove(&self.token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn a_broken_tripwire_notifies_its_own_session_only() {
        let wires = Arc::new(LivenessTripwireRegistry::default());
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(wires.clone().serve(listener, stop.clone(), tasks.clone()));
        let ours = wires.arm();
        let other = wires.arm();
        let mut stranger = TcpStream::connect(address).await.unwrap();
        stranger.write_all(&[7; 16]).await.unwrap();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&ours.token).await.unwrap();
        assert_eq!(
            stranger.read(&mut [0]).await.unwrap(),
            0,
            "unknown words are refused"
        );
        assert!(
            tokio::time::timeout(Duration::from_millis(50), ours.wait_until_broken())
                .await
                .is_err(),
            "it stands"
        );
        drop(stream);
        tokio::time::timeout(Duration::from_secs(180), ours.wait_until_broken())
            .await
            .expect("the session is notified");
        assert!(
            tokio::time::timeout(Duration::from_millis(10), other.wait_until_broken())
                .await
                .is_err()
        );
        drop((ours, other));
        assert!(wires.armed().is_empty());
        stop.cancel();
        serving.await.unwrap();
        tasks.close();
        tasks.wait().await;
    }
}
