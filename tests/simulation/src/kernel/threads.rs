//! The scheduler. Each simulated thread has a real one, so that thread-local data works, but all except one
//! are parked. A thread runs until it waits or wakes another, and then hands over.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use rand::RngExt;

use super::calls::threads::{real_wait, real_wake};
use super::net::Datagram;
use super::{Exit, Kernel, MachineId, ProcessId, with};

/// What a switch between threads costs, so that time also passes while threads keep each other busy.
const SWITCH: Duration = Duration::from_micros(2);
/// How often a thread that has woken another one is interrupted.
const PREEMPTION: f64 = 0.1;

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static LAST_WORDS: LastWords = const { LastWords };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ThreadId(usize);

/// What a thread waits for, besides its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    Futex(usize),
    Epoll(usize),
    End(ThreadId),
    Nothing,
}

/// Something that is due at a time.
pub enum Event {
    Timeout(ThreadId, Wait),
    /// A thread gets a processor on a loaded machine.
    Turn(ThreadId),
    Arrival(Datagram),
}

/// A time, and a number that orders the events of that time.
type Due = (Duration, u64);

#[derive(Default)]
pub struct Threads {
    all: Vec<Thread>,
    running: ThreadId,
    ready: Vec<ThreadId>,
    /// Ready, but their process is paused.
    held: Vec<ThreadId>,
    waiting: BTreeMap<Wait, VecDeque<ThreadId>>,
    events: BTreeMap<Due, Event>,
    scheduled: u64,
}

pub struct Thread {
    pub process: ProcessId,
    /// The real thread's handle.
    pub handle: libc::pthread_t,
    pub has_ended: bool,
    /// 1 while it is this thread's turn. The real thread waits for that.
    turn: &'static AtomicU32,
    timeout: Option<Due>,
    has_timed_out: bool,
}

