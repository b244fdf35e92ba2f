//! The sites and their servers, as an installer and systemd would keep them.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard};
use std::thread::sleep;
use std::time::Duration;

use izar_common::id::NodeId;
use izar_common::tls::pki;
use izar_state::fixture::name;

use crate::controller::{Controller, Process};
use crate::history::{Plan, pick};
use crate::kernel::disk::{File, Image};
use crate::kernel::net::Link;
use crate::kernel::{self, Exit, MachineId, OUTSIDE};
use crate::operator::Task;
use crate::trace;

/// At most two are in use at a time. The third replaces one that was retired.
pub const SITE_NAMES: [&str; 3] = ["a", "b", "c"];
pub const CONFIG: &str = "/etc/controller.toml";
pub const DATA_DIR: &str = "/var/izar";

/// How often the simulation's own threads look whether something has happened.
pub const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long systemd waits before it starts a controller again.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// No history needs nearly this long.
const HISTORY_LIMIT: Duration = Duration::from_secs(900);
/// Certificates are this old, so that a clock that is months behind still accepts them.
const CERTIFICATE_AGE_MS: i64 = 210 * 86_400_000;

/// Everything that the simulation's own threads share.
pub struct World {
    pub plan: Plan,
    pub is_set_up: AtomicBool,
    /// Whether the operator has a procedure for two sites left.
    pub has_site_tasks: AtomicBool,
    pub have_faults_ended: AtomicBool,
    pub have_clients_ended: AtomicBool,
    /// Held for work that the manual forbids while a controller is rolled back, and for that itself.
    pub maintenance: Mutex<()>,
    servers: Mutex<Vec<Server>>,
}

/// Its index among all servers.
pub type ServerId = usize;

pub struct Server {
    pub id: ServerId,
    pub name: NodeId,
    pub site: usize,
    pub machine: MachineId,
    pub ip: Ipv4Addr,
    pub raft_id: u64,
    /// `members` in its configuration file.
    pub members: Vec<ServerId>,
    /// The site in `[partner]`.
    pub partner: Option<usize>,
    pub master_keys: MasterKeys,
    /// Its site was retired, so no client calls it.
    pub is_retired: bool,
    /// False from the moment at which the operator sets out to remove it.
    pub is_member: bool,
    /// False while it lacks the data that it has promised to keep.
    pub is_whole: bool,
    /// Whether systemd keeps it running.
    pub is_enabled: bool,
    pub down_until: Duration,
    /// Set when it restarts to copy another member's state, until the faults have seen that.
    pub must_copy: bool,
    pub process: Option<Process>,
    /// An earlier state of its disk.
    pub snapshot: Option<Image>,
}

/// The numbers of the master keys in a configuration.
#[derive(Debug, Clone, Copy, Default)]
pub struct MasterKeys {
    pub current: u8,
    pub next: Option<u8>,
    pub previous: Option<u8>,
}

impl World {
    pub fn install(plan: Plan) -> Self {
        let world = Self {
            plan,
            is_set_up: AtomicBool::new(false),
            has_site_tasks: AtomicBool::new(false),
            have_faults_ended: AtomicBool::new(false),
            have_clients_ended: AtomicBool::new(false),
            maintenance: Mutex::new(()),
            servers: Mutex::default(),
        };
        in_the_past(|| pki::init(Path::new("/pki"), &name("sim")));
        world.add_site(0, world.plan.sizes[0], None);
        if world.plan.sizes.len() == 2 && !world.plan.tasks.contains(&Task::JoinLate) {
            world.add_site(1, world.plan.sizes[1], Some(0));
            for id in world.members(0) {
                world.with(id, |server| server.partner = Some(1));
            }
        }
        for id in world.all() {
            world.with(id, |server| server.is_enabled = true);
            if world.plan.tasks.contains(&Task::RaiseLevel) {
                let machine = world.with(id, |server| server.machine);
                install(machine, DATA_DIR, None);
                install(
                    machine,
                    &format!(
                        "{DATA_DIR}/{}",
                        izar_cluster::upgrade::FEATURE_LEVEL_HOLD_FILE
                    ),
                    Some(b""),
                );
            }
        }
        world
    }

