//! What a daemon needs from its machine: a synchronized clock, a disk with free space and fast
//! fsync, valid certificates and secrets, free ports, enough open files, and usable GPU devices.

use std::fs::File;
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::config::credential_name;
use izar_common::id::Hash;
use izar_common::seal::{MasterKey, Pepper};
use izar_common::tls::{self, dates};
use izar_config::Config;

use super::{Daemon, Finding, credential, secrecy};
use crate::show;

/// Free space needed on the data directory's disk: for the log, a few audit segments, and time to
/// react.
const SPACE_FAILURE: u64 = 1 << 30;
const SPACE_WARNING: u64 = 10 << 30;
/// Every first token waits for an fsync, and elections start after 500 ms without a heartbeat.
const FSYNC_WARNING: Duration = Duration::from_millis(10);
const FSYNC_FAILURE: Duration = Duration::from_millis(100);
/// Number of fsyncs to time.
const FSYNCS: usize = 20;
/// A certificate that expires in fewer days should be renewed now.
pub const DAYS_WARNING: i64 = 30;
/// How to renew a certificate.
pub const CERTIFICATE_FIX: &str = "issue a new certificate (izar pki issue, or your own CA). If its key is a file, reload the daemon. If the key is a systemd credential and has changed, encrypt the new key and restart the daemons one at a time (playbooks/rotate_certs.yml does this)";
/// How to fix a full disk.
const DISK_FIX: &str =
    "free some space, or move data_dir to a larger disk; a controller with a full disk stops";
pub const MODELS_FIX: &str = "remove unused models, or move models_dir to a larger disk";
/// Open files that a controller needs under load, for clients, peers and files.
const OPEN_FILES: u64 = 65_536;

/// The unit that has the controller's credentials.
const UNIT: &str = "izar-controller.service";

/// Runs every check for a controller.
pub fn controller(config: &Config, daemon: Daemon) -> Vec<Finding> {
    let mut findings = vec![secret("master key", &config.secrets.master_key, |path| {
        MasterKey::load(path).map(drop)
    })];
    let secrets = &config.secrets;
    for (check, path) in [
        ("next master key", &secrets.next_master_key),
        ("previous master key", &secrets.previous_master_key),
    ] {
        let load = |path: &Path| MasterKey::load(path).map(drop);
        findings.extend(path.iter().map(|path| secret(check, path, load)));
    }
    let others = [
        ("next pepper", &secrets.next_pepper),
        ("previous pepper", &secrets.previous_pepper),
    ];
    let others = others
        .into_iter()
        .filter_map(|(check, path)| Some((check, path.as_ref()?)));
    for (check, path) in std::iter::once(("pepper", &secrets.pepper)).chain(others) {
        findings.push(secret(check, path, |path| Pepper::load(path).map(drop)));
    }
    findings.push(node_certificate(config));
    findings.push(api_certificate(config));
    for (check, key) in [("node key", &config.tls.key), ("api key", &config.api.key)] {
        findings.extend(credential_name(key).map(|name| credential::given(check, UNIT, name)));
    }
    findings.push(metrics(config.api.metrics_token_sha256));
    findings.push(space(&config.data_dir, DISK_FIX));
    findings.extend(config.models_dir.iter().map(|dir| space(dir, MODELS_FIX)));
    findings.push(fsync(&config.data_dir));
    match daemon {
        Daemon::Runs(pid) => {
            findings.push(open_files(pid));
            findings.extend(secrecy::examine("controller", pid));
        }
        Daemon::Stopped => findings.extend(ports(config)),
        Daemon::Unseen => {}
    }
    findings
}

/// Whether Prometheus can read the controller's metrics.
fn metrics(token: Option<Hash>) -> Finding {
    const CHECK: &str = "metrics";
    match token {
        Some(_) => Finding::ok(CHECK, "/metrics is available with its token"),
        None => Finding::warning(
            CHECK,
            "/metrics is disabled, so Prometheus cannot monitor this controller, and no alert can fire",
            "set api.metrics_token_sha256, the same on every controller (docs/alerts.md, Prometheus)",
        ),
    }
}

