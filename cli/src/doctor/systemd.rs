//! The state of the controller's systemd units. Its socket listens even while the daemon is
//! stopped, and a connection would start the daemon, perhaps in the middle of a restore. So this
//! asks systemd before anything connects.

use std::path::Path;
use std::process::Command;

/// The state of the units behind an admin socket.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SystemdUnitState {
    /// systemd listens on the socket, and the daemon is stopped.
    pub is_stopped: bool,
    /// The process of the daemon. The kernel would name systemd instead, because it created the
    /// socket.
    pub pid: Option<u32>,
}

impl SystemdUnitState {
    /// Asks systemd. Without systemd or these units, the daemon does not count as stopped.
    pub fn for_socket(socket: &Path) -> Self {
        let show = |unit: &str, properties: &str| {
            let systemctl_output = Command::new("systemctl")
                .args(["show", "--property", properties, unit])
                .output();
            systemctl_output
                .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
                .unwrap_or_default()
        };
        let socket_properties = show("izar-controller.socket", "ActiveState,Listen");
        parse_state(
            socket,
            &socket_properties,
            &show("izar-controller.service", "ActiveState,MainPID"),
        )
    }
}

/// The main process of a running service.
pub fn main_pid(unit: &str) -> Option<u32> {
    let systemctl_output = Command::new("systemctl")
        .args(["show", "--property", "MainPID", "--value", unit])
        .output()
        .ok()?;
    String::from_utf8_lossy(&systemctl_output.stdout)
        .trim()
        .parse()
        .ok()
        .filter(|pid| *pid != 0)
}

fn parse_state(
    socket: &Path,
    socket_properties: &str,
    service_properties: &str,
) -> SystemdUnitState {
    let value = |properties: &str, key: &str| {
        properties.lines().find_map(|line| {
            line.split_once('=')
                .filter(|(k, _)| *k == key)
                .map(|(_, v)| v.to_owned())
        })
    };
    let listen = value(socket_properties, "Listen")
        .and_then(|listen| Some(listen.strip_suffix(" (Stream)")?.to_owned()));
    if value(socket_properties, "ActiveState").as_deref() != Some("active")
        || listen.as_deref() != socket.to_str()
    {
        return SystemdUnitState::default();
    }
    let state = value(service_properties, "ActiveState").unwrap_or_default();
    let pid = value(service_properties, "MainPID")
        .and_then(|pid| pid.parse().ok())
        .filter(|pid| *pid != 0);
    SystemdUnitState {
        is_stopped: ["inactive", "failed", "deactivating"].contains(&state.as_str()),
        pid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_counts_as_stopped_only_if_systemd_listens_for_it() {
        let listens = "ActiveState=active\nListen=/run/izar/admin.sock (Stream)\n";
        let judged = |path: &str, socket_properties: &str, service: &str| {
            parse_state(Path::new(path), socket_properties, service)
        };
        let socket = "/run/izar/admin.sock";
        let stopped = SystemdUnitState {
            is_stopped: true,
            pid: None,
        };
        assert_eq!(
            judged(socket, listens, "ActiveState=inactive\nMainPID=0\n"),
            stopped
        );
        assert_eq!(
            judged(socket, listens, "MainPID=0\nActiveState=failed\n"),
            stopped
        );
        let runs = SystemdUnitState {
            is_stopped: false,
            pid: Some(7),
        };
        assert_eq!(
            judged(socket, listens, "MainPID=7\nActiveState=active\n"),
            runs
        );
        for (path, socket_properties) in [
            ("/tmp/a", listens),
            (
                socket,
                "ActiveState=inactive\nListen=/run/izar/admin.sock (Stream)\n",
            ),
            (socket, ""),
        ] {
            assert_eq!(
                judged(path, socket_properties, "ActiveState=inactive\nMainPID=0\n"),
                SystemdUnitState::default()
            );
        }
    }
}
