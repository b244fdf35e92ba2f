//! Scenarios for the judge: a server with two GPUs, over minutes, hours and restarts.

use izar_common::health::AssignmentGeneration;
use izar_common::health::gpu::{
    GpuHealthHold, GpuRepairAction, GpuRepairOrder, GpuState, RequiredGpuRepair, UnhealthyGpuPolicy,
};
use proptest::prelude::*;

use super::*;

const BOOT: &str = "second";
const SOFT_MS: u64 = 15 * 60_000;
const PROBATION_MS: u64 = 30 * 60_000;

fn terms() -> GpuTrackerConfig {
    GpuTrackerConfig {
        mode: UnhealthyGpuPolicy::Advise,
        fault_scope: GpuFaultWorkerScope::Own,
        expected_gpus: None,
        boot_id: BOOT.into(),
        limits: GpuHealthLimits::default(),
    }
}

fn identity(index: u32) -> GpuIdentity {
    GpuIdentity {
        id: format!("gpu-{index}").parse().unwrap(),
        index,
        cuda_index: Some(index as u16),
        name: "H100".into(),
        pci_address: format!("00000000:0{index}:00.0"),
        nvlink_peers: Vec::new(),
    }
}

fn well() -> GpuReading {
    GpuReading {
        temperature_c: Some(40),
        recovery_action: Some(0),
        ..GpuReading::default()
    }
}

/// A judge, and the time in milliseconds.
struct Server {
    judge: GpuHealthTracker,
    now_ms: u64,
    applied: u64,
}

impl Server {
    fn new(config: GpuTrackerConfig) -> Self {
        let mut server = Self::unassigned(config);
        server
            .judge
            .apply_restrictions(AssignmentGeneration::default(), &[], 1_000, 1_000);
        server
    }
    /// A server without any assignment yet.
    fn unassigned(config: GpuTrackerConfig) -> Self {
        Self {
            judge: GpuHealthTracker::new(config),
            now_ms: 1_000,
            applied: 0,
        }
    }
    /// Reads two GPUs every second, `times` times. The second GPU returns `second`.
    fn read(&mut self, times: u64, second: &GpuReading) {
        for _ in 0..times {
            self.now_ms += 1_000;
            let readings = vec![(identity(0), well()), (identity(1), second.clone())];
            self.judge
                .handle_readings(readings, self.now_ms, self.now_ms);
        }
    }
    fn xid(&mut self, code: u32) {
        self.judge
            .handle_xid(&"gpu-1".parse().unwrap(), code, self.now_ms, self.now_ms);
    }
    /// Applies an assignment, with a hold on the second GPU or without.
    fn assign(&mut self, hold: Option<(bool, &str)>) {
        self.assign_what(
            hold.map(|(quarantined, boot)| (quarantined, boot, RequiredGpuRepair::Reset, false)),
        );
    }
    fn assign_what(&mut self, hold: Option<(bool, &str, RequiredGpuRepair, bool)>) {
        self.applied += 1;
        let generation = AssignmentGeneration {
            life_number: 1,
            applied: self.applied,
        };
        let hold = hold.map(|(quarantined, boot, repair, standing)| GpuHealthHold {
            gpu: "gpu-1".parse().unwrap(),
            quarantined,
            reason: "Xid 95".into(),
            repair,
            standing,
            boot: boot.into(),
        });
        self.judge
            .apply_restrictions(generation, hold.as_slice(), self.now_ms, self.now_ms);
    }
    fn second(&self) -> GpuStatus {
        self.judge.health(self.now_ms).gpus[1].clone()
    }
    fn state(&self) -> GpuState {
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
        ("", GpuState::Healthy)
    );
    let mut without = Server::new(terms());
    without.judge.record_nvml_absent();
    assert_eq!(without.fault(), "", "a server without GPUs is sound");
}

