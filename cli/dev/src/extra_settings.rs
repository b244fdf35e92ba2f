//! `--config`: reads the user's settings for the controllers, and checks them before anything is downloaded or started.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use izar_client::programs;
use izar_common::config::{self, overlay::ConfigOverlay};
use nix::unistd::Group;

use crate::layout::{DevClusterLayout, DevClusterSpec, LOG_LEVELS};

/// The settings that `izar dev` relies on, and what the user can do instead.
const OWNED_SETTINGS: [(&[&str], &str); 7] = [
    (&["api.listen"], "use --listen and --api-port"),
    (&["api.plaintext_listen"], "use --plaintext"),
    (
        &["api.cert", "api.key", "console.controllers"],
        "use --listen",
    ),
    (&["data_dir", "models_dir", "admin.socket"], "use --dir"),
    (&["members", "node"], "use --controllers"),
    (&["partner", "site"], "use --sites"),
    (&["cluster", "quic", "tls", "secrets"], "remove it"),
];

/// Reads and checks the settings for a cluster. In the result, all paths are absolute.
pub fn load(file: &Path, spec: &DevClusterSpec) -> anyhow::Result<ConfigOverlay> {
    let mut settings = ConfigOverlay::load(file)?;
    refuse_owned(&settings, spec)?;
    check_names(&settings)?;
    resolve_paths(&mut settings, &base_folder(file)?)?;
    check_with_controller(&settings, spec)?;
    Ok(settings)
}

fn refuse_owned(settings: &ConfigOverlay, spec: &DevClusterSpec) -> anyhow::Result<()> {
    let mut owned = OWNED_SETTINGS.to_vec();
    // Two sites must not share a prefix.
    if spec.object_store_url.is_some() || spec.sites > 1 {
        owned.push((&["objects.url"], "use --objects"));
    }
    for (keys, advice) in owned {
        if let Some(key) = keys.iter().find(|key| settings.contains(key)) {
            bail!(settings.locate(&format!("`{key}`: izar dev sets this itself; {advice}")));
        }
    }
    Ok(())
}

/// Checks what `--check-files` does not: a controller looks up its group only when it starts, and takes an unknown log
/// level for `info`.
fn check_names(settings: &ConfigOverlay) -> anyhow::Result<()> {
    if let Some(level) = settings.string("log.level") {
        let level = level.to_ascii_lowercase();
        ensure!(
            level == "off" || LOG_LEVELS.contains(&level.as_str()),
            settings.locate(&format!("`log.level`: use {}", LOG_LEVELS.join(", ")))
        );
    }
    if let Some(group) = settings.string("admin.group") {
        ensure!(
            matches!(Group::from_name(group), Ok(Some(_))),
            settings.locate(&format!(
                "`admin.group`: there is no group {group:?}; `id -Gn` lists yours"
            ))
        );
    }
    Ok(())
}

/// Where relative paths begin: beside the file, as for a controller, or in the working directory for a pipe.
fn base_folder(file: &Path) -> anyhow::Result<PathBuf> {
    let mut folder = std::path::absolute(file).context("find the working directory")?;
    if !file.is_file() || file.starts_with("/dev/stdin") {
        return std::env::current_dir().context("find the working directory");
    }
    folder.pop();
    Ok(folder)
}

/// The merged configuration is in another folder than the user's file, so relative paths would change their meaning.
fn resolve_paths(settings: &mut ConfigOverlay, base: &Path) -> anyhow::Result<()> {
    let credentials = config::credentials_dir();
    let mut mistake = None;
    for (key, value) in settings.strings_mut() {
        if !names_file(&key, value) {
            continue;
        }
        let path = config::resolve_path(base, Path::new(value.as_str()), credentials.as_deref());
        // A controller reads some of these files only when it first needs them.
        if !path.is_file() {
            mistake = Some(format!("`{key}`: there is no file {}", path.display()));
            break;
        }
        *value = path.to_string_lossy().into_owned();
    }
    match mistake {
        Some(message) => bail!(settings.locate(&message)),
        None => Ok(()),
    }
}

fn names_file(key: &str, value: &str) -> bool {
    match key.split('.').collect::<Vec<_>>()[..] {
        // These belong to the guard service.
        ["guards", _, "parameters", ..] => false,
        // The dynamic linker searches for a bare name.
        ["kms", "module"] => value.contains('/'),
        _ => key.ends_with(".ca") || key.ends_with("_file"),
    }
}

/// Has `izar-controller` check the merged settings and their files. It gets a temporary cluster, so that a mistake leaves
/// nothing in `--dir`.
fn check_with_controller(settings: &ConfigOverlay, spec: &DevClusterSpec) -> anyhow::Result<()> {
    let folder = tempfile::tempdir().context("create a temporary folder")?;
    let spec = DevClusterSpec {
        api_port: Some(0),
        extra_settings: Some(settings.clone()),
        ..spec.clone()
    };
    let layout = DevClusterLayout::prepare(folder.path(), &spec)?;
    let merged = folder
        .path()
        .join(&layout.controllers[0].id)
        .join("controller.toml");
    let output = Command::new(programs::find_sibling("izar-controller")?)
        .args(["--check-files", "--config"])
        .arg(&merged)
        .output()
        .context("run izar-controller --check-files")?;
    let report = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        settings.locate(first_mistake(&report, &merged.to_string_lossy()))
    );
    Ok(())
}

/// The first error in a controller's report, without its position in the merged file.
fn first_mistake<'a>(report: &'a str, merged_file: &str) -> &'a str {
    let line = report
        .lines()
        .next()
        .unwrap_or("izar-controller cannot check it");
    match line.split_once(merged_file) {
        Some((_, rest)) => rest.split_once(": ").map_or(rest, |(_, mistake)| mistake),
        None => line.trim_start_matches("izar-controller: "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_controllers_own_files_are_resolved() {
        for (key, value, expected) in [
            ("providers.p.secret_file", "key", true),
            ("audit.syslog.ca", "ca.pem", true),
            ("kms.module", "lib/hsm.so", true),
            ("kms.module", "hsm.so", false),
            ("kms.key", "label", false),
            ("guards.g.parameters.rules_file", "rules", false),
        ] {
            assert_eq!(names_file(key, value), expected, "{key}");
        }
    }

    #[test]
    fn the_merged_file_is_not_named() {
        for report in [
            "izar-controller: /t/c.toml:9:1: log: wrong\n",
            "izar-controller: check /t/c.toml: log: wrong\n",
            "izar-controller: log: wrong\ntraces: wrong too\n",
        ] {
            assert_eq!(first_mistake(report, "/t/c.toml"), "log: wrong");
        }
    }
}
