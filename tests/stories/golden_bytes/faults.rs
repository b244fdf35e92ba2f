//! Messages about crashes and their suspects.

use izar_common::chat::JobEvent;
use izar_common::wire::Tagged;
use izar_common::wire::agent::AgentToController;
use izar_common::wire::faults::{
    CrashSuspicion, FaultRemedy, RestartWorker, WorkerFaultReport, WorkerLoss,
};

use super::Frames;

pub fn messages(frames: &mut Frames) {
    let mut crash = izar_scheduler::fixture::crash(
        300,
        &[
            (1 << 60, CrashSuspicion::LastChance),
            (2, CrashSuspicion::Likely),
            (3, CrashSuspicion::Bystander),
            (4, CrashSuspicion::None),
        ],
    );
    crash.suspects[0].origin.request.body = Some(1 << 61);
    let origin = &crash.suspects[0].origin;
    frames.check("origin", "plain", origin);
    frames.check("remedy", "acquit", &FaultRemedy::Acquit(origin.request));
    let restart = RestartWorker {
        worker: crash.worker.clone(),
        restarts: 2,
        reason: "it is slow".into(),
    };
    frames.check("remedy", "restart", &FaultRemedy::Restart(Tagged(restart)));

    let faults = WorkerFaultReport {
        last: 301,
        crashes: vec![Tagged(crash.clone())],
        broken: vec![crash.worker.clone()],
    };
    frames.check("up", "faults", &AgentToController::Faults(Tagged(faults)));
    let loss = WorkerLoss {
        reason: "the worker died".into(),
        crash: Some(Tagged(crash)),
    };
    frames.check("job-event", "lost", &JobEvent::Lost(Box::new(Tagged(loss))));
}
