//! Scenarios for the judge: a server with two GPUs, over minutes, hours and restarts.

use izar_common::health::Generation;
use izar_common::health::gpu::{Action, Hold, Mode, Repair, RepairOrder, State};
use proptest::prelude::*;

use super::*;

const BOOT: &str = "second";
const SOFT_MS: u64 = 15 * 60_000;
const PROBATION_MS: u64 = 30 * 60_000;

fn terms() -> Terms {
    Terms {
        mode: Mode::Advise,
        guards: Guards::Own,
        expected: None,
        boot: BOOT.into(),
        limits: Limits::default(),
    }
}

fn identity(index: u32) -> Identity {
    Identity {
        id: format!("gpu-{index}").parse().unwrap(),
        index,
        cuda: Some(index as u16),
        name: "H100".into(),
        bus: format!("00000000:0{index}:00.0"),
        nvlink: Vec::new(),
    }
}

fn well() -> Reading {
    Reading {
        temperature_c: Some(40),
        recovery_action: Some(0),
        ..Reading::default()
    }
}

/// A judge, and the time in milliseconds.
struct Server {
    judge: Judge,
    now_ms: u64,
    applied: u64,
}

impl Server {
    fn new(terms: Terms) -> Self {
        let mut server = Self::unassigned(terms);
        server.judge.hold(Generation::default(), &[], 1_000, 1_000);
        server
    }
    /// A server without any assignment yet.
    fn unassigned(terms: Terms) -> Self {
        Self {
            judge: Judge::new(terms),
            now_ms: 1_000,
            applied: 0,
        }
    }
    /// Reads two GPUs every second, `times` times. The second GPU returns `second`.
    fn read(&mut self, times: u64, second: &Reading) {
        for _ in 0..times {
            self.now_ms += 1_000;
            let readings = vec![(identity(0), well()), (identity(1), second.clone())];
            self.judge.read(readings, self.now_ms, self.now_ms);
        }
    }
    fn xid(&mut self, code: u32) {
        self.judge
            .xid(&"gpu-1".parse().unwrap(), code, self.now_ms, self.now_ms);
    }
    /// Applies an assignment, with a hold on the second GPU or without.
    fn assign(&mut self, hold: Option<(bool, &str)>) {
        self.assign_what(hold.map(|(quarantined, boot)| (quarantined, boot, Repair::Reset, false)));
    }
    fn assign_what(&mut self, hold: Option<(bool, &str, Repair, bool)>) {
        self.applied += 1;
        let generation = Generation {
            incarnation: 1,
            applied: self.applied,
        };
        let hold = hold.map(|(quarantined, boot, repair, standing)| Hold {
            gpu: "gpu-1".parse().unwrap(),
            quarantined,
            reason: "Xid 95".into(),
            repair,
            standing,
            boot: boot.into(),
        });
        self.judge
            .hold(generation, hold.as_slice(), self.now_ms, self.now_ms);
    }
    fn second(&self) -> View {
        self.judge.health(self.now_ms).gpus[1].clone()
    }
    fn state(&self) -> State {
        self.second().state
    }
    fn fault(&self) -> String {
        self.judge.health(self.now_ms).fault
    }
}

#[test]
fn a_server_gets_no_work_before_its_gpus_have_been_read() {
    let mut server = Server::new(terms());
    assert_eq!(server.fault(), "its GPUs have not been read yet");
    server.read(1, &well());
    assert_eq!(
        (server.fault().as_str(), server.state()),
        ("", State::Healthy)
    );
    let mut without = Server::new(terms());
    without.judge.absent();
    assert_eq!(without.fault(), "", "a server without GPUs is sound");
}

#[test]
fn fewer_gpus_than_expected_are_a_fault_of_the_server() {
    let mut server = Server::new(Terms {
        expected: Some(3),
        ..terms()
    });
    server.read(1, &well());
    assert_eq!(server.fault(), "2 of 3 expected GPUs found");
    server.judge.absent();
    assert_eq!(
        server.fault(),
        "3 GPUs are expected, but NVML is not installed"
    );
    let mut server = Server::new(Terms {
        expected: Some(2),
        ..terms()
    });
    server.read(1, &well());
    assert_eq!(server.fault(), "");
    server.judge.read(vec![(identity(0), well())], 3_000, 3_000);
    assert_eq!(server.fault(), "1 of 2 expected GPUs found");
    assert_eq!(
        (server.state(), server.second().repair),
        (State::Cordoned, Repair::Restart)
    );
}

