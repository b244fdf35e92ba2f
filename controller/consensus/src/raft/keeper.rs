//! The thread that makes the state durable, shortly after the applier has changed it.
//!
//! Two rules keep log and state consistent at every start, `applied ≤ commit ≤ last entry`. The log
//! on disk must know that an entry is committed before the state on disk may contain it. And only
//! entries that the state on disk contains may be dropped from the log.

mod queue;

use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use izar_common::vitals::Vital;
use izar_disk::{Store, Write};
use izar_state::ageing::TrailStart;
use izar_state::base::text::TextChange;
use izar_state::{Config, Shared};
use tokio::sync::watch;

use super::fatal;
use super::fingerprints::Fingerprints;
use super::inbox::Inbox;
use super::writer::LoggedCommit;
use crate::texts;
pub use queue::{Receiver, Sender, queue};

/// Changes become durable after this time. The log replays whatever a crash loses, so this only
/// limits how long the replay takes.
const DURABLE_AFTER: Duration = Duration::from_millis(100);
/// Changes become durable earlier if they reach this size.
const DURABLE_BYTES: usize = 4 << 20;
/// How long the log may take to record a commit index before a warning is logged and it is asked
/// again.
const LOG_PATIENCE: Duration = Duration::from_secs(5);

/// The changes of some entries.
#[derive(Debug, Default)]
pub struct Lot {
    pub write: Write,
    pub texts: Vec<TextChange>,
    /// Index through which every voter has the log on disk.
    pub compacted: u64,
    /// Index through which the log must leave no trace.
    pub purged: u64,
    /// How much of the audit trail has expired.
    pub trail_start: Option<TrailStart>,
    /// The last entry is an audit checkpoint, at which members compare their rows.
    pub is_checkpoint: bool,
}

/// How often an idle keeper checks whether a tenant's storage has come back, or texts need mending.
const TIDY_EVERY: Duration = Duration::from_secs(1);

/// What the keeper works with.
pub struct Keeper {
    pub store: Store,
    pub texts: texts::Writer,
    pub state: Shared,
    pub config: watch::Receiver<Arc<Config>>,
    pub inbox: Arc<Inbox>,
    pub logged: Arc<LoggedCommit>,
    /// Publishes the index that the disk has reached.
    pub durable: watch::Sender<u64>,
    pub fingerprints: watch::Sender<Fingerprints>,
}

impl Keeper {
    /// Makes changes durable until the applier closes the queue; then everything is on disk.
    pub fn run(mut self, lots: &Receiver) {
        let vital = Vital::new("state-keep");
        let mut interval = DURABLE_AFTER;
        let mut pause = Duration::ZERO;
        // Where the trail begins by the durable state, and by this disk's files.
        let (mut wanted_start, mut start) = (None, None);
        loop {
            let first = match lots.recv_timeout(pause) {
                Err(RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            vital.work();
            if let Err(error) = self.store.check_intact() {
                fatal("read the state", &error);
            }
            let last = first.map(|first| self.collect(first, lots, interval));
            if let Some(applied) = self.store.pending_applied() {
                wait_for_log(applied, &self.inbox, &self.logged);
            }

            let is_moving = self
                .flush_texts()
                .unwrap_or_else(|error| fatal("store texts", &error));
            pause = if is_moving {
                Duration::ZERO
            } else {
                TIDY_EVERY
            };
            if let Some(last) = last {
                self.flush_state(&last);
                interval = DURABLE_AFTER * self.store.flush_cost();
                wanted_start = last.trail_start;
            }
            if wanted_start != start && wanted_start.is_some_and(|wanted| self.expire(wanted)) {
                start = wanted_start;
            }
            vital.rest();
        }
    }

    /// Takes the changes of lots until they are due. Returns what is left of the last lot.
    fn collect(&mut self, mut lot: Lot, lots: &Receiver, interval: Duration) -> Lot {
        let deadline = Instant::now() + interval;
        loop {
            self.store.put(std::mem::take(&mut lot.write));
            lot.texts
                .drain(..)
                .try_for_each(|change| self.texts.apply(change))
                .unwrap_or_else(|error| fatal("store texts", &error));
            if lot.is_checkpoint
                || self.store.pending_bytes() >= DURABLE_BYTES
                || self.texts.is_full()
            {
                return lot;
            }
            match lots.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(next) => lot = next,
                Err(_) => return lot,
            }
        }
    }

    /// Returns whether texts are being moved.
    fn flush_texts(&mut self) -> anyhow::Result<bool> {
        let config = self.config.borrow().clone();
        let is_moving = self.texts.tidy(&config)?;
        self.texts.flush(&config)?;
        Ok(is_moving)
    }

    fn flush_state(&mut self, last: &Lot) {
        let applied = self.store.pending_applied().expect("a lot was just put");
        match self.store.flush().and_then(|()| self.store.snapshot()) {
            Ok(durable) => self.state.write(|state| durable.advance(state)),
            Err(error) => fatal("make the state durable", &error),
        }
        self.fingerprints
            .send_modify(|own| own.note(self.store.sum(), last.is_checkpoint));
        self.durable.send_replace(applied);
        self.inbox.compact(last.compacted.min(applied), last.purged);
    }

    /// Removes the audit segments that have expired. Returns false while they are being read.
    fn expire(&mut self, start: TrailStart) -> bool {
        match self.store.expire(start.segment) {
            Ok(None) => return false,
            Ok(Some(0)) => {}
            Ok(Some(segments)) => log::info!(segments; "removed expired audit segments"),
            Err(error) => fatal("remove old audit segments", &error),
        }
        let first = self
            .store
            .reader()
            .trail()
            .and_then(|cut| cut.first_record());
        self.fingerprints.send_modify(|own| {
            own.first_record = first.ok();
            own.expired_records = start.expired;
        });
        true
    }
}

fn wait_for_log(applied: u64, inbox: &Inbox, logged: &LoggedCommit) {
    while !logged.wait(applied, Duration::ZERO) {
        inbox.log_commit();
        // In two halves, so that a process that was only paused does not blame its disk.
        if !(0..2).any(|_| logged.wait(applied, LOG_PATIENCE / 2)) {
            log::warn!(applied; "the log is slow to record the commit index");
        }
    }
}
