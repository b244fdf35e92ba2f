//! Asks an agent for the last log lines of a worker, or for its part of a support bundle.

use std::time::Duration;

use anyhow::Context;
use izar_common::id::{NodeId, WorkerId};
use izar_common::quic;
use izar_common::wire::handshake::StreamKind;
use izar_common::wire::logs::{
    AgentSupportBundle, SupportBundleOptions, SupportBundleRequest, SupportBundleResponse,
    WorkerLogQuery, WorkerLogRequest, WorkerLogResponse,
};
use izar_common::wire::{Extensible, WireMessage};

use super::AgentConnectionPool;

/// An operator is waiting, and the lines are in the agent's memory.
const AGENT_LOGS_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

impl AgentConnectionPool {
    pub async fn fetch_worker_log(
        &self,
        agent: &NodeId,
        worker: WorkerId,
    ) -> anyhow::Result<Vec<String>> {
        let request = WorkerLogRequest(Extensible(WorkerLogQuery { worker }));
        let WorkerLogResponse(lines) = self
            .request_diagnostics(agent, StreamKind::Logs, request)
            .await?;
        Ok(lines)
    }

    pub async fn collect_support_bundle(
        &self,
        agent: &NodeId,
        options: SupportBundleOptions,
    ) -> anyhow::Result<AgentSupportBundle> {
        let request = SupportBundleRequest(Extensible(options));
        let SupportBundleResponse(Extensible(bundle)) = self
            .request_diagnostics(agent, StreamKind::Support, request)
            .await?;
        Ok(bundle)
    }

    async fn request_diagnostics<A: WireMessage>(
        &self,
        agent: &NodeId,
        stream_kind: StreamKind,
        request: impl WireMessage,
    ) -> anyhow::Result<A> {
        let connection = self
            .shared
            .registry
            .connection(agent)
            .context("the agent is disconnected; see its journal")?;
        let round_trip = async {
            let (mut tx, mut rx) = connection.open_bi(stream_kind).await?;
            tx.send(&request).await?;
            quic::finish(&mut tx);
            Ok(rx.expect().await?)
        };
        tokio::time::timeout(AGENT_LOGS_FETCH_TIMEOUT, round_trip)
            .await
            .context("the agent does not answer")?
    }
}
