//! The last lines of a worker, over all its restarts, for `izar models logs`. They are kept only in memory;
//! the agent's own log gets them too.
//!
//! Once an external engine has had a request, its lines may quote one. Those are marked, and kept from bundles.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, PipeWriter, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};

use izar_common::clock::wall_ms;
use izar_common::logging;
use izar_common::quotes::{self, OUTPUT};
use izar_common::tasks;
use izar_common::wire::logs::{LINE_BYTES, LINES};

/// A line that is longer still is read in pieces.
const READ_BYTES: u64 = 64 << 10;
/// How many lines, and how much of each, fit into a report beside a reason.
const LAST_LINES: usize = 3;
const LAST_BYTES: usize = 130;

#[derive(Clone, Default)]
pub struct Tail(Arc<Mutex<VecDeque<(Writer, String)>>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    Agent,
    Worker,
    /// An external engine that may have had a request.
    ExposedEngine,
}

impl Tail {
    /// Returns a standard error for a process. A thread reads it until the process and its children end.
    /// Set `is_exposed` before an external engine gets a request.
    pub fn pipe(&self, is_exposed: Arc<AtomicBool>) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        let tail = self.clone();
        tasks::thread("worker-log", move || {
            tail.follow(
                BufReader::new(reader),
                logging::Stderr,
                logging::is_under_journald(),
                &is_exposed,
            )
        })?;
        Ok(writer)
    }

    /// Adds what the agent has seen of the worker.
    pub fn note(&self, text: &str) {
        self.push(
            Writer::Agent,
            &format!("{} agent: {text}", logging::timestamp(wall_ms())),
        );
    }

    pub fn lines(&self) -> Vec<String> {
        self.kept().iter().map(|(_, line)| line.clone()).collect()
    }

    /// The lines without anything that may quote a request.
    pub fn shareable_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for run in self.kept().make_contiguous().chunk_by(|a, b| a.0 == b.0) {
            let texts = run.iter().map(|(_, line)| line.clone());
            match run[0].0 {
                Writer::Worker => lines.extend(texts),
                Writer::Agent => {
                    lines.extend(texts.map(|line| quotes::strip(&line).unwrap_or(line)))
                }
                Writer::ExposedEngine => {
                    lines.push(format!("(engine output left out, lines: {})", run.len()))
                }
            }
        }
        lines
    }

    /// The last lines since the agent's last note, to follow the reason of a failure.
    pub fn last_words(&self) -> String {
        let kept = self.kept();
        let written = kept
            .iter()
            .rev()
            .take_while(|(writer, _)| *writer != Writer::Agent)
            .map(|(_, line)| line);
        let last: Vec<_> = written
            .filter(|line| !line.is_empty())
            .take(LAST_LINES)
            .collect();
        // Engines begin their lines with times and process ids.
        let end = |line: &&String| {
            format!(
                "{OUTPUT}{}",
                &line[line.ceil_char_boundary(line.len().saturating_sub(LAST_BYTES))..]
            )
        };
        last.iter().rev().map(end).collect()
    }

    fn follow(
        &self,
        mut input: impl BufRead,
        mut output: impl Write,
        is_under_journald: bool,
        is_exposed: &AtomicBool,
    ) {
        let mut bytes = Vec::new();
        while let Ok(1..) = input
            .by_ref()
            .take(READ_BYTES)
            .read_until(b'\n', &mut bytes)
        {
            let line = String::from_utf8_lossy(&bytes);
            let (writer, mark) = match is_exposed.load(SeqCst) {
                true => (Writer::ExposedEngine, format!("engine{OUTPUT}")),
                false => (Writer::Worker, String::new()),
            };
            // The worker has sent its records to the journal itself, with their fields.
            if !(is_under_journald && logging::is_record(&line)) {
                let _ = output.write_all(&[mark.as_bytes(), &bytes].concat());
            }
            self.push(writer, line.trim_end());
            bytes.clear();
        }
    }

    fn push(&self, writer: Writer, line: &str) {
        let mut kept = self.kept();
        if kept.len() == LINES {
            kept.pop_front();
        }
        kept.push_back((
            writer,
            line[..line.floor_char_boundary(LINE_BYTES)].to_owned(),
        ));
    }

    fn kept(&self) -> MutexGuard<'_, VecDeque<(Writer, String)>> {
        self.0.lock().expect("no panic while the lines are held")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_is_passed_on_and_only_the_end_is_kept() {
        let input = [
            "old\n".repeat(LINES).as_bytes(),
            "显".repeat(1000).as_bytes(),
            b"\n\xffend",
        ]
        .concat();
        let (tail, mut output) = (Tail::default(), Vec::new());
        tail.follow(&input[..], &mut output, false, &false.into());
        assert_eq!(output, input);
        assert_eq!(
            tail.lines()[LINES - 2..],
            ["显".repeat(LINE_BYTES / 3), "\u{fffd}end".into()]
        );
    }

    #[test]
    fn the_journal_gets_no_record_twice() {
        let input = b"2026-11-24T12:00:00.000Z INFO  izar_engine loaded\nNCCL WARN no route\n";
        let (tail, mut output) = (Tail::default(), Vec::new());
        tail.follow(&input[..], &mut output, true, &false.into());
        assert_eq!(output, b"NCCL WARN no route\n");
        assert_eq!(tail.lines().len(), 2);
    }
}
