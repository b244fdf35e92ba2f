//! The simulated machines: their threads, clocks, network and disks.
//!
//! Izar's code is not changed for the simulation. This program defines the C library's functions for time,
//! waiting, files and sockets itself (`calls`), so whatever uses them ends up here, including Tokio, quinn
//! and redb. Only one thread runs at a time, and the seed picks the next. Time passes when all of them wait.
//!
//! The kernel knows nothing of Izar. A process is a set of threads; killing it means never running them again.

mod calls;
mod content;
mod descriptors;
pub mod disk;
pub mod net;
mod threads;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub use calls::threads::power_off;
use descriptors::Descriptors;
use disk::{Disk, Image};
use net::Network;
use threads::Threads;
pub use threads::{is_simulated, spawn_process};

/// Only the running thread takes it, so nobody ever waits for it.
static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

/// The machine on which the simulation's own threads run. No fault reaches it.
pub const OUTSIDE: MachineId = MachineId(0);
/// Each reading of a clock takes this long, so that no two readings are equal.
const READING: Duration = Duration::from_nanos(100);

/// The value of `errno` for a call that fails.
type Errno = i32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineId(usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessId(usize);

/// Everything that is simulated.
pub struct Kernel {
    /// The true time since the history began.
    now: Duration,
    /// How much of that passed in leaps.
    leapt: Duration,
    /// How often the running thread has read a clock since it last waited.
    readings: u32,
    /// The true Unix time at which the history began.
    epoch: Duration,
    random: SmallRng,
    /// Covers every switch between threads, every datagram and every write.
    digest: u64,
    machines: Vec<Machine>,
    processes: Vec<Process>,
    threads: Threads,
    descriptors: Descriptors,
    pub network: Network,
    /// A planted bug: a sync has no effect on the paths that this picks.
    pub ignores_sync: fn(&str) -> bool,
    /// How often each rare event of the kernel has happened.
    pub counts: BTreeMap<&'static str, u64>,
}

/// A server.
pub struct Machine {
    pub name: String,
    pub address: Ipv4Addr,
    pub disk: Disk,
    /// A thread that wakes waits up to this long for a processor, even without trouble.
    pub load: Duration,
    pub troubles: Troubles,
}

/// What is wrong with a machine. The default is nothing.
#[derive(Debug, Clone, Default)]
pub struct Troubles {
    pub clock_ahead_ms: i64,
    /// Adds to [`Machine::load`].
    pub load: Duration,
    /// A sync takes up to this much longer.
    pub slow_sync: Duration,
    pub syncs_hang: bool,
    pub is_disk_full: bool,
    pub fails_next_sync: bool,
    /// The power fails at this many more changes to the disk.
    pub power_cut_in: Option<u32>,
    pub weather: net::Weather,
}

struct Process {
    machine: MachineId,
    is_paused: bool,
    had_disk_error: bool,
    end: Option<Exit>,
}

/// How a process has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exit {
    Returned,
    Failed(String),
    Aborted,
    Killed,
}

/// Makes the calling thread the first simulated one, on [`OUTSIDE`].
pub fn boot(seed: u64, epoch: Duration) {
    let mut kernel = Kernel {
        now: Duration::ZERO,
        leapt: Duration::ZERO,
        readings: 0,
        epoch,
        random: SmallRng::seed_from_u64(seed),
        digest: 0,
        machines: Vec::new(),
        processes: Vec::new(),
        threads: Threads::default(),
        descriptors: Descriptors::default(),
        network: Network::default(),
        ignores_sync: |_| false,
        counts: BTreeMap::new(),
    };
    kernel.add_machine("", Ipv4Addr::UNSPECIFIED, Duration::ZERO);
    let process = kernel.add_process(OUTSIDE);
    *KERNEL.lock().expect("nothing has panicked yet") = Some(kernel);
    threads::adopt(process);
}

/// Lets `work` use the kernel. It must not call the C library's replaced functions.
pub fn with<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    let mut kernel = KERNEL.try_lock().expect("the kernel is not entered twice");
    work(kernel.as_mut().expect("the kernel has booted"))
}

pub fn is_entered() -> bool {
    KERNEL.try_lock().is_err()
}

/// The true time since the history began. Every call returns a later one.
pub fn now() -> Duration {
    with(Kernel::read_time)
}

/// What a correct wall clock shows.
pub fn true_wall_time() -> Duration {
    with(|kernel| kernel.epoch + kernel.read_time())
}

