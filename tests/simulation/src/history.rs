//! One history, from its seed to its report.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use nix::sys::resource::{Resource, setrlimit};
use rand::prelude::*;

use crate::bugs::Bug;
use crate::faults::{self, Fault};
use crate::operator::{self, Task};
use crate::world::World;
use crate::{clients, commands, ending, kernel, trace};

/// Histories begin at some time within the day after this Unix time, in January 2027.
const FIRST_DAY: Duration = Duration::from_secs(1_799_000_000);
/// A third of those with two sites begin just before this one instead, the end of that month.
const MONTH_END: Duration = Duration::from_secs(1_801_440_000);
/// Processor seconds after which a history counts as hanging. An unoptimized build needs up to a fifth.
const CPU_LIMIT_S: u64 = 300;

/// What a seed decides before anything runs. Each history has only some of the faults and tasks, so that
/// those go deep instead of masking each other.
pub struct Plan {
    /// The number of controllers that each site begins with. With [`Task::JoinLate`], the second begins later.
    pub sizes: Vec<usize>,
    pub tick_ms: u64,
    /// How long threads wait for a processor at most, from the first start to the last check.
    pub load: Duration,
    /// How much longer they wait until the first leader has shown that it lasts.
    pub first_load: Option<Duration>,
    pub faults: Vec<Fault>,
    /// Whether faults already strike while the sites start for the first time.
    pub has_early_faults: bool,
    /// For how long they strike once the sites are set up.
    pub duration: Duration,
    pub tasks: Vec<Task>,
    /// The mean time between two calls of clients.
    pub call_every: Duration,
    /// Whether some files are large enough to make the log drop entries that an absent controller needs.
    pub has_large_files: bool,
    /// Whether a minority stays sick after the faults. That about doubles a history's length.
    pub has_sick_phase: bool,
}

pub fn run(seed: u64, bug: Option<Bug>, is_verbose: bool) -> ! {
    let _ = setrlimit(Resource::RLIMIT_CPU, CPU_LIMIT_S, CPU_LIMIT_S + 1);
    let (mut random, epoch, mut plan) = draw(seed);
    kernel::boot(random.random(), epoch);
    trace::begin(plan.shape(), is_verbose);
    izar_consensus::raft::set_apply_observer(commands::count);
    if let Some(bug) = bug {
        bug.plant();
        plan.faults.retain(|fault| !bug.excludes(*fault));
    }

    // From here on, `rand` draws from the kernel.
    let world = Arc::new(World::install(plan));
    let spawn = |role: fn(&World)| {
        let world = world.clone();
        thread::spawn(move || role(&world))
    };
    spawn(World::supervise);
    spawn(faults::ambush);
    let operator = spawn(operator::run);
    let clients = spawn(clients::run);
    faults::run(&world);

    ending::run(&world, operator, clients);
    trace::end(None)
}

/// Whether the operator of this seed follows a procedure for two sites.
pub fn has_site_task(seed: u64) -> bool {
    let (.., plan) = draw(seed);
    plan.tasks.iter().any(|it| Task::FOR_TWO_SITES.contains(it))
}

/// Returns the seed's generator, the Unix time at which its history begins, and its plan.
fn draw(seed: u64) -> (SmallRng, Duration, Plan) {
    let mut random = SmallRng::seed_from_u64(seed);
    let second = random.random_range(0..86_400_u64);
    let plan = Plan::draw(&mut random);
    let epoch = if plan.sizes.len() == 2 && second.is_multiple_of(3) {
        MONTH_END - Duration::from_secs(second / 3 % (2 * plan.duration.as_secs()) + 5)
    } else {
        FIRST_DAY + Duration::from_secs(second)
    };
    (random, epoch, plan)
}

impl Plan {
    /// Extends a time limit by the waits for a processor, of which a restart has about a thousand.
    pub fn under_load(&self, limit: Duration) -> Duration {
        limit + 1_000 * self.load
    }

    /// Whether a clock can be wrong while a site has no replicated date.
    pub fn may_lack_date(&self) -> bool {
        let is_clock = |fault: &Fault| matches!(fault, Fault::ClockAhead | Fault::ClockBehind);
        let installs_a_site = self.tasks.iter().any(|task| task.may_install_a_site());
        self.has_early_faults || (installs_a_site && self.faults.iter().any(is_clock))
    }

    fn draw(random: &mut SmallRng) -> Self {
        let sizes = if random.random_bool(0.65) {
            vec![pick(random, &[1, 2, 3, 3, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7])]
        } else {
            vec![
                pick(random, &[1, 1, 2, 3, 3, 3, 3, 5]),
                pick(random, &[1, 1, 1, 3, 3]),
            ]
        };
        let load_ms = pick(random, &[0, 0, 0, 0, 0, 0, 1, 1, 20, 100]);
        let first_load = (sizes == [3] && random.random_bool(0.25))
            .then(|| Duration::from_millis(pick(random, &[150, 300])));
        // Heartbeats are most of the work, so large sites send fewer.
        let tick_ms = match sizes.iter().sum() {
            ..=3 if load_ms > 1 || first_load.is_some() => 20,
            ..=3 => pick(random, &[20, 50, 50, 100]),
            _ => pick(random, &[20, 50, 100, 100, 100, 100]),
        };
        let kinds = random.random_range(2..=8);
        let mut faults: Vec<_> = Fault::ALL.sample(random, kinds).copied().collect();
        // Only a power cut shows what was not synced.
        faults.push(pick(
            random,
            &[Fault::PowerCut, Fault::PowerCutAtWrite, Fault::SitePowerCut],
        ));
        let tasks = random.random_range(0..=3);
        let mut plan = Self {
            sizes,
            tick_ms,
            load: Duration::from_millis(load_ms),
            first_load,
            faults,
            has_early_faults: random.random_bool(0.25),
            duration: Duration::from_secs(random.random_range(6..=20)),
            tasks: Task::ORDINARY.sample(random, tasks).copied().collect(),
            call_every: Duration::from_millis(pick(random, &[60, 120, 120, 250])),
            has_large_files: random.random_bool(0.25),
            has_sick_phase: random.random_bool(0.35),
        };
        if plan.sizes.len() == 2 {
            plan.add_site_tasks(random);
        }
        plan
    }

    fn add_site_tasks(&mut self, random: &mut SmallRng) {
        let count = pick(random, &[0, 1, 1, 1, 2, 2]);
        for task in Task::FOR_TWO_SITES.sample(random, count) {
            // The other procedures need the second site.
            let last = match task {
                Task::JoinLate => self
                    .tasks
                    .iter()
                    .take_while(|it| Task::ORDINARY.contains(it))
                    .count(),
                _ => self.tasks.len(),
            };
            let joined = self.tasks.iter().position(|it| *it == Task::JoinLate);
            let first = joined.map_or(0, |at| at + 1);
            self.tasks.insert(random.random_range(first..=last), *task);
        }
    }

    fn shape(&self) -> String {
        let sites = match self.sizes[..] {
            [one] => format!("one site of {one}"),
            [first, second] => format!("sites of {first} and {second}"),
            _ => unreachable!("there are one or two sites"),
        };
        match self.load.as_millis() {
            0 => sites,
            ms => format!("{sites}, where threads wait up to {ms} ms"),
        }
    }
}

pub fn pick<T: Copy>(random: &mut impl Rng, choices: &[T]) -> T {
    *choices.choose(random).expect("there is a choice")
}