#[test]
fn fewer_gpus_than_expected_are_a_fault_of_the_server() {
    let mut server = Server::new(GpuTrackerConfig {
        expected_gpus: Some(3),
        ..terms()
    });
    server.read(1, &well());
    assert_eq!(server.fault(), "2 of 3 expected GPUs found");
    server.judge.record_nvml_absent();
    assert_eq!(
        server.fault(),
        "3 GPUs are expected, but NVML is not installed"
    );
    let mut server = Server::new(GpuTrackerConfig {
        expected_gpus: Some(2),
        ..terms()
    });
    server.read(1, &well());
    assert_eq!(server.fault(), "");
    server
        .judge
        .handle_readings(vec![(identity(0), well())], 3_000, 3_000);
    assert_eq!(server.fault(), "1 of 2 expected GPUs found");
    assert_eq!(
        (server.state(), server.second().repair),
        (GpuState::Cordoned, RequiredGpuRepair::Restart)
    );
}

#[test]
fn a_hanging_library_is_a_fault_until_it_answers_again() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.judge.record_call_start(server.now_ms);
    server.now_ms += NVML_CALL_TIMEOUT_MS - 1;
    assert_eq!(server.fault(), "");
    server.now_ms += 1;
    assert_eq!(server.fault(), "NVML has not answered for 10 s");
    server.judge.record_call_end(server.now_ms);
    for _ in 0..REQUIRED_CLEAN_READINGS {
        assert_eq!(
            server.fault(),
            "NVML has not answered for 10 s",
            "one answer is no proof"
        );
        server.judge.record_call_start(server.now_ms);
        server
            .judge
            .record_call_end(server.now_ms + NVML_CALL_TIMEOUT_MS - 1);
    }
    assert_eq!(server.fault(), "");
}

#[test]
fn a_library_that_is_always_late_is_a_permanent_fault() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    for round in 0..20 {
        server.judge.record_call_start(server.now_ms);
        assert_eq!(server.fault().is_empty(), round == 0, "{round}");
        server.now_ms += NVML_CALL_TIMEOUT_MS;
        assert!(!server.fault().is_empty());
        server.judge.record_call_end(server.now_ms);
        assert!(!server.fault().is_empty());
        // A single answer in time changes nothing.
        server.judge.record_call_start(server.now_ms);
        server.judge.record_call_end(server.now_ms);
        assert!(!server.fault().is_empty());
    }
}

#[test]
fn a_fault_in_readings_is_repaired_once_they_no_longer_show_it() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.read(
        5,
        &GpuReading {
            recovery_action: Some(1),
            ..well()
        },
    );
    assert_eq!(
        (server.state(), server.second().repair),
        (GpuState::Cordoned, RequiredGpuRepair::Reset)
    );
    assert_eq!(server.fault(), "", "the other GPU works");
    server.read(2, &well());
    assert_eq!(
        server.state(),
        GpuState::Cordoned,
        "one good reading is no proof"
    );
    server.read(1, &well());
    assert_eq!(server.state(), GpuState::Probation);
    server.read(PROBATION_MS / 1000 - 1, &well());
    assert_eq!(server.state(), GpuState::Probation);
    server.read(2, &well());
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (GpuState::Healthy, "")
    );
}

#[test]
fn the_configuration_sets_the_length_of_a_probation() {
    let limits = GpuHealthLimits {
        probation_minutes: 1,
        ..GpuHealthLimits::default()
    };
    let mut server = Server::new(GpuTrackerConfig { limits, ..terms() });
    server.read(
        1,
        &GpuReading {
            recovery_action: Some(1),
            ..well()
        },
    );
    server.read(3, &well());
    assert_eq!(server.state(), GpuState::Probation);
    server.read(59, &well());
    assert_eq!(server.state(), GpuState::Probation);
    server.read(2, &well());
    assert_eq!(server.state(), GpuState::Healthy);
}