#[test]
fn a_hanging_library_is_a_fault_until_it_answers_again() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.judge.call_begins(server.now_ms);
    server.now_ms += STUCK_MS - 1;
    assert_eq!(server.fault(), "");
    server.now_ms += 1;
    assert_eq!(server.fault(), "NVML has not answered for 10 s");
    server.judge.call_returns(server.now_ms);
    for _ in 0..GOOD_READINGS {
        assert_eq!(
            server.fault(),
            "NVML has not answered for 10 s",
            "one answer is no proof"
        );
        server.judge.call_begins(server.now_ms);
        server.judge.call_returns(server.now_ms + STUCK_MS - 1);
    }
    assert_eq!(server.fault(), "");
}

#[test]
fn a_library_that_is_always_late_is_a_permanent_fault() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    for round in 0..20 {
        server.judge.call_begins(server.now_ms);
        assert_eq!(server.fault().is_empty(), round == 0, "{round}");
        server.now_ms += STUCK_MS;
        assert!(!server.fault().is_empty());
        server.judge.call_returns(server.now_ms);
        assert!(!server.fault().is_empty());
        // A single answer in time changes nothing.
        server.judge.call_begins(server.now_ms);
        server.judge.call_returns(server.now_ms);
        assert!(!server.fault().is_empty());
    }
}

#[test]
fn a_fault_in_readings_is_repaired_once_they_no_longer_show_it() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.read(
        5,
        &Reading {
            recovery_action: Some(1),
            ..well()
        },
    );
    assert_eq!(
        (server.state(), server.second().repair),
        (State::Cordoned, Repair::Reset)
    );
    assert_eq!(server.fault(), "", "the other GPU works");
    server.read(2, &well());
    assert_eq!(
        server.state(),
        State::Cordoned,
        "one good reading is no proof"
    );
    server.read(1, &well());
    assert_eq!(server.state(), State::Probation);
    server.read(PROBATION_MS / 1000 - 1, &well());
    assert_eq!(server.state(), State::Probation);
    server.read(2, &well());
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (State::Healthy, "")
    );
}

#[test]
fn the_configuration_sets_the_length_of_a_probation() {
    let limits = Limits {
        probation_minutes: 1,
        ..Limits::default()
    };
    let mut server = Server::new(Terms { limits, ..terms() });
    server.read(
        1,
        &Reading {
            recovery_action: Some(1),
            ..well()
        },
    );
    server.read(3, &well());
    assert_eq!(server.state(), State::Probation);
    server.read(59, &well());
    assert_eq!(server.state(), State::Probation);
    server.read(2, &well());
    assert_eq!(server.state(), State::Healthy);
}

#[test]
fn good_readings_do_not_lift_a_cordon_for_an_xid() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.xid(95);
    server.read(
        1,
        &Reading {
            lost: true,
            ..Reading::default()
        },
    );
    server.read(5_000, &well());
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (State::Cordoned, "Xid 95")
    );
    assert_eq!(
        (server.second().last_xid, server.second().xids),
        (Some(95), 1)
    );
}

#[test]
fn a_gpu_that_falls_off_the_bus_stops_its_server_and_counts_as_one_fall() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.xid(79);
    let fell = server.second().fell_ms;
    assert_eq!(fell, Some(server.now_ms));
    assert_eq!(
        server.fault(),
        "GPU 1 is cordoned: Xid 79: it fell off the bus"
    );
    server.read(
        3,
        &Reading {
            lost: true,
            ..Reading::default()
        },
    );
    assert_eq!(server.second().fell_ms, fell);
}

#[test]
fn a_gpu_that_falls_off_the_bus_too_often_keeps_its_server_stopped() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.xid(79);
    // The controllers count falls. The second one is a quarantine, and the hold says that a restart
    // is needed.
    server.assign_what(Some((true, BOOT, Repair::Restart, false)));
    assert_eq!(
        (server.state(), server.second().repair),
        (State::Quarantined, Repair::Replace)
    );
    assert_eq!(server.fault(), "GPU 1 is quarantined: Xid 95");
    // It also applies to an agent that has started since, but no longer after a restart of the
    // server.
    for (boot, fault) in [(BOOT, "GPU 1 is quarantined: Xid 95"), ("first", "")] {
        let mut next = Server::new(terms());
        next.assign_what(Some((true, boot, Repair::Restart, false)));
        next.read(2, &well());
        assert_eq!(
            (next.state(), next.fault().as_str()),
            (State::Quarantined, fault)
        );
    }
    server.assign(None);
    assert_eq!(
        (server.state(), server.fault().as_str()),
        (State::Probation, ""),
        "it was released"
    );
    server.xid(54);
    assert_eq!(
        (server.state(), server.fault().as_str()),
        (State::Quarantined, ""),
        "the restart has ended it"
    );
}