/// A thread that its real one has yet to begin.
pub struct Unborn(&'static AtomicU32);

/// Ends the simulated thread. It is registered first, so it is dropped after all other thread-local data.
struct LastWords;

/// Whether the calling thread is simulated. For all others, the C library works as usual.
pub fn is_simulated() -> bool {
    IS_SIMULATED.get()
}

/// Starts a process, which ends when `main` does.
pub fn spawn_process(
    machine: MachineId,
    main: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
) -> ProcessId {
    let process = with(|kernel| kernel.add_process(machine));
    std::thread::spawn(move || match main() {
        Ok(()) => exit(Exit::Returned),
        Err(error) => exit(Exit::Failed(format!("{error:#}"))),
    });
    // Spawning does not hand over, so the new thread has not run yet.
    with(|kernel| {
        let newest = kernel.threads.all.last_mut();
        newest.expect("it was just added").process = process;
    });
    process
}

/// Ends the running thread's process.
pub fn exit(exit: Exit) -> ! {
    with(|kernel| kernel.end_process(kernel.own_process(), exit));
    hand_over();
    unreachable!("no thread of an ended process gets another turn")
}

/// Makes the calling thread the first one.
pub(super) fn adopt(process: ProcessId) {
    with(|kernel| kernel.threads.add(process));
    IS_SIMULATED.set(true);
}

/// Waits for a wake-up or the deadline. Returns false if the deadline came first.
pub(super) fn wait(wait: Wait, deadline: Option<Duration>) -> bool {
    with(|kernel| {
        let threads = &mut kernel.threads;
        let me = threads.running;
        threads.waiting.entry(wait).or_default().push_back(me);
        threads.all[me.0].timeout =
            deadline.map(|at| threads.schedule(at, Event::Timeout(me, wait)));
    });
    hand_over();
    with(|kernel| !kernel.threads.running().has_timed_out)
}

pub(super) fn sleep(time: Duration) {
    wait(Wait::Nothing, Some(with(|kernel| kernel.now) + time));
}

pub(super) fn yield_now() {
    with(|kernel| kernel.make_ready(kernel.threads.running));
    hand_over();
}

pub(super) fn maybe_yield() {
    if with(|kernel| kernel.random.random_bool(PREEMPTION)) {
        yield_now();
    }
}

/// Never returns if the running thread's process has ended.
pub(super) fn stop_if_killed() {
    if with(|kernel| kernel.end_of(kernel.own_process()).is_some()) {
        hand_over();
    }
}

/// Lets the next thread run, and returns when it is this one's turn again.
fn hand_over() {
    let (own, next) = with(|kernel| (kernel.threads.running().turn, kernel.pick()));
    if !std::ptr::eq(own, next) {
        give_turn(next);
        await_turn(own);
    }
}

fn give_turn(turn: &AtomicU32) {
    turn.store(1, SeqCst);
    real_wake(turn);
}

fn await_turn(turn: &AtomicU32) {
    while turn.swap(0, SeqCst) == 0 {
        real_wait(turn);
    }
}

impl Unborn {
    /// Call this first on the real thread.
    pub fn begin(&self) {
        await_turn(self.0);
        IS_SIMULATED.set(true);
        LAST_WORDS.with(|_| ());
    }
}

impl Drop for LastWords {
    fn drop(&mut self) {
        IS_SIMULATED.set(false);
        let next = with(|kernel| {
            let me = kernel.threads.running;
            kernel.threads.all[me.0].has_ended = true;
            kernel.wake(Wait::End(me), usize::MAX);
            kernel.pick()
        });
        give_turn(next);
    }
}

impl Threads {
    pub fn running(&self) -> &Thread {
        &self.all[self.running.0]
    }

    pub fn get(&mut self, id: ThreadId) -> &mut Thread {
        &mut self.all[id.0]
    }

    /// The newest thread with this handle, because handles are used again.
    pub fn with_handle(&self, handle: libc::pthread_t) -> Option<ThreadId> {
        let found = self.all.iter().rposition(|one| one.handle == handle);
        found.map(ThreadId)
    }

    pub fn schedule(&mut self, at: Duration, event: Event) -> Due {
        self.scheduled += 1;
        let due = (at, self.scheduled);
        self.events.insert(due, event);
        due
    }

    pub fn release_held(&mut self) {
        self.ready.append(&mut self.held);
    }

    fn add(&mut self, process: ProcessId) -> ThreadId {
        self.all.push(Thread {
            process,
            handle: 0,
            has_ended: false,
            turn: Box::leak(Box::default()),
            timeout: None,
            has_timed_out: false,
        });
        ThreadId(self.all.len() - 1)
    }

    /// Takes a thread out of those that wait.
    fn take_waiting(&mut self, wait: Wait, wanted: Option<ThreadId>) -> Option<ThreadId> {
        let queue = self.waiting.get_mut(&wait)?;
        let place = queue
            .iter()
            .position(|id| wanted.is_none_or(|wanted| wanted == *id))?;
        let taken = queue.remove(place);
        if queue.is_empty() {
            self.waiting.remove(&wait);
        }
        taken
    }
}

impl Kernel {
    /// Adds a thread to the running thread's process.
    pub(super) fn add_thread(&mut self) -> (ThreadId, Unborn) {
        let id = self.threads.add(self.own_process());
        self.make_ready(id);
        (id, Unborn(self.threads.get(id).turn))
    }

    /// Wakes up to `most` of the threads that wait for something, and returns their number.
    pub(super) fn wake(&mut self, wait: Wait, most: usize) -> usize {
        let mut woken = 0;
        while woken < most
            && let Some(id) = self.threads.take_waiting(wait, None)
        {
            let thread = self.threads.get(id);
            thread.has_timed_out = false;
            if let Some(due) = thread.timeout.take() {
                self.threads.events.remove(&due);
            }
            self.make_ready(id);
            woken += 1;
        }
        woken
    }

    fn make_ready(&mut self, id: ThreadId) {
        let machine = self.processes[self.threads.get(id).process.0].machine;
        let machine = self.machine(machine);
        let load = machine.load + machine.troubles.load;
        if load.is_zero() {
            self.threads.ready.push(id);
        } else {
            let at = self.now + self.up_to(load);
            self.threads.schedule(at, Event::Turn(id));
        }
    }

    /// Chooses the next thread, and lets time pass until there is one.
    fn pick(&mut self) -> &'static AtomicU32 {
        self.now += SWITCH;
        self.readings = 0;
        loop {
            self.fire_due_events();
            if self.threads.ready.is_empty() {
                let next = self.threads.events.first_key_value();
                let ((at, _), _) = next.expect("the simulation's own threads never wait for ever");
                self.now = *at;
                continue;
            }

            let place = self.random.random_range(0..self.threads.ready.len());
            let id = self.threads.ready.swap_remove(place);
            let process = &self.processes[self.threads.get(id).process.0];
            if process.end.is_some() {
                continue;
            }
            if process.is_paused {
                self.threads.held.push(id);
                continue;
            }
            self.mix(self.now.as_nanos() as u64 ^ (id.0 as u64) << 48);
            self.threads.running = id;
            return self.threads.running().turn;
        }
    }

    fn fire_due_events(&mut self) {
        while let Some(first) = self.threads.events.first_entry()
            && first.key().0 <= self.now
        {
            match first.remove() {
                Event::Timeout(id, wait) => {
                    self.threads.take_waiting(wait, Some(id));
                    self.threads.get(id).has_timed_out = true;
                    self.make_ready(id);
                }
                Event::Turn(id) => self.threads.ready.push(id),
                Event::Arrival(datagram) => self.deliver(datagram),
            }
        }
    }
}
