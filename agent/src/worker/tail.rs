//! The last log lines of a worker, over all its restarts, for `izar models logs`. They are kept only in memory; the
//! agent's own log gets them too.
//!
//! Once an external engine has had a request, its lines may quote one. Those lines are marked, and left out of support
//! bundles.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeWriter, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};

use izar_common::clock::wall_ms;
use izar_common::engine_quotes::{self, ENGINE_LOG_LINE_MARKER};
use izar_common::logging;
use izar_common::tasks;
use izar_common::wire::logs::{MAX_WORKER_LOG_LINE_BYTES, MAX_WORKER_LOG_LINES};

/// A longer line is read in pieces.
const MAX_WORKER_LOG_LINE_READ_BYTES: u64 = 64 << 10;
/// How many lines, and how much of each, fit into a report beside a reason.
const FAILURE_EXCERPT_LINES: usize = 3;
const FAILURE_EXCERPT_LINE_BYTES: usize = 130;

#[derive(Clone, Default)]
pub struct WorkerLogTail(Arc<Mutex<VecDeque<(WorkerLogLineOrigin, String)>>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkerLogLineOrigin {
    Agent,
    Worker,
    /// An external engine that may have had a request.
    ExposedEngine,
}

impl WorkerLogTail {
    /// Returns a standard error for a process. A thread reads it until the process and its children end. Set
    /// `engine_saw_requests` before an external engine gets a request.
    pub fn stderr_pipe(&self, engine_saw_requests: Arc<AtomicBool>) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        let log_tail = self.clone();
        tasks::thread("worker-log", move || {
            log_tail.capture_output(
                BufReader::new(reader),
                logging::NonBlockingStderr,
                logging::is_under_journald(),
                &engine_saw_requests,
            )
        })?;
        Ok(writer)
    }

    /// Adds a line of the agent's own about the worker.
    pub fn add_note(&self, text: &str) {
        self.push(
            WorkerLogLineOrigin::Agent,
            &format!("{} agent: {text}", logging::format_timestamp(wall_ms())),
        );
    }

    pub fn lines(&self) -> Vec<String> {
        self.lock().iter().map(|(_, line)| line.clone()).collect()
    }

    /// The lines without anything that may quote a request.
    pub fn shareable_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for run in self.lock().make_contiguous().chunk_by(|a, b| a.0 == b.0) {
            let texts = run.iter().map(|(_, line)| line.clone());
            match run[0].0 {
                WorkerLogLineOrigin::Worker => lines.extend(texts),
                WorkerLogLineOrigin::Agent => {
                    lines.extend(texts.map(|line| engine_quotes::strip(&line).unwrap_or(line)))
                }
                WorkerLogLineOrigin::ExposedEngine => {
                    lines.push(format!("(engine output left out, lines: {})", run.len()))
                }
            }
        }
        lines
    }

    /// The last lines since the agent's last note, to follow the reason of a failure.
    pub fn failure_excerpt(&self) -> String {
        let lines = self.lock();
        let written = lines
            .iter()
            .rev()
            .take_while(|(origin, _)| *origin != WorkerLogLineOrigin::Agent)
            .map(|(_, line)| line);
        let last: Vec<_> = written
            .filter(|line| !line.is_empty())
            .take(FAILURE_EXCERPT_LINES)
            .collect();
        // Engines begin their lines with times and process ids.
        let line_end = |line: &&String| {
            format!(
                "{ENGINE_LOG_LINE_MARKER}{}",
                &line[line
                    .ceil_char_boundary(line.len().saturating_sub(FAILURE_EXCERPT_LINE_BYTES))..]
            )
        };
        last.iter().rev().map(line_end).collect()
    }

    fn capture_output(
        &self,
        mut input: impl BufRead,
        mut output: impl Write,
        is_under_journald: bool,
        engine_saw_requests: &AtomicBool,
    ) {
        let mut bytes = Vec::new();
        while let Ok(1..) = input
            .by_ref()
            .take(MAX_WORKER_LOG_LINE_READ_BYTES)
            .read_until(b'\n', &mut bytes)
        {
            let line = String::from_utf8_lossy(&bytes);
            let (origin, prefix) = if engine_saw_requests.load(SeqCst) {
                (
                    WorkerLogLineOrigin::ExposedEngine,
                    format!("engine{ENGINE_LOG_LINE_MARKER}"),
                )
            } else {
                (WorkerLogLineOrigin::Worker, String::new())
            };
            // The worker has sent its records to the journal itself, with their fields.
            if !(is_under_journald && logging::is_record(&line)) {
                let _ = output.write_all(&[prefix.as_bytes(), &bytes].concat());
            }
            self.push(origin, line.trim_end());
            bytes.clear();
        }
    }

    fn push(&self, origin: WorkerLogLineOrigin, line: &str) {
        let mut lines = self.lock();
        if lines.len() == MAX_WORKER_LOG_LINES {
            lines.pop_front();
        }
        lines.push_back((
            origin,
            line[..line.floor_char_boundary(MAX_WORKER_LOG_LINE_BYTES)].to_owned(),
        ));
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(WorkerLogLineOrigin, String)>> {
        self.0.lock().expect("no panic while the lines are held")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_is_passed_on_and_only_the_end_is_kept() {
        let input = [
            "old\n".repeat(MAX_WORKER_LOG_LINES).as_bytes(),
            "显".repeat(1000).as_bytes(),
            b"\n\xffend",
        ]
        .concat();
        let log_tail = WorkerLogTail::default();
        let mut output = Vec::new();
        log_tail.capture_output(&input[..], &mut output, false, &false.into());
        assert_eq!(output, input);
        assert_eq!(
            log_tail.lines()[MAX_WORKER_LOG_LINES - 2..],
            [
                "显".repeat(MAX_WORKER_LOG_LINE_BYTES / 3),
                "\u{fffd}end".into()
            ]
        );
    }

    #[test]
    fn the_journal_gets_no_record_twice() {
        let input = b"2026-11-24T12:00:00.000Z INFO  izar_engine loaded\nNCCL WARN no route\n";
        let log_tail = WorkerLogTail::default();
        let mut output = Vec::new();
        log_tail.capture_output(&input[..], &mut output, true, &false.into());
        assert_eq!(output, b"NCCL WARN no route\n");
        assert_eq!(log_tail.lines().len(), 2);
    }
}
