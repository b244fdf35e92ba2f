//! `izar support-bundle`: one archive with everything that helps to diagnose a cluster remotely.
//! `docs/operating.md` lists its contents for whoever approves sending it.
//!
//! Izar's own sources hold no prompt, answer or key. External engines may quote requests, and a person may put a
//! secret into a configuration, so `archive` removes both. A bundle is usually made when something is broken, so a
//! source that cannot be read is named, and is no error.

mod archive;
mod cluster;
mod journal;

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use clap::Args;
use izar_common::clock::wall_ms;
use izar_config::Config;
use serde_json::json;

use crate::doctor::{self, DoctorArgs};
use crate::{GlobalArgs, printable, show};
use archive::SupportArchive;

const BUNDLE_ENGINE_OUTPUT_WARNING: &str =
    "This bundle has the output of external engines, which may quote prompts and answers.\n";
const CONTROLLER_STOPPED_NOTE: &str = "The controller is stopped. Listings and metrics are missing, because asking for them would start it.\n";

/// Collect diagnostics into one archive, without prompts, answers or keys
#[derive(Debug, Args)]
pub struct SupportBundleArgs {
    /// Archive to create, a .tar.gz; an existing file is not overwritten
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Include what external engines have written after their first request, which may quote prompts and answers
    #[arg(long)]
    engine_output: bool,
    #[command(flatten)]
    doctor: DoctorArgs,
}

pub async fn run(args: SupportBundleArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let warning = if args.engine_output {
        BUNDLE_ENGINE_OUTPUT_WARNING
    } else {
        ""
    };
    let mut archive = SupportArchive::new(args.engine_output);
    archive.add("about.txt", Ok(format!("{warning}{}", describe_system())));
    collect_diagnostics(&args.doctor, globals, &mut archive).await;
    let gaps = archive.missing().iter();
    let missing: String = gaps
        .map(|gap| format!("Not collected: {}\n", printable::line(gap)))
        .collect();
    archive.add("missing.txt", Ok(missing.clone()));

    let path = args.to.display();
    let bytes = archive
        .write(&args.to)
        .with_context(|| format!("write {path}"))?;
    let names = archive.file_names();
    let report =
        json!({ "bundle": args.to, "bytes": bytes, "files": names, "missing": archive.missing() });
    show::print(globals.json, &report, |_| {
        let size = show::bytes(bytes);
        format!(
            "{path} ({size}): {}\n{missing}{warning}Review it before you share it.\n",
            names.join(" ")
        )
    })
}

async fn collect_diagnostics(
    doctor_args: &DoctorArgs,
    globals: &GlobalArgs,
    archive: &mut SupportArchive,
) {
    archive.add("journal.txt", journal::read(archive));
    let findings = doctor::run_checks(doctor_args, globals).await;
    archive.add_json("doctor.json", Ok(json!({ "findings": findings })));

    let mut paths = vec![&doctor_args.config, &doctor_args.agent_config];
    paths.retain(|path| path.exists());
    if paths.is_empty() {
        archive.note_missing(
            "config/",
            "no settings found; name them with --config or --agent-config",
        );
    }
    for path in paths {
        let name = format!("config/{}", path.file_name().unwrap_or_default().display());
        archive.add(&name, std::fs::read_to_string(path).map_err(Into::into));
    }

    let admin = match Config::load(&doctor_args.config) {
        Ok(config) => globals.admin_with_default_socket(&config.admin.socket),
        Err(_) => globals.admin(),
    };
    if admin.socket().is_some_and(doctor::is_controller_stopped) {
        archive.add("stopped.txt", Ok(CONTROLLER_STOPPED_NOTE.into()));
        archive.note_missing(
            "listings, metrics and workers' logs",
            "the controller is stopped",
        );
    } else {
        cluster::collect(&admin, archive).await;
    }
}

fn describe_system() -> String {
    let run =
        |program: &str, arguments: &[&str]| capture_output(Command::new(program).args(arguments));
    let os = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    format!(
        "izar {}\nat {} UTC\n{}{os}{}{}",
        env!("CARGO_PKG_VERSION"),
        show::time(wall_ms()),
        run("uname", &["-srvm"]),
        run("df", &["-h"]),
        run("free", &["-m"]),
    )
}

/// Runs a command, and returns everything that it prints, or why it did not run.
fn capture_output(command: &mut Command) -> String {
    match command.output() {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            let errors = String::from_utf8_lossy(&output.stderr);
            format!("{text}{errors}")
        }
        Err(error) => format!("{}: {error}\n", command.get_program().to_string_lossy()),
    }
}
