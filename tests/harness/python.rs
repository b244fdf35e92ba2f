//! Runs Python programs with the packages of `tests/requirements.txt`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::cli::Output;
use crate::prerequisites;

/// Returns the interpreter that has the packages. Installs them on first use.
///
/// Panics if that fails, so a story first asks [`prerequisites::Download::is_available`].
pub fn interpreter() -> &'static Path {
    static PYTHON: OnceLock<PathBuf> = OnceLock::new();
    PYTHON.get_or_init(|| prerequisites::packages("python").join("bin/python"))
}

/// A command that runs a program given as text. `arguments` are in `sys.argv`.
pub fn program(python: &Path, program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(python);
    command
        .args(["-c", program])
        .args(arguments)
        .env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Runs a program given as text and waits for it.
pub fn run(python: &Path, program: &str, arguments: &[&str]) -> Output {
    let output = self::program(python, program, arguments)
        .output()
        .unwrap_or_else(|error| panic!("run {}: {error}", python.display()));
    Output {
        success: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
