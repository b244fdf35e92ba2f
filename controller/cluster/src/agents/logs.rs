//! Asks an agent for the last lines of a worker.

use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::id::{NodeId, WorkerId};
use izar_common::quic;
use izar_common::wire::handshake::Open;
use izar_common::wire::logs::{LogLines, LogRequest, Wanted};
use izar_common::wire::{Tagged, level};

use super::Agents;

/// An operator is waiting, and the lines are in the agent's memory.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Agents {
    pub async fn last_lines(
        &self,
        agent: &NodeId,
        worker: WorkerId,
    ) -> anyhow::Result<Vec<String>> {
        let connection = self
            .inner
            .roster
            .connection(agent)
            .context("the agent is disconnected; see its journal")?;
        ensure!(
            connection.level() >= level::SECOND,
            "the agent's version keeps no lines; see its journal"
        );
        let asking = async {
            let (mut tx, mut rx) = connection.open_bi(Open::Logs).await?;
            tx.send(&LogRequest(Tagged(Wanted { worker }))).await?;
            quic::finish(&mut tx);
            Ok(rx.expect::<LogLines>().await?.0)
        };
        tokio::time::timeout(TIMEOUT, asking)
            .await
            .context("the agent does not answer")?
    }
}
