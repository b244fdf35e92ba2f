//! The states of a GPU and the events that change them. Pure.
//!
//! Only an operator can end a quarantine. A cordoned GPU must be repaired or released and then pass
//! a probation before it gets its full share of the work again.

use izar_common::health::gpu::GpuState;

use super::limits::GpuHealthLimits;

/// What happens to a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuHealthEvent {
    /// A reading shows nothing wrong.
    CleanReading,
    /// A fault that only degrades the GPU.
    SoftFault,
    /// The GPU must not be used.
    HardFault,
    /// The GPU is broken, or has failed too often.
    Broken,
    /// The fault is gone: its readings show it, or the server was restarted.
    Repaired,
    /// A reset of the GPU, or a restart of its server, begins.
    Resetting,
    Rebooting,
    /// The repair failed.
    RepairFailed,
    /// An operator has released the GPU.
    Released,
}

/// Returns the next state. `quiet_ms` is the time since something was last wrong with the GPU.
pub fn next_state(
    state: GpuState,
    event: GpuHealthEvent,
    quiet_ms: u64,
    limits: &GpuHealthLimits,
) -> GpuState {
    use GpuState::*;
    match (state, event) {
        (Quarantined, GpuHealthEvent::Released) => Probation,
        (Quarantined, _) | (_, GpuHealthEvent::Broken) => Quarantined,

        (Resetting | Rebooting, GpuHealthEvent::Repaired | GpuHealthEvent::Released) => Probation,
        (Resetting | Rebooting, GpuHealthEvent::RepairFailed) => Cordoned,
        // Faults during a reset are expected.
        (Resetting | Rebooting, _) => state,

        (Cordoned, GpuHealthEvent::Repaired | GpuHealthEvent::Released) => Probation,
        (Cordoned, GpuHealthEvent::Resetting) => Resetting,
        (Cordoned, GpuHealthEvent::Rebooting) => Rebooting,
        (Cordoned, _) | (_, GpuHealthEvent::HardFault) => Cordoned,

        (Probation, GpuHealthEvent::CleanReading) if quiet_ms >= limits.probation_ms() => Healthy,
        // No step to degraded, because that would give it a larger share.
        (Probation, _) => Probation,

        (Degraded, GpuHealthEvent::CleanReading) if quiet_ms < limits.degraded_ms() => Degraded,
        (Unknown | Healthy | Degraded, GpuHealthEvent::CleanReading) => Healthy,
        (Unknown | Healthy | Degraded, GpuHealthEvent::SoftFault) => Degraded,
        (Unknown | Healthy | Degraded, _) => state,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SOFT_MS: u64 = 15 * 60_000;
    const PROBATION_MS: u64 = 30 * 60_000;

    fn next(state: GpuState, event: GpuHealthEvent, quiet_ms: u64) -> GpuState {
        super::next_state(state, event, quiet_ms, &GpuHealthLimits::default())
    }

    const EVENTS: [GpuHealthEvent; 9] = [
        GpuHealthEvent::CleanReading,
        GpuHealthEvent::SoftFault,
        GpuHealthEvent::HardFault,
        GpuHealthEvent::Broken,
        GpuHealthEvent::Repaired,
        GpuHealthEvent::Resetting,
        GpuHealthEvent::Rebooting,
        GpuHealthEvent::RepairFailed,
        GpuHealthEvent::Released,
    ];

    fn any_event() -> impl Strategy<Value = (GpuHealthEvent, u64)> {
        (
            prop::sample::select(EVENTS.to_vec()),
            prop_oneof![Just(0), 0..2 * PROBATION_MS],
        )
    }

    proptest! {
        #[test]
        fn nothing_leads_out_of_quarantine_but_an_operator(events in prop::collection::vec(any_event(), 0..60)) {
            let mut state = GpuState::Quarantined;
            for (event, quiet_ms) in events.into_iter().filter(|(event, _)| *event != GpuHealthEvent::Released) {
                state = next(state, event, quiet_ms);
                prop_assert_eq!(state, GpuState::Quarantined);
            }
        }

        #[test]
        fn what_was_cordoned_works_again_only_through_probation_and_at_a_quarter(
            start in prop::sample::select(GpuState::ALL.to_vec()),
            events in prop::collection::vec(any_event(), 0..60),
        ) {
            let mut state = start;
            for (event, quiet_ms) in events {
                let after = next(state, event, quiet_ms);
                if state != GpuState::Unknown && state.work_share_percent() == 0 && after.work_share_percent() > 0 {
                    prop_assert_eq!(after, GpuState::Probation);
                    prop_assert!(matches!(event, GpuHealthEvent::Repaired | GpuHealthEvent::Released), "{:?} by {:?}", state, event);
                }
                if state == GpuState::Probation && after.work_share_percent() > 25 {
                    prop_assert!(event == GpuHealthEvent::CleanReading && quiet_ms >= PROBATION_MS);
                }
                state = after;
            }
        }

        #[test]
        fn what_must_not_be_used_is_not_used(state in prop::sample::select(GpuState::ALL.to_vec()), quiet_ms in any::<u64>()) {
            for event in [GpuHealthEvent::HardFault, GpuHealthEvent::Broken] {
                prop_assert_eq!(next(state, event, quiet_ms).work_share_percent(), 0);
            }
        }
    }

    #[test]
    fn a_gpu_is_degraded_for_a_quarter_of_an_hour_after_the_last_sign() {
        assert_eq!(
            next(GpuState::Healthy, GpuHealthEvent::SoftFault, 0),
            GpuState::Degraded
        );
        assert_eq!(
            next(
                GpuState::Degraded,
                GpuHealthEvent::CleanReading,
                SOFT_MS - 1
            ),
            GpuState::Degraded
        );
        assert_eq!(
            next(GpuState::Degraded, GpuHealthEvent::CleanReading, SOFT_MS),
            GpuState::Healthy
        );
    }

    #[test]
    fn a_reset_leads_to_probation_or_back() {
        let resetting = next(GpuState::Cordoned, GpuHealthEvent::Resetting, 0);
        assert_eq!(resetting, GpuState::Resetting);
        assert_eq!(
            next(resetting, GpuHealthEvent::HardFault, 0),
            GpuState::Resetting
        );
        assert_eq!(
            next(resetting, GpuHealthEvent::RepairFailed, 0),
            GpuState::Cordoned
        );
        assert_eq!(
            next(
                next(GpuState::Cordoned, GpuHealthEvent::Rebooting, 0),
                GpuHealthEvent::Repaired,
                0
            ),
            GpuState::Probation
        );
    }
}
