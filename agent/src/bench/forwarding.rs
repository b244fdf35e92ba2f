//! Forwards the hidden `bench` subcommands to the program `acceptance`, which implements them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, ensure};
use clap::Args;

/// The arguments of the measurement.
#[derive(Debug, Args)]
pub struct ForwardedBenchArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Replaces this process with `acceptance NAME`.
pub fn run(name: &str, args: ForwardedBenchArgs) -> anyhow::Result<()> {
    let this_program = std::env::current_exe().context("find this program")?;
    let program = this_program.with_file_name("acceptance");
    ensure!(
        program.is_file(),
        "this measurement needs {}; build it with `cargo build --release --workspace --bin acceptance`",
        program.display()
    );
    let error = Command::new(&program).arg(name).args(args.arguments).exec();
    Err(error).with_context(|| format!("run {}", program.display()))
}
