//! A stand-in for an agent. It reports to every controller of its site and notes what it is assigned, which
//! shows whether the leader plans. It runs no workers.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use izar_common::health::AgentReport;
use izar_common::id::{DeploymentId, NodeRole};
use izar_common::quic::{ConnectionProfile, QuicEndpoint, StreamReceiver, StreamSender};
use izar_common::tls::{Files, NodeTls};
use izar_common::wire::agent::{AgentToController, ControllerToAgent};
use izar_common::wire::handshake::StreamKind;
use tokio::time::sleep;

use crate::kernel::{self, MachineId};
use crate::world::{self, World};

const NAME: &str = "gpu";
/// The time between two reports, and between two attempts to connect.
const INTERVAL: Duration = Duration::from_secs(1);

static ASSIGNED: Mutex<BTreeSet<DeploymentId>> = Mutex::new(BTreeSet::new());

/// A history has at most one.
pub struct Agent {
    pub ip: Ipv4Addr,
    machine: MachineId,
}

impl Agent {
    pub fn start(world: &World, site: usize) -> Self {
        let ip = Ipv4Addr::new(10, site as u8, 1, 1);
        let machine = kernel::with(|kernel| kernel.add_machine(NAME, ip, Duration::ZERO));
        world::install_certificate(machine, site, "agent", NAME);
        let address = |id| world.with(id, |server| server.address());
        let controllers = world.members(site).into_iter().map(address).collect();
        kernel::spawn_process(machine, move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            runtime.enable_all().build()?.block_on(run(ip, controllers))
        });
        Self { ip, machine }
    }

    /// Whether it was ever told to run a worker of this deployment.
    pub fn was_assigned(&self, deployment: &DeploymentId) -> bool {
        let assigned = ASSIGNED.lock().expect("a panic ends the history");
        assigned.contains(deployment)
    }

    pub fn kill(&self) {
        kernel::with(|kernel| kernel.kill(self.machine));
    }
}

async fn run(ip: Ipv4Addr, controllers: Vec<SocketAddr>) -> anyhow::Result<()> {
    let tls = NodeTls::load(&Files {
        ca: "/etc/ca.pem".into(),
        cert: "/etc/node.pem".into(),
        key: "/etc/node.key".into(),
    })?;
    let endpoint = Arc::new(QuicEndpoint::bind((ip, 7400).into(), &tls)?);
    for controller in controllers {
        let endpoint = endpoint.clone();
        tokio::spawn(async move {
            loop {
                // Sessions with sick controllers are meant to fail.
                let _ = session(&endpoint, controller).await;
                sleep(INTERVAL).await;
            }
        });
    }
    std::future::pending().await
}

async fn session(endpoint: &QuicEndpoint, controller: SocketAddr) -> anyhow::Result<()> {
    let connection = endpoint
        .connect(
            controller,
            NodeRole::Controller,
            None,
            ConnectionProfile::Requests,
        )
        .await?;
    let (tx, rx) = connection.open_bi(StreamKind::Session).await?;
    tokio::select! {
        ended = send_reports(tx) => ended,
        ended = read_assignments(rx) => ended,
    }
}

async fn send_reports(mut tx: StreamSender) -> anyhow::Result<()> {
    let report = AgentToController::Report(Box::new(AgentReport {
        generation: Default::default(),
        pid: 1,
        version: env!("CARGO_PKG_VERSION").into(),
        cores: 256,
        memory_bytes: 1 << 40,
        gpus: 0,
        labels: Default::default(),
        workers: Vec::new(),
        health: Default::default(),
    }));
    loop {
        tx.send(&report).await?;
        sleep(INTERVAL).await;
    }
}

async fn read_assignments(mut rx: StreamReceiver) -> anyhow::Result<()> {
    while let Some(down) = rx.next().await? {
        if let ControllerToAgent::Assignment(assignment) = down {
            let mut assigned = ASSIGNED.lock().expect("a panic ends the history");
            assigned.extend(assignment.workers.into_iter().map(|it| it.deployment));
        }
    }
    Ok(())
}
