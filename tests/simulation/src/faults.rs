//! The faults, and when they strike.
//!
//! They stay within what the manual says that a site survives: only one controller of a site lacks its data at
//! a time, and the others keep running while one is rolled back. Everything else may coincide.

use std::sync::atomic::Ordering::SeqCst;
use std::thread::sleep;
use std::time::Duration;

use izar_state::ReplicatedState;
use izar_state::command::Command;
use rand::prelude::*;

use crate::history::pick;
use crate::kernel::disk::Image;
use crate::kernel::net::Weather;
use crate::kernel::{self, Kernel, MachineId, Troubles};
use crate::ledger::ledger;
use crate::trace::{self, tell};
use crate::world::{LOOK_EVERY, Server, ServerId, World};

pub const OVERLOADED_START: &str = "a site starts on overloaded servers";

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 1_440 * MINUTE_MS;
/// Faults of the first start end after this time, so that the sites get set up.
const EARLY_FAULTS: Duration = Duration::from_secs(5);
/// How often the faults begin again while the operator has procedures for two sites left.
const MORE_ROUNDS: usize = 4;
/// Leaps end when this much time has passed, long before the certificates expire.
const LONGEST_HISTORY: Duration = Duration::from_secs(100 * 86_400);
/// Long enough for a leader to compare the clocks, and then to remove what has expired.
const EXPIRY_ROUND: Duration = Duration::from_secs(10);
/// How long an overloaded site may take to commit its first entries, and how many show that its leader lasts.
const ELECT_WITHIN: Duration = Duration::from_secs(120);
const FIRST_ENTRIES: u64 = 5;
/// How long an old copy may take to rejoin on a healthy site, and the site to become healthy before.
const REJOIN_WITHIN: Duration = Duration::from_secs(90);
/// Long enough for a starting controller to find that no other one answers. It asks them twice, for 9 s each.
const ASK_ALL_WITHIN: Duration = Duration::from_secs(25);

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Fault { $($(#[$doc])* $name,)* }

        impl Fault {
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

faults! {
    PowerCut,
    /// It comes between two changes to the disk, however close they are.
    PowerCutAtWrite,
    SitePowerCut,
    Kill,
    Restart,
    Pause,
    /// Threads wait long for a processor, on all servers of a site.
    Overload,
    FullDisk,
    FailedSync,
    SlowDisk,
    LostDisk,
    OldCopy,
    ClockAhead,
    ClockBehind,
    /// Minutes to months pass while all servers are suspended or switched off.
    LongStop,
    BadNetwork,
    Partition,
    OneWayPartition,
    SitesCutOff,
}

/// Ends a fault.
type Repair = Box<dyn FnOnce(&mut Kernel)>;

/// One fault's victim.
struct Strike<'a> {
    world: &'a World,
    id: ServerId,
    site: usize,
    lasts: Duration,
    random: ThreadRng,
}

/// Lets the plan's faults strike, and ends them all.
pub fn run(world: &World) {
    if let Some(load) = world.plan.first_load {
        start_overloaded(world, load);
    }
    if world.plan.has_early_faults {
        // The files are created only once.
        Strike::aim(world).inflict(Fault::PowerCutAtWrite);
        strike_for(world, EARLY_FAULTS);
    }
    let limit = world.plan.under_load(REJOIN_WITHIN);
    crate::ending::within(limit, "the sites do not start", || {
        anyhow::ensure!(world.is_set_up(), "the operator cannot set them up");
        Ok(())
    });
    strike_for(world, world.plan.duration);
    // The procedures for two sites have many steps, and faults should reach the last ones too.
    for _ in 0..MORE_ROUNDS {
        if world.has_site_tasks.load(SeqCst) {
            strike_for(world, world.plan.duration);
        }
    }
    tell("the faults end");
    world.have_faults_ended.store(true, SeqCst);
}

/// Isolates some of the controllers that restart to copy the state. It has a thread of its own, because most of them
/// do so while [`run`] waits for them.
pub fn ambush(world: &World) {
    while !world.have_faults_ended.load(SeqCst) {
        if let Some(&id) = world.those(|server| server.must_copy).first() {
            world.with(id, |server| server.must_copy = false);
            if rand::random_bool(0.5) {
                Strike::aim_at(world, id, ASK_ALL_WITHIN).isolate();
            }
        }
        sleep(LOOK_EVERY);
    }
}

/// Makes an election take longer than its timeout.
fn start_overloaded(world: &World, load: Duration) {
    tell(format_args!("all servers: threads wait up to {load:?}"));
    for id in world.all() {
        let machine = world.with(id, |server| server.machine);
        kernel::with(|kernel| kernel.machine(machine).troubles.load = load);
    }
    let has_entries = |server: &Server| {
        let process = server.process.as_ref();
        process.is_some_and(|it| it.applied() >= FIRST_ENTRIES)
    };
    crate::ending::within(ELECT_WITHIN, "an overloaded site keeps no leader", || {
        anyhow::ensure!(!world.those(has_entries).is_empty(), "it commits nothing");
        Ok(())
    });
    trace::count(OVERLOADED_START);
    tell("the overload ends");
    heal(world);
}

fn strike_for(world: &World, time: Duration) {
    let mut random = rand::rng();
    let end = kernel::running_time() + time;
    let mut next = kernel::running_time();
    let mut repairs: Vec<(Duration, Repair)> = Vec::new();
    while kernel::running_time() < end {
        let now = kernel::running_time();
        for (_, repair) in repairs.extract_if(.., |(at, _)| *at <= now) {
            kernel::with(repair);
        }
        if now >= next {
            let fault = pick(&mut random, &world.plan.faults);
            let mut strike = Strike::aim(world);
            if let Some(repair) = strike.inflict(fault) {
                trace::count(&format!("{fault:?}"));
                repairs.push((now + strike.lasts, repair));
            }
            let longest_ms = pick(&mut random, &[100, 2_000, 5_000]);
            next =
                kernel::running_time() + Duration::from_millis(random.random_range(0..longest_ms));
        }
        sleep(random.random_range(Duration::ZERO..LOOK_EVERY));
    }
    heal(world);
}

fn heal(world: &World) {
    kernel::with(Kernel::heal);
    for id in world.all() {
        world.with(id, |server| server.down_until = Duration::ZERO);
    }
}

/// Cuts the power of all servers of a site at the same moment.
pub fn cut_site(world: &World, site: usize, lasts: Duration) {
    for id in world.those(|server| server.site == site) {
        world.with(id, |server| take_down(server, lasts, Kernel::cut_power));
    }
}

fn take_down(server: &mut Server, lasts: Duration, how: fn(&mut Kernel, MachineId)) {
    kernel::with(|kernel| how(kernel, server.machine));
    server.down_until = kernel::running_time() + rand::random_range(lasts / 2..=lasts);
}

fn nothing_to_repair() -> Option<Repair> {
    Some(Box::new(|_| {}))
}

impl<'a> Strike<'a> {
    /// Picks a server; half of the time, one that leads.
    fn aim(world: &'a World) -> Self {
        let mut random = rand::rng();
        let leaders = world.those(|server| server.process.as_ref().is_some_and(|it| it.leads()));
        let leader = leaders
            .choose(&mut random)
            .copied()
            .filter(|_| random.random());
        let id = leader.unwrap_or_else(|| {
            pick(
                &mut random,
                &world.those(|it| it.is_member || it.is_enabled),
            )
        });
        let longest_ms = pick(&mut random, &[300, 3_000, 12_000]);
        let lasts_ms = random.random_range(longest_ms / 10..longest_ms);
        Self::aim_at(world, id, Duration::from_millis(lasts_ms))
    }

    fn aim_at(world: &'a World, id: ServerId, lasts: Duration) -> Self {
        Self {
            world,
            id,
            site: world.with(id, |server| server.site),
            lasts,
            random: rand::rng(),
        }
    }

    /// Cuts the server off from its site, and waits until that ends. Chance alone hardly ever hits the short time
    /// in which a controller copies the state.
    fn isolate(&mut self) {
        let mut others = self.whole_site();
        others.retain(|other| *other != self.id);
        if let Some(repair) = self.cut(vec![self.id], others, true) {
            sleep(self.lasts);
            kernel::with(repair);
        }
    }

    /// Returns `None` if the fault is not possible now.
    fn inflict(&mut self, fault: Fault) -> Option<Repair> {
        let world = self.world;
        let id = self.id;
        let lasts = self.lasts;
        let machine = world.with(id, |server| server.machine);
        match fault {
            Fault::PowerCut => {
                self.tell(&[id], "power cut");
                world.with(id, |server| take_down(server, lasts, Kernel::cut_power));
                nothing_to_repair()
            }
            Fault::PowerCutAtWrite => {
                let most = pick(&mut self.random, &[10, 100, 400]);
                let changes = self.random.random_range(0..most);
                // A start has the most delicate writes, and may find some that are not synced.
                if self.random.random_bool(0.3) {
                    self.tell(&[id], "killed");
                    kernel::with(|kernel| kernel.kill(machine));
                }
                let what = format!("power cut after {changes} more writes");
                self.trouble(&[id], &what, move |it, is_on| {
                    it.power_cut_in = is_on.then_some(changes)
                })
            }
            Fault::SitePowerCut => {
                // Syncs hang for a moment before, so that many writes are under way.
                let repair = self.slow_syncs(&self.whole_site(), 2_000);
                sleep(Duration::from_millis(pick(
                    &mut self.random,
                    &[0, 100, 400],
                )));
                self.tell(&self.whole_site(), "power cut");
                cut_site(world, self.site, lasts);
                kernel::with(repair?);
                nothing_to_repair()
            }
            Fault::Kill => {
                self.tell(&[id], "killed");
                world.with(id, |server| take_down(server, lasts, Kernel::kill));
                nothing_to_repair()
            }
            Fault::Restart => {
                world.with(id, |server| server.process.clone())?.terminate();
                self.tell(&[id], "restarted");
                nothing_to_repair()
            }
            Fault::Pause => {
                self.tell(&[id], "paused");
                kernel::with(|kernel| kernel.set_paused(machine, true));
                Some(Box::new(move |kernel| kernel.set_paused(machine, false)))
            }
            Fault::Overload => {
                let load = Duration::from_millis(pick(&mut self.random, &[5, 30, 150]));
                let what = format!("threads wait up to {load:?}");
                let victims = self.one_or_all();
                self.trouble(&victims, &what, move |it, is_on| {
                    it.load = load * is_on.into()
                })
            }
            Fault::FullDisk => {
                self.trouble(&[id], "disk full", |it, is_on| it.is_disk_full = is_on)
            }
            Fault::FailedSync => self.trouble(&[id], "a sync fails", |it, is_on| {
                it.fails_next_sync = is_on
            }),
            Fault::SlowDisk => {
                let ms = pick(&mut self.random, &[30, 300, 2_000, 8_000]);
                let victims = self.one_or_all();
                self.slow_syncs(&victims, ms)
            }
            Fault::LostDisk => self.lose_disk(),
            Fault::OldCopy => self.roll_back(),
            Fault::ClockAhead => self.shift_clocks(1),
            Fault::ClockBehind => self.shift_clocks(-1),
            Fault::LongStop => self.stop_for_long(),
            Fault::BadNetwork => {
                let weather = Weather {
                    loss: pick(&mut self.random, &[0.0, 0.05, 0.3]),
                    repetition: pick(&mut self.random, &[0.0, 0.2]),
                    lateness: Duration::from_millis(pick(&mut self.random, &[0, 20, 700])),
                };
                let victims = self.one_or_all();
                self.trouble(&victims, &format!("{weather:?}"), move |it, is_on| {
                    it.weather = if is_on { weather } else { Weather::default() }
                })
            }
            Fault::Partition | Fault::OneWayPartition => {
                let mut others = self.whole_site();
                others.retain(|other| *other != id);
                others.shuffle(&mut self.random);
                let allies = self.random.random_range(0..=others.len() / 3);
                let mut side = others.split_off(others.len() - allies);
                side.push(id);
                if self.random.random_bool(0.3) {
                    // The rest reaches both sides.
                    others.truncate(1);
                }
                self.cut(side, others, fault == Fault::Partition)
            }
            Fault::SitesCutOff => {
                let others = world.those(|server| server.site != self.site);
                let is_mutual = self.random.random();
                self.cut(self.whole_site(), others, is_mutual)
            }
        }
    }

    fn slow_syncs(&self, victims: &[ServerId], longest_ms: u64) -> Option<Repair> {
        let time = Duration::from_millis(longest_ms);
        let what = format!("syncs take up to {time:?}");
        self.trouble(victims, &what, move |it, is_on| {
            it.slow_sync = time * is_on.into()
        })
    }

    fn lose_disk(&mut self) -> Option<Repair> {
        let world = self.world;
        let _maintenance = world.maintenance.try_lock().ok()?;
        (self.is_site_whole() && world.members(self.site).len() >= 3).then_some(())?;
        self.tell(&[self.id], "disk lost");
        world.list_members(self.id);
        world.with(self.id, |server| {
            server.replace_data(&Image::default());
            server.is_whole = false;
            server.snapshot = None;
        });
        nothing_to_repair()
    }

    /// The first strike takes snapshots. Later ones roll a server back, by the steps in the manual.
    fn roll_back(&mut self) -> Option<Repair> {
        let world = self.world;
        let id = self.id;
        let _maintenance = world.maintenance.try_lock().ok()?;
        let members = world.members(self.site);
        (self.is_site_whole() && members.len() >= 2).then_some(())?;
        let Some(snapshot) = world.with(id, |server| server.snapshot.take()) else {
            self.tell(&members, "snapshot taken");
            for member in members {
                world.with(member, |server| {
                    server.snapshot =
                        Some(kernel::with(|it| it.machine(server.machine).disk.image()));
                });
            }
            return None;
        };

        tell("the faults pause");
        heal(world);
        let limit = world.plan.under_load(REJOIN_WITHIN);
        let await_ready =
            |id, failure| crate::ending::within(limit, failure, || is_ready(world, id));
        for member in members {
            await_ready(member, "a site does not serve without faults");
        }
        self.tell(&[id], "rolled back to its snapshot");
        world.with(id, |server| server.replace_data(&snapshot));
        await_ready(id, "a controller that was rolled back does not rejoin");
        nothing_to_repair()
    }

    fn shift_clocks(&mut self, direction: i64) -> Option<Repair> {
        let minutes = pick(&mut self.random, &[2, 20, 8 * 60, 2 * 1_440, 200 * 1_440]);
        let ahead_ms = direction * minutes * MINUTE_MS;
        let victims = self.one_or_all();
        let is_protected = |id: &ServerId| {
            self.world.with(*id, |it| {
                it.process.as_ref().is_some_and(|it| it.has_date())
            })
        };
        let is_protected = self
            .world
            .sites()
            .into_iter()
            .all(|site| self.world.members(site).iter().any(is_protected));
        ledger().note_wrong_clock(is_protected);
        let what = format!("clock off by {} minutes", ahead_ms / MINUTE_MS);
        let repair = self.trouble(&victims, &what, move |it, is_on| {
            it.clock_ahead_ms = ahead_ms * i64::from(is_on)
        });
        if self.random.random_bool(0.3) {
            tell("no further fault strikes for a while");
            sleep(EXPIRY_ROUND);
        }
        repair
    }

    fn stop_for_long(&mut self) -> Option<Repair> {
        (kernel::now() < LONGEST_HISTORY).then_some(())?;
        let ms = pick(
            &mut self.random,
            &[20 * MINUTE_MS, 70 * MINUTE_MS, 8 * DAY_MS, 91 * DAY_MS],
        );
        let is_off = self.random.random();
        let how = if is_off { "switched off" } else { "suspended" };
        tell(format_args!(
            "all servers: {how} for {} minutes",
            ms / MINUTE_MS
        ));
        for site in self.world.sites().into_iter().filter(|_| is_off) {
            cut_site(self.world, site, Duration::ZERO);
        }
        kernel::with(|kernel| kernel.leap(Duration::from_millis(ms.unsigned_abs())));
        nothing_to_repair()
    }

    /// Lets nothing pass between two groups of servers, in one random direction or in both.
    fn cut(
        &mut self,
        mut from: Vec<ServerId>,
        mut to: Vec<ServerId>,
        is_mutual: bool,
    ) -> Option<Repair> {
        (!to.is_empty()).then_some(())?;
        if self.random.random() {
            std::mem::swap(&mut from, &mut to);
        }
        let verb = if is_mutual {
            "cut off from"
        } else {
            "cannot send to"
        };
        self.tell(&from, &format!("{verb} {}", self.names(&to)));

        let links = self.world.links(&from, &to, is_mutual);
        kernel::with(|kernel| kernel.network.cut(&links));
        Some(Box::new(move |kernel| kernel.network.mend(&links)))
    }

    /// Switches a trouble on, and returns what switches it off.
    fn trouble(
        &self,
        victims: &[ServerId],
        what: &str,
        switch: impl Fn(&mut Troubles, bool) + 'static,
    ) -> Option<Repair> {
        self.tell(victims, what);
        let machines: Vec<_> = victims
            .iter()
            .map(|id| self.world.with(*id, |it| it.machine))
            .collect();
        let switch_all = move |kernel: &mut Kernel, is_on| {
            for machine in &machines {
                switch(&mut kernel.machine(*machine).troubles, is_on);
            }
        };
        kernel::with(|kernel| switch_all(kernel, true));
        Some(Box::new(move |kernel| switch_all(kernel, false)))
    }

    fn is_site_whole(&self) -> bool {
        let members = self.world.members(self.site);
        let is_whole = |id: &ServerId| self.world.with(*id, |server| server.is_whole);
        self.world.is_set_up() && members.contains(&self.id) && members.iter().all(is_whole)
    }

    fn whole_site(&self) -> Vec<ServerId> {
        self.world
            .those(|server| server.site == self.site && server.is_enabled)
    }

    fn one_or_all(&mut self) -> Vec<ServerId> {
        if self.random.random() {
            vec![self.id]
        } else {
            self.whole_site()
        }
    }

    fn names(&self, servers: &[ServerId]) -> String {
        let names: Vec<_> = servers
            .iter()
            .map(|id| self.world.name(*id).to_string())
            .collect();
        names.join(" ")
    }

    fn tell(&self, victims: &[ServerId], what: &str) {
        tell(format_args!(
            "{}: {what} [{:.1?}]",
            self.names(victims),
            self.lasts
        ));
    }
}

/// Succeeds if a controller commits a change and reads, and knows no reason to refuse requests.
pub fn is_ready(world: &World, id: ServerId) -> anyhow::Result<()> {
    world.call(id, async |controller| {
        let raft = controller.raft;
        raft.propose(Command::CompactLog { through: 0 }).await?;
        raft.read_index().await?;
        anyhow::ensure!(
            !raft.rollback_recovery().is_recovering(),
            "it is an old copy"
        );
        anyhow::ensure!(
            !raft.state().read(ReplicatedState::is_catching_up),
            "it waits for the other site"
        );
        if let Some(reason) = controller.sites.admission_gate().admission().reason() {
            anyhow::bail!(reason);
        }
        raft.not_ready_reason()
            .map_or(Ok(()), |not_ready_reason| Err(not_ready_reason.into()))
    })
}
