//! Reads Xids from the kernel's log. NVML keeps only the last one between two calls; the log has
//! all of them.
//!
//! The log is read through a child process, `journalctl`, instead of `/dev/kmsg`: the journal needs
//! only the group `systemd-journal`, while the device needs a capability that the agent does not
//! have otherwise. Where there is no journal, the configuration can name another file, such as
//! `/dev/kmsg` or a pipe. The text is untrusted: anything that is not an Xid is ignored.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The kernel's own lines are shorter.
const MAX_KERNEL_LOG_LINE_BYTES: u64 = 4096;

/// An Xid in the kernel's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedXid {
    /// The GPU's address on the PCI bus, in lower case, without a function: `0000:3b:00`.
    pub pci_slot: String,
    pub code: u32,
}

/// Finds the Xid in a line like `NVRM: Xid (PCI:0000:3b:00): 79, pid=…, GPU has fallen off the
/// bus.`
pub fn parse_xid(line: &str) -> Option<LoggedXid> {
    let rest = line.split_once("NVRM: Xid (PCI:")?.1;
    let (bus, rest) = rest.split_once("): ")?;
    let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let code = rest[..digits].parse().ok()?;
    // A comma or space must follow the code; `Xid (…): 31something` is not an Xid.
    if !rest[digits..].is_empty() && !rest[digits..].starts_with([',', ' ']) {
        return None;
    }
    Some(LoggedXid {
        pci_slot: normalize_pci_slot(bus)?,
        code,
    })
}

/// Normalizes a PCI address so that addresses can be compared: lower case, a domain of four digits,
/// no function. NVML writes the domain with eight digits, the kernel with four.
pub fn normalize_pci_slot(bus: &str) -> Option<String> {
    let address = bus
        .split_once('.')
        .map_or(bus, |(slot, _)| slot)
        .to_ascii_lowercase();
    let parts: Vec<&str> = address.split(':').collect();
    let [domain, bus, device] = parts[..] else {
        return None;
    };
    let hexadecimal = |part: &str| {
        !part.is_empty() && part.len() <= 8 && part.bytes().all(|b| b.is_ascii_hexdigit())
    };
    if ![domain, bus, device].into_iter().all(hexadecimal) {
        return None;
    }
    let domain = u32::from_str_radix(domain, 16).ok()?;
    Some(format!("{domain:04x}:{bus}:{device}"))
}

/// Where to start reading the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelLogStartPosition {
    Now,
    /// At the server's current boot.
    Boot,
    /// At a time in Unix seconds.
    Time(u64),
}

/// The saved position in the log, so that the next agent also sees what happened while none was
/// running.
#[derive(Debug)]
pub struct KernelLogCursor {
    path: PathBuf,
    /// The id of the server's current boot.
    boot_id: String,
}

impl KernelLogCursor {
    pub fn new(data_dir: &Path, boot_id: String) -> Self {
        Self {
            path: data_dir.join("kernel-log"),
            boot_id,
        }
    }

    /// Saves that the log has been read up to this time.
    pub fn save(&self, seconds: u64) -> std::io::Result<()> {
        std::fs::write(&self.path, format!("{} {seconds}\n", self.boot_id))
    }

    /// Returns where to continue. After a reboot, the log is read from the start of that boot.
    /// Without a saved position only new messages are read: older faults may have been repaired by
    /// hand.
    pub fn start_position(&self) -> KernelLogStartPosition {
        let saved = std::fs::read_to_string(&self.path).unwrap_or_default();
        match saved
            .trim()
            .split_once(' ')
            .and_then(|(boot, seconds)| Some((boot, seconds.parse().ok()?)))
        {
            Some((boot, seconds)) if boot == self.boot_id => KernelLogStartPosition::Time(seconds),
            Some(_) => KernelLogStartPosition::Boot,
            None => KernelLogStartPosition::Now,
        }
    }
}

/// A reader that follows the log.
pub struct KernelLogReader {
    lines: Box<dyn BufRead + Send>,
}

impl KernelLogReader {
    /// Opens the kernel messages of the current boot in the journal, or the file at `path` instead.
    /// Also returns the child process, if there is one.
    pub fn open(
        path: Option<&Path>,
        since: KernelLogStartPosition,
    ) -> std::io::Result<(Self, Option<Child>)> {
        if let Some(path) = path {
            let file = std::fs::File::open(path)?;
            return Ok((
                Self {
                    lines: Box::new(BufReader::new(file)),
                },
                None,
            ));
        }
        let mut command = Command::new("journalctl");
        command.args(["--dmesg", "--follow", "--output=cat", "--quiet"]);
        match since {
            KernelLogStartPosition::Now => command.arg("--lines=0"),
            KernelLogStartPosition::Boot => command.arg("--no-tail"),
            KernelLogStartPosition::Time(seconds) => {
                command.args(["--no-tail", &format!("--since=@{seconds}")])
            }
        };
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let output = child.stdout.take().expect("standard output is a pipe");
        Ok((
            Self {
                lines: Box::new(BufReader::new(output)),
            },
            Some(child),
        ))
    }

