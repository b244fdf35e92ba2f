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
use izar_common::seal::{HmacPepper, MasterKey};
use izar_common::tls::{self, dates};
use izar_config::Config;

use super::{ControllerProcessState, DoctorFinding, credential, secrecy};
use crate::show;

/// Free space needed on the data directory's disk: for the log, a few audit segments, and time to
/// react.
const FREE_DISK_FAILURE_BYTES: u64 = 1 << 30;
const FREE_DISK_WARNING_BYTES: u64 = 10 << 30;
/// Every first token waits for an fsync, and elections start after 500 ms without a heartbeat.
const FSYNC_WARNING_LATENCY: Duration = Duration::from_millis(10);
const FSYNC_FAILURE_LATENCY: Duration = Duration::from_millis(100);
/// Number of fsyncs to time.
const FSYNC_SAMPLE_COUNT: usize = 20;
/// A certificate that expires in fewer days should be renewed now.
pub const CERT_EXPIRY_WARNING_DAYS: i64 = 30;
/// How to renew a certificate.
pub const CERTIFICATE_FIX_HINT: &str = "issue a new certificate (izar pki issue, or your own CA). If its key is a file, reload the daemon. If the key is a systemd credential and has changed, encrypt the new key and restart the daemons one at a time (playbooks/rotate_certs.yml does this)";
/// How to fix a full disk.
const FULL_DATA_DISK_HINT: &str =
    "free some space, or move data_dir to a larger disk; a controller with a full disk stops";
pub const MODELS_DISK_FIX_HINT: &str = "remove unused models, or move models_dir to a larger disk";
/// Open files that a controller needs under load, for clients, peers and files.
const MIN_OPEN_FILES_LIMIT: u64 = 65_536;

/// The unit that has the controller's credentials.
const CONTROLLER_SYSTEMD_UNIT: &str = "izar-controller.service";

/// Runs every check for a controller.
pub fn run_controller_checks(
    config: &Config,
    process_state: ControllerProcessState,
) -> Vec<DoctorFinding> {
    let mut findings = vec![check_secret(
        "master key",
        &config.secrets.master_key,
        |path| MasterKey::load(path).map(drop),
    )];
    let secrets = &config.secrets;
    for (check, path) in [
        ("next master key", &secrets.next_master_key),
        ("previous master key", &secrets.previous_master_key),
    ] {
        let load = |path: &Path| MasterKey::load(path).map(drop);
        findings.extend(path.iter().map(|path| check_secret(check, path, load)));
    }
    let others = [
        ("next pepper", &secrets.next_pepper),
        ("previous pepper", &secrets.previous_pepper),
    ];
    let others = others
        .into_iter()
        .filter_map(|(check, path)| Some((check, path.as_ref()?)));
    for (check, path) in std::iter::once(("pepper", &secrets.pepper)).chain(others) {
        findings.push(check_secret(check, path, |path| {
            HmacPepper::load(path).map(drop)
        }));
    }
    findings.push(check_node_certificate(config));
    findings.push(check_api_certificate(config));
    for (check, key) in [("node key", &config.tls.key), ("api key", &config.api.key)] {
        findings.extend(
            credential_name(key)
                .map(|name| credential::check_credential(check, CONTROLLER_SYSTEMD_UNIT, name)),
        );
    }
    findings.push(check_metrics_token(config.api.metrics_token_sha256));
    findings.push(check_disk_space(&config.data_dir, FULL_DATA_DISK_HINT));
    findings.extend(
        config
            .models_dir
            .iter()
            .map(|dir| check_disk_space(dir, MODELS_DISK_FIX_HINT)),
    );
    findings.push(check_fsync_latency(&config.data_dir));
    match process_state {
        ControllerProcessState::Running(pid) => {
            findings.push(check_open_files(pid));
            findings.extend(secrecy::run_checks("controller", pid));
        }
        ControllerProcessState::Stopped => findings.extend(check_ports(config)),
        ControllerProcessState::Unknown => {}
    }
    findings
}

/// Whether Prometheus can read the controller's metrics.
fn check_metrics_token(token: Option<Hash>) -> DoctorFinding {
    const CHECK_NAME: &str = "metrics";
    match token {
        Some(_) => DoctorFinding::ok(CHECK_NAME, "/metrics is available with its token"),
        None => DoctorFinding::warning(
            CHECK_NAME,
            "/metrics is disabled, so Prometheus cannot monitor this controller, and no alert can fire",
            "set api.metrics_token_sha256, the same on every controller (docs/alerts.md, Prometheus)",
        ),
    }
}

