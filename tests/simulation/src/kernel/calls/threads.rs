//! Threads, waiting, clocks and randomness.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use libc::{clockid_t, pthread_attr_t, pthread_t, sched_param, timespec};
use rand::Rng;

use super::to_c;
use crate::kernel::threads::{self, Unborn, Wait};
use crate::kernel::{Errno, Exit, Kernel, with};

/// What the monotonic clocks show when the history begins. Programs subtract from their readings.
const BOOTED: Duration = Duration::from_secs(86_400);
/// No other thread runs until this one waits, so a busy loop would last for ever.
const MOST_READINGS: u32 = 200_000;

type Start = extern "C" fn(*mut c_void) -> *mut c_void;

replace! {
    fn pthread_create(handle: *mut pthread_t, attributes: *const pthread_attr_t, start: Start, argument: *mut c_void) -> c_int => {
        let (id, unborn) = with(Kernel::add_thread);
        let packed = Box::into_raw(Box::new((unborn, start, argument))).cast();
        let create = real!(pthread_create: fn(*mut pthread_t, *const pthread_attr_t, Start, *mut c_void) -> c_int);
        assert_eq!(create(handle, attributes, begin, packed), 0, "the system has room for a thread");
        with(|kernel| kernel.threads.get(id).handle = *handle);
        0
    };
    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int => {
        let id = with(|kernel| kernel.threads.with_handle(handle)).expect("the thread is simulated");
        if !with(|kernel| kernel.threads.get(id).has_ended) {
            threads::wait(Wait::End(id), None);
        }
        real!(pthread_join: fn(pthread_t, *mut *mut c_void) -> c_int)(handle, result)
    };
    // A real thread of low priority would hold up all others on a busy machine.
    fn pthread_setschedparam(handle: pthread_t, policy: c_int, parameters: *const sched_param) -> c_int => 0;
    fn setpriority(kind: c_uint, who: c_uint, priority: c_int) -> c_int => 0;
    fn sched_yield() -> c_int => {
        threads::yield_now();
        0
    };
    fn abort() -> () => threads::exit(Exit::Aborted);

    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long,
    if matches!(number, libc::SYS_futex | libc::SYS_fcntl | libc::SYS_getrandom) => match number {
        libc::SYS_fcntl => libc::fcntl(a as c_int, b as c_int, c).into(),
        libc::SYS_futex => to_c(futex(&*(a as *const AtomicU32), b as c_int, c as u32, d as *const timespec)),
        _ => getrandom(a as *mut c_void, b, 0) as c_long,
    };
    fn getrandom(into: *mut c_void, length: usize, flags: c_uint) -> isize => {
        if length > 0 {
            with(|kernel| kernel.random.fill_bytes(std::slice::from_raw_parts_mut(into.cast(), length)));
        }
        length as isize
    };

    fn clock_gettime(clock: clockid_t, into: *mut timespec) -> c_int => {
        let time = with(|kernel| match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => kernel.read_wall_clock(),
            _ => BOOTED + kernel.read_time(),
        });
        assert!(with(|kernel| kernel.readings) != MOST_READINGS, "it loops without waiting");
        (*into).tv_sec = time.as_secs() as i64;
        (*into).tv_nsec = time.subsec_nanos().into();
        0
    };
    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int => {
        threads::sleep(duration(&*time));
        0
    };
    fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, left: *mut timespec) -> c_int => {
        assert_eq!(flags, 0, "only relative sleeps are simulated");
        nanosleep(time, left)
    };
}

/// Ends the real process at once. Parked threads may hold what exit handlers need.
pub fn power_off() -> ! {
    // SAFETY: it has no preconditions.
    unsafe { libc::_exit(0) }
}

/// Parks the real thread while the word is 0. It may return earlier.
pub fn real_wait(word: &AtomicU32) {
    real_futex(word, libc::FUTEX_WAIT, 0);
}

pub fn real_wake(word: &AtomicU32) {
    real_futex(word, libc::FUTEX_WAKE, 1);
}

fn real_futex(word: &AtomicU32, operation: c_int, value: u32) {
    let operation = operation | libc::FUTEX_PRIVATE_FLAG;
    // SAFETY: these are the arguments of `futex`, without a timeout.
    unsafe {
        let syscall = real!(syscall: fn(c_long, *mut u32, c_int, u32, usize) -> c_long);
        syscall(libc::SYS_futex, word.as_ptr(), operation, value, 0);
    }
}

extern "C" fn begin(packed: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has made this box for this thread.
    let (unborn, start, argument) =
        *unsafe { Box::from_raw(packed.cast::<(Unborn, Start, *mut c_void)>()) };
    unborn.begin();
    start(argument)
}

/// `timeout` is valid or null if the operation is a wait.
unsafe fn futex(
    word: &AtomicU32,
    operation: c_int,
    value: u32,
    timeout: *const timespec,
) -> Result<c_long, Errno> {
    let wait = Wait::Futex(word.as_ptr().addr());
    let operation = operation & libc::FUTEX_CMD_MASK;
    if operation == libc::FUTEX_WAKE {
        let woken = with(|kernel| kernel.wake(wait, value as usize));
        if woken > 0 {
            threads::maybe_yield();
        }
        return Ok(woken as c_long);
    }

    if word.load(SeqCst) != value {
        return Err(libc::EAGAIN);
    }
    // SAFETY: see above.
    let deadline = unsafe { timeout.as_ref() }.map(|time| match operation {
        libc::FUTEX_WAIT => with(|kernel| kernel.now) + duration(time),
        libc::FUTEX_WAIT_BITSET => duration(time).saturating_sub(BOOTED),
        _ => panic!("futex operation {operation} is not simulated"),
    });
    threads::wait(wait, deadline)
        .then_some(0)
        .ok_or(libc::ETIMEDOUT)
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
