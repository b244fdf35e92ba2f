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
use izar_common::wire::external::MultiNodeGroup;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

const GROUP_MEMBER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A restart takes minutes, so a short outage of the network must not cause one.
const GROUP_MEMBER_SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the first worker sends in place of a heartbeat until all members have connected.
const GROUP_HEARTBEAT_WAITING_BYTE: u8 = 0;
const GROUP_HEARTBEAT_RUN_BYTE: u8 = 1;

/// Connections to other members, by what they are called in errors.
#[derive(Default)]
pub struct EngineGroupConnections(BTreeMap<String, TcpStream>);

impl EngineGroupConnections {
    /// Returns when all members have connected.
    pub async fn rendezvous(group: &MultiNodeGroup, revision: Hash) -> anyhow::Result<Self> {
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
                    Err(_) => sleep(GROUP_MEMBER_HEARTBEAT_INTERVAL).await,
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
            if let Ok(accepted) = timeout(GROUP_MEMBER_HEARTBEAT_INTERVAL, listener.accept()).await
            {
                let (mut stream, _) = accepted?;
                let mut received_greeting = [0; 32];
                let _ = timeout(
                    4 * GROUP_MEMBER_HEARTBEAT_INTERVAL,
                    stream.read_exact(&mut received_greeting),
                )
                .await;
                let member = (1..)
                    .zip(&group.members)
                    .find(|(rank, _)| greeting(*rank) == received_greeting);
                members.extend(member.map(|(_, (agent, _))| (agent.to_string(), stream)));
            }
            for (agent, mut stream) in std::mem::take(&mut members) {
                if stream.write_u8(GROUP_HEARTBEAT_WAITING_BYTE).await.is_ok() {
                    members.insert(agent, stream);
                }
            }
        }
        Ok(Self(members))
    }

    /// Returns when a member has failed; never, if there is none.
    pub async fn wait_for_loss(self) -> anyhow::Error {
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

async fn join(group: &MultiNodeGroup, greeting: [u8; 32]) -> anyhow::Result<TcpStream> {
    let mut stream =
        timeout(GROUP_MEMBER_SILENCE_TIMEOUT, TcpStream::connect(group.head)).await??;
    stream.write_all(&greeting).await?;
    while timeout(GROUP_MEMBER_SILENCE_TIMEOUT, stream.read_u8()).await??
        != GROUP_HEARTBEAT_RUN_BYTE
    {}
    Ok(stream)
}

async fn exchange_heartbeats(mut stream: TcpStream) -> anyhow::Result<Infallible> {
    loop {
        stream.write_u8(GROUP_HEARTBEAT_RUN_BYTE).await?;
        timeout(GROUP_MEMBER_SILENCE_TIMEOUT, stream.read_u8()).await??;
        sleep(GROUP_MEMBER_HEARTBEAT_INTERVAL).await;
    }
}
