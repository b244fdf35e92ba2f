//! The reader's sandbox: it drops all access that a reader does not need, before the reader parses anything.
//!
//! seccomp leaves our own readers only their pipes and memory. LibreOffice has to open files, so Landlock
//! limits it to its installation and a scratch folder. Neither needs privileges or namespaces, which
//! systemd units and containers forbid. The caller learns which of them the kernel lacks.
//!
//! Restrictions apply to the calling thread and to what it starts, and cannot be lifted.

use std::collections::BTreeMap;
use std::path::Path;

use landlock::{
    ABI, Access, AccessFs, AccessNet, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetStatus,
    Scope, path_beneath_rules,
};
use nix::libc::*;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use serde::{Deserialize, Serialize};

const LANDLOCK_ABI: ABI = ABI::V9;

/// Libraries, fonts and LibreOffice's settings. LibreOffice accepts its home folder only if it finds its user.
#[rustfmt::skip]
const READABLE_SYSTEM_PATHS: &[&str] = &[
    "/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/share", "/etc/fonts", "/etc/libreoffice",
    "/etc/ld.so.cache", "/var/cache/fontconfig", "/var/lib/libreoffice", "/var/spool/libreoffice",
    "/etc/passwd", "/etc/nsswitch.conf", "/dev/urandom",
];

/// What any program needs to compute, and to use the pipes that it has.
#[rustfmt::skip]
const BASIC_SYSCALLS: &[c_long] = &[
    SYS_read, SYS_readv, SYS_write, SYS_writev, SYS_close, SYS_brk, SYS_mmap, SYS_mremap, SYS_munmap,
    SYS_mprotect, SYS_madvise, SYS_futex, SYS_getrandom, SYS_clock_gettime, SYS_sched_yield, SYS_getpid,
    SYS_gettid, SYS_sigaltstack, SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn,
    SYS_restart_syscall, SYS_exit, SYS_exit_group,
];

/// The system calls for files, child processes and tightening the sandbox. Nothing here connects, sends a signal,
/// inspects another process, or leaves the process group.
#[rustfmt::skip]
const LIBREOFFICE_SYSCALLS: &[c_long] = &[
    SYS_openat, SYS_fstat, SYS_newfstatat, SYS_statx, SYS_statfs, SYS_fstatfs, SYS_faccessat,
    SYS_faccessat2, SYS_readlinkat, SYS_getdents64, SYS_getcwd, SYS_chdir, SYS_lseek, SYS_pread64,
    SYS_pwrite64, SYS_ftruncate, SYS_fallocate, SYS_fsync, SYS_fcntl, SYS_mkdirat, SYS_unlinkat,
    SYS_renameat2, SYS_umask, SYS_dup, SYS_dup3, SYS_pipe2, SYS_eventfd2, SYS_ppoll, SYS_recvfrom,
    SYS_clone, SYS_clone3, SYS_execve, SYS_wait4, SYS_waitid, SYS_set_tid_address, SYS_set_robust_list,
    SYS_rseq, SYS_prctl, SYS_nanosleep, SYS_clock_nanosleep, SYS_gettimeofday, SYS_sched_getaffinity,
    SYS_getuid, SYS_geteuid, SYS_getgid, SYS_getegid, SYS_getppid, SYS_uname, SYS_sysinfo, SYS_seccomp,
    SYS_landlock_create_ruleset, SYS_landlock_restrict_self,
];

#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const LIBREOFFICE_ARCH_SYSCALLS: &[c_long] = &[
    SYS_open, SYS_stat, SYS_lstat, SYS_access, SYS_readlink, SYS_mkdir, SYS_rmdir, SYS_unlink, SYS_rename,
    SYS_renameat, SYS_dup2, SYS_pipe, SYS_poll, SYS_vfork, SYS_arch_prctl, SYS_time,
];

/// `renameat`, which libc does not name on ARM.
#[cfg(not(target_arch = "x86_64"))]
const LIBREOFFICE_ARCH_SYSCALLS: &[c_long] = &[38];

/// These report success and do nothing. LibreOffice insists on a socket in `/tmp` for its other instances,
/// and on setting the modes of files, which Landlock does not govern.
const NO_OP_SYSCALLS: &[c_long] = &[
    SYS_bind,
    SYS_listen,
    SYS_fchmod,
    SYS_fchmodat,
    #[cfg(target_arch = "x86_64")]
    SYS_chmod,
];

/// Which restrictions took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxStatus {
    pub seccomp: bool,
    pub landlock: bool,
}

type SyscallRules = BTreeMap<c_long, Vec<SeccompRule>>;

/// Leaves the process only its memory and the open pipes.
pub(super) fn restrict_fully() -> SandboxStatus {
    let landlock = restrict_files(&[], &[]).unwrap_or(false);
    SandboxStatus {
        landlock,
        seccomp: allow_only(unconditional_rules(&[BASIC_SYSCALLS])).is_ok(),
    }
}

/// Leaves the process what LibreOffice needs.
pub(super) fn restrict_for_conversion(installation: &Path, scratch: &Path) -> SandboxStatus {
    let readable: Vec<_> = READABLE_SYSTEM_PATHS
        .iter()
        .map(Path::new)
        .chain([installation])
        .collect();
    let landlock = restrict_files(&readable, &[scratch, Path::new("/dev/null")]).unwrap_or(false);
    SandboxStatus {
        landlock,
        seccomp: restrict_conversion_syscalls().is_ok(),
    }
}

