//! Saves the results of a batch while it runs, and reads them back.
//!
//! A request can have several saved results: a write may be committed after it has timed out, and two
//! leaders or sites may overlap. Only the first one counts, so the output has each request once.

use std::ops::Range;
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_inference::error::Error;
use izar_state::items::{Item, Kind, PART_BYTES};

use super::buffered::Buffered;
use super::job::Job;
use super::line::Outcome;
use super::stored::{Progress, Saved};

/// The most results that are saved together, so that their label fits into a part.
const ENTRIES: usize = 2000;

/// Each save stays in the state until the batch ends, so the pause between two grows with their number.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const PAUSE_GROWTH: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The results that count.
#[derive(Default)]
pub struct Results {
    pub progress: Progress,
    /// For each request, whether it has one.
    pub is_done: Vec<bool>,
    pub saves: Vec<(Item, Places)>,
}

/// Where the lines of the two files are in the content of a [`Kind::BatchResults`].
#[derive(Debug, Default, PartialEq)]
pub struct Places {
    pub output: Vec<Range<usize>>,
    pub errors: Vec<Range<usize>>,
}

/// Collects new results and saves them.
pub struct Saver<'a> {
    job: &'a Job,
    progress: Progress,
    saves: u32,
    unsaved: Vec<Outcome>,
    unsaved_bytes: usize,
}

impl Results {
    pub async fn load(job: &Job) -> Result<Self, Error> {
        let mut results = Self::default();
        for item in job.batches.items.owned(&job.item, &Kind::BatchResults) {
            let places = results.count(&job.batches.items.label(&item).await?);
            results.saves.push((item, places));
        }
        Ok(results)
    }

    fn count(&mut self, saved: &Saved) -> Places {
        let progress = &mut self.progress;
        progress.total = saved.progress.total;
        progress.began_s = progress.began_s.or(saved.progress.began_s);
        progress.complete_s = progress.complete_s.or(saved.progress.complete_s);
        self.is_done.resize(progress.total, false);

        let (mut places, mut at) = (Places::default(), 0);
        for entry in &saved.entries {
            let range = at..at + entry.bytes;
            at = range.end;
            if std::mem::replace(&mut self.is_done[usize::from(entry.index)], true) {
                continue;
            }
            progress.count(entry);
            match entry.tokens {
                Some(_) => places.output.push(range),
                None => places.errors.push(range),
            }
        }
        places
    }
}

impl<'a> Saver<'a> {
    /// Continues after the results that are saved.
    pub fn new(job: &'a Job, results: &Results) -> Self {
        Self {
            job,
            progress: results.progress,
            saves: results.saves.len() as u32,
            unsaved: Vec::new(),
            unsaved_bytes: 0,
        }
    }

    /// Notes that the file is valid, and how many requests it has.
    pub async fn begin(&mut self, total: usize) -> Result<(), Error> {
        self.progress.total = total;
        self.progress.began_s = Some(wall_ms() / 1000);
        self.write().await
    }

    /// How long a result may stay unsaved.
    pub fn pause(&self) -> Duration {
        (FIRST_PAUSE + PAUSE_GROWTH * self.saves).min(LONGEST_PAUSE)
    }

    /// Adds a result, and saves if there is enough. Cancellation-safe: the result stays for the next save.
    pub async fn push(&mut self, outcome: Outcome) -> Result<(), Error> {
        self.progress.count(&outcome.entry);
        self.unsaved_bytes += outcome.entry.bytes;
        self.unsaved.push(outcome);
        if self.unsaved.len() >= ENTRIES || self.unsaved_bytes >= PART_BYTES {
            self.save().await?;
        }
        Ok(())
    }

    /// Saves what is unsaved. Cancellation-safe, though results may then be saved twice.
    pub async fn save(&mut self) -> Result<(), Error> {
        if self.unsaved.is_empty() {
            return Ok(());
        }
        match self.write().await {
            // While another batch of the tenant writes its output, its results count twice.
            Err(Error::StorageFull { .. }) => {
                let _files = self.job.wait_for_files().await;
                self.write().await
            }
            written => written,
        }
    }

    async fn write(&mut self) -> Result<(), Error> {
        let Job { batches, item, .. } = self.job;
        self.progress.complete_s = self.progress.is_complete().then(|| wall_ms() / 1000);
        self.unsaved.sort_by_key(|outcome| outcome.entry.index);
        let saved: Saved = Saved {
            progress: self.progress,
            entries: self.unsaved.iter().map(|outcome| outcome.entry).collect(),
        };
        let item = batches.items.child(item, Kind::BatchResults);
        let mut writer = Buffered::begin(&batches.items, item, &saved, self.unsaved_bytes).await?;
        for outcome in &self.unsaved {
            for piece in &outcome.pieces {
                writer.write(piece).await?;
            }
        }
        self.unsaved.clear();
        self.unsaved_bytes = 0;
        self.saves += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also pins the stored form.
    fn saved(entries: &[(u16, bool)]) -> Saved {
        let tokens = serde_json::json!({"input": 3, "cached": 0, "output": 1, "reasoning": 0});
        let entry = |(index, is_ok): &(u16, bool)| serde_json::json!({"index": index, "bytes": 10, "tokens": is_ok.then_some(&tokens)});
        let label = serde_json::json!({
            "progress": {"total": 5, "completed": 9, "failed": 9, "tokens": tokens, "began_s": 1},
            "entries": entries.iter().map(entry).collect::<Vec<_>>(),
        });
        serde_json::from_value(label).unwrap()
    }

    #[test]
    fn only_the_first_result_of_a_request_counts() {
        let mut results = Results::default();
        results.count(&saved(&[(0, true), (2, false)]));
        let places = results.count(&saved(&[(0, false), (1, true), (2, true), (4, true)]));
        assert_eq!(
            (places.output, places.errors),
            (vec![10..20, 30..40], vec![])
        );
        assert_eq!(results.is_done, [true, true, true, false, true]);
        let progress = results.progress;
        assert_eq!(
            (progress.completed, progress.failed, progress.tokens.input),
            (3, 1, 9)
        );
    }
}
