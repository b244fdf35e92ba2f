//! What the machine can do, and how much memory this process uses.

use std::hint::black_box;
use std::time::Instant;

use anyhow::Context;

/// Bytes to read when measuring the bandwidth: far more than any cache holds.
const BANDWIDTH_TEST_BYTES: usize = 768 << 20;

/// How many times to read them. The best time counts, because virtual machines are often disturbed.
const BANDWIDTH_TEST_ROUNDS: usize = 7;

/// Independent sums in each thread, so that additions do not wait for each other.
const BANDWIDTH_TEST_ACCUMULATORS: usize = 16;

/// Distant streams that each thread reads side by side, which is faster than one.
const READ_STREAMS_PER_THREAD: usize = 4;

/// Returns how many bytes per second `threads` threads read from memory, each from its own buffer.
///
/// They compute the sum of all words, which costs less than reading them.
pub fn read_bandwidth(threads: usize) -> f64 {
    let words = (BANDWIDTH_TEST_BYTES / 8 / threads)
        .next_multiple_of(READ_STREAMS_PER_THREAD * BANDWIDTH_TEST_ACCUMULATORS);
    let bytes = (words * 8 * threads) as f64;
    let barrier = std::sync::Barrier::new(threads);
    let reader = |_: usize| {
        // Each thread writes its buffer first, because the kernel allocates memory near the thread
        // that first uses it.
        let mut buffer = super::memory::zeros::<u64>(words);
        buffer.fill(1);
        let mut rounds = Vec::with_capacity(BANDWIDTH_TEST_ROUNDS);
        for _ in 0..BANDWIDTH_TEST_ROUNDS {
            barrier.wait();
            let started = Instant::now();
            black_box(sum(black_box(&buffer)));
            rounds.push((started, Instant::now()));
        }
        rounds
    };
    let timings: Vec<Vec<(Instant, Instant)>> = std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads)
            .map(|i| scope.spawn(move || reader(i)))
            .collect();
        running
            .into_iter()
            .map(|thread| thread.join().expect("reading memory does not panic"))
            .collect()
    });
    let round = |i: usize| {
        let started = timings
            .iter()
            .map(|rounds| rounds[i].0)
            .min()
            .expect("there is a thread");
        let ended = timings
            .iter()
            .map(|rounds| rounds[i].1)
            .max()
            .expect("there is a thread");
        bytes / (ended - started).as_secs_f64()
    };
    (0..BANDWIDTH_TEST_ROUNDS).map(round).fold(0.0, f64::max)
}

fn sum(words: &[u64]) -> u64 {
    let mut lanes = [0_u64; BANDWIDTH_TEST_ACCUMULATORS];
    let chunks = words.as_chunks::<BANDWIDTH_TEST_ACCUMULATORS>().0;
    let length = chunks.len() / READ_STREAMS_PER_THREAD;
    for at in 0..length {
        for stream in 0..READ_STREAMS_PER_THREAD {
            for (lane, word) in lanes.iter_mut().zip(chunks[stream * length + at]) {
                *lane = lane.wrapping_add(word);
            }
        }
    }
    lanes.iter().fold(0, |sum, lane| sum.wrapping_add(*lane))
}

/// Returns how many bytes of memory this process uses now, and the most it has ever used.
pub fn resident_bytes() -> anyhow::Result<(u64, u64)> {
    let status = std::fs::read_to_string("/proc/self/status").context("read /proc/self/status")?;
    let field = |name: &str| {
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let kilobytes =
            line.and_then(|rest| rest.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
        kilobytes
            .map(|kilobytes| kilobytes << 10)
            .with_context(|| format!("/proc/self/status has no {name}"))
    };
    Ok((field("VmRSS")?, field("VmHWM")?))
}

/// Returns the instruction sets of this processor that kernels can use.
pub fn instruction_sets() -> String {
    #[cfg(target_arch = "x86_64")]
    let found = {
        let has = [
            ("avx2", std::arch::is_x86_feature_detected!("avx2")),
            ("fma", std::arch::is_x86_feature_detected!("fma")),
            ("avxvnni", std::arch::is_x86_feature_detected!("avxvnni")),
            ("avx512f", std::arch::is_x86_feature_detected!("avx512f")),
            (
                "avx512vnni",
                std::arch::is_x86_feature_detected!("avx512vnni"),
            ),
        ];
        has.into_iter()
            .filter(|(_, has)| *has)
            .map(|(name, _)| name)
            .collect::<Vec<_>>()
            .join(" ")
    };
    #[cfg(not(target_arch = "x86_64"))]
    let found = std::env::consts::ARCH.to_owned();
    if found.is_empty() {
        "none".into()
    } else {
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_holds_memory() {
        let (now, most) = resident_bytes().unwrap();
        assert!(now > 1 << 20 && most >= now, "{now} {most}");
    }

    #[test]
    fn every_word_is_read() {
        let words: Vec<u64> =
            (0..(3 * READ_STREAMS_PER_THREAD * BANDWIDTH_TEST_ACCUMULATORS) as u64).collect();
        assert_eq!(sum(&words), words.iter().sum::<u64>());
    }
}