    /// Adds the servers of a site that does not run yet.
    pub fn add_site(&self, site: usize, size: usize, partner: Option<usize>) {
        for raft_id in 1..=size {
            self.add_server(site, raft_id as u64);
        }
        for id in self.members(site) {
            self.list_members(id);
            self.with(id, |server| server.partner = partner);
        }
    }

    /// Adds a server that does not run yet.
    pub fn add_server(&self, site: usize, raft_id: u64) -> ServerId {
        let id = self.servers().len();
        // A reinstalled site gives the Raft ids of removed controllers away again.
        let number = self.those(|server| server.site == site).len() + 1;
        let node = format!("{}{number}", SITE_NAMES[site]);
        let ip = Ipv4Addr::new(10, site as u8, 0, number as u8);
        let machine = kernel::with(|kernel| kernel.add_machine(&node, ip, self.plan.load));

        install_certificate(machine, site, "controller", &node);
        install(machine, "/var", None);
        for number in 0..4 {
            let key = format!("{:02x}", 0xa0 + number).repeat(32);
            install(machine, &format!("/etc/key-{number}"), Some(key.as_bytes()));
        }

        let mut servers = self.servers();
        let master_keys = servers
            .iter()
            .find(|server| server.is_member)
            .map(|server| server.master_keys);
        let partner = servers
            .iter()
            .find(|server| server.is_member && server.site == site)
            .and_then(|server| server.partner);
        servers.push(Server {
            id,
            name: name(&node),
            site,
            machine,
            ip,
            raft_id,
            members: Vec::new(),
            partner,
            master_keys: master_keys.unwrap_or_default(),
            is_retired: false,
            is_member: true,
            is_whole: true,
            is_enabled: false,
            down_until: Duration::ZERO,
            must_copy: false,
            process: None,
            snapshot: None,
        });
        id
    }

    /// Starts the controllers that are down, and fails the history if one has ended without a reason.
    pub fn supervise(&self) {
        loop {
            for id in self.all() {
                self.with(id, Server::reap);
                let is_due = |server: &mut Server| {
                    server.is_enabled
                        && server.process.is_none()
                        && kernel::running_time() >= server.down_until
                };
                if self.with(id, is_due) {
                    self.write_config(id);
                    self.with(id, |server| server.process = Some(Process::start(server)));
                }
            }
            if kernel::running_time() > HISTORY_LIMIT {
                trace::fail("the history does not end");
            }
            sleep(LOOK_EVERY);
        }
    }

    /// Lets `work` use a server. It must not wait.
    pub fn with<T>(&self, id: ServerId, work: impl FnOnce(&mut Server) -> T) -> T {
        work(&mut self.servers()[id])
    }

    /// The one or two sites that have members.
    pub fn sites(&self) -> Vec<usize> {
        let sites = 0..SITE_NAMES.len();
        sites
            .filter(|site| !self.members(*site).is_empty())
            .collect()
    }

    pub fn other_site(&self, site: usize) -> Option<usize> {
        self.sites().into_iter().find(|other| *other != site)
    }

    pub fn any_member(&self, site: usize) -> ServerId {
        pick(&mut rand::rng(), &self.members(site))
    }

    pub fn all(&self) -> Vec<ServerId> {
        self.those(|_| true)
    }

    pub fn those(&self, is_wanted: impl Fn(&Server) -> bool) -> Vec<ServerId> {
        let servers = self.servers();
        let wanted = servers.iter().filter(|server| is_wanted(server));
        wanted.map(|server| server.id).collect()
    }

    pub fn members(&self, site: usize) -> Vec<ServerId> {
        self.those(|server| server.is_member && server.site == site)
    }

