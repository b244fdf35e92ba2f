//! Asks an agent for the last lines of a worker, or for its part of a support bundle.

use std::time::Duration;

use anyhow::{Context, ensure};
use izar_common::id::{NodeId, WorkerId};
use izar_common::quic;
use izar_common::wire::handshake::Open;
use izar_common::wire::logs::{
    Collect, Collected, LogLines, LogRequest, SupportReply, SupportRequest, Wanted,
};
use izar_common::wire::{Tagged, Wire, level};

use super::Agents;

/// An operator is waiting, and the lines are in the agent's memory.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Agents {
    pub async fn last_lines(
        &self,
        agent: &NodeId,
        worker: WorkerId,
    ) -> anyhow::Result<Vec<String>> {
        let request = LogRequest(Tagged(Wanted { worker }));
        let LogLines(lines) = self
            .ask_for_lines(agent, level::SECOND, Open::Logs, request)
            .await?;
        Ok(lines)
    }

    pub async fn collect(&self, agent: &NodeId, wanted: Collect) -> anyhow::Result<Collected> {
        let request = SupportRequest(Tagged(wanted));
        let SupportReply(Tagged(collected)) = self
            .ask_for_lines(agent, level::FOURTH, Open::Support, request)
            .await?;
        Ok(collected)
    }

    async fn ask_for_lines<A: Wire>(
        &self,
        agent: &NodeId,
        level: u16,
        open: Open,
        request: impl Wire,
    ) -> anyhow::Result<A> {
        let connection = self
            .inner
            .roster
            .connection(agent)
            .context("the agent is disconnected; see its journal")?;
        ensure!(
            connection.level() >= level,
            "the agent's version is too old; see its journal"
        );
        let asking = async {
            let (mut tx, mut rx) = connection.open_bi(open).await?;
            tx.send(&request).await?;
            quic::finish(&mut tx);
            Ok(rx.expect().await?)
        };
        tokio::time::timeout(TIMEOUT, asking)
            .await
            .context("the agent does not answer")?
    }
}
