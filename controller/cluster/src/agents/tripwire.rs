//! Tripwires: TCP connections that agents hold open, and that break the moment their agent's
//! process dies.
//!
//! QUIC only notices a dead peer by its silence. A tripwire carries nothing but the random words
//! that name it. It is only a hint: if its connection breaks and the agent reports right
//! afterwards, the agent is fine. So nobody gains anything by cutting one, and if it cannot be
//! opened, for example because of a firewall, noticing a dead agent takes a second longer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use izar_common::descriptors::Direction;
use izar_common::tasks;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Names a tripwire.
pub type Words = [u8; 16];

/// Connections at once: one for each agent that can be remembered, and as many again that come and
/// go.
const CONNECTIONS: usize = 2048;

/// How long a new connection may take to send its words.
const WORDS_LIMIT: Duration = Duration::from_secs(5);

/// All tripwires of this controller.
#[derive(Debug, Default)]
pub struct Tripwires {
    armed: Mutex<HashMap<Words, Arc<Notify>>>,
}

/// The tripwire of one session, until it is dropped.
#[derive(Debug)]
pub struct Tripwire {
    pub words: Words,
    fell: Arc<Notify>,
    all: Arc<Tripwires>,
}

impl Tripwires {
    fn armed(&self) -> MutexGuard<'_, HashMap<Words, Arc<Notify>>> {
        self.armed
            .lock()
            .expect("no panic while the wires are held")
    }

    /// Creates a tripwire that an agent can be told about.
    pub fn arm(self: &Arc<Self>) -> Tripwire {
        let (words, fell) = (rand::random(), Arc::new(Notify::new()));
        self.armed().insert(words, fell.clone());
        Tripwire {
            words,
            fell,
            all: self.clone(),
        }
    }

    /// Accepts connections until `stop`.
    pub async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        stop: CancellationToken,
        tasks: TaskTracker,
    ) {
        let places = Arc::new(Semaphore::new(CONNECTIONS));
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            // If there is no free place or no file descriptor left, agents are watched by their
            // reports alone.
            let (Ok((stream, _)), Ok(place)) = (accepted, places.clone().try_acquire_owned())
            else {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };
            if !Direction::Incoming.has_room_for(&stream) {
                continue;
            }
            let (wires, stop) = (self.clone(), stop.clone());
            tasks.spawn(tasks::job("tripwire", async move {
                stop.run_until_cancelled(wires.hold(stream)).await;
                drop(place);
            }));
        }
    }

    /// Waits until a connection breaks, and notifies the session that it belongs to.
    async fn hold(&self, mut stream: TcpStream) {
        let mut words = Words::default();
        match tokio::time::timeout(WORDS_LIMIT, stream.read_exact(&mut words)).await {
            Ok(Ok(_)) => {}
            _ => return,
        }
        let Some(fell) = self.armed().get(&words).cloned() else {
            return;
        };
        // Agents send nothing more. If a byte arrives, the connection is not from one of them.
        let _ = stream.read(&mut [0]).await;
        fell.notify_one();
    }
}

impl Tripwire {
    /// Waits until the connection with these words breaks. Cancellation-safe.
    pub async fn fell(&self) {
        self.fell.notified().await;
    }
}

impl Drop for Tripwire {
    fn drop(&mut self) {
        self.all.armed().remove(&self.words);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn a_broken_tripwire_notifies_its_own_session_only() {
        let (wires, stop, tasks) = (
            Arc::new(Tripwires::default()),
            CancellationToken::new(),
            TaskTracker::new(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(wires.clone().serve(listener, stop.clone(), tasks.clone()));
        let (ours, other) = (wires.arm(), wires.arm());
        let mut stranger = TcpStream::connect(address).await.unwrap();
        stranger.write_all(&[7; 16]).await.unwrap();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&ours.words).await.unwrap();
        assert_eq!(
            stranger.read(&mut [0]).await.unwrap(),
            0,
            "unknown words are refused"
        );
        assert!(
            tokio::time::timeout(Duration::from_millis(50), ours.fell())
                .await
                .is_err(),
            "it stands"
        );
        drop(stream);
        tokio::time::timeout(Duration::from_secs(180), ours.fell())
            .await
            .expect("the session is notified");
        assert!(
            tokio::time::timeout(Duration::from_millis(10), other.fell())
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
