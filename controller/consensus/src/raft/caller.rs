//! Attaches the caller's authority to every command that a request handler proposes, so that `apply` checks the
//! caller's key.
//!
//! The API's endpoints and the admin API's guard run every handler inside [`on_behalf_of`], so a new
//! route or command cannot forget it. A task that a handler spawns does not inherit the caller.

use izar_common::clock::wall_ms;
use izar_common::wire::Extensible;
use izar_state::access::authority::CallerAndRequiredScope;
use izar_state::command::Command;

tokio::task_local! {
    static TASK_CALLER_AUTHORITY: Option<CallerAndRequiredScope>;
}

/// Runs `work`, whose proposals take effect only while `authority` holds. `None` is the admin socket.
pub fn on_behalf_of<F: Future>(
    authority: Option<CallerAndRequiredScope>,
    work: F,
) -> impl Future<Output = F::Output> {
    TASK_CALLER_AUTHORITY.scope(authority, work)
}

/// The command to propose in place of `command`.
pub(super) fn attach_caller(command: Command) -> Command {
    let Ok(Some(authority)) = TASK_CALLER_AUTHORITY.try_with(Clone::clone) else {
        return command;
    };
    // These are the controller's own records. A handler only triggers them early.
    if matches!(command, Command::Audit(_) | Command::CloseTurn { .. }) {
        return command;
    }
    Command::Authorized {
        authority: Extensible(authority),
        now_ms: wall_ms(),
        command: command.into(),
    }
}