    /// The links from one group of servers to another, and back if `is_mutual`.
    pub fn links(&self, from: &[ServerId], to: &[ServerId], is_mutual: bool) -> Vec<Link> {
        let ip = |id: &ServerId| self.with(*id, |server| server.ip);
        let mut links = Vec::new();
        for one in from.iter().map(ip) {
            for other in to.iter().map(ip) {
                links.push((one, other));
                links.extend(is_mutual.then_some((other, one)));
            }
        }
        links
    }

    pub fn name(&self, id: ServerId) -> NodeId {
        self.with(id, |server| server.name.clone())
    }

    /// Puts the site's present members into a server's configuration.
    pub fn list_members(&self, id: ServerId) {
        let members = self.members(self.with(id, |server| server.site));
        self.with(id, |server| server.members = members);
    }

    /// Runs `work` in a controller, and waits for its result. Fails if the controller does not serve, or ends.
    pub fn call<T, F>(
        &self,
        id: ServerId,
        work: impl FnOnce(Controller) -> F + Send + 'static,
    ) -> anyhow::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        let process = self.with(id, |server| server.process.clone());
        let result = process
            .ok_or_else(|| anyhow::anyhow!("it is down"))
            .and_then(|it| it.call(work));
        result.map_err(|error| error.context(self.name(id)))
    }

    /// Tries `work` at random members of a site until it succeeds.
    pub fn insist<T, F>(
        &self,
        site: usize,
        work: impl FnOnce(Controller) -> F + Clone + Send + 'static,
    ) -> T
    where
        T: Send + 'static,
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        loop {
            match self.call(self.any_member(site), work.clone()) {
                Ok(done) => return done,
                Err(error) => trace::note(format_args!("the operator tries again: {error:#}")),
            }
            sleep(5 * LOOK_EVERY);
        }
    }

    pub fn wait_until(&self, mut is_met: impl FnMut() -> bool) {
        while !is_met() {
            sleep(LOOK_EVERY);
        }
    }

    pub fn is_set_up(&self) -> bool {
        self.is_set_up.load(SeqCst)
    }

    pub fn write_config(&self, id: ServerId) {
        let servers = self.servers();
        let server = &servers[id];
        let Server { name, ip, .. } = server;
        let site = SITE_NAMES[server.site];
        let keys = server.master_keys;
        let tick_ms = self.plan.tick_ms;
        let mut config = format!(
            "cluster = 'sim'
             site = '{site}'
             node = '{name}'
             data_dir = '{DATA_DIR}'
             tls = {{ ca = 'ca.pem', cert = 'node.pem', key = 'node.key' }}
             quic.listen = '{ip}:7400'
             api = {{ listen = '{ip}:8443', cert = 'node.pem', key = 'node.key' }}
             admin.socket = 'admin.sock'
             raft = {{ tick_ms = {tick_ms}, log_mib = 1 }}
             audit.retention_days = 90
             secrets.pepper = 'key-3'
             secrets.master_key = 'key-{}'\n",
            keys.current
        );
        for (setting, key) in [("next", keys.next), ("previous", keys.previous)] {
            config.extend(key.map(|key| format!("secrets.{setting}_master_key = 'key-{key}'\n")));
        }
        if let Some(partner) = server.partner {
            let others = servers
                .iter()
                .filter(|other| other.site == partner && (other.is_member || other.is_retired));
            let others: Vec<_> = others.map(|other| format!("{}:7401", other.ip)).collect();
            let partner = SITE_NAMES[partner];
            // Before a site has a date, a wrong clock can cause differences, which only the repair ends.
            // Otherwise that must not run, because it would hide faults of replication.
            let compare_s = if self.plan.may_lack_date() { 30 } else { 3_600 };
            config += &format!(
                "partner = {{ site = '{partner}', listen = '{ip}:7401', controllers = {others:?}, compare_s = {compare_s} }}\n"
            );
        }
        for member in server.members.iter().map(|id| &servers[*id]) {
            let Server { raft_id, name, .. } = member;
            let address = member.address();
            config +=
                &format!("[[members]]\nid = {raft_id}\nnode = '{name}'\naddress = '{address}'\n");
        }
        install(server.machine, CONFIG, Some(config.as_bytes()));
    }

    fn servers(&self) -> MutexGuard<'_, Vec<Server>> {
        self.servers.lock().expect("a panic ends the history")
    }
}

