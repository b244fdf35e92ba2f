//! Ends a reader when its parent ends, even if the parent is killed.
//!
//! A reader has its own process group, so no signal for its parent reaches it. It asks the kernel for a signal instead
//! (`PR_SET_PDEATHSIG`), which needs no thread and no system call inside the sandbox. LibreOffice does not inherit that
//! request, so a janitor process outside the sandbox stops it and removes its files.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc;

use anyhow::{Context, ensure};
use izar_common::tasks;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getppid, setpgid};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A process that was just killed may still create one more file.
const SCRATCH_REMOVAL_ATTEMPTS: usize = 3;

/// The thread that started a reader. Dropping this ends the thread, and so the reader.
pub(super) struct ParentThread {
    _release: mpsc::SyncSender<()>,
}

/// A reader's handle to its janitor. Dropping it tells the janitor that there is nothing to do.
pub(super) struct Janitor(std::process::Child);

/// Starts a reader from a thread of its own. The kernel sends its signal when the parent *thread* ends, and the
/// runtime's threads may end at any time after `block_in_place`.
pub(super) async fn start(mut command: Command) -> io::Result<(Child, ParentThread)> {
    command.arg(std::process::id().to_string());
    let runtime = Handle::current();
    let (report, spawned) = oneshot::channel();
    let (release, released) = mpsc::sync_channel::<()>(0);
    tasks::thread("reader-parent", move || {
        let _context = runtime.enter();
        // The caller may have been cancelled.
        let _ = report.send(command.spawn());
        let _ = released.recv();
    })?;
    let child = spawned.await.map_err(io::Error::other)??;
    Ok((child, ParentThread { _release: release }))
}

/// Has the kernel kill this process when its parent ends. `parent` is the argument that [`start`] adds.
pub(super) fn end_with_parent(parent: &str) -> anyhow::Result<()> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
    // No signal comes if it has ended before that call.
    ensure!(getppid().to_string() == parent, "the parent has ended");
    Ok(())
}

impl Janitor {
    /// Starts this program as `name`. Its `task` must call [`clean_up`] if standard input ends without a byte.
    pub(super) fn start(name: &str, task: &str) -> anyhow::Result<Self> {
        let child = std::process::Command::new("/proc/self/exe")
            .arg0(name)
            .arg(task)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn();
        child.map(Self).context("start LibreOffice")
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        // Both fail only if it has ended already.
        if let Some(mut stdin) = self.0.stdin.take() {
            let _ = stdin.write_all(b"done");
        }
        let _ = self.0.wait();
    }
}

/// What the janitor does after `reader` has died: kills the rest of its process group, and removes its files.
pub(super) fn clean_up(reader: Pid, scratch: &Path) {
    // Nobody is left to report a failure to. The janitor leaves the group first, to survive it.
    let _ = setpgid(Pid::this(), Pid::this());
    let _ = killpg(reader, Signal::SIGKILL);
    for _ in 0..SCRATCH_REMOVAL_ATTEMPTS {
        if std::fs::remove_dir_all(scratch).is_ok() {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, BufReader};

    use super::*;

    #[test]
    fn a_reader_is_not_the_child_of_the_thread_that_asks_for_it() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let mut command = Command::new("sh");
            command.args(["-c", "echo $0; exec cat"]);
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            let (mut child, _parent) = start(command).await.unwrap();

            let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let argument = lines.next_line().await.unwrap();
            assert_eq!(argument, Some(std::process::id().to_string()));
            let children = "/proc/thread-self/children";
            assert_eq!(std::fs::read_to_string(children).unwrap_or_default(), "");
            assert!(child.wait().await.unwrap().success());
        });
    }
}