    /// Waits for the next Xid. Returns `None` when the log ends.
    pub fn next_xid(&mut self) -> Option<LoggedXid> {
        let mut bytes = Vec::new();
        loop {
            bytes.clear();
            match (&mut self.lines)
                .take(MAX_KERNEL_LOG_LINE_BYTES)
                .read_until(b'\n', &mut bytes)
            {
                Ok(0) => return None,
                Ok(_) => {}
                // The kernel's buffer overflowed before it was read. Continue with the oldest line
                // that is left.
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => continue,
                Err(_) => return None,
            }
            if let Some(line) = parse_xid(&String::from_utf8_lossy(&bytes)) {
                return Some(line);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn check(line: &str, expected: Option<(&str, u32)>) {
        let found = parse_xid(line);
        assert_eq!(
            found
                .as_ref()
                .map(|line| (line.pci_slot.as_str(), line.code)),
            expected,
            "{line}"
        );
    }

    #[test]
    fn xids_are_found_in_kernel_messages() {
        check(
            "NVRM: Xid (PCI:0000:10:1c): 63, pid=1896, name=python, Row Remapper: New row marked",
            Some(("0000:10:1c", 63)),
        );
        check(
            "[ 12.3] NVRM: Xid (PCI:0000:3B:00): 79, GPU has fallen off the bus.",
            Some(("0000:3b:00", 79)),
        );
        check(
            "3,1234,9,-;NVRM: Xid (PCI:0000:3b:00): 31, pid=7",
            Some(("0000:3b:00", 31)),
        );
        check("NVRM: Xid (PCI:0000:3b:00): 154", Some(("0000:3b:00", 154)));
        for line in [
            "",
            "NVRM: loading NVIDIA UNIX driver",
            "NVRM: Xid (PCI:0000:3b:00): ",
            "NVRM: Xid (PCI:0000:3b:00): 31x",
            "NVRM: Xid (PCI:here): 31, pid=7",
            "NVRM: Xid (PCI:0000:3b:00 31, pid=7",
            "NVRM: Xid (PCI:0000:3b:00): 99999999999, pid=7",
        ] {
            check(line, None);
        }
    }

    #[test]
    fn addresses_from_nvml_and_the_kernel_compare_equal() {
        assert_eq!(
            normalize_pci_slot("00000000:3B:00.0").as_deref(),
            Some("0000:3b:00")
        );
        assert_eq!(
            normalize_pci_slot("0000:3b:00").as_deref(),
            Some("0000:3b:00")
        );
        assert_eq!(
            normalize_pci_slot("00010000:3b:00.0").as_deref(),
            Some("10000:3b:00")
        );
        assert_eq!(normalize_pci_slot("3b:00"), None);
    }

    #[test]
    fn a_tail_gives_the_xids_and_ends_with_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let long = "x".repeat(3 * MAX_KERNEL_LOG_LINE_BYTES as usize);
        std::fs::write(
            &path,
            format!("a\n{long}\nNVRM: Xid (PCI:0000:01:00): 13, pid=1\n\u{fffd}"),
        )
        .unwrap();
        let (mut tail, _) =
            KernelLogReader::open(Some(&path), KernelLogStartPosition::Now).unwrap();
        assert_eq!(
            tail.next_xid(),
            Some(LoggedXid {
                pci_slot: "0000:01:00".into(),
                code: 13
            })
        );
        assert_eq!(tail.next_xid(), None);
    }

    #[test]
    fn the_next_agent_continues_where_the_last_one_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let since = |boot: &str| KernelLogCursor::new(dir.path(), boot.into()).start_position();
        assert_eq!(
            since("b1"),
            KernelLogStartPosition::Now,
            "there is no saved position"
        );
        KernelLogCursor::new(dir.path(), "b1".into())
            .save(77)
            .unwrap();
        assert_eq!(
            (since("b1"), since("b2")),
            (
                KernelLogStartPosition::Time(77),
                KernelLogStartPosition::Boot
            )
        );
        std::fs::write(dir.path().join("kernel-log"), "b1 7x").unwrap();
        assert_eq!(since("b1"), KernelLogStartPosition::Now);
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(line in "\\PC{0,40}(NVRM: Xid \\(PCI:)?\\PC{0,40}(\\): )?\\PC{0,20}") {
            if let Some(found) = parse_xid(&line) {
                prop_assert!(line.contains("NVRM: Xid (PCI:") && found.pci_slot.is_ascii());
            }
        }
    }
}
