//! Decides when quinn's tasks run, and with that how much one packet carries.
//!
//! Each write to a stream wakes its connection's task, and Tokio runs the task that was woken last before all others.
//! When a worker's step wakes a thousand streams, each token would so leave in a packet of its own. On an agent,
//! quinn's tasks therefore first let the tasks run that are ready. No timer is involved, so a lone stream does not wait.

use std::future::poll_fn;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};

use crate::id::NodeRole;
use crate::tasks;

/// Controllers send at once, because Raft must not wait behind their streams.
pub(super) fn for_role(role: NodeRole) -> Arc<dyn Runtime> {
    if role == NodeRole::Agent {
        Arc::new(YieldingRuntime)
    } else {
        Arc::new(TokioRuntime)
    }
}

#[derive(Debug)]
struct YieldingRuntime;

impl Runtime for YieldingRuntime {
    fn spawn(&self, driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::spawn(tasks::reporting_panic("quic", yield_before_polls(driver)));
    }

    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(deadline)
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// A task that wakes itself goes to the end of Tokio's queue.
fn yield_before_polls(mut work: impl Future<Output = ()> + Unpin) -> impl Future<Output = ()> {
    let mut must_yield = false;
    poll_fn(move |context| {
        must_yield = !must_yield;
        if must_yield {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Pin::new(&mut work).poll(context)
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn what_ready_tasks_write_is_taken_together() {
        const STREAMS: usize = 50;
        let (writes, mut written) = mpsc::channel(STREAMS);
        let (packets, mut sent) = mpsc::channel(STREAMS);
        YieldingRuntime.spawn(Box::pin(async move {
            while let count @ 1.. = written.recv_many(&mut Vec::new(), STREAMS).await {
                packets.send(count).await.unwrap();
            }
        }));
        writes.send(()).await.unwrap();
        assert_eq!(sent.recv().await, Some(1));

        tokio::spawn(async move {
            for _ in 0..STREAMS {
                let writes = writes.clone();
                tokio::spawn(async move { writes.send(()).await });
            }
        });
        let count = sent.recv().await.unwrap();
        assert!(count > STREAMS / 2, "{count}");
    }
}