fn secret(
    check: &str,
    path: &Path,
    load: impl Fn(&Path) -> Result<(), izar_common::seal::Error>,
) -> Finding {
    if let Some(name) = credential_name(path) {
        return credential::given(check, UNIT, name);
    }
    match load(path) {
        Ok(()) => Finding::ok(check, "valid, and only its owner can read it"),
        Err(error) => {
            let fix = "use the right file, which is the same on every controller, and make it readable only by its owner";
            Finding::failure(check, format!("{:#}", anyhow::Error::from(error)), fix)
        }
    }
}

fn node_certificate(config: &Config) -> Finding {
    const CHECK: &str = "node certificate";
    let dates = dates(CHECK, [&config.tls.ca, &config.tls.cert]);
    if dates.is_failure() {
        return dates;
    }
    let read = match credential_name(&config.tls.key) {
        Some(_) => tls::without_key(&config.tls),
        None => tls::NodeTls::load(&config.tls).map(|node| node.identity().clone()),
    };
    let who = match read {
        Ok(who) => who,
        Err(error) => return Finding::failure(CHECK, format!("{error:#}"), CERTIFICATE_FIX),
    };
    if (&who.cluster, &who.site, &who.node) != (&config.cluster, &config.site, &config.node) {
        return Finding::failure(
            CHECK,
            format!("the certificate is for {who}, but this is {}", config.node),
            CERTIFICATE_FIX,
        );
    }
    dates
}

/// Checks the dates of two certificate files, and returns the worse result.
pub fn dates(check: &str, files: [&PathBuf; 2]) -> Finding {
    let dates = files.map(|path| lasts(check, path, CERTIFICATE_FIX));
    dates
        .into_iter()
        .max_by_key(|finding| finding.verdict)
        .expect("there are two files")
}

fn api_certificate(config: &Config) -> Finding {
    const CHECK: &str = "api certificate";
    if credential_name(&config.api.key).is_some() {
        return lasts(CHECK, &config.api.cert, CERTIFICATE_FIX);
    }
    match tls::https_server(&config.api.cert, &config.api.key) {
        Ok(_) => lasts(CHECK, &config.api.cert, CERTIFICATE_FIX),
        Err(error) => Finding::failure(CHECK, format!("{error:#}"), CERTIFICATE_FIX),
    }
}

fn lasts(check: &str, path: &Path, fix: &str) -> Finding {
    let validities = match dates::validities(path) {
        Ok(validities) => validities,
        Err(error) => return Finding::failure(check, format!("{error:#}"), fix),
    };
    let (from, until) = validities
        .iter()
        .fold((i64::MIN, i64::MAX), |(from, until), v| {
            (from.max(v.from_ms), until.min(v.until_ms))
        });
    validity(check, path, fix, from, until, wall_ms() as i64)
}

fn validity(
    check: &str,
    path: &Path,
    fix: &str,
    from_ms: i64,
    until_ms: i64,
    now_ms: i64,
) -> Finding {
    let days = (until_ms - now_ms) / 86_400_000;
    let found = format!(
        "{} is valid until {}",
        path.display(),
        show::time(until_ms.max(0) as u64)
    );
    match () {
        () if now_ms < from_ms => Finding::failure(
            check,
            format!(
                "{} is not valid before {}",
                path.display(),
                show::time(from_ms.max(0) as u64)
            ),
            "check this machine's clock, then the certificate",
        ),
        () if now_ms >= until_ms => {
            let found = format!(
                "{} expired on {}",
                path.display(),
                dates::day(until_ms / 1000)
            );
            Finding::failure(check, found, fix)
        }
        () if days < DAYS_WARNING => Finding::warning(check, format!("{found}, {days} days"), fix),
        () => Finding::ok(check, format!("{found}, {days} days")),
    }
}

pub fn space(dir: &Path, fix: &str) -> Finding {
    const CHECK: &str = "disk space";
    let Some(dir) = dir.ancestors().find(|dir| dir.is_dir()) else {
        return Finding::failure(CHECK, format!("{} does not exist", dir.display()), fix);
    };
    match nix::sys::statvfs::statvfs(dir) {
        Ok(stat) => {
            let free = stat.blocks_available() * stat.fragment_size();
            let found = format!("{}: {} free", dir.display(), show::bytes(free));
            match free {
                0..SPACE_FAILURE => Finding::failure(CHECK, found, fix),
                SPACE_FAILURE..SPACE_WARNING => Finding::warning(CHECK, found, fix),
                _ => Finding::ok(CHECK, found),
            }
        }
        Err(error) => Finding::failure(CHECK, format!("{}: {error}", dir.display()), fix),
    }
}

