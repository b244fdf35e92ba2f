//! Reads an uploaded document, image or recording in a process of its own.
//!
//! The libraries for these formats are large, and a file can make one of them crash, loop, fill the
//! memory or worse. Then only that process is affected, and it can reach neither files nor the network
//! (`confine`). It gets the file through a pipe, so nothing touches a disk. Callers limit how many run at
//! once.

mod confine;
mod office;
mod process;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use izar_common::image::Image;
use izar_common::tasks::spawn_blocking;
use izar_vision::Processor;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::document::scan::Transcript;
use crate::document::{Content, Format, Scans};
pub use confine::Confinement;
pub use process::main;

/// A program that reads files must run [`main`] if it is started under this name.
pub const PROGRAM: &str = "izar-reader";

/// A file system in memory, for the files of LibreOffice.
const SCRATCH: &str = "/dev/shm";

/// The exit status with which the output says what is wrong with the file.
const REFUSED: i32 = 3;

/// The limits of a process. A PDF of a thousand pages needs a tenth of each.
const MEMORY_BYTES: u64 = 2 << 30;
const CPU_SECONDS: u64 = 300;

/// How long a process may take by the clock. It gives way to other work, so this says nothing about the file.
const TIMEOUT: Duration = Duration::from_secs(900);

const TOO_SLOW: &str = "reading the file takes more than five minutes of processor time; split it";

/// How much of the output is charged and read at a time.
const OUTPUT_BYTES: usize = 256 << 10;

/// Memory for each byte of a document's JSON: itself, and the paragraphs that it becomes.
const JSON_COPIES: usize = 3;

/// Why a file was not read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    File(String),
    #[error("the machine is too busy to read the file within 15 minutes; try again later")]
    Busy,
    #[error("cannot start a process to read the file: {0}")]
    Process(#[from] std::io::Error),
}

/// What a reader process can do on this server, and what it is kept from doing.
#[derive(Debug, Clone, Copy)]
pub struct Status {
    pub confinement: Confinement,
    pub libreoffice: bool,
}

/// The argument of a process, as JSON.
#[derive(Serialize, Deserialize)]
enum Task {
    Document(Format, Scans, Option<Conversion>),
    Page(u32),
    Transcript,
    Image(Processor),
    Recording,
    Probe,
}

/// Where LibreOffice is, and where it may write.
#[derive(Serialize, Deserialize)]
struct Conversion {
    installation: PathBuf,
    scratch: PathBuf,
}

/// Kills a process and all that it has started when it is dropped.
struct Group(Pid);

