//! Lets a test replay a reference model's top-k scores, so that another model selects the same experts and keys. Only
//! tests record or replay scores, and the part for GPUs exists only in builds for tests.
//!
//! Where two scores are nearly equal, any rounding can change a top-k selection, and with it the rest of a sequence. A
//! comparison could then not tell rounding from a fault. So the reference's scores are
//! [recorded](RecordedTopKScores::record), and in a model that [replays](TopKScoreReplay) them, each score that is near the
//! reference's is replaced by it. Any other score stays, so a wrong router or indexer still selects wrongly. The top-k
//! code itself is the usual one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use izar_common::wire::agent::ComputeDevice;

/// The scores of all routers and indexers in one step, for each of its rows.
#[derive(Debug, Default)]
pub struct RecordedTopKScores(BTreeMap<TopKScorerId, Vec<Vec<f32>>>);

/// Makes a model replay recorded scores. The CUDA graphs that are captured meanwhile read its memory, so use a newly
/// loaded model, and drop the model first. Only one may exist for GPUs at a time.
pub struct TopKScoreReplay {
    targets: Arc<ReferenceScoresByScorer>,
    device: ComputeDevice,
}

/// The kind of module that computes scores for a top-k selection.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TopKScorerKind {
    Router,
    Indexer,
}

/// Identifies a scorer within a step. A plain count would not do, because a CPU skips V4's indexers while they drop no
/// key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopKScorerId {
    routers_before: usize,
    /// Its number among the indexers since the last router, or 0 for a router.
    indexer: usize,
}

/// Counts the scorers that a model has run in a step.
#[derive(Debug, Default)]
pub(crate) struct ScoreReplayCursor {
    routers: usize,
    indexers: usize,
}

/// The scores that a replay expects of all scorers.
pub(crate) struct ReferenceScoresByScorer {
    pub by_scorer: BTreeMap<TopKScorerId, ReferenceTopKScores>,
    routers: usize,
}

/// The reference's scores of one scorer. A row that had nothing to select has none.
pub(crate) struct ReferenceTopKScores {
    pub rows: Vec<Vec<f32>>,
    pub tolerance: f32,
}

/// Records or replays the scores of one scorer on the CPU, from any thread that computes them.
pub(crate) struct ScoreReplayHook(Option<(ScoreReplayMode, TopKScorerId)>);

#[derive(Clone)]
enum ScoreReplayMode {
    Record(Arc<Mutex<RecordedTopKScores>>),
    /// With the recorded row that each row of the step repeats.
    Replay(Arc<ReferenceScoresByScorer>, Arc<[usize]>),
}

thread_local! {
    /// Tests run side by side, so a step on the CPU is known by the thread that started it.
    static CURRENT_SCORE_REPLAY_STEP: RefCell<Option<(ScoreReplayMode, ScoreReplayCursor)>> = const { RefCell::new(None) };
}

impl RecordedTopKScores {
    /// Records one step on the CPU, which must want the logits of all its rows.
    pub fn record<T>(step: impl FnOnce() -> T) -> (T, Self) {
        let scores = Arc::new(Mutex::new(Self::default()));
        let result = run_with_mode(ScoreReplayMode::Record(scores.clone()), step);
        let mut scores = scores.lock().expect("the step has not panicked");
        (result, std::mem::take(&mut *scores))
    }
}

impl TopKScoreReplay {
    /// A score counts as near within `relative_tolerance` times the largest one of its router or indexer.
    pub fn new(
        scores: &RecordedTopKScores,
        relative_tolerance: f32,
        device: ComputeDevice,
    ) -> Self {
        let expect = |(scorer_id, rows): (&TopKScorerId, &Vec<Vec<f32>>)| {
            let magnitudes = rows.iter().flatten().map(|score| score.abs());
            let expected = ReferenceTopKScores {
                tolerance: relative_tolerance * magnitudes.fold(0.0, f32::max),
                rows: rows.clone(),
            };
            (*scorer_id, expected)
        };
        let targets = ReferenceScoresByScorer {
            by_scorer: scores.0.iter().map(expect).collect(),
            routers: scores.0.keys().filter(|id| id.indexer == 0).count(),
        };
        Self {
            targets: Arc::new(targets),
            device,
        }
    }