/// Times fsync on the disk that holds the log.
fn fsync(dir: &Path) -> Finding {
    const CHECK: &str = "disk latency";
    if !dir.is_dir() {
        return Finding::ok(CHECK, format!("{} does not exist yet", dir.display()));
    }
    let time = || -> std::io::Result<Vec<Duration>> {
        let mut file = tempfile::tempfile_in(dir)?;
        (0..FSYNCS).map(|_| one_fsync(&mut file)).collect()
    };
    match time() {
        Ok(times) => latency(times),
        Err(error) => {
            let fix = "run this as the daemon's user or as root";
            Finding::failure(
                CHECK,
                format!("cannot write to {}: {error}", dir.display()),
                fix,
            )
        }
    }
}

fn one_fsync(file: &mut File) -> std::io::Result<Duration> {
    file.write_all(&[0; 4096])?;
    let begin = Instant::now();
    file.sync_data()?;
    Ok(begin.elapsed())
}

fn latency(mut times: Vec<Duration>) -> Finding {
    times.sort_unstable();
    let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
    let found = format!(
        "an fsync takes {:.1} ms (median), and at most {:.1} ms",
        ms(median),
        ms(worst)
    );
    let fix = "every request waits for an fsync; use an SSD with power-loss protection, and keep other programs off this disk";
    match median {
        _ if median >= FSYNC_FAILURE => Finding::failure("disk latency", found, fix),
        _ if median >= FSYNC_WARNING => Finding::warning("disk latency", found, fix),
        _ => Finding::ok("disk latency", found),
    }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Checks that the ports of a stopped controller are free.
fn ports(config: &Config) -> Vec<Finding> {
    let udp = (
        "quic.listen",
        "udp",
        config.quic.listen,
        UdpSocket::bind(config.quic.listen).map(drop),
    );
    let tcp = (
        "api.listen",
        "tcp",
        config.api.listen,
        TcpListener::bind(config.api.listen).map(drop),
    );
    let finding = |(key, kind, address, bound): (
        _,
        &str,
        std::net::SocketAddr,
        std::io::Result<()>,
    )| {
        match bound {
            Ok(()) => Finding::ok(key, format!("{address} ({kind}) is free")),
            Err(error) => {
                let port = address.port();
                let fix = format!(
                    "find the process that uses it with ss -lnp 'sport = :{port}', or choose another address"
                );
                Finding::failure(key, format!("{address} ({kind}): {error}"), fix)
            }
        }
    };
    [udp, tcp].map(finding).into()
}

fn open_files(pid: u32) -> Finding {
    const CHECK: &str = "open files";
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
    match soft_limit(&limits) {
        Some(limit) if limit < OPEN_FILES => {
            let fix = format!("set LimitNOFILE={OPEN_FILES} in the unit, or ulimit -n");
            Finding::warning(CHECK, format!("the controller may open {limit} files"), fix)
        }
        Some(limit) => Finding::ok(CHECK, format!("the controller may open {limit} files")),
        None => Finding::warning(
            CHECK,
            format!("cannot read /proc/{pid}/limits"),
            "run this as root",
        ),
    }
}

/// The soft limit of open files in the text of `/proc/<pid>/limits`.
fn soft_limit(limits: &str) -> Option<u64> {
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    let word = line.split_whitespace().next()?;
    if word == "unlimited" {
        Some(u64::MAX)
    } else {
        word.parse().ok()
    }
}

/// Whether this machine's clock is synchronized.
pub fn clock() -> Finding {
    let asked = Command::new("timedatectl")
        .args(["show", "--property=NTPSynchronized", "--value"])
        .output();
    let answer = asked
        .ok()
        .filter(|o| o.status.success())
        .map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned());
    synchronized(answer.as_deref())
}