impl Drop for Group {
    fn drop(&mut self) {
        // It fails if all have ended.
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// Refuses a document whose start shows that it cannot be read. It is quick, and starts no process.
pub fn check_start(
    named: Format,
    scans: Scans,
    start: &[u8],
) -> Result<(), crate::document::Error> {
    named.check_start(scans, start, || office::installation().is_some())
}

/// Reads a document. `reserve` is asked before memory is taken for its paragraphs.
pub async fn document<E: From<Error>>(
    name: &str,
    scans: Scans,
    file: &[u8],
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Content, E> {
    let scratch;
    let mut conversion = None;
    if Format::may_need_conversion(file)
        && let Some(installation) = office::installation()
    {
        let private = Permissions::from_mode(0o700);
        scratch = tempfile::Builder::new()
            .prefix(PROGRAM)
            .permissions(private)
            .tempdir_in(SCRATCH)
            .map_err(Error::from)?;
        conversion = Some(Conversion {
            installation,
            scratch: scratch.path().to_owned(),
        });
    }
    let task = Task::Document(Format::of(name).unwrap_or_default(), scans, conversion);
    content(task, file, reserve).await
}

/// Returns one of the [`Content::scans`] of a file as a PNG, or `None` if it is blank. `reserve` is asked
/// before memory is taken for it.
pub async fn page<E: From<Error>>(
    file: &[u8],
    page: u32,
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Option<Vec<u8>>, E> {
    let png = run(Task::Page(page), file, reserve).await?;
    Ok(Some(png).filter(|png| !png.is_empty()))
}

/// Reads a model's answers about scanned pages, for [`Content::with_scans`]. They are parsed in a process
/// too, because a page can dictate them.
pub async fn transcript<E: From<Error>>(
    transcript: &Transcript,
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Content, E> {
    let json = serde_json::to_vec(transcript).expect("strings and numbers are JSON");
    content(Task::Transcript, &json, reserve).await
}

/// Decodes an image of one page, and scales it for a model. `reserve` is asked before memory is taken for
/// the result.
pub async fn image<E: From<Error>>(
    file: &[u8],
    processor: &Processor,
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Image, E> {
    crate::image::check_start(file).map_err(|error| Error::File(error.to_string()))?;
    let output = run(Task::Image(processor.clone()), file, reserve).await?;
    Ok(parse(move || parse_image(output.into())).await?)
}

/// Returns the samples of a recording: mono, 16 kHz, 16 bits, little-endian. `reserve` is asked before
/// memory is taken for them.
pub async fn recording<E: From<Error>>(
    file: &[u8],
    reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    run(Task::Recording, file, reserve).await
}

/// Starts a process and asks it. Its answer reflects the kernel, and the unit or container that it is in.
pub async fn status() -> Result<Status, Error> {
    let json = run(Task::Probe, &[], |_| Ok::<_, Error>(())).await?;
    Ok(Status {
        confinement: serde_json::from_slice(&json).map_err(std::io::Error::from)?,
        libreoffice: office::installation().is_some(),
    })
}

async fn content<E: From<Error>>(
    task: Task,
    file: &[u8],
    mut reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Content, E> {
    let json = run(task, file, |bytes| reserve(JSON_COPIES * bytes)).await?;
    Ok(parse(move || Ok(serde_json::from_slice(&json)?)).await?)
}

async fn run<E: From<Error>>(
    task: Task,
    file: &[u8],
    mut reserve: impl FnMut(usize) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    // This path is the running program even after an upgrade has replaced its file.
    let mut child = Command::new("/proc/self/exe")
        .arg0(PROGRAM)
        .arg(serde_json::to_string(&task).map_err(|error| Error::Process(error.into()))?)
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name == izar_common::priority::EQUAL_PRIORITY))
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        // The message of a panic may quote the file.
        .stderr(Stdio::null())
        .spawn()
        .map_err(Error::from)?;
    let _group = child.id().map(|id| Group(Pid::from_raw(id as i32)));
    let mut stdout = child.stdout.take().expect("it is piped");
    let mut stdin = child.stdin.take().expect("it is piped");
    let finished = tokio::time::timeout(TIMEOUT, async move {
        // If the process has died, its status says more.
        let _ = stdin.write_all(file).await;
        drop(stdin);
        let mut output = Vec::new();
        loop {
            reserve(OUTPUT_BYTES)?;
            let mut next = (&mut stdout).take(OUTPUT_BYTES as u64);
            if next.read_to_end(&mut output).await.map_err(Error::from)? < OUTPUT_BYTES {
                break;
            }
        }
        let status = child.wait().await.map_err(Error::from)?;
        Ok::<_, E>((status, output))
    });
    let refuse = |reason: &str| Err(Error::File(reason.to_owned()).into());
    let (status, output) = finished.await.map_err(|_| Error::Busy)??;
    match status.code() {
        Some(0) => Ok(output),
        Some(REFUSED) => refuse(&String::from_utf8_lossy(&output)),
        _ if is_out_of_time(status) => refuse(TOO_SLOW),
        _ => refuse("the file is damaged or too complex to read; save it again, or split it"),
    }
}

/// Whether a process has used up its processor time.
fn is_out_of_time(status: ExitStatus) -> bool {
    status.signal() == Some(Signal::SIGXCPU as i32)
}

/// Parses the output of a process, which takes too long for an asynchronous thread.
async fn parse<T: Send + 'static>(
    parser: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let parsed = spawn_blocking(parser).await;
    Ok(parsed.map_err(std::io::Error::from)??)
}

/// The output is a line of JSON with the views and the number of tokens, and then the pixels. The id is
/// computed here: with that of another image, a subverted process could reach into the caches.
fn parse_image(output: Bytes) -> std::io::Result<Image> {
    let end = output.iter().position(|byte| *byte == b'\n');
    let end = end.ok_or(std::io::ErrorKind::InvalidData)?;
    let (views, tokens) = serde_json::from_slice(&output[..end])?;
    let image = Image::new(views, tokens, output.slice(end + 1..));
    if image.bytes() != image.pixels.len() {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    Ok(image)
}
