//! `izar dev --engine`: an external engine from the `PATH`.

use anyhow::ensure;

/// Fails before anything is downloaded if the program is missing.
pub fn check_installed(kind: &str) -> anyhow::Result<()> {
    let program = command_line(kind)[0];
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
    ensure!(
        is_found,
        "--engine {kind}: {program} is not on the PATH; install it first (docs/engines.md)"
    );
    Ok(())
}

/// The engine's table in each agent's settings.
pub fn settings_toml(kind: &str) -> String {
    let command = command_line(kind);
    format!(
        "\n[engines.{kind:?}]\nkind = {kind:?}\ncommand = {command:?}\naddress = \"127.0.0.1\"\n"
    )
}

fn command_line(kind: &str) -> Vec<&str> {
    match kind {
        "llama.cpp" => vec!["llama-server"],
        _ => vec![kind, "serve"],
    }
}
