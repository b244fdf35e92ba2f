//! A controller's process: the daemon's own node, with a queue of calls in place of its HTTP side.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{bail, ensure};
use izar_admin_types::master_key::MasterKeyReport;
use izar_cluster::audit::AuditTrail;
use izar_cluster::dates::SiteClockTracker;
use izar_cluster::kms::Keyring;
use izar_cluster::problems::ProblemRegistry;
use izar_cluster::rotation::MasterKeyRotation;
use izar_cluster::sites::PartnerSiteLink;
use izar_cluster::upgrade::FeatureLevelVoter;
use izar_common::id::NodeId;
use izar_common::quic::QuicEndpoint;
use izar_common::seal::MasterKey;
use izar_common::tls::NodeTls;
use izar_common::{blob, tasks};
use izar_config::Config;
use izar_consensus::raft::RaftHandle;
use izar_node::{ClusterSecrets, ControllerNode, ControllerNodeDeps, ShutdownReason};

use crate::kernel::{self, ProcessId};
use crate::world::{CONFIG, LOOK_EVERY, Server};

/// Calls that wait for a paused controller. Further ones are refused.
const CALLS: usize = 64;
/// How long the simulation's own threads wait for the result of a call.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// How often a process updates its status, and looks whether it should stop.
const STATUS_EVERY: Duration = Duration::from_millis(250);
/// How often controllers exchange their reports on the master key, and for how long one counts.
const REPORT_EVERY: Duration = Duration::from_secs(1);
const REPORT_LASTS: Duration = Duration::from_secs(3);

/// The latest report of each controller. The daemon's monitor, which is not simulated, carries them.
static KEY_REPORTS: Mutex<BTreeMap<NodeId, (Duration, MasterKeyReport)>> =
    Mutex::new(BTreeMap::new());

/// A handle to a process, for the simulation's own threads.
#[derive(Clone)]
pub struct Process {
    pub id: ProcessId,
    calls: SyncSender<Call>,
    status: Arc<Status>,
}

/// What a process shows to the outside. A lock would not do, because it can be killed at any time.
#[derive(Default)]
struct Status {
    is_serving: AtomicBool,
    leads: AtomicBool,
    has_date: AtomicBool,
    has_fallen_behind: AtomicBool,
    applied: AtomicU64,
    is_terminated: AtomicBool,
}

/// What a call may use inside a controller, as a handler of the API would.
#[derive(Clone)]
pub struct Controller {
    pub site: usize,
    pub config: Arc<Config>,
    pub raft: RaftHandle,
    pub sites: PartnerSiteLink,
    pub audit: AuditTrail,
    pub keyring: Keyring,
    pub master_key: Arc<MasterKey>,
    pub models: blob::BlobStore,
    pub dates: SiteClockTracker,
    pub rotation: MasterKeyRotation,
    pub upgrade: FeatureLevelVoter,
}

type Call = Box<dyn FnOnce(Controller) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

impl Process {
    pub fn start(server: &Server) -> Self {
        let (calls, queue) = sync_channel(CALLS);
        let status = Arc::new(Status::default());
        let site = server.site;
        let shared = status.clone();
        let main = move || {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            let runtime = runtime.worker_threads(1).enable_all().build()?;
            let ended = runtime.block_on(run(site, queue, &shared));
            runtime.shutdown_background();
            ended
        };
        Self {
            id: kernel::spawn_process(server.machine, main),
            calls,
            status,
        }
    }

    pub fn is_serving(&self) -> bool {
        self.status.is_serving.load(SeqCst) && !self.has_ended()
    }

    /// Whether it led a moment ago.
    pub fn leads(&self) -> bool {
        self.status.leads.load(SeqCst) && !self.has_ended()
    }

    /// Whether its site has a replicated date.
    pub fn has_date(&self) -> bool {
        self.status.has_date.load(SeqCst)
    }

    /// Whether it stops because the leader's log no longer reaches back to its own.
    pub fn has_fallen_behind(&self) -> bool {
        self.status.has_fallen_behind.load(SeqCst)
    }

    /// How many entries of the log it has applied.
    pub fn applied(&self) -> u64 {
        self.status.applied.load(SeqCst)
    }

    /// Makes it stop, as SIGTERM does.
    pub fn terminate(&self) {
        self.status.is_terminated.store(true, SeqCst);
    }

    /// Starts `work` in the controller. Returns false if that takes no calls.
    pub fn submit<F>(&self, work: impl FnOnce(Controller) -> F + Send + 'static) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let call: Call = Box::new(move |controller| Box::pin(work(controller)));
        self.is_serving() && self.calls.try_send(call).is_ok()
    }