impl Server {
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip.into(), 7400)
    }

    pub fn is_serving(&self) -> bool {
        self.process.as_ref().is_some_and(Process::is_serving)
    }

    /// Cuts the power, and replaces the data directory by the one in an image.
    pub fn replace_data(&mut self, with: &Image) {
        let is_data = |path: &String| path.starts_with(DATA_DIR);
        kernel::with(|kernel| {
            kernel.kill(self.machine);
            let disk = &mut kernel.machine(self.machine).disk;
            let Image(mut files) = disk.image();
            files.retain(|path, _| !is_data(path));
            files.extend(with.0.clone().into_iter().filter(|(path, _)| is_data(path)));
            *disk = (&Image(files)).into();
        });
        self.reap();
    }

    /// Notices how far the process has got, and whether it has ended.
    fn reap(&mut self) {
        let Some(process) = &self.process else { return };
        let (exit, had_disk_error) =
            kernel::with(|it| (it.end_of(process.id), it.had_disk_error(process.id)));
        let Some(exit) = exit else {
            self.is_whole |= process.is_serving();
            return;
        };
        if process.has_fallen_behind() {
            // Otherwise it has the state before any fault can strike.
            self.must_copy = true;
            self.down_until = self.down_until.max(kernel::running_time() + RESTART_AFTER);
        }
        self.process = None;
        let name = &self.name;
        match exit {
            Exit::Returned | Exit::Killed => {}
            Exit::Failed(why) if !self.is_member && why.contains("was removed") => {
                self.is_enabled = false
            }
            _ if had_disk_error => {
                trace::note(format_args!(
                    "{name} ends after an error of its disk: {exit:?}"
                ));
                self.down_until = self.down_until.max(kernel::running_time() + RESTART_AFTER);
            }
            Exit::Failed(why) => trace::fail(format_args!("{name} fails on a working disk: {why}")),
            Exit::Aborted => trace::fail(format_args!("{name} aborts on a working disk")),
        }
    }
}

/// Issues a node's certificate, and puts it into `/etc`.
pub fn install_certificate(machine: MachineId, site: usize, role: &str, node: &str) {
    let identity = name(&format!("izar://sim/{}/{role}/{node}", SITE_NAMES[site]));
    in_the_past(|| pki::issue(Path::new("/pki"), &identity, &[], Path::new("/pki")));
    install(machine, "/etc", None);
    for (from, to) in [
        ("ca.pem", "ca.pem"),
        (&format!("{node}.pem"), "node.pem"),
        (&format!("{node}.key"), "node.key"),
    ] {
        let content = std::fs::read(format!("/pki/{from}")).expect("it was just issued");
        install(machine, &format!("/etc/{to}"), Some(&content));
    }
}

/// Puts a private file, or else a folder, on a machine.
fn install(machine: MachineId, path: &str, content: Option<&[u8]>) {
    let file = content.map(|bytes| {
        let mut file = File {
            mode: 0o600,
            ..File::default()
        };
        file.content.write(0, bytes);
        file
    });
    kernel::with(|kernel| kernel.machine(machine).disk.install(path, file));
}

fn in_the_past(issue: impl FnOnce() -> anyhow::Result<()>) {
    let set_clock =
        |ms| kernel::with(|kernel| kernel.machine(OUTSIDE).troubles.clock_ahead_ms = ms);
    set_clock(-CERTIFICATE_AGE_MS);
    issue().expect("the simulation's own disk works");
    set_clock(0);
}
