//! Has LibreOffice turn the older formats of office programs into DOCX, XLSX and PPTX.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use super::{TOO_SLOW, is_out_of_time};
use crate::document::Format;

/// LibreOffice asks with this status to be started again, after it has set up a profile.
const RESTART: i32 = 81;

/// No macros and no linked content, which matters most on kernels without Landlock.
const SETTINGS: &str = r#"<oor:items xmlns:oor="http://openoffice.org/2001/registry">
<item oor:path="/org.openoffice.Office.Common/Security/Scripting">
<prop oor:name="DisableMacrosExecution"><value>true</value></prop>
<prop oor:name="BlockUntrustedRefererLinks"><value>true</value></prop></item>
<item oor:path="/org.openoffice.Office.Writer/Content/Update"><prop oor:name="Link"><value>0</value></prop></item>
<item oor:path="/org.openoffice.Office.Calc/Content/Update"><prop oor:name="Link"><value>1</value></prop></item>
</oor:items>"#;

/// Finds LibreOffice's folder by its command on `PATH`.
pub(super) fn installation() -> Option<PathBuf> {
    let folders = std::env::var_os("PATH")?;
    let commands = std::env::split_paths(&folders)
        .flat_map(|folder| [folder.join("soffice"), folder.join("libreoffice")]);
    let mut roots = commands
        .filter_map(|command| Some(command.canonicalize().ok()?.parent()?.parent()?.to_owned()));
    roots.find(|root| program(root).exists())
}

pub(super) fn convert(
    installation: &Path,
    scratch: &Path,
    format: Format,
    file: &[u8],
) -> anyhow::Result<Vec<u8>> {
    let (ending, component) = match format {
        Format::Xls => ("xlsx", "Calc"),
        Format::Ppt => ("pptx", "Impress"),
        _ => ("docx", "Writer"),
    };
    // The controller removes `scratch` if this process is killed, and this process its files if the
    // controller is.
    let folder = tempfile::tempdir_in(scratch).context("use /dev/shm")?;
    let home = folder.path();
    fs::create_dir(home.join("user"))
        .and_then(|()| fs::write(home.join("user/registrymodifications.xcu"), SETTINGS))
        .and_then(|()| fs::write(home.join("input"), file))
        .context("copy the file to /dev/shm for LibreOffice")?;

    let mut command = Command::new(program(installation));
    command
        .arg(format!("-env:UserInstallation=file://{}", home.display()))
        .args([
            "--headless",
            "--norestore",
            "--nolockcheck",
            "--convert-to",
            ending,
            "input",
        ])
        .current_dir(home)
        .envs([("HOME", home), ("TMPDIR", home)])
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let mut status = command.status().context("start LibreOffice")?;
    if status.code() == Some(RESTART) {
        status = command.status().context("start LibreOffice")?;
    }
    let modern = ending.to_uppercase();
    match fs::read(home.join("input").with_extension(ending)) {
        Ok(converted) if status.success() => Ok(converted),
        _ if is_out_of_time(status) => bail!(TOO_SLOW),
        _ if matches!(status.code(), Some(0 | 1)) => bail!(
            "LibreOffice cannot open the file: it is damaged or has a password, or LibreOffice {component} is not installed; save it as {modern}"
        ),
        _ => bail!(
            "LibreOffice crashed ({status}); save the file as {modern}. If it always does, check whether /dev/shm is full or mounted noexec (docs/documents.md)"
        ),
    }
}

/// The command `soffice` is a script that needs a shell and its tools.
fn program(installation: &Path) -> PathBuf {
    installation.join("program/soffice.bin")
}
