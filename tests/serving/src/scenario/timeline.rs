//! When the phases of a history begin and end.

use super::{Disturbance, Fault, Scale, Scenario};
use crate::engine::FailureMode::{Crawls, FailsRequests, Hangs};

pub const MINUTE_MS: u64 = 60_000;

/// At small scale, the checks look closely at this much of the fault's end, and of the history's.
pub const WINDOW_MS: u64 = 20_000;

/// At full scale, the time for the suspects of crashes to read their prompts again, one after another.
const SUSPECTS_CATCH_UP_MS: u64 = 15 * MINUTE_MS;

/// A congestion begins this often, and lasts this long.
const CONGESTION_EVERY_MS: u64 = 7 * MINUTE_MS;
const CONGESTION_MS: u64 = 2 * MINUTE_MS;

impl Scenario {
    pub fn is_congested(&self, now_ms: u64) -> bool {
        self.disturbance == Some(Disturbance::Congestion)
            && (self.fault_begins_ms()..self.closes_ms()).contains(&now_ms)
            && (now_ms - self.fault_begins_ms()) % CONGESTION_EVERY_MS < CONGESTION_MS
    }

    /// The time to notice that a worker is gone, and to start it again.
    pub fn restart_ms(&self) -> u64 {
        let hangs = matches!(
            self.fault,
            Fault::Once(Hangs) | Fault::Poison(Hangs) | Fault::Sick(Hangs)
        );
        self.load_ms + 5_000 + if hangs { self.hang_timeout_ms } else { 0 }
    }

    /// When the first call is made.
    pub fn opens_ms(&self) -> u64 {
        match self.scale {
            Scale::Small => self.load_ms + 3_000,
            Scale::Full => self.load_ms + 30_000,
        }
    }

    pub fn fault_begins_ms(&self) -> u64 {
        match self.scale {
            Scale::Small => self.opens_ms() + 15_000,
            Scale::Full => self.opens_ms() + 2 * MINUTE_MS,
        }
    }

    /// By then, Izar has had time for all its remedies: at small scale, to restart each victim four times, and to move
    /// it.
    pub fn fault_ends_ms(&self) -> u64 {
        let restart_ms = self.restart_ms();
        let duration_ms = match self.fault {
            Fault::None => 0,
            Fault::Once(_) => restart_ms + SUSPECTS_CATCH_UP_MS,
            // One replica is spared. The poison waits for a load whenever it has crashed all others.
            Fault::Poison(_) if self.scale == Scale::Full => {
                let loads = (4 - self.replicas).min(2);
                u64::from(loads) * restart_ms + SUSPECTS_CATCH_UP_MS
            }
            Fault::Poison(_) | Fault::Kills => 5 * restart_ms + WINDOW_MS,
            Fault::Stall | Fault::BadRequests => 20_000,
            Fault::Overload(_) => 30_000 + 4 * restart_ms,
            // It is restarted only once it is empty, so every controller must have taken it out.
            Fault::Sick(Crawls) if self.replicas > 1 && !self.outlasts_restart => {
                160_000 + 2 * restart_ms + WINDOW_MS
            }
            Fault::Sick(Crawls | FailsRequests) => 70_000 + 2 * restart_ms + WINDOW_MS,
            Fault::Sick(_) => 20_000 + 5 * u64::from(self.victims) * restart_ms + WINDOW_MS,
        };
        self.fault_begins_ms() + duration_ms
    }

    /// From then on, nothing may show that there was a fault.
    pub fn recovers_ms(&self) -> u64 {
        let duration_ms = match self.fault {
            Fault::None | Fault::Once(_) => 0,
            Fault::Stall | Fault::BadRequests | Fault::Poison(_) | Fault::Kills => 8_000,
            // It has a backlog of up to two minutes.
            Fault::Sick(Crawls) if self.replicas == 1 => 180_000,
            Fault::Sick(_) | Fault::Overload(_) => 35_000 + self.restart_ms(),
        };
        self.fault_ends_ms() + duration_ms
    }

    /// When the last call is made.
    pub fn closes_ms(&self) -> u64 {
        match self.fault {
            Fault::None => self.opens_ms() + 20 * MINUTE_MS,
            _ => self.recovers_ms() + WINDOW_MS,
        }
    }

    /// At full scale, the deadline of the most patient clients.
    pub fn last_deadline_ms(&self) -> u64 {
        match self.fault {
            Fault::None => self.closes_ms() + 30 * MINUTE_MS,
            _ => self.closes_ms() + MINUTE_MS,
        }
    }

    /// By then, every call must have ended, also one that was about to retry.
    pub fn ends_ms(&self) -> u64 {
        match self.scale {
            Scale::Small => self.closes_ms() + 10_000,
            Scale::Full => self.last_deadline_ms() + 2 * MINUTE_MS,
        }
    }
}
