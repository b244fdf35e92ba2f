//! Decides who may use the admin socket: root, the daemon's own user, and members of the configured
//! group. The kernel identifies the caller (SO_PEERCRED). The file's mode also keeps others from
//! connecting.
//!
//! If systemd created the socket, the group and mode from its unit decide, which the kernel checks for
//! each connection. The daemon refuses to start if that mode lets everyone in.

use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use izar_admin_types::access::AdminIdentity;
use izar_config::admin::Groups;
use nix::unistd::{Gid, Group, Uid, User};
use tokio::net::UnixListener;

use super::roles::{AdminRole, roles_of};

/// The bound admin socket, and who may use it.
#[derive(Debug)]
pub struct AdminSocketListener {
    pub socket: UnixListener,
    pub access_policy: SocketAccessPolicy,
    /// The socket's file, if this process created it and has to remove it.
    pub owned_path: Option<PathBuf>,
}

/// Decides which callers may use the admin socket.
#[derive(Debug, Clone)]
pub struct SocketAccessPolicy {
    daemon_uid: Uid,
    group: Option<Group>,
    /// Admit every caller, because the file's mode has already decided.
    trusts_file_mode: bool,
}

/// The process at the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnixPeerCredentials {
    pub uid: u32,
    pub gid: u32,
    pub pid: Option<i32>,
}

/// Longest path of a Unix socket on Linux.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// Creates the socket with mode 0600, or 0660 for `group`. Replaces the socket of a dead
/// controller, but not one that is in use.
pub fn bind_socket(socket_path: &Path, group: Option<&str>) -> anyhow::Result<AdminSocketListener> {
    let shown = socket_path.display();
    ensure!(
        socket_path.as_os_str().len() <= MAX_SOCKET_PATH_BYTES,
        "admin.socket: {shown} is longer than {MAX_SOCKET_PATH_BYTES} bytes, the limit for Unix sockets"
    );
    let group = group.map(find_group).transpose()?;
    if let Some(parent) = socket_path.parent() {
        std::fs::create_dir_all(parent)
            .with_context(|| format!("admin.socket: create {}", parent.display()))?;
    }
    remove_stale_socket(socket_path)?;
    let socket =
        UnixListener::bind(socket_path).with_context(|| format!("admin.socket: bind {shown}"))?;
    let mode = if let Some(group) = &group {
        nix::unistd::chown(socket_path, None, Some(group.gid))
            .with_context(|| format!("admin.socket: set the group of {shown} to {}", group.name))?;
        0o660
    } else {
        0o600
    };
    std::fs::set_permissions(socket_path, std::fs::Permissions::from_mode(mode))
        .with_context(|| format!("admin.socket: set the mode of {shown}"))?;
    let access_policy = SocketAccessPolicy {
        daemon_uid: Uid::effective(),
        group,
        trusts_file_mode: false,
    };
    Ok(AdminSocketListener {
        socket,
        access_policy,
        owned_path: Some(socket_path.to_owned()),
    })
}

/// Uses a socket that systemd created. Its mode decides who may use it.
pub fn inherit_socket(
    socket: std::os::unix::net::UnixListener,
) -> anyhow::Result<AdminSocketListener> {
    let address = socket
        .local_addr()
        .context("admin.socket: get the address of the inherited socket")?;
    let socket_path = address
        .as_pathname()
        .context("admin.socket: the inherited socket has no file, and therefore no mode")?;
    let shown = socket_path.display();
    let metadata = std::fs::metadata(socket_path)
        .with_context(|| format!("admin.socket: read the mode of {shown}"))?;
    let mode = metadata.permissions().mode() & 0o777;
    ensure!(
        mode & 0o007 == 0,
        "admin.socket: everyone may use {shown} (mode {mode:03o}); set SocketMode=0660 and SocketGroup= in its unit"
    );
    socket
        .set_nonblocking(true)
        .context("admin.socket: make the inherited socket non-blocking")?;
    let socket =
        UnixListener::from_std(socket).context("admin.socket: use the inherited socket")?;
    let access_policy = SocketAccessPolicy {
        daemon_uid: Uid::effective(),
        group: None,
        trusts_file_mode: true,
    };
    Ok(AdminSocketListener {
        socket,
        access_policy,
        owned_path: None,
    })
}

fn find_group(name: &str) -> anyhow::Result<Group> {
    Group::from_name(name)
        .with_context(|| format!("admin.group: look up {name}"))?
        .with_context(|| format!("admin.group: there is no group {name}"))
}

fn remove_stale_socket(socket_path: &Path) -> anyhow::Result<()> {
    let Ok(metadata) = std::fs::symlink_metadata(socket_path) else {
        return Ok(());
    };
    let shown = socket_path.display();
    ensure!(
        metadata.file_type().is_socket(),
        "admin.socket: {shown} exists and is not a socket"
    );
    match std::os::unix::net::UnixStream::connect(socket_path) {
        Ok(_) => bail!("admin.socket: another process is listening on {shown}"),
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(socket_path)
                .with_context(|| format!("admin.socket: remove stale socket {shown}"))
        }
        Err(error) => {
            Err(error).with_context(|| format!("admin.socket: check whether {shown} is in use"))
        }
    }
}

