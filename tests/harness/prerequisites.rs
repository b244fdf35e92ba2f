//! Installs the packages that stories need, and reports the stories that this machine cannot run.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::binaries::repository;

/// Something that stories get from the network.
#[derive(Debug, Clone, Copy)]
pub enum Download {
    /// The packages of `tests/requirements.txt`.
    Python,
    /// The packages of `tests/package-lock.json`.
    Npm,
    /// The default model, which may be in the cache.
    SmolLm2,
    /// Any other model.
    Hub,
}

impl Download {
    /// Returns whether this machine has it or can get it. If not, calls [`skip`].
    pub fn is_available(self) -> bool {
        let name = match self {
            Self::Python => "python",
            Self::Npm => "npm",
            Self::SmolLm2 => "smollm2",
            Self::Hub => "hub",
        };
        let output = Command::new(repository().join("tests/harness/available"))
            .arg(name)
            .stderr(Stdio::inherit())
            .output()
            .expect("bash is installed");
        if !output.status.success() {
            skip(String::from_utf8_lossy(&output.stdout).trim());
        }
        output.status.success()
    }
}

/// Returns whether a program is installed. If it is not, calls [`skip`].
pub fn has(program: &str) -> bool {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&paths).any(|folder| folder.join(program).is_file());
    if !found {
        skip(&format!("{program} is not installed"));
    }
    found
}

/// Reports that the current story, or a part of it, cannot run.
///
/// Panics unless `tests/run` collects the report, because Cargo hides what a passing test prints.
pub fn skip(reason: &str) {
    let Some(list) = std::env::var_os("IZAR_SKIPPED") else {
        panic!("{reason}; tests/run installs what it can, and lists what it cannot run");
    };
    let thread = std::thread::current();
    let line = format!("{}: {reason}\n", thread.name().unwrap_or("a story"));
    let file = std::fs::File::options()
        .create(true)
        .append(true)
        .open(list);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .expect("the list of skipped tests can be written");
}

/// Installs the pinned packages for `python` or `npm` if necessary, and returns their folder.
pub(crate) fn packages(kind: &str) -> PathBuf {
    let output = Command::new(repository().join("tests/harness/packages"))
        .arg(kind)
        .output()
        .expect("bash is installed");
    assert!(
        output.status.success(),
        "install the packages for {kind}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    repository().join("target").join(kind)
}
