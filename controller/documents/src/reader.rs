//! Reads an uploaded document, image or recording in a sandboxed process of its own.
//!
//! The libraries for these formats are large, and a file can make one of them crash, loop, fill the
//! memory or worse. Then only that process is affected, and it can reach neither files nor the network
//! (`sandbox`). It gets the file through a pipe, so nothing touches a disk. Callers limit how many run at
//! once. Where the sandbox cannot be set up, nothing is read without the operator's consent.

mod libreoffice;
mod lifetime;
mod process;
mod sandbox;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use izar_common::image::PreprocessedImage;
use izar_common::tasks::spawn_blocking;
use izar_vision::ImageProcessor;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::document::scan::OcrTranscript;
use crate::document::{DocumentContent, DocumentFormat, ScannedPagePolicy};
pub use process::main;
pub use sandbox::SandboxStatus;

/// A program that reads files must run [`main`] if it is started under this name.
pub const READER_PROGRAM_NAME: &str = "izar-reader";

/// A file system in memory, for the files of LibreOffice.
const LIBREOFFICE_SCRATCH_ROOT: &str = "/dev/shm";

/// The exit status of a process that refuses the file. Its output then says what is wrong.
const FILE_REFUSED_EXIT_CODE: i32 = 3;

/// The exit status of a process that could not be confined. Its output then says what is missing.
const UNCONFINED_EXIT_CODE: i32 = 4;

/// Tells a process that it may parse without its sandbox. It inherits no such variable.
const ALLOW_UNCONFINED_ENV: &str = "IZAR_READER_ALLOW_UNCONFINED";

/// The kernel that lacks a sandbox is that of the whole process, and so is the consent.
static ALLOWS_UNCONFINED: AtomicBool = AtomicBool::new(false);

/// The limits of a process. A PDF of a thousand pages needs a tenth of each.
const MAX_READER_MEMORY_BYTES: u64 = 2 << 30;
const MAX_READER_CPU_SECONDS: u64 = 300;

/// The wall-clock limit of a process. The process yields to other work, so a timeout says nothing about the file.
const READER_PROCESS_TIMEOUT: Duration = Duration::from_secs(900);

const CPU_LIMIT_MESSAGE: &str =
    "reading the file takes more than five minutes of processor time; split it";

/// How much of the output is reserved and read at a time.
const READER_OUTPUT_CHUNK_BYTES: usize = 256 << 10;

/// Memory for each byte of a document's JSON: itself, and the paragraphs that it becomes.
const MEMORY_PER_READER_OUTPUT_BYTE: usize = 3;

/// Why a file was not read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    BadFile(String),
    #[error("the machine is too busy to read the file within 15 minutes; try again later")]
    Busy,
    #[error("cannot start a process to read the file: {0}")]
    Process(#[from] std::io::Error),
    #[error(
        "the file was not read, because this server cannot confine its parser with {0}; an operator must enable that, or set reader.allow_unconfined (docs/documents.md)"
    )]
    Unconfined(String),
}

/// What a reader process can do on this server, and what it is kept from doing.
#[derive(Debug, Clone, Copy)]
pub struct ReaderProcessCapabilities {
    pub sandbox: SandboxStatus,
    pub has_libreoffice: bool,
    pub allows_unconfined: bool,
}

/// The argument of a process, as JSON.
#[derive(Serialize, Deserialize)]
enum ReaderProcessTask {
    Document(DocumentFormat, ScannedPagePolicy, Option<LibreOfficePaths>),
    Page(u32),
    Transcript,
    Image(ImageProcessor),
    Pixels,
    Recording,
    Probe,
    /// Cleans up if the reader with this process id dies during a conversion.
    Janitor {
        reader: i32,
        scratch: PathBuf,
    },
}

/// Where LibreOffice is, and where it may write.
#[derive(Serialize, Deserialize)]
struct LibreOfficePaths {
    installation: PathBuf,
    scratch: PathBuf,
}

/// Kills a process and all that it has started when it is dropped.
struct KillProcessGroupOnDrop(Pid);