#[test]
fn an_nvlink_error_that_returns_after_a_reset_is_a_hardware_fault() {
    let mut server = Server::new(terms());
    server.read(4, &well());
    server.xid(74);
    server.xid(74);
    assert_eq!(
        (server.state(), server.second().xids),
        (State::Cordoned, 1),
        "one incident"
    );
    let order = RepairOrder {
        id: 7,
        action: Action::Reset,
        gpus: vec![second()],
        begin_by_ms: 0,
    };
    server
        .judge
        .begin_repair(&order, server.now_ms, server.now_ms);
    server.judge.end_repair(
        &second(),
        GpuOutcome::Repaired,
        server.now_ms,
        server.now_ms,
    );
    assert_eq!(server.state(), State::Probation);
    server.xid(74);
    assert_eq!(server.state(), State::Quarantined);
}

#[test]
fn with_guards_all_one_gpu_stops_every_worker() {
    let mut server = Server::new(Terms {
        guards: Guards::All,
        ..terms()
    });
    server.read(2, &well());
    server.xid(48);
    assert_eq!(
        server.fault(),
        "GPU 1 is cordoned: Xid 48: an uncorrected memory error"
    );
}

#[test]
fn a_degraded_gpu_recovers_after_a_while() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.read(
        1,
        &Reading {
            persistence: Some(false),
            ..well()
        },
    );
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (State::Degraded, "persistence mode is off")
    );
    server.read(SOFT_MS / 1000 - 1, &well());
    assert_eq!(server.state(), State::Degraded);
    server.read(1, &well());
    assert_eq!(server.state(), State::Healthy);
}

#[test]
fn a_cordon_outlives_the_agent_until_its_server_is_restarted() {
    for (boot, expected) in [(BOOT, State::Cordoned), ("first", State::Probation)] {
        // The assignment may come before the first reading, or after it.
        for early in [true, false] {
            let mut server = Server::new(terms());
            if early {
                server.assign(Some((false, boot)));
                server.read(1, &well());
            } else {
                server.read(1, &well());
                server.assign(Some((false, boot)));
            }
            server.read(10, &well());
            assert_eq!(server.state(), expected, "{boot} {early}");
        }
    }
}

#[test]
fn the_repair_that_a_cordon_needs_outlives_the_agent() {
    for early in [true, false] {
        for (repair, standing) in [(Repair::Restart, false), (Repair::Reset, true)] {
            let mut server = Server::new(terms());
            if early {
                server.assign_what(Some((false, BOOT, repair, standing)));
                server.read(1, &well());
            } else {
                server.read(1, &well());
                server.assign_what(Some((false, BOOT, repair, standing)));
            }
            let fault = if repair == Repair::Restart {
                "GPU 1 is cordoned: Xid 95"
            } else {
                ""
            };
            assert_eq!(
                (server.second().repair, server.fault().as_str()),
                (repair, fault)
            );
            server.read(5, &well());
            assert_eq!(
                server.state(),
                if standing {
                    State::Probation
                } else {
                    State::Cordoned
                }
            );
        }
    }
}

#[test]
fn a_good_reading_does_not_end_a_cordon_with_other_reasons() {
    let mut server = Server::new(terms());
    server.read(
        1,
        &Reading {
            recovery_action: Some(1),
            ..well()
        },
    );
    assert!(server.second().standing);
    server.assign_what(Some((false, BOOT, Repair::Restart, false)));
    server.read(5, &well());
    assert_eq!(
        (server.state(), server.second().repair),
        (State::Cordoned, Repair::Restart)
    );
}

#[test]
fn a_lost_gpu_that_a_new_agent_never_saw_is_a_fault_until_the_server_is_restarted() {
    for (hold, expected) in [
        (
            (false, BOOT, Repair::Restart, false),
            "GPU gpu-1 is missing: Xid 95",
        ),
        ((false, "first", Repair::Restart, false), ""),
        ((false, BOOT, Repair::Reset, false), ""),
        (
            (true, BOOT, Repair::Restart, false),
            "GPU gpu-1 is missing: Xid 95",
        ),
        ((true, BOOT, Repair::Reset, false), ""),
    ] {
        let mut server = Server::new(terms());
        server.judge.read(vec![(identity(0), well())], 2_000, 2_000);
        server.assign_what(Some(hold));
        assert_eq!(server.fault(), expected, "{hold:?}");
        server.assign(None);
        assert_eq!(server.fault(), "", "it was released");
    }
}

