//! The reader process itself: it takes a file from standard input, enters its sandbox, and prints the result.

use std::io::{Read, Write};
use std::os::fd::RawFd;

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::Pid;

use super::lifetime::{self, Janitor};
use super::{
    ALLOW_UNCONFINED_ENV, FILE_REFUSED_EXIT_CODE, LibreOfficePaths, MAX_READER_CPU_SECONDS,
    MAX_READER_MEMORY_BYTES, READER_PROGRAM_NAME, ReaderProcessTask, UNCONFINED_EXIT_CODE,
    libreoffice, sandbox,
};
use crate::document::{self, DocumentContent, DocumentFormat, MAX_DOCUMENT_TEXT_BYTES, scan};
use crate::{audio, image};

/// The largest file that LibreOffice may write to its scratch folder.
const MAX_SCRATCH_FILE_BYTES: u64 = 512 << 20;

/// A restriction that the sandbox needs, and that this kernel, unit or container does not offer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct MissingRestriction(&'static str);

/// Does the task in the first argument. If a second one gives the id of its parent, it ends with that process. Call it
/// before any thread is started.
pub fn main() -> anyhow::Result<()> {
    if let Some(parent) = std::env::args().nth(2) {
        lifetime::end_with_parent(&parent)?;
    }
    for (resource, limit) in [
        (Resource::RLIMIT_DATA, MAX_READER_MEMORY_BYTES),
        (Resource::RLIMIT_FSIZE, MAX_SCRATCH_FILE_BYTES),
        // The kernel ignores 0 if it passes core files to a program.
        (Resource::RLIMIT_CORE, 1),
    ] {
        let limit = limit.min(getrlimit(resource)?.1);
        setrlimit(resource, limit, limit)?;
    }
    // The soft limit has a signal of its own, which tells the controller why the process has ended.
    let seconds = (MAX_READER_CPU_SECONDS + 1).min(getrlimit(Resource::RLIMIT_CPU)?.1);
    setrlimit(Resource::RLIMIT_CPU, seconds.saturating_sub(1), seconds)?;
    close_inherited_files()?;
    let task = serde_json::from_str(&std::env::args().nth(1).context("the task is missing")?)?;
    // A client waits for an image or a recording, but not for a document.
    if matches!(
        task,
        ReaderProcessTask::Document(..)
            | ReaderProcessTask::Page(_)
            | ReaderProcessTask::Transcript
    ) {
        izar_common::priority::lower();
    }
    let mut file = Vec::new();
    std::io::stdin().read_to_end(&mut file)?;

    if let ReaderProcessTask::Janitor { reader, scratch } = &task
        && file.is_empty()
    {
        lifetime::clean_up(Pid::from_raw(*reader), scratch);
    }

    let (status, output) = match run_task(task, file) {
        Ok(output) => (0, output),
        Err(error) if error.is::<MissingRestriction>() => {
            (UNCONFINED_EXIT_CODE, error.to_string().into_bytes())
        }
        Err(error) => (FILE_REFUSED_EXIT_CODE, format!("{error:#}").into_bytes()),
    };
    let mut stdout = std::io::stdout();
    stdout.write_all(&output)?;
    stdout.flush()?;
    std::process::exit(status)
}

/// Fails if a restriction has not taken effect, unless the operator has consented.
fn require(has_effect: bool, restriction: &'static str) -> Result<(), MissingRestriction> {
    if has_effect || std::env::var_os(ALLOW_UNCONFINED_ENV).is_some() {
        Ok(())
    } else {
        Err(MissingRestriction(restriction))
    }
}

fn run_task(task: ReaderProcessTask, mut file: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    let mut skipped_conversion = None;
    if let ReaderProcessTask::Document(_, _, Some(conversion)) = &task {
        match convert(conversion, &file) {
            Ok(converted) => file = converted.unwrap_or(file),
            // Our own readers may still know the format.
            Err(error) if error.is::<MissingRestriction>() => skipped_conversion = Some(error),
            Err(error) => return Err(error),
        }
    }
    let sandbox_status = sandbox::restrict_fully();
    if !matches!(
        task,
        ReaderProcessTask::Probe | ReaderProcessTask::Janitor { .. }
    ) {
        require(sandbox_status.seccomp, "seccomp")?;
    }
    match task {
        ReaderProcessTask::Probe => Ok(serde_json::to_vec(&sandbox_status)?),
        ReaderProcessTask::Janitor { .. } => Ok(Vec::new()),
        ReaderProcessTask::Image(processor) => {
            let picture = image::decode(&file)?;
            let image = processor.preprocess(picture.size, &picture.rgb)?;
            let header = serde_json::to_vec(&(&image.views, image.tokens))?;
            Ok([&header[..], b"\n", &image.pixels].concat())
        }
        ReaderProcessTask::Pixels => Ok(image::reencode(&file)?),
        ReaderProcessTask::Recording => {
            audio::decode(file).map_err(|error| anyhow::anyhow!("{error}"))
        }
        ReaderProcessTask::Document(named_format, scan_policy, _) => {
            let content = document::read(named_format, scan_policy, &file);
            to_json(&content.map_err(|error| skipped_conversion.unwrap_or_else(|| error.into()))?)
        }
        ReaderProcessTask::Page(page) => Ok(scan::page_to_png(&file, page)?.unwrap_or_default()),
        ReaderProcessTask::Transcript => {
            to_json(&scan::parse_transcript(&serde_json::from_slice(&file)?)?)
        }
    }
}

fn to_json(content: &DocumentContent) -> anyhow::Result<Vec<u8>> {
    let json = serde_json::to_vec(content)?;
    let records = content
        .paragraphs
        .iter()
        .filter(|paragraph| paragraph.record.is_some());
    let marker_bytes = records.count() * r#","record":{}"#.len();
    anyhow::ensure!(
        json.len() - marker_bytes <= MAX_DOCUMENT_TEXT_BYTES,
        document::Error::TooLarge("64 MiB of text")
    );
    Ok(json)
}

/// Returns `None` if the file is to be read as it is.
fn convert(conversion: &LibreOfficePaths, file: &[u8]) -> anyhow::Result<Option<Vec<u8>>> {
    let LibreOfficePaths {
        installation,
        scratch,
    } = conversion;
    let cleanup = ReaderProcessTask::Janitor {
        reader: Pid::this().as_raw(),
        scratch: scratch.clone(),
    };
    let _janitor = Janitor::start(READER_PROGRAM_NAME, &serde_json::to_string(&cleanup)?)?;
    let sandbox_status = sandbox::restrict_for_conversion(installation, scratch);
    require(sandbox_status.seccomp, "seccomp")?;
    // From here on, files can be opened. Only Landlock keeps a parser from the controller's keys.
    require(sandbox_status.landlock, "Landlock")?;
    let format = DocumentFormat::detect_binary(file)?.unwrap_or_default();
    // Outlook saves emails in the container of Office 97.
    if format == DocumentFormat::Msg {
        return Ok(None);
    }
    match libreoffice::convert(installation, scratch, format, file) {
        // Its values can still be read, with a warning.
        Err(_) if format == DocumentFormat::Xls => Ok(None),
        converted => converted.map(Some),
    }
}

/// The sandbox does not cover what is already open, such as a socket from the controller's supervisor.
fn close_inherited_files() -> std::io::Result<()> {
    let entries = std::fs::read_dir("/proc/self/fd")?.flatten();
    let open: Vec<RawFd> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    for descriptor in open.into_iter().filter(|descriptor| *descriptor > 2) {
        // One of them was the listing's own, and is closed already.
        let _ = nix::unistd::close(descriptor);
    }
    Ok(())
}
