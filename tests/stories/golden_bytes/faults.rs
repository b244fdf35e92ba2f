//! Messages about crashes and their suspects.

use izar_common::chat::JobEvent;
use izar_common::id::TurnId;
use izar_common::wire::Extensible;
use izar_common::wire::agent::AgentToController;
use izar_common::wire::faults::{
    CrashSuspicionLevel, RestartWorker, SupersededJob, WorkerFaultCommand, WorkerFaultReport,
    WorkerLostNotice,
};

use super::Frames;

pub fn messages(frames: &mut Frames) {
    let mut crash = izar_scheduler::fixture::crash(
        300,
        &[
            (1 << 60, CrashSuspicionLevel::LastChance),
            (2, CrashSuspicionLevel::Likely),
            (3, CrashSuspicionLevel::Bystander),
            (4, CrashSuspicionLevel::None),
        ],
    );
    crash.suspects[0].origin.request.body = Some(1 << 61);
    let origin = &crash.suspects[0].origin;
    frames.check("origin", "plain", origin);
    frames.check(
        "remedy",
        "acquit",
        &WorkerFaultCommand::Acquit(origin.request),
    );
    let superseded = SupersededJob {
        turn: TurnId(1 << 100),
        choice: 3,
    };
    frames.check(
        "remedy",
        "supersede",
        &WorkerFaultCommand::Supersede(Extensible(superseded)),
    );
    let restart = RestartWorker {
        worker: crash.worker.clone(),
        restarts: 2,
        reason: "it is slow".into(),
    };
    frames.check(
        "remedy",
        "restart",
        &WorkerFaultCommand::Restart(Extensible(restart)),
    );

    let faults = WorkerFaultReport {
        last: 301,
        crashes: vec![Extensible(crash.clone())],
        broken: vec![crash.worker.clone()],
    };
    frames.check(
        "up",
        "faults",
        &AgentToController::Faults(Extensible(faults)),
    );
    let loss = WorkerLostNotice {
        reason: "the worker died".into(),
        crash: Some(Extensible(crash)),
    };
    frames.check(
        "job-event",
        "lost",
        &JobEvent::Lost(Box::new(Extensible(loss))),
    );
}