fn check_secret(
    check: &str,
    path: &Path,
    load: impl Fn(&Path) -> Result<(), izar_common::seal::Error>,
) -> DoctorFinding {
    if let Some(name) = credential_name(path) {
        return credential::check_credential(check, CONTROLLER_SYSTEMD_UNIT, name);
    }
    match load(path) {
        Ok(()) => DoctorFinding::ok(check, "valid, and only its owner can read it"),
        Err(error) => {
            let fix = "use the right file, which is the same on every controller, and make it readable only by its owner";
            DoctorFinding::failure(check, format!("{:#}", anyhow::Error::from(error)), fix)
        }
    }
}

fn check_node_certificate(config: &Config) -> DoctorFinding {
    const CHECK_NAME: &str = "node certificate";
    let dates = check_certificate_dates(CHECK_NAME, [&config.tls.ca, &config.tls.cert]);
    if dates.is_failure() {
        return dates;
    }
    let loaded = match credential_name(&config.tls.key) {
        Some(_) => tls::check_without_key(&config.tls),
        None => tls::NodeTls::load(&config.tls).map(|node| node.identity().clone()),
    };
    let identity = match loaded {
        Ok(identity) => identity,
        Err(error) => {
            return DoctorFinding::failure(CHECK_NAME, format!("{error:#}"), CERTIFICATE_FIX_HINT);
        }
    };
    if (&identity.cluster, &identity.site, &identity.node)
        != (&config.cluster, &config.site, &config.node)
    {
        return DoctorFinding::failure(
            CHECK_NAME,
            format!(
                "the certificate is for {identity}, but this is {}",
                config.node
            ),
            CERTIFICATE_FIX_HINT,
        );
    }
    dates
}

/// Checks the dates of two certificate files, and returns the worse result.
pub fn check_certificate_dates(check: &str, files: [&PathBuf; 2]) -> DoctorFinding {
    let dates = files.map(|path| check_validity(check, path, CERTIFICATE_FIX_HINT));
    dates
        .into_iter()
        .max_by_key(|finding| finding.verdict)
        .expect("there are two files")
}

fn check_api_certificate(config: &Config) -> DoctorFinding {
    const API_CERTIFICATE_CHECK_NAME: &str = "api certificate";
    if credential_name(&config.api.key).is_some() {
        return check_validity(
            API_CERTIFICATE_CHECK_NAME,
            &config.api.cert,
            CERTIFICATE_FIX_HINT,
        );
    }
    match tls::https_server_config(&config.api.cert, &config.api.key) {
        Ok(_) => check_validity(
            API_CERTIFICATE_CHECK_NAME,
            &config.api.cert,
            CERTIFICATE_FIX_HINT,
        ),
        Err(error) => DoctorFinding::failure(
            API_CERTIFICATE_CHECK_NAME,
            format!("{error:#}"),
            CERTIFICATE_FIX_HINT,
        ),
    }
}

fn check_validity(check: &str, path: &Path, fix: &str) -> DoctorFinding {
    let validities = match dates::read_validities(path) {
        Ok(validities) => validities,
        Err(error) => return DoctorFinding::failure(check, format!("{error:#}"), fix),
    };
    let (from, until) = validities
        .iter()
        .fold((i64::MIN, i64::MAX), |(from, until), v| {
            (from.max(v.from_ms), until.min(v.until_ms))
        });
    evaluate_validity(check, path, fix, from, until, wall_ms() as i64)
}

fn evaluate_validity(
    check: &str,
    path: &Path,
    fix: &str,
    from_ms: i64,
    until_ms: i64,
    now_ms: i64,
) -> DoctorFinding {
    let days = (until_ms - now_ms) / 86_400_000;
    let found = format!(
        "{} is valid until {}",
        path.display(),
        show::time(until_ms.max(0) as u64)
    );
    match () {
        () if now_ms < from_ms => DoctorFinding::failure(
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
                dates::format_date(until_ms / 1000)
            );
            DoctorFinding::failure(check, found, fix)
        }
        () if days < CERT_EXPIRY_WARNING_DAYS => {
            DoctorFinding::warning(check, format!("{found}, {days} days"), fix)
        }
        () => DoctorFinding::ok(check, format!("{found}, {days} days")),
    }
}

pub fn check_disk_space(dir: &Path, fix: &str) -> DoctorFinding {
    const CHECK_NAME: &str = "disk space";
    let Some(dir) = dir.ancestors().find(|dir| dir.is_dir()) else {
        return DoctorFinding::failure(
            CHECK_NAME,
            format!("{} does not exist", dir.display()),
            fix,
        );
    };
    match nix::sys::statvfs::statvfs(dir) {
        Ok(stat) => {
            let free = stat.blocks_available() * stat.fragment_size();
            let found = format!("{}: {} free", dir.display(), show::bytes(free));
            match free {
                0..FREE_DISK_FAILURE_BYTES => DoctorFinding::failure(CHECK_NAME, found, fix),
                FREE_DISK_FAILURE_BYTES..FREE_DISK_WARNING_BYTES => {
                    DoctorFinding::warning(CHECK_NAME, found, fix)
                }
                _ => DoctorFinding::ok(CHECK_NAME, found),
            }
        }
        Err(error) => {
            DoctorFinding::failure(CHECK_NAME, format!("{}: {error}", dir.display()), fix)
        }
    }
}