    /// See `World::call`.
    pub fn call<T, F>(
        &self,
        work: impl FnOnce(Controller) -> F + Send + 'static,
    ) -> anyhow::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        // Not a channel, whose lock a killed sender could hold for ever.
        let result = Arc::new(Mutex::new(None));
        let shared = result.clone();
        let is_submitted = self.submit(async move |controller| {
            let done = work(controller).await;
            *shared.lock().expect("a panic ends the history") = Some(done);
        });
        ensure!(is_submitted, "it does not serve");
        let deadline = kernel::running_time() + ANSWER_WITHIN;
        loop {
            std::thread::sleep(LOOK_EVERY / 5);
            if let Some(done) = result.lock().expect("a panic ends the history").take() {
                return done;
            }
            ensure!(!self.has_ended(), "it has ended");
            ensure!(kernel::running_time() < deadline, "it does not answer");
        }
    }

    pub fn has_ended(&self) -> bool {
        kernel::with(|kernel| kernel.end_of(self.id).is_some())
    }
}

/// Serves and stops as the daemon's `main` does.
async fn run(site: usize, calls: Receiver<Call>, status: &Status) -> anyhow::Result<()> {
    let terminated = || async {
        while !status.is_terminated.load(SeqCst) {
            tokio::time::sleep(STATUS_EVERY).await;
        }
    };
    let (node, controller) = tokio::select! {
        started = start(site) => started?,
        () = terminated() => return Ok(()),
    };

    let raft = controller.raft.clone();
    let erasures =
        izar_backup::erasures::propose_pending(raft.clone(), &controller.config.data_dir)?;
    let serving = async {
        erasures.await;
        let runtime = tokio::runtime::Handle::current();
        std::thread::spawn(move || {
            for call in calls {
                runtime.spawn(tasks::reporting_panic("call", call(controller.clone())));
            }
        });
        status.is_serving.store(true, SeqCst);
        loop {
            status
                .leads
                .store(raft.leadership().borrow().is_leader, SeqCst);
            raft.state().read(|state| {
                status.has_date.store(state.has_replicated_date(), SeqCst);
                status.applied.store(state.applied_index(), SeqCst);
            });
            tokio::time::sleep(STATUS_EVERY).await;
        }
    };
    let reason = tokio::select! {
        reason = node.wait_for_forced_shutdown() => reason,
        reason = serving => reason,
        () = terminated() => ShutdownReason::Requested,
    };
    status
        .has_fallen_behind
        .store(reason == ShutdownReason::NeedsSnapshot, SeqCst);
    node.stop(reason, async { status.is_serving.store(false, SeqCst) })
        .await
}

/// Starts the node in the order of `izar_controller::daemon`.
async fn start(site: usize) -> anyhow::Result<(ControllerNode, Controller)> {
    let config = Config::load(Path::new(CONFIG))?;
    let tls = NodeTls::load(&config.tls)?;
    let deps = ControllerNodeDeps {
        keys: ClusterSecrets::load(&config)?,
        endpoint: QuicEndpoint::bind(config.quic.listen, &tls)?,
        tls: &tls,
        bucket: None,
        problems: ProblemRegistry::default(),
    };
    let node = ControllerNode::start(&config, deps).await?;
    let rotation = node.start_rotation(Box::new(|| Box::pin(async { Ok(0) })));
    node.serve_peers(
        &config,
        Arc::new(|_, _, _| Box::pin(async { bail!("there is no monitor") })),
    );
    node.catch_up_with_partner().await;

    let controller = Controller {
        site,
        config: Arc::new(config),
        raft: node.member.raft.clone(),
        sites: node.cluster.partner_link.clone(),
        audit: node.cluster.audit.clone(),
        keyring: node.cluster.keyring.clone(),
        master_key: node.member.keys.master_key.clone(),
        models: node.member.models.clone(),
        dates: node.dates.clone(),
        rotation: rotation.clone(),
        upgrade: node.cluster.upgrade.clone(),
    };
    controller.sites.set_query_handler(Box::new(move |_| {
        serde_json::json!(rotation.site_key_holders())
    }));
    node.background
        .spawn_restarting("key-reports", controller.clone(), exchange_key_reports);
    node.start_maintenance();
    Ok((node, controller))
}

async fn exchange_key_reports(Controller { raft, rotation, .. }: Controller) {
    loop {
        let now = kernel::running_time();
        let own = rotation.report();
        let members = raft.membership().nodes().into_iter();
        let heard = {
            let mut reports = KEY_REPORTS.lock().expect("a panic ends the history");
            reports.insert(raft.origin().node.clone(), (now, own));
            let heard = |node: NodeId| {
                let recent = reports
                    .get(&node)
                    .filter(|(at, _)| *at + REPORT_LASTS > now);
                (node, recent.map(|(_, report)| report.clone()))
            };
            members.map(heard).collect()
        };
        rotation.update_member_reports(heard);
        tokio::time::sleep(REPORT_EVERY).await;
    }
}
