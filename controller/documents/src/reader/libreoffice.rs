//! Has LibreOffice turn the older formats of office programs into DOCX, XLSX and PPTX.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use super::{CPU_LIMIT_MESSAGE, hit_cpu_limit};
use crate::document::DocumentFormat;

/// LibreOffice exits with this status to be started again, after it has set up a profile.
const LIBREOFFICE_RESTART_EXIT_CODE: i32 = 81;

/// No macros and no linked content, which matters most on kernels without Landlock.
const LIBREOFFICE_SETTINGS_XML: &str = r#"<oor:items xmlns:oor="http://openoffice.org/2001/registry">
<item oor:path="/org.openoffice.Office.Common/Security/Scripting">
<prop oor:name="DisableMacrosExecution"><value>true</value></prop>
<prop oor:name="BlockUntrustedRefererLinks"><value>true</value></prop></item>
<item oor:path="/org.openoffice.Office.Writer/Content/Update"><prop oor:name="Link"><value>0</value></prop></item>
<item oor:path="/org.openoffice.Office.Calc/Content/Update"><prop oor:name="Link"><value>1</value></prop></item>
</oor:items>"#;

/// Finds LibreOffice's folder by its command on `PATH`.
pub(super) fn find_installation() -> Option<PathBuf> {
    let folders = std::env::var_os("PATH")?;
    let commands = std::env::split_paths(&folders)
        .flat_map(|folder| [folder.join("soffice"), folder.join("libreoffice")]);
    let mut roots = commands
        .filter_map(|command| Some(command.canonicalize().ok()?.parent()?.parent()?.to_owned()));
    roots.find(|root| executable_path(root).exists())
}

pub(super) fn convert(
    installation: &Path,
    scratch: &Path,
    format: DocumentFormat,
    file: &[u8],
) -> anyhow::Result<Vec<u8>> {
    let (extension, component) = match format {
        DocumentFormat::Xls => ("xlsx", "Calc"),
        DocumentFormat::Ppt => ("pptx", "Impress"),
        _ => ("docx", "Writer"),
    };
    // If this process is killed, the controller or the janitor removes `scratch`.
    let folder = tempfile::tempdir_in(scratch).context("use /dev/shm")?;
    let home = folder.path();
    fs::create_dir(home.join("user"))
        .and_then(|()| {
            fs::write(
                home.join("user/registrymodifications.xcu"),
                LIBREOFFICE_SETTINGS_XML,
            )
        })
        .and_then(|()| fs::write(home.join("input"), file))
        .context("copy the file to /dev/shm for LibreOffice")?;

    let mut command = Command::new(executable_path(installation));
    command
        .arg(format!("-env:UserInstallation=file://{}", home.display()))
        .args([
            "--headless",
            "--norestore",
            "--nolockcheck",
            "--convert-to",
            extension,
            "input",
        ])
        .current_dir(home)
        .envs([("HOME", home), ("TMPDIR", home)])
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let mut status = command.status().context("start LibreOffice")?;
    if status.code() == Some(LIBREOFFICE_RESTART_EXIT_CODE) {
        status = command.status().context("start LibreOffice")?;
    }
    let modern = extension.to_uppercase();
    match fs::read(home.join("input").with_extension(extension)) {
        Ok(converted) if status.success() => Ok(converted),
        _ if hit_cpu_limit(status) => bail!(CPU_LIMIT_MESSAGE),
        _ if matches!(status.code(), Some(0 | 1)) => bail!(
            "LibreOffice cannot open the file: it is damaged or has a password, or LibreOffice {component} is not installed; save it as {modern}"
        ),
        _ => bail!(
            "LibreOffice crashed ({status}); save the file as {modern}. If it always does, check whether /dev/shm is full or mounted noexec (docs/documents.md)"
        ),
    }
}

/// The command `soffice` is a script that needs a shell and its tools.
fn executable_path(installation: &Path) -> PathBuf {
    installation.join("program/soffice.bin")
}