impl Drop for KillProcessGroupOnDrop {
    fn drop(&mut self) {
        // It fails if all have ended.
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// Lets this program read files even where the sandbox cannot be set up.
pub fn allow_unconfined() {
    ALLOWS_UNCONFINED.store(true, Relaxed);
}

/// Refuses a document whose start shows that it cannot be read. It is quick, and starts no process.
pub fn check_start(
    named_format: DocumentFormat,
    scan_policy: ScannedPagePolicy,
    start: &[u8],
) -> Result<(), crate::document::Error> {
    named_format.check_start(scan_policy, start, || {
        libreoffice::find_installation().is_some()
    })
}

/// Reads a document. `reserve` is called before memory is allocated for its paragraphs.
pub async fn read_document<E: From<Error>>(
    name: &str,
    scan_policy: ScannedPagePolicy,
    file: &[u8],
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<DocumentContent, E> {
    let scratch;
    let mut conversion = None;
    if DocumentFormat::may_need_conversion(file)
        && let Some(installation) = libreoffice::find_installation()
    {
        let private = Permissions::from_mode(0o700);
        scratch = tempfile::Builder::new()
            .prefix(READER_PROGRAM_NAME)
            .permissions(private)
            .tempdir_in(LIBREOFFICE_SCRATCH_ROOT)
            .map_err(Error::from)?;
        conversion = Some(LibreOfficePaths {
            installation,
            scratch: scratch.path().to_owned(),
        });
    }
    let task = ReaderProcessTask::Document(
        DocumentFormat::from_file_name(name).unwrap_or_default(),
        scan_policy,
        conversion,
    );
    run_for_content(task, file, reserve).await
}

/// Returns one of the scanned pages of a file as a PNG, or `None` if it is blank. `reserve` is called before memory is
/// allocated for it.
pub async fn render_page<E: From<Error>>(
    file: &[u8],
    page: u32,
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Option<Vec<u8>>, E> {
    let png = run_process(ReaderProcessTask::Page(page), file, reserve).await?;
    Ok(Some(png).filter(|png| !png.is_empty()))
}

/// Reads a model's answers about scanned pages, for [`DocumentContent::with_scans`]. They are parsed in a process
/// too, because a page can dictate them.
pub async fn read_transcript<E: From<Error>>(
    transcript: &OcrTranscript,
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<DocumentContent, E> {
    let json = serde_json::to_vec(transcript).expect("strings and numbers are JSON");
    run_for_content(ReaderProcessTask::Transcript, &json, reserve).await
}

/// Decodes an image of one page, and scales it for a model. `reserve` is called before memory is allocated for the
/// result.
pub async fn decode_image<E: From<Error>>(
    file: &[u8],
    processor: &ImageProcessor,
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<PreprocessedImage, E> {
    crate::image::check_start(file).map_err(|error| Error::BadFile(error.to_string()))?;
    let output = run_process(ReaderProcessTask::Image(processor.clone()), file, reserve).await?;
    Ok(parse_blocking(move || parse_image(output.into())).await?)
}

/// Returns a PNG or a JPEG with only the pixels of an image. `reserve` is called before memory is allocated for it.
pub async fn reencode_image<E: From<Error>>(
    file: &[u8],
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    let check = |file: &[u8]| {
        crate::image::check_start(file).map_err(|error| Error::BadFile(error.to_string()))
    };
    check(file)?;
    let encoded = run_process(ReaderProcessTask::Pixels, file, reserve).await?;
    check(&encoded)?;
    Ok(encoded)
}

/// Returns the samples of a recording: mono, 16 kHz, 16 bits, little-endian. `reserve` is called before memory is
/// allocated for them.
pub async fn decode_recording<E: From<Error>>(
    file: &[u8],
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    run_process(ReaderProcessTask::Recording, file, reserve).await
}

/// Starts a process that probes its sandbox. The result reflects the kernel, and the systemd unit or container that the
/// process is in.
pub async fn probe_capabilities() -> Result<ReaderProcessCapabilities, Error> {
    let json = run_process(ReaderProcessTask::Probe, &[], |_| Ok::<_, Error>(())).await?;
    Ok(ReaderProcessCapabilities {
        sandbox: serde_json::from_slice(&json).map_err(std::io::Error::from)?,
        has_libreoffice: libreoffice::find_installation().is_some(),
        allows_unconfined: ALLOWS_UNCONFINED.load(Relaxed),
    })
}

async fn run_for_content<E: From<Error>>(
    task: ReaderProcessTask,
    file: &[u8],
    mut reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<DocumentContent, E> {
    let json = run_process(task, file, |bytes| {
        reserve(MEMORY_PER_READER_OUTPUT_BYTE * bytes)
    })
    .await?;
    Ok(parse_blocking(move || Ok(serde_json::from_slice(&json)?)).await?)
}

async fn run_process<E: From<Error>>(
    task: ReaderProcessTask,
    file: &[u8],
    mut reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    // This path is the running program even after an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0(READER_PROGRAM_NAME)
        .arg(serde_json::to_string(&task).map_err(|error| Error::Process(error.into()))?)
        .env_clear()
        .envs(
            std::env::vars_os()
                .filter(|(name, _)| name == izar_common::priority::EQUAL_THREAD_PRIORITY_ENV),
        )
        .envs(
            ALLOWS_UNCONFINED
                .load(Relaxed)
                .then_some((ALLOW_UNCONFINED_ENV, "1")),
        )
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        // The message of a panic may quote the file.
        .stderr(Stdio::null());
    let (mut child, _parent) = lifetime::start(command).await.map_err(Error::from)?;
    let _group = child
        .id()
        .map(|id| KillProcessGroupOnDrop(Pid::from_raw(id as i32)));
    let mut stdout = child.stdout.take().expect("it is piped");
    let mut stdin = child.stdin.take().expect("it is piped");
    let finished = tokio::time::timeout(READER_PROCESS_TIMEOUT, async move {
        // If the process has died, its status says more.
        let _ = stdin.write_all(file).await;
        drop(stdin);
        let mut output = Vec::new();
        loop {
            reserve(READER_OUTPUT_CHUNK_BYTES)?;
            let mut next = (&mut stdout).take(READER_OUTPUT_CHUNK_BYTES as u64);
            if next.read_to_end(&mut output).await.map_err(Error::from)? < READER_OUTPUT_CHUNK_BYTES
            {
                break;
            }
        }
        let status = child.wait().await.map_err(Error::from)?;
        Ok::<_, E>((status, output))
    });
    let refuse = |reason: &str| Err(Error::BadFile(reason.to_owned()).into());
    let (status, output) = finished.await.map_err(|_| Error::Busy)??;
    match status.code() {
        Some(0) => Ok(output),
        Some(FILE_REFUSED_EXIT_CODE) => refuse(&String::from_utf8_lossy(&output)),
        Some(UNCONFINED_EXIT_CODE) => {
            Err(Error::Unconfined(String::from_utf8_lossy(&output).into_owned()).into())
        }
        _ if hit_cpu_limit(status) => refuse(CPU_LIMIT_MESSAGE),
        _ => refuse("the file is damaged or too complex to read; save it again, or split it"),
    }
}

/// Whether a process has used up its processor time.
fn hit_cpu_limit(status: ExitStatus) -> bool {
    status.signal() == Some(Signal::SIGXCPU as i32)
}

/// Parses the output of a process on a blocking thread, because it takes too long for an asynchronous one.
async fn parse_blocking<T: Send + 'static>(
    parser: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let parsed = spawn_blocking(parser).await;
    Ok(parsed.map_err(std::io::Error::from)??)
}

/// The output is a line of JSON with the views and the number of tokens, and then the pixels. The id is
/// computed here: with that of another image, a subverted process could reach into the caches.
fn parse_image(output: Bytes) -> std::io::Result<PreprocessedImage> {
    let end = output.iter().position(|byte| *byte == b'\n');
    let end = end.ok_or(std::io::ErrorKind::InvalidData)?;
    let (views, tokens) = serde_json::from_slice(&output[..end])?;
    let image = PreprocessedImage::new(views, tokens, output.slice(end + 1..));
    if image.byte_len() != image.pixels.len() {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    Ok(image)
}