fn restrict_files(readable: &[&Path], writable: &[&Path]) -> anyhow::Result<bool> {
    let plain_files = AccessFs::from_all(LANDLOCK_ABI)
        & !(AccessFs::Execute | AccessFs::MakeChar | AccessFs::MakeBlock);
    let status = Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK_ABI))?
        .handle_access(AccessNet::from_all(LANDLOCK_ABI))?
        .scope(Scope::from_all(LANDLOCK_ABI))?
        .create()?
        .add_rules(path_beneath_rules(
            readable,
            AccessFs::from_read(LANDLOCK_ABI),
        ))?
        .add_rules(path_beneath_rules(writable, plain_files))?
        .restrict_self()?;
    Ok(status.ruleset != RulesetStatus::NotEnforced)
}

fn restrict_conversion_syscalls() -> anyhow::Result<()> {
    let first_argument_is = |value: c_int| {
        let condition =
            SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value as u64)?;
        SeccompRule::new(vec![condition]).map(|rule| vec![rule])
    };
    let mut allowed = unconditional_rules(&[
        BASIC_SYSCALLS,
        LIBREOFFICE_SYSCALLS,
        LIBREOFFICE_ARCH_SYSCALLS,
        NO_OP_SYSCALLS,
    ]);
    allowed.insert(SYS_socket, first_argument_is(AF_UNIX)?);
    allowed.insert(SYS_socketpair, first_argument_is(AF_UNIX)?);
    // A process may access only its own resource limits.
    allowed.insert(SYS_prlimit64, first_argument_is(0)?);
    allow_only(allowed)?;
    install_filter(
        unconditional_rules(&[NO_OP_SYSCALLS]),
        SeccompAction::Errno(0),
        SeccompAction::Allow,
    )
}

/// Other system calls fail with `ENOSYS`, so that libraries fall back to older ones.
fn allow_only(calls: SyscallRules) -> anyhow::Result<()> {
    install_filter(
        calls,
        SeccompAction::Allow,
        SeccompAction::Errno(ENOSYS as u32),
    )
}

fn install_filter(
    calls: SyscallRules,
    listed: SeccompAction,
    others: SeccompAction,
) -> anyhow::Result<()> {
    let filter = SeccompFilter::new(calls, others, listed, std::env::consts::ARCH.try_into()?)?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}

fn unconditional_rules(lists: &[&[c_long]]) -> SyscallRules {
    lists
        .concat()
        .into_iter()
        .map(|call| (call, Vec::new()))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    /// Runs `confine` on a thread, and returns what the thread can do afterwards.
    fn abilities<T: Send>(confine: impl FnOnce(&Path) -> T + Send) -> (T, Vec<&'static str>) {
        let [data, scratch] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let key = data.path().join("key");
        let socket = data.path().join("socket");
        fs::write(&key, "secret").unwrap();
        let _admin = UnixListener::bind(&socket).unwrap();
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let confined = || {
            let result = confine(scratch.path());
            let attempts = [
                (
                    "scratch",
                    fs::write(scratch.path().join("file"), "").is_ok(),
                ),
                ("read", fs::read(&key).is_ok()),
                ("write", fs::write(&key, "").is_ok()),
                ("tcp", TcpStream::connect(address).is_ok()),
                ("udp", UdpSocket::bind("127.0.0.1:0").is_ok()),
                ("unix", UnixStream::connect(&socket).is_ok()),
                (
                    "signal",
                    nix::sys::signal::kill(nix::unistd::getpid(), None).is_ok(),
                ),
            ];
            (
                result,
                attempts
                    .iter()
                    .filter(|(_, works)| *works)
                    .map(|(name, _)| *name)
                    .collect(),
            )
        };
        std::thread::scope(|scope| scope.spawn(confined).join().unwrap())
    }

    /// Makes the kernel look like one from before Landlock.
    fn remove_landlock() {
        install_filter(
            unconditional_rules(&[&[SYS_landlock_create_ruleset]]),
            SeccompAction::Errno(ENOSYS as u32),
            SeccompAction::Allow,
        )
        .unwrap();
    }

    #[test]
    fn a_reader_reaches_no_file_socket_or_process_even_without_landlock() {
        assert_eq!(abilities(|_| ()).1.len(), 7);
        assert_eq!(abilities(|_| restrict_fully().seccomp), (true, vec![]));
        let old_kernel = abilities(|_| {
            remove_landlock();
            restrict_fully()
        });
        assert_eq!(
            old_kernel,
            (
                SandboxStatus {
                    seccomp: true,
                    landlock: false
                },
                vec![]
            )
        );
    }

    #[test]
    fn a_conversion_has_no_network_and_with_landlock_only_its_scratch_folder() {
        let (sandbox_status, left) =
            abilities(|scratch| restrict_for_conversion(Path::new("/usr/lib"), scratch));
        assert_eq!(
            left,
            ["scratch", "read", "write"][..if sandbox_status.landlock { 1 } else { 3 }]
        );
    }
}