fn synchronized(answer: Option<&str>) -> Finding {
    const FIX: &str =
        "install chrony or systemd-timesyncd, with a time server that all nodes can reach";
    match answer {
        Some("yes") => Finding::ok("clock", "synchronized by NTP"),
        Some(_) => Finding::warning("clock", "not synchronized", FIX),
        None => Finding::warning(
            "clock",
            "cannot find out from timedatectl whether it is synchronized",
            FIX,
        ),
    }
}

/// Whether the NVIDIA devices can be opened.
pub fn gpus(dev: &Path) -> Vec<Finding> {
    const CHECK: &str = "gpu";
    let numbered = |name: &str| {
        name.strip_prefix("nvidia")
            .is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
    };
    let names = std::fs::read_dir(dev)
        .into_iter()
        .flatten()
        .flatten()
        .map(|e| e.file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter(|name| numbered(name)).collect();
    if names.is_empty() {
        return vec![Finding::ok(
            CHECK,
            "no NVIDIA device; this agent uses the CPU",
        )];
    }
    names.sort();
    names.push("nvidiactl".into());
    let finding = |name: String| {
        let path = dev.join(name);
        match File::options().read(true).write(true).open(&path) {
            Ok(_) => Finding::ok(CHECK, format!("{} can be opened", path.display())),
            Err(error) => {
                let fix = "see nvidia-smi and dmesg. The agent's user must be in the device's group, and the unit needs DeviceAllow=";
                Finding::failure(CHECK, format!("{}: {error}", path.display()), fix)
            }
        }
    };
    names.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn disabled_metrics_are_a_warning() {
        assert_eq!(metrics(Some(Hash([1; 32]))).verdict, Verdict::Ok);
        assert!(
            metrics(None)
                .fix
                .unwrap()
                .contains("api.metrics_token_sha256")
        );
    }

    #[test]
    fn a_credential_is_not_read() {
        let load = |_: &Path| -> Result<(), izar_common::seal::Error> { panic!("nothing is read") };
        let found = secret("pepper", Path::new("credential:pepper"), load);
        assert!(found.found.contains("credential pepper"), "{found:?}");
    }

    #[test]
    fn a_certificate_is_judged_by_its_remaining_days() {
        let day = 86_400_000;
        let judged = |from, until| {
            validity("c", Path::new("/c.pem"), "renew", from, until, 1000 * day).verdict
        };
        assert_eq!(judged(0, 1100 * day), Verdict::Ok);
        assert_eq!(judged(0, 1029 * day), Verdict::Warning);
        assert_eq!(judged(0, 1000 * day), Verdict::Failure);
        assert_eq!(judged(1001 * day, 1100 * day), Verdict::Failure);
    }

    #[test]
    fn a_slow_disk_is_a_warning_and_a_very_slow_one_a_failure() {
        let judged = |ms| latency(vec![Duration::from_millis(ms); FSYNCS]).verdict;
        assert_eq!(
            [1, 10, 100].map(judged),
            [Verdict::Ok, Verdict::Warning, Verdict::Failure]
        );
    }

    #[test]
    fn limits_and_clock_states_are_parsed() {
        let text = "Limit  Soft  Hard  Units\nMax open files            1024                 524288               files\n";
        assert_eq!(
            (
                soft_limit(text),
                soft_limit("Max open files unlimited x"),
                soft_limit("")
            ),
            (Some(1024), Some(u64::MAX), None)
        );
        assert_eq!(
            ["yes", "no"].map(|answer| synchronized(Some(answer)).verdict),
            [Verdict::Ok, Verdict::Warning]
        );
    }

    #[test]
    fn devices_that_cannot_be_opened_are_named() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(gpus(dir.path())[0].verdict, Verdict::Ok);
        std::fs::write(dir.path().join("nvidia0"), "").unwrap();
        std::fs::write(dir.path().join("nvidia-uvm"), "").unwrap();
        let found = gpus(dir.path());
        assert_eq!(
            found.iter().map(|f| f.verdict).collect::<Vec<_>>(),
            [Verdict::Ok, Verdict::Failure]
        );
        assert!(found[1].found.contains("nvidiactl"), "{found:?}");
    }
}