#[test]
fn only_the_controllers_end_a_quarantine() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.xid(54);
    assert_eq!(server.state(), State::Quarantined);
    server.assign(None);
    assert_eq!(
        server.state(),
        State::Quarantined,
        "the controllers do not know about it yet"
    );
    server.assign(Some((true, BOOT)));
    server.read(10_000, &well());
    assert_eq!(server.state(), State::Quarantined);
    server.assign(None);
    assert_eq!(server.state(), State::Probation);
}

#[test]
fn lifting_a_hold_does_not_lift_newer_faults() {
    for (code, state, quarantined) in [(95, State::Cordoned, false), (54, State::Quarantined, true)]
    {
        let mut server = resetting();
        server.judge.end_repair(
            &second(),
            GpuOutcome::Repaired,
            server.now_ms,
            server.now_ms,
        );
        assert_eq!(server.state(), State::Probation);
        server.now_ms += 60_000;
        server.xid(code);
        assert_eq!(server.state(), state);
        server.assign(None);
        assert_eq!(
            server.state(),
            state,
            "the reset lifted what was held before Xid {code}"
        );
        server.assign(Some((quarantined, BOOT)));
        server.assign(None);
        assert_eq!(server.state(), State::Probation, "this is about Xid {code}");
    }
}

#[test]
fn a_gpu_without_readings_is_cordoned_and_silence_does_not_lift_a_cordon() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.read(u64::from(GOOD_READINGS) - 1, &Reading::default());
    assert_eq!(
        server.state(),
        State::Healthy,
        "one or two readings may be missing"
    );
    server.read(1, &Reading::default());
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (State::Cordoned, SILENT)
    );
    server.read(u64::from(GOOD_READINGS), &well());
    assert_eq!(server.state(), State::Probation);
    // The driver's request stays in force until it reports something else.
    server.read(
        1,
        &Reading {
            recovery_action: Some(1),
            ..well()
        },
    );
    let without = Reading {
        recovery_action: None,
        ..well()
    };
    server.read(10, &without);
    assert_eq!(server.state(), State::Cordoned);
    server.read(u64::from(GOOD_READINGS), &well());
    assert_eq!(server.state(), State::Probation);
}

#[test]
fn a_hold_without_nvml_is_a_fault() {
    let mut server = Server::new(terms());
    server.judge.absent();
    assert_eq!(server.fault(), "");
    server.assign(Some((true, BOOT)));
    assert_eq!(
        server.fault(),
        "GPU gpu-1 is held (Xid 95), but NVML is not installed"
    );
    server.read(1, &well());
    assert_eq!(
        (server.fault().as_str(), server.state()),
        ("", State::Quarantined),
        "the driver was loaded later"
    );
}

#[test]
fn an_old_hold_does_not_bring_back_a_cordon_that_has_ended() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.read(
        1,
        &Reading {
            recovery_action: Some(1),
            ..well()
        },
    );
    server.assign_what(Some((false, BOOT, Repair::Reset, true)));
    server.read(3, &well());
    assert_eq!(server.state(), State::Probation);
    server.assign_what(Some((false, BOOT, Repair::Reset, true)));
    assert_eq!(
        server.state(),
        State::Probation,
        "this hold is for the cordon that has just ended"
    );
    server.assign(None);
    assert_eq!(server.state(), State::Probation);
}

/// A server whose second GPU is cordoned and being reset.
fn resetting() -> Server {
    let mut server = Server::new(terms());
    server.read(4, &well());
    server.xid(95);
    let order = RepairOrder {
        id: 7,
        action: Action::Reset,
        gpus: vec![second()],
        begin_by_ms: 0,
    };
    server
        .judge
        .begin_repair(&order, server.now_ms, server.now_ms);
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (State::Resetting, "Xid 95")
    );
    server.judge.close(true);
    assert_eq!(server.fault(), CLOSED);
    server.judge.close(false);
    server
}

fn second() -> GpuId {
    "gpu-1".parse().unwrap()
}

