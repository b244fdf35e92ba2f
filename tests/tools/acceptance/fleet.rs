//! Simulates a large fleet: agents that connect to a controller of `izar dev` like real ones, and report
//! GPUs and every worker that they are assigned. They compute nothing, so send them no requests.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use izar_common::health::gpu::{GpuState, GpuStatus, ServerGpuHealth};
use izar_common::health::{
    AgentReport, AssignmentGeneration, WorkerLoad, WorkerReport, WorkerState,
};
use izar_common::id::{NodeId, NodeIdentity, NodeRole};
use izar_common::quic::{ConnectionProfile, QuicEndpoint};
use izar_common::tls::{Files, NodeTls, pki};
use izar_common::wire::agent::{AgentToController, ControllerToAgent, WorkerSpec};
use izar_common::wire::handshake::StreamKind;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// As often as a real agent without jobs.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// The pause between two new agents.
const STAGGER: Duration = Duration::from_millis(3);
/// On a busy machine, some handshakes time out. Like real agents, these try again, but not for ever.
const RECONNECTS: usize = 10;
const RECONNECT_WITHIN: Duration = Duration::from_secs(10);
const GPUS: u32 = 8;
const GPU_BYTES: u64 = 80 << 30;

#[derive(Debug, Args)]
pub struct Options {
    /// The folder of an `izar dev` with one site
    #[arg(long)]
    dir: PathBuf,
    /// The QUIC address of its controller
    #[arg(long)]
    controller: SocketAddr,
    /// Number of agents, each with eight GPUs
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Seconds until they leave
    #[arg(long, default_value_t = 600)]
    seconds: u64,
}

pub fn run(options: &Options) -> Result<()> {
    let certificates = tempfile::tempdir()?;
    let simulation = async {
        let mut agents = JoinSet::new();
        for number in 1..=options.agents {
            let node = NodeId::new(&format!("gpu-{number:04}"))?;
            let tls = issue(&options.dir.join("pki"), &node, certificates.path())?;
            agents.spawn(agent(node, tls, options.controller));
            tokio::time::sleep(STAGGER).await;
        }
        let limit = Duration::from_secs(options.seconds);
        match tokio::time::timeout(limit, agents.join_next()).await {
            Ok(Some(ended)) => ended?.context("a simulated agent lost its connection"),
            _ => Ok(()),
        }
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(simulation)
}

fn issue(ca: &Path, node: &NodeId, out: &Path) -> Result<NodeTls> {
    let identity = NodeIdentity {
        cluster: "dev".parse()?,
        site: "local".parse()?,
        role: NodeRole::Agent,
        node: node.clone(),
    };
    pki::issue(ca, &identity, &[], out)?;
    NodeTls::load(&Files {
        ca: ca.join("ca.pem"),
        cert: out.join(format!("{node}.pem")),
        key: out.join(format!("{node}.key")),
    })
}

async fn agent(node: NodeId, tls: NodeTls, controller: SocketAddr) -> Result<()> {
    let endpoint = QuicEndpoint::bind("127.0.0.1:0".parse()?, &tls)?;
    for _ in 0..RECONNECTS {
        let _ = session(&node, &endpoint, controller).await;
        tokio::time::sleep(RECONNECT_WITHIN.mul_f64(rand::random())).await;
    }
    session(&node, &endpoint, controller).await
}

async fn session(node: &NodeId, endpoint: &QuicEndpoint, controller: SocketAddr) -> Result<()> {
    let connecting = endpoint.connect(
        controller,
        NodeRole::Controller,
        None,
        ConnectionProfile::Requests,
    );
    let connection = connecting.await?;
    let (mut up, mut down) = connection.open_bi(StreamKind::Session).await?;
    let report = watch::Sender::new(empty_report(node)?);

    let following = async {
        while let Some(order) = down.next().await? {
            if let ControllerToAgent::Assignment(assignment) = order {
                report.send_modify(|report| {
                    report.generation = assignment.generation;
                    report.workers = assignment.workers.iter().map(ready).collect();
                });
            }
        }
        anyhow::bail!("the controller ended the session")
    };
    let reporting = async {
        loop {
            let mut report = report.borrow().clone();
            for gpu in &mut report.health.gpus {
                gpu.utilization_percent = Some(rand::random_range(20..95));
            }
            up.send(&AgentToController::Report(report.into())).await?;
            tokio::time::sleep(REPORT_EVERY).await;
        }
    };
    tokio::select! {
        ended = following => ended,
        ended = reporting => ended,
    }
}

fn empty_report(node: &NodeId) -> Result<AgentReport> {
    let gpu = |index| {
        Ok(GpuStatus {
            name: "NVIDIA A100-SXM4-80GB".into(),
            temperature_c: Some(60 + index),
            memory_used_bytes: Some(GPU_BYTES / 4 * 3),
            memory_bytes: Some(GPU_BYTES),
            ..GpuStatus::new(format!("{node}-{index}").parse()?, index, GpuState::Healthy)
        })
    };
    Ok(AgentReport {
        generation: AssignmentGeneration::default(),
        pid: std::process::id(),
        version: env!("CARGO_PKG_VERSION").into(),
        cores: 128,
        memory_bytes: 1 << 40,
        gpus: GPUS,
        labels: Default::default(),
        workers: Vec::new(),
        health: ServerGpuHealth {
            gpus: (0..GPUS).map(gpu).collect::<Result<_>>()?,
            ..ServerGpuHealth::default()
        },
    })
}

fn ready(spec: &WorkerSpec) -> WorkerReport {
    WorkerReport {
        worker: spec.worker.clone(),
        deployment: spec.deployment.clone(),
        revision: spec.revision,
        state: WorkerState::Ready,
        pid: None,
        load: WorkerLoad::default(),
        max_batch: spec.engine.max_batch,
        restarts: 0,
        numerics: None,
        detail: String::new(),
        share: 100,
    }
}
