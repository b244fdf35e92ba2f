//! Detects two agents with one name, as after a server was cloned: each takes over the other's session, again and
//! again. A restarted agent does that at most once. Pure.

/// Takeovers in a row that no restarts explain.
const CLONED_AGENT_TAKEOVER_COUNT: u32 = 6;
/// The longest gap between takeovers that count as consecutive. An agent redials within two seconds.
const MAX_SESSION_TAKEOVER_GAP_MS: u64 = 10_000;

/// Connections that arrived while the agent had a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AgentSessionTakeoverCount {
    count: u32,
    last_ms: u64,
}

impl AgentSessionTakeoverCount {
    pub fn record(&mut self, now_ms: u64) {
        self.count = self.recent_count(now_ms).saturating_add(1);
        self.last_ms = now_ms;
    }

    pub fn is_cloned(self, now_ms: u64) -> bool {
        self.recent_count(now_ms) >= CLONED_AGENT_TAKEOVER_COUNT
    }

    fn recent_count(self, now_ms: u64) -> u32 {
        if now_ms.abs_diff(self.last_ms) <= MAX_SESSION_TAKEOVER_GAP_MS {
            self.count
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quick_takeovers_mean_a_clone_and_only_while_they_go_on() {
        for (pause_ms, is_cloned) in [(2_000, true), (MAX_SESSION_TAKEOVER_GAP_MS + 1, false)] {
            let mut takeovers = AgentSessionTakeoverCount::default();
            (1..=20).for_each(|round| takeovers.record(round * pause_ms));
            assert_eq!(takeovers.is_cloned(20 * pause_ms), is_cloned);
            assert!(!takeovers.is_cloned(26 * pause_ms));
        }
    }
}