#[test]
fn good_readings_do_not_lift_a_cordon_for_an_xid() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.xid(95);
    server.read(
        1,
        &GpuReading {
            lost: true,
            ..GpuReading::default()
        },
    );
    server.read(5_000, &well());
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (GpuState::Cordoned, "Xid 95")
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
        &GpuReading {
            lost: true,
            ..GpuReading::default()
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
    server.assign_what(Some((true, BOOT, RequiredGpuRepair::Restart, false)));
    assert_eq!(
        (server.state(), server.second().repair),
        (GpuState::Quarantined, RequiredGpuRepair::Replace)
    );
    assert_eq!(server.fault(), "GPU 1 is quarantined: Xid 95");
    // It also applies to an agent that has started since, but no longer after a restart of the
    // server.
    for (boot, fault) in [(BOOT, "GPU 1 is quarantined: Xid 95"), ("first", "")] {
        let mut next = Server::new(terms());
        next.assign_what(Some((true, boot, RequiredGpuRepair::Restart, false)));
        next.read(2, &well());
        assert_eq!(
            (next.state(), next.fault().as_str()),
            (GpuState::Quarantined, fault)
        );
    }
    server.assign(None);
    assert_eq!(
        (server.state(), server.fault().as_str()),
        (GpuState::Probation, ""),
        "it was released"
    );
    server.xid(54);
    assert_eq!(
        (server.state(), server.fault().as_str()),
        (GpuState::Quarantined, ""),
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
        (GpuState::Cordoned, 1),
        "one incident"
    );
    let order = GpuRepairOrder {
        id: 7,
        action: GpuRepairAction::Reset,
        gpus: vec![second()],
        begin_by_ms: 0,
    };
    server
        .judge
        .begin_repair(&order, server.now_ms, server.now_ms);
    server.judge.end_repair(
        &second(),
        GpuRepairResult::Repaired,
        server.now_ms,
        server.now_ms,
    );
    assert_eq!(server.state(), GpuState::Probation);
    server.xid(74);
    assert_eq!(server.state(), GpuState::Quarantined);
}

