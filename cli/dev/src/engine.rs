//! `izar dev --engine`: an external engine from the `PATH`.

use anyhow::ensure;

/// Fails before anything is downloaded if the program is missing.
pub fn check(kind: &str) -> anyhow::Result<()> {
    let program = command(kind)[0];
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
    ensure!(
        is_found,
        "--engine {kind}: {program} is not on the PATH; install it first (docs/engines.md)"
    );
    Ok(())
}

/// Its entry in each agent's settings.
pub fn settings(kind: &str) -> String {
    let command = command(kind);
    format!(
        "\n[engines.{kind:?}]\nkind = {kind:?}\ncommand = {command:?}\naddress = \"127.0.0.1\"\n"
    )
}

fn command(kind: &str) -> Vec<&str> {
    match kind {
        "llama.cpp" => vec!["llama-server"],
        _ => vec![kind, "serve"],
    }
}
