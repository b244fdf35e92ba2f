//! `izar support-bundle`: one archive with everything that helps to diagnose a cluster remotely.
//! `docs/support-bundle.md` lists its contents for whoever approves sending it.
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

use crate::doctor::{self, Doctor};
use crate::{Common, printable, show};
use archive::Archive;

const ENGINE_OUTPUT: &str =
    "This bundle has the output of external engines, which may quote prompts and answers.\n";
const STOPPED: &str = "The controller is stopped. Listings and metrics are missing, because asking for them would start it.\n";

/// Collect diagnostics into one archive, without prompts, answers or keys
#[derive(Debug, Args)]
pub struct Bundle {
    /// Archive to create, a .tar.gz; an existing file is not overwritten
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Include what external engines have written after their first request, which may quote prompts and answers
    #[arg(long)]
    engine_output: bool,
    #[command(flatten)]
    doctor: Doctor,
}

pub async fn run(bundle: Bundle, common: &Common) -> anyhow::Result<()> {
    let warning = if bundle.engine_output {
        ENGINE_OUTPUT
    } else {
        ""
    };
    let mut archive = Archive::new(bundle.engine_output);
    archive.add("about.txt", Ok(format!("{warning}{}", about())));
    collect(&bundle.doctor, common, &mut archive).await;
    let gaps = archive.missing().iter();
    let missing: String = gaps
        .map(|gap| format!("Not collected: {}\n", printable::line(gap)))
        .collect();
    archive.add("missing.txt", Ok(missing.clone()));

    let path = bundle.to.display();
    let bytes = archive
        .write(&bundle.to)
        .with_context(|| format!("write {path}"))?;
    let names = archive.names();
    let made = json!({ "bundle": bundle.to, "bytes": bytes, "files": names, "missing": archive.missing() });
    show::print(common.json, &made, |_| {
        let size = show::bytes(bytes);
        format!(
            "{path} ({size}): {}\n{missing}{warning}Review it before you share it.\n",
            names.join(" ")
        )
    })
}

async fn collect(doctor: &Doctor, common: &Common, archive: &mut Archive) {
    archive.add("journal.txt", journal::read(archive));
    let findings = doctor::examine(doctor, common).await;
    archive.add_json("doctor.json", Ok(json!({ "findings": findings })));

    let mut paths = vec![&doctor.config, &doctor.agent_config];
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

    let admin = match Config::load(&doctor.config) {
        Ok(config) => common.admin_of(&config.admin.socket),
        Err(_) => common.admin(),
    };
    if admin.socket().is_some_and(doctor::stopped) {
        archive.add("stopped.txt", Ok(STOPPED.into()));
        archive.note_missing(
            "listings, metrics and workers' logs",
            "the controller is stopped",
        );
    } else {
        cluster::collect(&admin, archive).await;
    }
}

fn about() -> String {
    let run = |program: &str, arguments: &[&str]| command(Command::new(program).args(arguments));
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

/// Everything that a command prints, or why it did not run.
fn command(command: &mut Command) -> String {
    match command.output() {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            let errors = String::from_utf8_lossy(&output.stderr);
            format!("{text}{errors}")
        }
        Err(error) => format!("{}: {error}\n", command.get_program().to_string_lossy()),
    }
}
