//! Who gets room, who waits, and who is refused.

use std::ops::Range;
use std::path::Path;

use izar_formats::model::weights::WeightSource;
use izar_models::training::LoraTrainingState;

use super::*;

/// A cache whose adapters all have the same file. An order has the number of its adapter.
struct Bench {
    cache: AdapterCache,
    base: LoraBaseModel,
    file: Vec<u8>,
    now: Instant,
}

fn name(number: u64) -> ItemId {
    format!("{number:032x}").parse().unwrap()
}

impl Bench {
    fn holding(adapters: usize) -> Self {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/llama");
        let base =
            LoraBaseModel::from_weights(&WeightSource::open(Path::new(folder)).unwrap()).unwrap();
        let adapter = LoraTrainingState::new(&base, 2).adapter;
        Self {
            cache: AdapterCache::new(adapters * 2 * adapter.weights().count(), 1),
            base,
            file: adapter.to_bytes(),
            now: Instant::now(),
        }
    }

    fn send(
        &mut self,
        number: u64,
        range: Range<usize>,
    ) -> Result<Option<FineTuningWorkerResponse>, String> {
        let part = AdapterUploadPart {
            offset: range.start,
            total: self.file.len(),
            bytes: self.file[range].to_vec(),
        };
        self.cache
            .put_part(self.now, &self.base, number, name(number), part)
    }

    fn put(&mut self, number: u64) -> Vec<(u64, &'static str)> {
        assert_eq!(self.send(number, 0..self.file.len()), Ok(None));
        self.after(Duration::ZERO)
    }

    fn get(&mut self, number: u64) -> Option<LoadedLora> {
        self.cache.get(self.now, name(number))
    }

    fn after(&mut self, time: Duration) -> Vec<(u64, &'static str)> {
        self.now += time;
        self.cache.expire(self.now);
        let word = |event: JobEvent| match event {
            JobEvent::Tuned(FineTuningWorkerResponse::Stored { base }) => {
                base.map_or("begun", |_| "stored")
            }
            JobEvent::Failed {
                retryable: true, ..
            } => "retry",
            other => panic!("{other:?}"),
        };
        let events = self.cache.poll(self.now, &self.base).into_iter();
        events
            .map(|(number, event)| (number, word(event)))
            .collect()
    }
}

#[test]
fn an_idle_adapter_makes_room_before_one_that_is_in_use() {
    let mut bench = Bench::holding(2);
    bench.put(1);
    let _running = bench.get(1).unwrap();
    bench.put(2);
    bench.after(MIN_ADAPTER_RESIDENCY);
    assert_eq!(bench.put(3), [(3, "stored")]);
    assert_eq!(
        [1, 2, 3].map(|n| bench.get(n).is_some()),
        [true, false, true]
    );
}

#[test]
fn adapters_beyond_the_budget_take_turns() {
    let mut bench = Bench::holding(1);
    bench.put(1);
    assert_eq!(bench.put(2), []);
    let running = bench.get(1).expect("it has its turn");
    assert_eq!(bench.after(MIN_ADAPTER_RESIDENCY), []);
    assert!(bench.get(1).is_none(), "new jobs would starve the other");
    assert_eq!(bench.put(1), []);
    drop(running);
    assert_eq!(bench.after(ADAPTER_POLL_INTERVAL), [(2, "stored")]);
    assert_eq!(bench.after(MIN_ADAPTER_RESIDENCY), [(1, "stored")]);
}

#[test]
fn waiting_is_limited_in_time_and_number() {
    let mut bench = Bench::holding(1);
    bench.put(100);
    let _running = bench.get(100).unwrap();
    for number in 0..MAX_WAITING_ADAPTERS as u64 {
        assert_eq!(bench.put(number), []);
    }
    assert_eq!(bench.put(101), [(101, "retry")]);
    (1..MAX_WAITING_ADAPTERS as u64).for_each(|number| bench.cache.cancel(number));
    assert_eq!(bench.after(ADAPTER_ADMISSION_TIMEOUT), [(0, "retry")]);
    assert!(bench.get(100).is_some());
}

#[test]
fn an_abandoned_transfer_loses_its_room() {
    let mut bench = Bench::holding(1);
    let total = bench.file.len();
    assert_eq!(bench.send(1, 0..total - 9), Ok(None));
    assert_eq!(bench.put(2), [(1, "begun")]);
    let repeated = bench.send(1, 0..total - 9);
    assert_eq!(
        repeated,
        Ok(Some(FineTuningWorkerResponse::Stored { base: None }))
    );
    assert_eq!(bench.after(PARTIAL_ADAPTER_EVICTION_GRACE), [(2, "stored")]);
    assert_eq!(
        bench.send(1, total - 9..total),
        Ok(Some(FineTuningWorkerResponse::Missing))
    );
}

#[test]
fn an_adapter_expires_only_after_its_last_sequence() {
    let mut bench = Bench::holding(1);
    bench.put(1);
    let running = bench.get(1).unwrap();
    let weak = running.downgrade();
    bench.after(ADAPTER_AND_RUN_IDLE_TIMEOUT);
    drop(running);
    assert!(!weak.is_dropped());
    bench.after(ADAPTER_AND_RUN_IDLE_TIMEOUT);
    assert!(weak.is_dropped());
}

#[test]
fn an_adapter_that_cannot_fit_is_refused_at_once() {
    let mut bench = Bench::holding(0);
    let refusal = bench.send(1, 0..bench.file.len()).unwrap_err();
    assert!(refusal.contains("budget for adapters"), "{refusal}");
}

#[test]
fn a_host_without_memory_takes_no_new_adapter_but_serves_the_old() {
    let mut bench = Bench::holding(2);
    bench.put(1);
    bench.after(MIN_ADAPTER_RESIDENCY);
    bench.cache.set_free_memory(0);
    assert_eq!(bench.put(2), [(2, "retry")]);
    assert!(bench.get(1).is_some());
}
