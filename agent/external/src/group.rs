//! Makes the workers of one replica start together and fail together.
//!
//! Each member keeps a TCP connection to the first. No engine starts before all have connected, however long one
//! server takes to fetch the model. When a connection ends or falls silent, both sides exit, and so all do:
//! engines themselves hang when a rank is lost. This needs no controller. The connections carry only heartbeats.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures_util::future::select_all;
use izar_common::id::Hash;
use izar_common::wire::external::Group;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

const HEARTBEAT: Duration = Duration::from_millis(250);
/// A restart takes minutes, so a short outage of the network must not cause one.
const SILENCE: Duration = Duration::from_secs(10);

/// What the first worker sends in place of a heartbeat until all are there.
const WAIT: u8 = 0;
const RUN: u8 = 1;

/// Connections to other members, by what they are called in errors.
#[derive(Default)]
pub struct Members(BTreeMap<String, TcpStream>);

impl Members {
    /// Returns when all members are there.
    pub async fn gather(group: &Group, revision: Hash) -> anyhow::Result<Self> {
        // A worker of an earlier plan may still be calling the same port.
        let greeting = |rank: u32| {
            izar_common::blob::hash(
                serde_json::json!([revision, group.members, rank])
                    .to_string()
                    .as_bytes(),
            )
            .0
        };
        if group.rank > 0 {
            loop {
                match join(group, greeting(group.rank)).await {
                    Ok(stream) => return Ok(Self([(group.head.ip().to_string(), stream)].into())),
                    Err(_) => sleep(HEARTBEAT).await,
                }
            }
        }

        let listener = TcpListener::bind(group.head).await.with_context(|| {
            format!(
                "listen on {}, the engine's address and port in agent.toml",
                group.head
            )
        })?;
        let mut members = BTreeMap::new();
        while members.len() < group.members.len() {
            if let Ok(accepted) = timeout(HEARTBEAT, listener.accept()).await {
                let (mut stream, _) = accepted?;
                let mut said = [0; 32];
                let _ = timeout(4 * HEARTBEAT, stream.read_exact(&mut said)).await;
                let member = (1..)
                    .zip(&group.members)
                    .find(|(rank, _)| greeting(*rank) == said);
                members.extend(member.map(|(_, (agent, _))| (agent.to_string(), stream)));
            }
            for (agent, mut stream) in std::mem::take(&mut members) {
                if stream.write_u8(WAIT).await.is_ok() {
                    members.insert(agent, stream);
                }
            }
        }
        Ok(Self(members))
    }

    /// Returns when a member has failed; never, if there is none.
    pub async fn lost(self) -> anyhow::Error {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        let watch = |(name, stream)| {
            Box::pin(async move {
                let Err(_) = exchange_heartbeats(stream).await;
                anyhow!("the replica's part on {name} has ended or cannot be reached")
            })
        };
        select_all(self.0.into_iter().map(watch)).await.0
    }
}

async fn join(group: &Group, greeting: [u8; 32]) -> anyhow::Result<TcpStream> {
    let mut stream = timeout(SILENCE, TcpStream::connect(group.head)).await??;
    stream.write_all(&greeting).await?;
    while timeout(SILENCE, stream.read_u8()).await?? != RUN {}
    Ok(stream)
}

async fn exchange_heartbeats(mut stream: TcpStream) -> anyhow::Result<Infallible> {
    loop {
        stream.write_u8(RUN).await?;
        timeout(SILENCE, stream.read_u8()).await??;
        sleep(HEARTBEAT).await;
    }
}
