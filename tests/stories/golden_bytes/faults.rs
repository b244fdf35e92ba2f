//! Messages about crashes and their suspects.

use izar_common::chat::JobEvent;
use izar_common::wire::Tagged;
use izar_common::wire::agent::Up;
use izar_common::wire::faults::{Faults, Loss, Remedy, Restart, Suspicion};

use super::Frames;

pub fn messages(frames: &mut Frames) {
    let mut crash = izar_scheduler::fixture::crash(
        300,
        &[
            (1 << 60, Suspicion::LastChance),
            (2, Suspicion::Likely),
            (3, Suspicion::Bystander),
            (4, Suspicion::None),
        ],
    );
    crash.suspects[0].origin.request.body = Some(1 << 61);
    let origin = &crash.suspects[0].origin;
    frames.check("origin", "plain", origin);
    frames.check("remedy", "acquit", &Remedy::Acquit(origin.request));
    let restart = Restart {
        worker: crash.worker.clone(),
        restarts: 2,
        reason: "it is slow".into(),
    };
    frames.check("remedy", "restart", &Remedy::Restart(Tagged(restart)));

    let faults = Faults {
        last: 301,
        crashes: vec![Tagged(crash.clone())],
        broken: vec![crash.worker.clone()],
    };
    frames.check("up", "faults", &Up::Faults(Tagged(faults)));
    let loss = Loss {
        reason: "the worker died".into(),
        crash: Some(Tagged(crash)),
    };
    frames.check("job-event", "lost", &JobEvent::Lost(Box::new(Tagged(loss))));
}
