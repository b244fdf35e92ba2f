//! Tests the real repair helper on a real socket, with stand-ins for programs that only record how
//! they were called.

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const GPU: &str = "GPU-5f2a1c3e-0b1d-4c5e-9f80-aabbccddeeff";
/// The call that checks for a running controller.
const ASKED: &str = "systemctl show --property=ActiveState --value izar-controller.service\n";

/// Creates a program that records its arguments, prints `prints`, and exits with `status`.
fn program(dir: &Path, name: &str, prints: &str, status: i32) -> PathBuf {
    let path = dir.join(name);
    let text = format!(
        "#!/bin/sh\necho {name} \"$@\" >>{}/calls\necho '{prints}'\nexit {status}\n",
        dir.display()
    );
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}

fn ask(dir: &Path, user: &str, line: &str) -> String {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_izar-agent"))
        .args(["repair-helper", "--user", user, "--nvidia-smi"])
        .arg(dir.join("nvidia-smi"))
        .arg("--systemctl")
        .arg(dir.join("systemctl"))
        .arg("--folder")
        .arg(dir)
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    ours.write_all(line.as_bytes()).unwrap();
    ours.shutdown(std::net::Shutdown::Write).unwrap();
    let mut answer = String::new();
    ours.read_to_string(&mut answer).unwrap();
    assert!(child.wait().unwrap().success());
    answer
}

fn own_user() -> String {
    nix::unistd::User::from_uid(nix::unistd::Uid::effective())
        .unwrap()
        .unwrap()
        .name
}

fn calls(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("calls")).unwrap_or_default()
}

fn calls_of_a_reset() -> String {
    format!(
        "nvidia-smi -i {GPU} -pm 0\nnvidia-smi --gpu-reset -i {GPU}\nnvidia-smi -i {GPU} -pm 1\n"
    )
}

#[test]
fn a_request_runs_its_programs_with_these_arguments_and_no_others() {
    let dir = tempfile::tempdir().unwrap();
    program(dir.path(), "nvidia-smi", "", 0);
    program(dir.path(), "systemctl", "inactive", 0);
    let user = own_user();
    assert_eq!(ask(dir.path(), &user, &format!("reset {GPU}\n")), "ok\n");
    assert_eq!(ask(dir.path(), &user, "reboot\n"), "ok\n");
    assert_eq!(
        calls(dir.path()),
        format!("{}{ASKED}systemctl reboot\n", calls_of_a_reset())
    );
}

#[test]
fn a_server_with_a_running_controller_is_not_restarted() {
    let dir = tempfile::tempdir().unwrap();
    program(dir.path(), "systemctl", "active", 0);
    let answer = ask(dir.path(), &own_user(), "reboot\n");
    assert!(
        answer.starts_with("refused: a controller runs on this server"),
        "{answer}"
    );
    assert_eq!(calls(dir.path()), ASKED);
}

#[test]
fn an_invalid_request_runs_nothing() {
    let dir = tempfile::tempdir().unwrap();
    program(dir.path(), "nvidia-smi", "", 0);
    program(dir.path(), "systemctl", "", 0);
    for line in [
        "reset all\n",
        "reboot; true\n",
        "\n",
        "",
        &"x".repeat(100_000),
    ] {
        let answer = ask_in_parts(dir.path(), line);
        assert!(answer.starts_with("refused: "), "{answer}");
    }
    assert_eq!(calls(dir.path()), "");
}

/// Sends only the beginning of a long line, because the helper stops reading after its limit.
fn ask_in_parts(dir: &Path, line: &str) -> String {
    ask(dir, &own_user(), &line[..line.len().min(4096)])
}

#[test]
fn an_unauthorized_caller_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    program(dir.path(), "systemctl", "", 0);
    let answer = ask(dir.path(), "no-such-user-here", "reboot\n");
    assert_eq!(answer, "refused: there is no user no-such-user-here\n");
    assert_eq!(calls(dir.path()), "");
}

#[test]
fn the_output_of_a_failed_program_is_returned() {
    let dir = tempfile::tempdir().unwrap();
    program(dir.path(), "nvidia-smi", "In use by another client", 1);
    let answer = ask(dir.path(), &own_user(), &format!("reset {GPU}\n"));
    assert!(
        answer.starts_with("failed: ") && answer.contains("In use by another client"),
        "{answer}"
    );
    assert_eq!(answer.lines().count(), 1);
    // Neither failure keeps the next call from being made.
    assert_eq!(calls(dir.path()), calls_of_a_reset());
}

#[test]
fn the_processes_that_use_a_gpu_are_ended() {
    let dir = tempfile::tempdir().unwrap();
    let mut holder = Command::new("sleep").arg("600").spawn().unwrap();
    // Ignores SIGTERM.
    let mut deaf = Command::new("sh")
        .args(["-c", "trap '' TERM; echo; exec sleep 600"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    deaf.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    program(
        dir.path(),
        "nvidia-smi",
        &format!("{}\n{}", holder.id(), deaf.id()),
        0,
    );
    // Their parent must wait for them, or they stay as zombies.
    let holding = std::thread::spawn(move || holder.wait().unwrap());
    let deaf = std::thread::spawn(move || deaf.wait().unwrap());
    let answer = ask(dir.path(), &own_user(), &format!("release {GPU}\n"));
    assert_eq!(answer, "ok ended=2\n");
    assert!(!holding.join().unwrap().success() && !deaf.join().unwrap().success());
    assert!(calls(dir.path()).contains("--query-compute-apps=pid"));
}