#[test]
fn a_gpu_needs_good_readings_after_its_reset() {
    let mut server = resetting();
    assert!(
        !server.judge.is_clean(&second()),
        "readings from before the reset do not count"
    );
    server.xid(79);
    assert_eq!(
        server.state(),
        State::Resetting,
        "faults during the reset are expected"
    );
    server.read(2, &well());
    assert!(!server.judge.is_clean(&second()));
    server.read(1, &well());
    assert!(server.judge.is_clean(&second()));
    server.judge.end_repair(
        &second(),
        GpuOutcome::Repaired,
        server.now_ms,
        server.now_ms,
    );
    assert_eq!(
        (server.state(), server.second().repair),
        (State::Probation, Repair::None)
    );
    assert_eq!(server.second().reason, "it was reset; before: Xid 95");
    assert_eq!(
        server.judge.untested(),
        [],
        "the repair has already tested it"
    );
}

#[test]
fn a_failed_reset_leaves_a_cordon_and_a_wrong_answer_a_quarantine() {
    for (how, state, reason) in [
        (
            GpuOutcome::Failed("in use".into()),
            State::Cordoned,
            "in use; before: Xid 95",
        ),
        (
            GpuOutcome::Wrong("5 for 4".into()),
            State::Quarantined,
            "5 for 4",
        ),
    ] {
        let mut server = resetting();
        server
            .judge
            .end_repair(&second(), how, server.now_ms, server.now_ms);
        assert_eq!(
            (server.state(), server.second().reason.as_str()),
            (state, reason)
        );
    }
}

#[test]
fn a_gpu_that_comes_back_is_tested_once_and_a_wrong_answer_cordons_it() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    assert_eq!(server.judge.untested(), []);
    server.read(
        1,
        &Reading {
            recovery_action: Some(1),
            ..well()
        },
    );
    server.read(3, &well());
    assert_eq!(server.state(), State::Probation);
    assert_eq!(server.judge.untested(), [(second(), Some(1))]);
    assert_eq!(server.judge.untested(), []);
    server
        .judge
        .test_failed(&second(), "5 for 4", server.now_ms, server.now_ms);
    assert_eq!(
        (server.state(), server.second().repair),
        (State::Cordoned, Repair::Reset)
    );
    server.read(10, &well());
    assert_eq!(
        server.state(),
        State::Cordoned,
        "readings do not show this fault"
    );
}

#[test]
fn before_the_first_assignment_no_gpu_works() {
    // Not even a degraded one.
    for reading in [
        well(),
        Reading {
            persistence: Some(false),
            ..well()
        },
    ] {
        for (hold, expected) in [
            (None, State::Healthy),
            (Some((true, BOOT)), State::Quarantined),
        ] {
            let mut server = Server::unassigned(terms());
            server.read(2, &reading);
            assert_eq!(
                (server.state(), server.second().reason.as_str()),
                (State::Unknown, AWAITED)
            );
            server.assign(hold);
            assert_eq!(server.state(), expected);
        }
    }
    let mut server = Server::unassigned(Terms {
        guards: Guards::All,
        ..terms()
    });
    server.read(1, &well());
    assert_eq!(server.fault(), "", "a new agent is not a fault");
    server.xid(95);
    assert_eq!(server.state(), State::Cordoned, "faults count at once");
    server.assign(None);
    assert_eq!(server.state(), State::Cordoned);
}

#[test]
fn an_older_assignment_lifts_nothing() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.assign(Some((true, BOOT)));
    server.judge.hold(
        Generation {
            incarnation: 1,
            applied: 0,
        },
        &[],
        server.now_ms,
        server.now_ms,
    );
    assert_eq!(server.state(), State::Quarantined);
}

#[test]
fn a_slot_in_the_kernel_log_identifies_the_gpu() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    assert_eq!(
        server.judge.in_slot("0000:01:00"),
        Some("gpu-1".parse().unwrap())
    );
    assert_eq!(server.judge.in_slot("0000:09:00"), None);
}

proptest! {
    #[test]
    fn no_reading_and_no_xid_leads_out_of_quarantine(
        events in prop::collection::vec((0..200_u32, any::<bool>(), any::<bool>()), 0..30)
    ) {
        let mut server = Server::new(terms());
        server.read(1, &well());
        server.assign(Some((true, BOOT)));
        for (code, lost, asks) in events {
            server.xid(code);
            server.read(4, &Reading { lost, recovery_action: Some(u32::from(asks)), ..well() });
            server.assign(Some((true, BOOT)));
            prop_assert_eq!(server.state(), State::Quarantined);
        }
    }
}