impl SocketAccessPolicy {
    /// Root and the daemon's own user have every role, because they can read its keys anyway. They are
    /// known without the user database, which may be down.
    pub fn identify_owner(&self, caller: UnixPeerCredentials) -> Option<AdminIdentity> {
        let name = match caller.uid {
            0 => "root",
            uid if uid == self.daemon_uid.as_raw() => "controller",
            _ => return None,
        };
        Some(AdminIdentity {
            name: format!("unix:{name} ({})", caller.uid),
            roles: AdminRole::ALL.into(),
        })
    }

    /// Whether the caller may use the socket. Except for root and the daemon's user, this reads the
    /// user database, so that changes to the group take effect at once. It may block.
    pub fn admits(&self, caller: UnixPeerCredentials) -> bool {
        if self.admits_without_lookup(caller) {
            return true;
        }
        let Some(group) = &self.group else {
            return false;
        };
        caller.groups().contains(&group.gid)
    }

    /// The part of `admits` without the user database: root, the daemon's user, and the caller's
    /// effective group.
    pub fn admits_without_lookup(&self, caller: UnixPeerCredentials) -> bool {
        self.trusts_file_mode
            || self.identify_owner(caller).is_some()
            || self
                .group
                .as_ref()
                .is_some_and(|g| g.gid == Gid::from_raw(caller.gid))
    }
}

impl UnixPeerCredentials {
    /// Looks up the caller's name and roles. It may block.
    pub fn identify(self, groups: Option<&Groups>) -> AdminIdentity {
        let caller_groups = self.groups();
        let is_member =
            |name: &str| find_group(name).is_ok_and(|group| caller_groups.contains(&group.gid));
        let name = self.user().map_or("unknown".to_owned(), |user| user.name);
        AdminIdentity {
            name: format!("unix:{name} ({})", self.uid),
            roles: groups.map_or(AdminRole::ALL.into(), |groups| roles_of(groups, is_member)),
        }
    }

    fn user(self) -> Option<User> {
        User::from_uid(Uid::from_raw(self.uid)).ok()?
    }

    /// The groups of the caller's user now, not when it logged in.
    fn groups(self) -> Vec<Gid> {
        let list = |user: User| {
            nix::unistd::getgrouplist(&std::ffi::CString::new(user.name).ok()?, user.gid).ok()
        };
        self.user().and_then(list).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gate(group: Option<u32>) -> SocketAccessPolicy {
        let group = group.map(|gid| Group {
            name: "izar-test-group".into(),
            passwd: c"".into(),
            gid: Gid::from_raw(gid),
            mem: Vec::new(),
        });
        SocketAccessPolicy {
            daemon_uid: Uid::from_raw(500),
            group,
            trusts_file_mode: false,
        }
    }

    fn caller(uid: u32, gid: u32) -> UnixPeerCredentials {
        UnixPeerCredentials {
            uid,
            gid,
            pid: None,
        }
    }

    #[test]
    fn root_the_daemons_user_and_the_group_are_admitted() {
        assert!(gate(None).admits(caller(0, 0)));
        assert!(gate(None).admits(caller(500, 1)));
        assert!(gate(Some(70)).admits(caller(4_000_000_000, 70)));
    }

    #[test]
    fn strangers_are_refused() {
        assert!(!gate(None).admits(caller(4_000_000_000, 70)));
        assert!(!gate(Some(4_000_000_001)).admits(caller(4_000_000_000, 71)));
    }

    #[tokio::test]
    async fn a_dead_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/admin.sock");
        let first = bind_socket(&path, None).unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert!(
            bind_socket(&path, None)
                .unwrap_err()
                .to_string()
                .contains("another process is listening")
        );
        drop(first);
        bind_socket(&path, None).unwrap();
    }

    #[tokio::test]
    async fn an_inherited_socket_follows_its_mode_but_is_never_open_to_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        let bound = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let mode =
            |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        mode(0o666);
        let refused = inherit_socket(bound.try_clone().unwrap())
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("everyone may use") && refused.contains("SocketMode=0660"),
            "{refused}"
        );
        mode(0o660);
        let listener = inherit_socket(bound).unwrap();
        assert!(
            listener
                .access_policy
                .admits_without_lookup(caller(65_534, 65_534)),
            "a member of the group that this process cannot identify"
        );
        assert_eq!(listener.owned_path, None, "systemd owns the file");
    }

    #[tokio::test]
    async fn errors_explain_why_the_socket_cannot_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(
            bind_socket(&file, None)
                .unwrap_err()
                .to_string()
                .contains("not a socket")
        );
        assert!(
            bind_socket(&dir.path().join("x".repeat(120)), None)
                .unwrap_err()
                .to_string()
                .contains("longer than")
        );
        let error = bind_socket(&dir.path().join("s"), Some("no-such-group-here")).unwrap_err();
        assert!(error.to_string().contains("no group no-such-group-here"));
    }
}
