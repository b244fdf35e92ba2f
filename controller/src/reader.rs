//! Reads an uploaded document or recording in a process of its own.
//!
//! The libraries for these formats are large, and a file can make one of them crash, loop or fill the
//! memory. Then only that process ends. It gets the file through a pipe, so nothing touches a disk.

use std::io::{Read, Write};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use izar_files::document::{Format, Paragraph};
use izar_files::{audio, document};
use nix::sys::resource::{Resource, setrlimit};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::Semaphore;

/// The controller runs [`main`] if it is started under this name.
pub const PROGRAM: &str = "izar-reader";

/// The argument for a recording. For a document, it is the format as JSON.
const AUDIO: &str = "audio";

/// The exit status with which the output says what is wrong with the file.
const REFUSED: i32 = 3;

/// The limits of a process. A PDF of a thousand pages needs a tenth of each.
const MEMORY_BYTES: u64 = 2 << 30;
const PATIENCE: Duration = Duration::from_secs(300);

/// The most text of a document. Compressed formats can hold far more than their size.
const TEXT_BYTES: usize = 64 << 20;

/// Limits how many run at once.
static PROCESSES: Semaphore = Semaphore::const_new(2);

/// Why a file was not read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    File(String),
    #[error("cannot start a process to read the file: {0}")]
    Process(#[from] std::io::Error),
}

/// Returns the paragraphs of a document.
pub async fn document(format: Format, file: &[u8]) -> Result<Vec<Paragraph>, Error> {
    let json = run(&serde_json::json!(format).to_string(), file).await?;
    let parse = move || serde_json::from_slice(&json).map_err(std::io::Error::from);
    Ok(tokio::task::spawn_blocking(parse)
        .await
        .map_err(std::io::Error::from)??)
}

/// Returns the samples of a recording: mono, 16 kHz, 16 bits, little-endian.
pub async fn recording(file: &[u8]) -> Result<Vec<u8>, Error> {
    run(AUDIO, file).await
}

async fn run(argument: &str, file: &[u8]) -> Result<Vec<u8>, Error> {
    let _place = PROCESSES.acquire().await.expect("it is never closed");
    // This path is the running program even after an upgrade has replaced its file.
    let mut child = Command::new("/proc/self/exe")
        .arg0(PROGRAM)
        .arg(argument)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        // The message of a panic may quote the file.
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let mut stdin = child.stdin.take().expect("it is piped");
    let finished = tokio::time::timeout(PATIENCE, async move {
        // If the process has died, its status says more.
        let _ = stdin.write_all(file).await;
        drop(stdin);
        child.wait_with_output().await
    });
    let refuse = |reason: &str| Err(Error::File(reason.to_owned()));
    let Ok(output) = finished.await else {
        return refuse("reading the file takes more than five minutes; split it");
    };
    let output = output?;
    match output.status.code() {
        Some(0) => Ok(output.stdout),
        Some(REFUSED) => refuse(&String::from_utf8_lossy(&output.stdout)),
        _ => refuse("the file is damaged or too complex to read; save it again, or split it"),
    }
}

/// Reads a file from standard input, and prints the result.
pub fn main() -> anyhow::Result<()> {
    setrlimit(Resource::RLIMIT_DATA, MEMORY_BYTES, MEMORY_BYTES)?;
    // It must also end if the controller is killed.
    setrlimit(Resource::RLIMIT_CPU, PATIENCE.as_secs(), PATIENCE.as_secs())?;
    let argument = std::env::args().nth(1).context("the format is missing")?;
    let mut file = Vec::new();
    std::io::stdin().read_to_end(&mut file)?;

    let result = match &*argument {
        AUDIO => audio::decode(file).map_err(|error| error.to_string()),
        format => paragraphs(serde_json::from_str(format)?, &file),
    };
    let mut stdout = std::io::stdout();
    stdout.write_all(result.as_deref().unwrap_or_else(String::as_bytes))?;
    stdout.flush()?;
    std::process::exit(if result.is_ok() { 0 } else { REFUSED })
}

fn paragraphs(format: Format, file: &[u8]) -> Result<Vec<u8>, String> {
    let paragraphs = document::read(format, file).map_err(|error| error.to_string())?;
    let json = serde_json::to_vec(&paragraphs).expect("strings and numbers are JSON");
    if json.len() > TEXT_BYTES {
        return Err("the file has more than 64 MiB of text; split it".to_owned());
    }
    Ok(json)
}