#[test]
fn with_guards_all_one_gpu_stops_every_worker() {
    let mut server = Server::new(GpuTrackerConfig {
        fault_scope: GpuFaultWorkerScope::All,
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
fn a_setting_that_is_off_is_named_and_leaves_the_gpu_healthy() {
    let values = [Some(false), Some(true), None];
    let mut server = Server::new(terms());
    for ecc_enabled in values {
        for persistence_mode in values {
            let reading = GpuReading {
                ecc_enabled,
                persistence_mode,
                ..well()
            };
            server.read(2, &reading);
            let gpu = server.second();
            let expected = [ecc_enabled, persistence_mode].map(|is_on| is_on == Some(false));
            let reported = GpuSettingWarning::ALL.map(|warning| warning.is_reported_by(&gpu));
            assert_eq!((gpu.state, reported), (GpuState::Healthy, expected));
            assert_eq!(gpu.reason.is_empty(), expected == [false; 2]);
        }
    }
}

#[test]
fn a_degraded_gpu_recovers_after_a_while() {
    let mut server = Server::new(terms());
    server.read(2, &well());
    server.read(
        1,
        &GpuReading {
            foreign_pid: Some(77),
            ..well()
        },
    );
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (
            GpuState::Degraded,
            "process 77 uses it but does not belong to Izar"
        )
    );
    server.read(SOFT_MS / 1000 - 1, &well());
    assert_eq!(server.state(), GpuState::Degraded);
    server.read(1, &well());
    assert_eq!(server.state(), GpuState::Healthy);
}

#[test]
fn a_cordon_outlives_the_agent_until_its_server_is_restarted() {
    for (boot, expected) in [(BOOT, GpuState::Cordoned), ("first", GpuState::Probation)] {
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
        for (repair, standing) in [
            (RequiredGpuRepair::Restart, false),
            (RequiredGpuRepair::Reset, true),
        ] {
            let mut server = Server::new(terms());
            if early {
                server.assign_what(Some((false, BOOT, repair, standing)));
                server.read(1, &well());
            } else {
                server.read(1, &well());
                server.assign_what(Some((false, BOOT, repair, standing)));
            }
            let fault = if repair == RequiredGpuRepair::Restart {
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
                    GpuState::Probation
                } else {
                    GpuState::Cordoned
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
        &GpuReading {
            recovery_action: Some(1),
            ..well()
        },
    );
    assert!(server.second().standing);
    server.assign_what(Some((false, BOOT, RequiredGpuRepair::Restart, false)));
    server.read(5, &well());
    assert_eq!(
        (server.state(), server.second().repair),
        (GpuState::Cordoned, RequiredGpuRepair::Restart)
    );
}

#[test]
fn a_lost_gpu_that_a_new_agent_never_saw_is_a_fault_until_the_server_is_restarted() {
    for (hold, expected) in [
        (
            (false, BOOT, RequiredGpuRepair::Restart, false),
            "GPU gpu-1 is missing: Xid 95",
        ),
        ((false, "first", RequiredGpuRepair::Restart, false), ""),
        ((false, BOOT, RequiredGpuRepair::Reset, false), ""),
        (
            (true, BOOT, RequiredGpuRepair::Restart, false),
            "GPU gpu-1 is missing: Xid 95",
        ),
        ((true, BOOT, RequiredGpuRepair::Reset, false), ""),
    ] {
        let mut server = Server::new(terms());
        server
            .judge
            .handle_readings(vec![(identity(0), well())], 2_000, 2_000);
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
    assert_eq!(server.state(), GpuState::Quarantined);
    server.assign(None);
    assert_eq!(
        server.state(),
        GpuState::Quarantined,
        "the controllers do not know about it yet"
    );
    server.assign(Some((true, BOOT)));
    server.read(10_000, &well());
    assert_eq!(server.state(), GpuState::Quarantined);
    server.assign(None);
    assert_eq!(server.state(), GpuState::Probation);
}

#[test]
fn lifting_a_hold_does_not_lift_newer_faults() {
    for (code, state, quarantined) in [
        (95, GpuState::Cordoned, false),
        (54, GpuState::Quarantined, true),
    ] {
        let mut server = resetting();
        server.judge.end_repair(
            &second(),
            GpuRepairResult::Repaired,
            server.now_ms,
            server.now_ms,
        );
        assert_eq!(server.state(), GpuState::Probation);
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
        assert_eq!(
            server.state(),
            GpuState::Probation,
            "this is about Xid {code}"
        );
    }
}

#[test]
fn a_gpu_without_readings_is_cordoned_and_silence_does_not_lift_a_cordon() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.read(
        u64::from(REQUIRED_CLEAN_READINGS) - 1,
        &GpuReading::default(),
    );
    assert_eq!(
        server.state(),
        GpuState::Healthy,
        "one or two readings may be missing"
    );
    server.read(1, &GpuReading::default());
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (GpuState::Cordoned, EMPTY_GPU_READINGS_CORDON_REASON)
    );
    server.read(u64::from(REQUIRED_CLEAN_READINGS), &well());
    assert_eq!(server.state(), GpuState::Probation);
    // The driver's request stays in force until it reports something else.
    server.read(
        1,
        &GpuReading {
            recovery_action: Some(1),
            ..well()
        },
    );
    let without = GpuReading {
        recovery_action: None,
        ..well()
    };
    server.read(10, &without);
    assert_eq!(server.state(), GpuState::Cordoned);
    server.read(u64::from(REQUIRED_CLEAN_READINGS), &well());
    assert_eq!(server.state(), GpuState::Probation);
}

#[test]
fn a_hold_without_nvml_is_a_fault() {
    let mut server = Server::new(terms());
    server.judge.record_nvml_absent();
    assert_eq!(server.fault(), "");
    server.assign(Some((true, BOOT)));
    assert_eq!(
        server.fault(),
        "GPU gpu-1 is held (Xid 95), but NVML is not installed"
    );
    server.read(1, &well());
    assert_eq!(
        (server.fault().as_str(), server.state()),
        ("", GpuState::Quarantined),
        "the driver was loaded later"
    );
}

#[test]
fn an_old_hold_does_not_bring_back_a_cordon_that_has_ended() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.read(
        1,
        &GpuReading {
            recovery_action: Some(1),
            ..well()
        },
    );
    server.assign_what(Some((false, BOOT, RequiredGpuRepair::Reset, true)));
    server.read(3, &well());
    assert_eq!(server.state(), GpuState::Probation);
    server.assign_what(Some((false, BOOT, RequiredGpuRepair::Reset, true)));
    assert_eq!(
        server.state(),
        GpuState::Probation,
        "this hold is for the cordon that has just ended"
    );
    server.assign(None);
    assert_eq!(server.state(), GpuState::Probation);
}

/// A server whose second GPU is cordoned and being reset.
fn resetting() -> Server {
    let mut server = Server::new(terms());
    server.read(4, &well());
    server.xid(95);
    let order = GpuRepairOrder {
        id: 7,
        action: GpuRepairAction::Reset,
        gpus: vec![second()],
        begin_by_ms: 0,
    };
    server
        .judge
        .begin_repair(&order, server.now_ms, server.now_ms);
    assert_eq!(
        (server.state(), server.second().reason.as_str()),
        (GpuState::Resetting, "Xid 95")
    );
    server.judge.set_nvml_released(true);
    assert_eq!(server.fault(), GPUS_UNDER_REPAIR_FAULT);
    server.judge.set_nvml_released(false);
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
        GpuState::Resetting,
        "faults during the reset are expected"
    );
    server.read(2, &well());
    assert!(!server.judge.is_clean(&second()));
    server.read(1, &well());
    assert!(server.judge.is_clean(&second()));
    server.judge.end_repair(
        &second(),
        GpuRepairResult::Repaired,
        server.now_ms,
        server.now_ms,
    );
    assert_eq!(
        (server.state(), server.second().repair),
        (GpuState::Probation, RequiredGpuRepair::None)
    );
    assert_eq!(server.second().reason, "it was reset; before: Xid 95");
    assert_eq!(
        server.judge.take_gpus_to_probe(),
        [],
        "the repair has already tested it"
    );
}

#[test]
fn a_failed_reset_leaves_a_cordon_and_a_wrong_answer_a_quarantine() {
    for (how, state, reason) in [
        (
            GpuRepairResult::Failed("in use".into()),
            GpuState::Cordoned,
            "in use; before: Xid 95",
        ),
        (
            GpuRepairResult::WrongResult("5 for 4".into()),
            GpuState::Quarantined,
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
    assert_eq!(server.judge.take_gpus_to_probe(), []);
    server.read(
        1,
        &GpuReading {
            recovery_action: Some(1),
            ..well()
        },
    );
    server.read(3, &well());
    assert_eq!(server.state(), GpuState::Probation);
    assert_eq!(server.judge.take_gpus_to_probe(), [(second(), Some(1))]);
    assert_eq!(server.judge.take_gpus_to_probe(), []);
    server
        .judge
        .record_probe_failure(&second(), "5 for 4", server.now_ms, server.now_ms);
    assert_eq!(
        (server.state(), server.second().repair),
        (GpuState::Cordoned, RequiredGpuRepair::Reset)
    );
    server.read(10, &well());
    assert_eq!(
        server.state(),
        GpuState::Cordoned,
        "readings do not show this fault"
    );
}

#[test]
fn before_the_first_assignment_no_gpu_works() {
    // Not even a degraded one.
    for reading in [
        well(),
        GpuReading {
            foreign_pid: Some(77),
            ..well()
        },
    ] {
        for (hold, expected) in [
            (None, GpuState::Healthy),
            (Some((true, BOOT)), GpuState::Quarantined),
        ] {
            let mut server = Server::unassigned(terms());
            server.read(2, &reading);
            assert_eq!(
                (server.state(), server.second().reason.as_str()),
                (GpuState::Unknown, GPU_AWAITING_ASSIGNMENT_REASON)
            );
            server.assign(hold);
            assert_eq!(server.state(), expected);
        }
    }
    let mut server = Server::unassigned(GpuTrackerConfig {
        fault_scope: GpuFaultWorkerScope::All,
        ..terms()
    });
    server.read(1, &well());
    assert_eq!(server.fault(), "", "a new agent is not a fault");
    server.xid(95);
    assert_eq!(server.state(), GpuState::Cordoned, "faults count at once");
    server.assign(None);
    assert_eq!(server.state(), GpuState::Cordoned);
}

#[test]
fn an_older_assignment_lifts_nothing() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    server.assign(Some((true, BOOT)));
    server.judge.apply_restrictions(
        AssignmentGeneration {
            life_number: 1,
            applied: 0,
        },
        &[],
        server.now_ms,
        server.now_ms,
    );
    assert_eq!(server.state(), GpuState::Quarantined);
}

#[test]
fn a_slot_in_the_kernel_log_identifies_the_gpu() {
    let mut server = Server::new(terms());
    server.read(1, &well());
    assert_eq!(
        server.judge.find_by_pci_slot("0000:01:00"),
        Some("gpu-1".parse().unwrap())
    );
    assert_eq!(server.judge.find_by_pci_slot("0000:09:00"), None);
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
            server.read(4, &GpuReading { lost, recovery_action: Some(u32::from(asks)), ..well() });
            server.assign(Some((true, BOOT)));
            prop_assert_eq!(server.state(), GpuState::Quarantined);
        }
    }
}
