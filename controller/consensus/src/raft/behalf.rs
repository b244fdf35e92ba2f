//! Attaches the caller to whatever is proposed while a call is answered, so that the state checks its key.
//!
//! The API's endpoints and the admin API's guard run every handler inside [`on_behalf_of`], so a new
//! route or command cannot forget it. A task that a handler spawns does not inherit the caller.

use izar_common::clock::wall_ms;
use izar_common::wire::{Tagged, level};
use izar_state::access::authority::Authority;
use izar_state::command::{Command, Effect, Rejection};

tokio::task_local! {
    static CALLER: Option<Authority>;
}

/// Runs `work`, whose proposals take effect only while `authority` holds. `None` is the admin socket.
pub fn on_behalf_of<F: Future>(
    authority: Option<Authority>,
    work: F,
) -> impl Future<Output = F::Output> {
    CALLER.scope(authority, work)
}

/// The command to propose in place of `command`.
pub(super) fn attach_caller(
    command: Command,
    state: &izar_state::Shared,
) -> Result<Command, Rejection> {
    let Ok(Some(authority)) = CALLER.try_with(Clone::clone) else {
        return Ok(command);
    };
    // These are the controller's own records, which a handler only hurries along.
    if matches!(command, Command::Audit(_) | Command::CloseTurn { .. }) {
        return Ok(command);
    }
    let now_ms = wall_ms();
    if state.read(izar_state::State::usable_level) >= level::THIRD {
        return Ok(Command::Authorized {
            authority: Tagged(authority),
            now_ms,
            command: command.into(),
        });
    }

    // Older members cannot check it, so this is the last chance.
    match &command {
        Command::Administer {
            effect: Effect::Local { .. } | Effect::Refused(_),
            ..
        } => {}
        _ => state.read(|state| state.check_authority(&authority, now_ms))?,
    }
    Ok(command)
}
