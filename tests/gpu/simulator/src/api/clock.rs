//! CPU time, from the C library.

#[derive(Clone, Copy)]
pub enum Clock {
    Process = 2,
    Thread = 3,
}

pub fn cpu_ns(clock: Clock) -> u64 {
    unsafe extern "C" {
        safe fn clock_gettime(clock: i32, time: &mut [u64; 2]) -> i32;
    }
    let mut time = [0; 2];
    clock_gettime(clock as i32, &mut time);
    time[0] * 1_000_000_000 + time[1]
}