/// Times fsync on the disk that holds the log.
fn check_fsync_latency(dir: &Path) -> DoctorFinding {
    const CHECK_NAME: &str = "disk latency";
    if !dir.is_dir() {
        return DoctorFinding::ok(CHECK_NAME, format!("{} does not exist yet", dir.display()));
    }
    let measure = || -> std::io::Result<Vec<Duration>> {
        let mut file = tempfile::tempfile_in(dir)?;
        (0..FSYNC_SAMPLE_COUNT)
            .map(|_| time_fsync(&mut file))
            .collect()
    };
    match measure() {
        Ok(times) => evaluate_latency(times),
        Err(error) => {
            let fix = "run this as the daemon's user or as root";
            DoctorFinding::failure(
                CHECK_NAME,
                format!("cannot write to {}: {error}", dir.display()),
                fix,
            )
        }
    }
}

fn time_fsync(file: &mut File) -> std::io::Result<Duration> {
    file.write_all(&[0; 4096])?;
    let started = Instant::now();
    file.sync_data()?;
    Ok(started.elapsed())
}

fn evaluate_latency(mut times: Vec<Duration>) -> DoctorFinding {
    times.sort_unstable();
    let median = times[times.len() / 2];
    let worst = times[times.len() - 1];
    let found = format!(
        "an fsync takes {:.1} ms (median), and at most {:.1} ms",
        as_millis_f64(median),
        as_millis_f64(worst)
    );
    let fix = "every request waits for an fsync; use an SSD with power-loss protection, and keep other programs off this disk";
    match median {
        _ if median >= FSYNC_FAILURE_LATENCY => DoctorFinding::failure("disk latency", found, fix),
        _ if median >= FSYNC_WARNING_LATENCY => DoctorFinding::warning("disk latency", found, fix),
        _ => DoctorFinding::ok("disk latency", found),
    }
}