    /// Runs a step whose rows repeat these recorded `rows`. It must want the logits of all of them.
    pub fn run_step<T>(&self, rows: &[usize], step: impl FnOnce() -> T) -> T {
        if self.device == ComputeDevice::Cpu {
            return run_with_mode(
                ScoreReplayMode::Replay(self.targets.clone(), rows.into()),
                step,
            );
        }
        #[cfg(feature = "cuda-tests")]
        crate::cuda::score_replay::prepare(&self.targets, rows);
        step()
    }
}

#[cfg(feature = "cuda-tests")]
impl Drop for TopKScoreReplay {
    fn drop(&mut self) {
        if self.device != ComputeDevice::Cpu {
            crate::cuda::score_replay::finish();
        }
    }
}

impl ReferenceScoresByScorer {
    /// Like [`ScoreReplayCursor::advance`]. It wraps around after the last router, because a GPU repeats steps.
    pub fn advance(&self, cursor: &mut ScoreReplayCursor, scorer: TopKScorerKind) -> TopKScorerId {
        cursor.routers %= self.routers.max(1);
        cursor.advance(scorer)
    }
}

impl ScoreReplayCursor {
    /// Returns the id of the next scorer.
    fn advance(&mut self, scorer: TopKScorerKind) -> TopKScorerId {
        let routers_before = self.routers;
        match scorer {
            TopKScorerKind::Router => {
                self.routers += 1;
                self.indexers = 0;
            }
            TopKScorerKind::Indexer => self.indexers += 1,
        }
        TopKScorerId {
            routers_before,
            indexer: self.indexers,
        }
    }
}

impl ScoreReplayHook {
    /// Call it once for each scorer, on the thread that runs the step.
    pub fn for_scorer(scorer: TopKScorerKind) -> Self {
        CURRENT_SCORE_REPLAY_STEP.with_borrow_mut(|step| {
            Self(step.as_mut().map(|(mode, cursor)| {
                let scorer_id = match &*mode {
                    ScoreReplayMode::Record(_) => cursor.advance(scorer),
                    ScoreReplayMode::Replay(targets, _) => targets.advance(cursor, scorer),
                };
                (mode.clone(), scorer_id)
            }))
        })
    }

    /// Records or replaces the scores of a row.
    pub fn record_or_replace(&self, row: usize, scores: &mut [f32]) {
        match &self.0 {
            Some((ScoreReplayMode::Record(recorded), scorer_id)) => {
                let mut recorded = recorded.lock().expect("the step has not panicked");
                let rows = recorded.0.entry(*scorer_id).or_default();
                rows.resize(rows.len().max(row + 1), Vec::new());
                rows[row] = scores.to_vec();
            }
            Some((ScoreReplayMode::Replay(targets, rows), scorer_id)) => {
                if let Some(expected) = targets.by_scorer.get(scorer_id) {
                    for (score, reference) in scores.iter_mut().zip(expected.row(rows[row])) {
                        if (*score - reference).abs() <= expected.tolerance {
                            *score = *reference;
                        }
                    }
                }
            }
            None => {}
        }
    }
}

impl ReferenceTopKScores {
    pub fn row(&self, row: usize) -> &[f32] {
        self.rows.get(row).map_or(&[], Vec::as_slice)
    }
}

fn run_with_mode<T>(mode: ScoreReplayMode, step: impl FnOnce() -> T) -> T {
    CURRENT_SCORE_REPLAY_STEP.set(Some((mode, ScoreReplayCursor::default())));
    let result = step();
    CURRENT_SCORE_REPLAY_STEP.set(None);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_score_near_the_reference_is_replaced() {
        let route = |scores: &[f32]| {
            let hook = ScoreReplayHook::for_scorer(TopKScorerKind::Router);
            let mut scores = scores.to_vec();
            for (row, scores) in scores.chunks_mut(2).enumerate() {
                hook.record_or_replace(row, scores);
            }
            scores
        };
        let (_, scores) = RecordedTopKScores::record(|| route(&[1.0, 2.0, 9.9, 10.0]));
        let replay = TopKScoreReplay::new(&scores, 0.1, ComputeDevice::Cpu);
        assert_eq!(replay.run_step(&[1], || route(&[10.2, 8.0])), [9.9, 8.0]);
        assert_eq!(route(&[10.2, 8.0]), [10.2, 8.0], "outside of a step");
    }
}
