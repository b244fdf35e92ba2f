//! The documentation of the commands: their groups and examples in `--help`, completion for shells, and man pages.

mod examples;

use std::path::Path;

use anyhow::Context;
use clap::Command;
use clap_complete::Shell;
use serde_json::json;

use crate::show;
pub use examples::with_examples;

/// Headings, and the commands under each.
pub const HELP_COMMAND_GROUPS: [(&str, &str); 8] = [
    ("Get started", "dev chat status top doctor"),
    (
        "Models",
        "models routes providers knowledge tune cache bench",
    ),
    (
        "Access and usage",
        "tenants projects keys filters guards usage contexts whoami",
    ),
    ("Requests and audit", "requests turns explain audit acts"),
    (
        "Servers",
        "controllers agents gpus sites drain undrain level clock pki master-key objects",
    ),
    ("Monitoring", "alerts history metrics support-bundle"),
    ("Backups", "backup restore recover migrate"),
    ("Shell", "completions man-pages"),
];

/// Lists the commands by group, because clap has one heading for all.
pub fn with_grouped_help(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let names = root.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or(0);

    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in HELP_COMMAND_GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names.split(' ') {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.expect("a test compares the groups with the commands");
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Global options:{header:#}\n{{options}}");
    root.help_template(template)
}

/// Prints the script that completes commands in a shell.
pub fn print_completions(mut root: Command, shell: Shell, json: bool) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut root, "izar", &mut script);
    let script = String::from_utf8(script)?;
    show::print(json, &json!({"script": script}), |_| script)
}

/// Writes a man page for each command.
pub fn write_man_pages(root: Command, dir: &Path, json: bool) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(root, dir))
        .with_context(|| format!("write to {}", dir.display()))?;
    let dir = dir.display().to_string();
    show::print(json, &json!({"dir": dir}), |_| {
        format!("the man pages are in {dir}\n")
    })
}
