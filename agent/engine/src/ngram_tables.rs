//! The step of a start that loads V4.1's n-gram tables into host memory, if they fit, and reports that it advances.
//!
//! It follows the weights, so the tables take only memory that is really left, and a model that fits without them still
//! starts. It is no stage of a GPU, so `IZAR_CARD_TIMEOUT_S` does not limit it.

use std::path::Path;
use std::time::{Duration, Instant};

use izar_common::wire::worker::{LOADING_STEP, LOADING_TABLES_STEP};
use izar_kernels::dry_run;
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_models::Error;
use izar_models::ngram_tables::NgramTables;

use crate::free_memory;

/// An environment variable for tests: the step waits at its beginning while this file exists.
const PAUSE_FILE_ENV: &str = "IZAR_NGRAM_HOLD";
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Far below the minutes after which the step counts as hung.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Other workers may be starting too, so the free memory is checked again after this many bytes.
const MEMORY_CHECK_INTERVAL_BYTES: u64 = 8 << 30;

/// This part of a worker's host memory must stay free, about as much as the planner leaves.
const HEADROOM_DIVISOR: u64 = 10;

/// Loads the tables, or warns that they stay on disk. `host_weight_bytes` are the worker's weights in host memory.
pub fn load(tables: &NgramTables, host_weight_bytes: u64) -> Result<(), Error> {
    let table_bytes = tables.bytes();
    if table_bytes == 0 {
        return Ok(());
    }
    report_progress(0, table_bytes);
    let pause_file = std::env::var_os(PAUSE_FILE_ENV);
    while pause_file
        .as_ref()
        .is_some_and(|file| Path::new(file).exists())
    {
        std::thread::sleep(PAUSE_POLL_INTERVAL);
    }

    // A dry run has no tables to read.
    if !dry_run::is_on() {
        load_while_they_fit(tables, host_weight_bytes)?;
    }
    startup::report(ModelStartupEvent::Began(LOADING_STEP.into()));
    Ok(())
}

fn load_while_they_fit(tables: &NgramTables, host_weight_bytes: u64) -> Result<(), Error> {
    let table_bytes = tables.bytes();
    let mut next_check_bytes = 0;
    let mut reported_at = Instant::now();
    tables.load_into_memory(&mut |done_bytes| {
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            report_progress(done_bytes, table_bytes);
        }
        if done_bytes < next_check_bytes {
            return true;
        }
        next_check_bytes = done_bytes + MEMORY_CHECK_INTERVAL_BYTES;
        let warning = free_memory::read(Path::new("/")).and_then(|free| {
            shortfall_warning(table_bytes, host_weight_bytes, free.bytes + done_bytes)
        });
        let Some(warning) = warning else {
            return true;
        };
        startup::report(ModelStartupEvent::Warning(warning));
        false
    })
}

/// Says why the tables stay on disk, unless they fit into `free_bytes`.
fn shortfall_warning(table_bytes: u64, host_weight_bytes: u64, free_bytes: u64) -> Option<String> {
    let needed_bytes = table_bytes + (table_bytes + host_weight_bytes) / HEADROOM_DIVISOR;
    (needed_bytes > free_bytes).then(|| {
        format!(
            "the n-gram tables need {} MiB of host memory, but {} MiB are free, so they stay on disk, and the disk \
             sets the speed",
            needed_bytes.div_ceil(1 << 20),
            free_bytes >> 20
        )
    })
}

fn report_progress(done_bytes: u64, table_bytes: u64) {
    startup::report(ModelStartupEvent::Began(format!(
        "{LOADING_TABLES_STEP}: {} of {} MiB",
        done_bytes >> 20,
        table_bytes.div_ceil(1 << 20)
    )));
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_tables_leave_headroom_that_grows_with_the_weights_in_host_memory() {
        assert_eq!(shortfall_warning(190 * GIB, 0, 209 * GIB), None);
        assert!(shortfall_warning(190 * GIB, 0, 208 * GIB).is_some());
        assert_eq!(shortfall_warning(190 * GIB, 310 * GIB, 240 * GIB), None);
        assert_eq!(
            shortfall_warning(190 * GIB, 310 * GIB, 209 * GIB).unwrap(),
            "the n-gram tables need 245760 MiB of host memory, but 214016 MiB are free, so they stay on disk, and the \
             disk sets the speed"
        );
    }
}