/// [`now`] without leaps: the time for which the machines could run.
pub fn running_time() -> Duration {
    with(|kernel| kernel.now - kernel.leapt)
}

impl Kernel {
    pub fn add_machine(&mut self, name: &str, address: Ipv4Addr, load: Duration) -> MachineId {
        self.machines.push(Machine {
            name: name.to_owned(),
            address,
            load,
            disk: Disk::from(&Image::default()),
            troubles: Troubles::default(),
        });
        MachineId(self.machines.len() - 1)
    }

    pub fn machine(&mut self, id: MachineId) -> &mut Machine {
        &mut self.machines[id.0]
    }

    /// The machine of the running thread.
    pub fn here(&mut self) -> &mut Machine {
        self.machine(self.own_machine())
    }

    /// Ends all trouble: clocks are right, disks and the network work, and nothing is paused.
    pub fn heal(&mut self) {
        self.network.cuts.clear();
        for id in (0..self.machines.len()).map(MachineId) {
            self.machine(id).troubles = Troubles::default();
            self.set_paused(id, false);
        }
    }

    /// Lets time pass while nothing runs, as if all machines were suspended.
    pub fn leap(&mut self, time: Duration) {
        self.now += time;
        self.leapt += time;
    }

    pub fn set_paused(&mut self, machine: MachineId, is_paused: bool) {
        for id in self.processes_on(machine) {
            self.processes[id.0].is_paused = is_paused;
        }
        self.threads.release_held();
    }

    /// Kills a machine's process. What it has written stays in the page cache.
    pub fn kill(&mut self, machine: MachineId) {
        for process in self.processes_on(machine) {
            self.end_process(process, Exit::Killed);
        }
    }

    /// Kills a machine's process, and drops or tears what is not synced.
    pub fn cut_power(&mut self, id: MachineId) {
        self.kill(id);
        let machine = &mut self.machines[id.0];
        let mut losses = disk::Losses::new(&mut self.random);
        machine.disk = Disk::from(&machine.disk.after_power_cut(&mut losses));
        machine.troubles.power_cut_in = None;
        for what in losses.happened {
            self.count(what);
        }
    }

    /// How a process has ended, if it has.
    pub fn end_of(&self, process: ProcessId) -> Option<Exit> {
        self.processes[process.0].end.clone()
    }

    /// Whether its disk has refused a write or a sync, which is a reason for a process to end.
    pub fn had_disk_error(&self, process: ProcessId) -> bool {
        self.processes[process.0].had_disk_error
    }

    pub fn own_process(&self) -> ProcessId {
        self.threads.running().process
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Adds bytes to the digest.
    pub fn absorb(&mut self, bytes: &[u8]) {
        self.mix(izar_common::wire::checksum(bytes).into());
    }

    fn mix(&mut self, value: u64) {
        // The multiplier of FNV-1a.
        self.digest = (self.digest.rotate_left(23) ^ value).wrapping_mul(0x100_0000_01b3);
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn read_time(&mut self) -> Duration {
        self.now += READING;
        self.readings += 1;
        self.now
    }

    /// What the running thread's wall clock shows.
    fn read_wall_clock(&mut self) -> Duration {
        let right = self.epoch + self.read_time();
        let ahead_ms = self.here().troubles.clock_ahead_ms;
        let error = Duration::from_millis(ahead_ms.unsigned_abs());
        if ahead_ms < 0 {
            right - error
        } else {
            right + error
        }
    }

    fn up_to(&mut self, longest: Duration) -> Duration {
        self.random.random_range(Duration::ZERO..=longest)
    }

    fn own_machine(&self) -> MachineId {
        self.processes[self.own_process().0].machine
    }

    fn add_process(&mut self, machine: MachineId) -> ProcessId {
        self.processes.push(Process {
            machine,
            is_paused: false,
            had_disk_error: false,
            end: None,
        });
        ProcessId(self.processes.len() - 1)
    }

    fn processes_on(&self, machine: MachineId) -> Vec<ProcessId> {
        let all = self.processes.iter().enumerate();
        all.filter(|(_, process)| process.machine == machine && process.end.is_none())
            .map(|(id, _)| ProcessId(id))
            .collect()
    }

    fn end_process(&mut self, process: ProcessId, exit: Exit) {
        self.processes[process.0].end = Some(exit);
        self.close_all(process);
    }
}