fn as_millis_f64(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Checks that the ports of a stopped controller are free.
fn check_ports(config: &Config) -> Vec<DoctorFinding> {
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
    let finding = |(key, protocol, address, bound): (
        _,
        &str,
        std::net::SocketAddr,
        std::io::Result<()>,
    )| {
        match bound {
            Ok(()) => DoctorFinding::ok(key, format!("{address} ({protocol}) is free")),
            Err(error) => {
                let port = address.port();
                let fix = format!(
                    "find the process that uses it with ss -lnp 'sport = :{port}', or choose another address"
                );
                DoctorFinding::failure(key, format!("{address} ({protocol}): {error}"), fix)
            }
        }
    };
    [udp, tcp].map(finding).into()
}

fn check_open_files(pid: u32) -> DoctorFinding {
    const OPEN_FILES_CHECK_NAME: &str = "open files";
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
    match parse_open_files_limit(&limits) {
        Some(limit) if limit < MIN_OPEN_FILES_LIMIT => {
            let fix = format!("set LimitNOFILE={MIN_OPEN_FILES_LIMIT} in the unit, or ulimit -n");
            DoctorFinding::warning(
                OPEN_FILES_CHECK_NAME,
                format!("the controller may open {limit} files"),
                fix,
            )
        }
        Some(limit) => DoctorFinding::ok(
            OPEN_FILES_CHECK_NAME,
            format!("the controller may open {limit} files"),
        ),
        None => DoctorFinding::warning(
            OPEN_FILES_CHECK_NAME,
            format!("cannot read /proc/{pid}/limits"),
            "run this as root",
        ),
    }
}

/// The soft limit of open files in the text of `/proc/<pid>/limits`.
fn parse_open_files_limit(limits: &str) -> Option<u64> {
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
pub fn check_clock() -> DoctorFinding {
    let output = Command::new("timedatectl")
        .args(["show", "--property=NTPSynchronized", "--value"])
        .output();
    let ntp_property = output
        .ok()
        .filter(|o| o.status.success())
        .map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned());
    evaluate_clock_sync(ntp_property.as_deref())
}

fn evaluate_clock_sync(ntp_property: Option<&str>) -> DoctorFinding {
    const CLOCK_SYNC_FIX_HINT: &str =
        "install chrony or systemd-timesyncd, with a time server that all nodes can reach";
    match ntp_property {
        Some("yes") => DoctorFinding::ok("clock", "synchronized by NTP"),
        Some(_) => DoctorFinding::warning("clock", "not synchronized", CLOCK_SYNC_FIX_HINT),
        None => DoctorFinding::warning(
            "clock",
            "cannot find out from timedatectl whether it is synchronized",
            CLOCK_SYNC_FIX_HINT,
        ),
    }
}

/// Whether the NVIDIA devices can be opened.
pub fn check_gpu_devices(dev: &Path) -> Vec<DoctorFinding> {
    const GPU_DEVICES_CHECK_NAME: &str = "gpu";
    let is_gpu_device = |name: &str| {
        name.strip_prefix("nvidia")
            .is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
    };
    let names = std::fs::read_dir(dev)
        .into_iter()
        .flatten()
        .flatten()
        .map(|e| e.file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter(|name| is_gpu_device(name)).collect();
    if names.is_empty() {
        return vec![DoctorFinding::ok(
            GPU_DEVICES_CHECK_NAME,
            "no NVIDIA device; this agent uses the CPU",
        )];
    }
    names.sort();
    names.push("nvidiactl".into());
    let finding = |name: String| {
        let path = dev.join(name);
        match File::options().read(true).write(true).open(&path) {
            Ok(_) => DoctorFinding::ok(
                GPU_DEVICES_CHECK_NAME,
                format!("{} can be opened", path.display()),
            ),
            Err(error) => {
                let fix = "see nvidia-smi and dmesg. The agent's user must be in the device's group, and the unit needs DeviceAllow=";
                DoctorFinding::failure(
                    GPU_DEVICES_CHECK_NAME,
                    format!("{}: {error}", path.display()),
                    fix,
                )
            }
        }
    };
    names.into_iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::super::DoctorVerdict;
    use super::*;

    #[test]
    fn disabled_metrics_are_a_warning() {
        assert_eq!(
            check_metrics_token(Some(Hash([1; 32]))).verdict,
            DoctorVerdict::Ok
        );
        assert!(
            check_metrics_token(None)
                .fix
                .unwrap()
                .contains("api.metrics_token_sha256")
        );
    }

    #[test]
    fn a_credential_is_not_read() {
        let load = |_: &Path| -> Result<(), izar_common::seal::Error> { panic!("nothing is read") };
        let found = check_secret("pepper", Path::new("credential:pepper"), load);
        assert!(found.found.contains("credential pepper"), "{found:?}");
    }

    #[test]
    fn a_certificate_is_judged_by_its_remaining_days() {
        let day = 86_400_000;
        let judged = |from, until| {
            evaluate_validity("c", Path::new("/c.pem"), "renew", from, until, 1000 * day).verdict
        };
        assert_eq!(judged(0, 1100 * day), DoctorVerdict::Ok);
        assert_eq!(judged(0, 1029 * day), DoctorVerdict::Warning);
        assert_eq!(judged(0, 1000 * day), DoctorVerdict::Failure);
        assert_eq!(judged(1001 * day, 1100 * day), DoctorVerdict::Failure);
    }

    #[test]
    fn a_slow_disk_is_a_warning_and_a_very_slow_one_a_failure() {
        let judged =
            |ms| evaluate_latency(vec![Duration::from_millis(ms); FSYNC_SAMPLE_COUNT]).verdict;
        assert_eq!(
            [1, 10, 100].map(judged),
            [
                DoctorVerdict::Ok,
                DoctorVerdict::Warning,
                DoctorVerdict::Failure
            ]
        );
    }

    #[test]
    fn limits_and_clock_states_are_parsed() {
        let text = "Limit  Soft  Hard  Units\nMax open files            1024                 524288               files\n";
        assert_eq!(
            (
                parse_open_files_limit(text),
                parse_open_files_limit("Max open files unlimited x"),
                parse_open_files_limit("")
            ),
            (Some(1024), Some(u64::MAX), None)
        );
        assert_eq!(
            ["yes", "no"].map(|answer| evaluate_clock_sync(Some(answer)).verdict),
            [DoctorVerdict::Ok, DoctorVerdict::Warning]
        );
    }

    #[test]
    fn devices_that_cannot_be_opened_are_named() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(check_gpu_devices(dir.path())[0].verdict, DoctorVerdict::Ok);
        std::fs::write(dir.path().join("nvidia0"), "").unwrap();
        std::fs::write(dir.path().join("nvidia-uvm"), "").unwrap();
        let found = check_gpu_devices(dir.path());
        assert_eq!(
            found.iter().map(|f| f.verdict).collect::<Vec<_>>(),
            [DoctorVerdict::Ok, DoctorVerdict::Failure]
        );
        assert!(found[1].found.contains("nvidiactl"), "{found:?}");
    }
}
