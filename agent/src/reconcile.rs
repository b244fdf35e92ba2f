//! Compares the workers that should run with those that do, and returns the actions that make them
//! equal. Pure.
//!
//! An assignment names all workers, not changes, so a lost one does no harm: comparing again always
//! gives the right actions.

use std::collections::BTreeMap;

use izar_common::id::WorkerId;
use izar_common::wire::agent::WorkerSpec;

/// A step from the actual to the desired workers.
#[derive(Debug, Clone, PartialEq)]
pub enum ReconcileAction {
    Stop(WorkerId),
    /// Stop the worker of this name, then start the new one, which needs the old one's memory.
    Replace(WorkerSpec),
    Start(WorkerSpec),
}

/// Returns the actions in order. Stops come first, because they free memory.
pub fn reconcile(
    desired: &[WorkerSpec],
    actual: &BTreeMap<WorkerId, WorkerSpec>,
) -> Vec<ReconcileAction> {
    // If two specs had the same name, the first would count; controllers never send that.
    let mut by_id = BTreeMap::new();
    for spec in desired {
        by_id.entry(&spec.worker).or_insert(spec);
    }
    let stops = actual
        .keys()
        .filter(|id| !by_id.contains_key(id))
        .cloned()
        .map(ReconcileAction::Stop);
    let changed = by_id.values().filter(|spec| {
        actual
            .get(&spec.worker)
            .is_some_and(|running| running != **spec)
    });
    let missing = by_id
        .values()
        .filter(|spec| !actual.contains_key(&spec.worker));
    stops
        .chain(changed.map(|spec| ReconcileAction::Replace((*spec).clone())))
        .chain(missing.map(|spec| ReconcileAction::Start((*spec).clone())))
        .collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use izar_common::id::Hash;
    use izar_common::manifest::{ManifestFileEntry, ModelFormat, ModelManifest};
    use izar_common::wire::agent::EngineOptions;

    /// Parses words of the form `worker` or `worker/revision`.
    pub fn specs(words: &str) -> Vec<WorkerSpec> {
        let spec = |word: &str| {
            let (worker, revision) = word.split_once('/').unwrap_or((word, "1"));
            WorkerSpec {
                worker: worker.parse().unwrap(),
                deployment: "m".parse().unwrap(),
                revision: Hash([revision.parse().unwrap(); 32]),
                manifest: ModelManifest {
                    name: "m".into(),
                    kind: ModelFormat::Echo {
                        first_token_us: 0,
                        next_token_us: 0,
                    },
                    files: Vec::new(),
                    text: ManifestFileEntry {
                        name: "text".into(),
                        hash: Hash([0; 32]),
                        bytes: 0,
                    },
                    context: 1,
                    vocabulary: 1,
                    architecture: "echo".into(),
                    encryption: None,
                },
                engine: EngineOptions::default(),
            }
        };
        words.split_whitespace().map(spec).collect()
    }

    fn check(wanted: &str, actual: &str, expected: &str) {
        let wanted = specs(wanted);
        let mut running: BTreeMap<_, _> = specs(actual)
            .into_iter()
            .map(|spec| (spec.worker.clone(), spec))
            .collect();
        let actions = reconcile(&wanted, &running);
        let words = actions.iter().map(|action| match action {
            ReconcileAction::Stop(id) => format!("-{id}"),
            ReconcileAction::Replace(spec) => format!("~{}/{}", spec.worker, spec.revision.0[0]),
            ReconcileAction::Start(spec) => format!("+{}", spec.worker),
        });
        assert_eq!(words.collect::<Vec<_>>().join(" "), expected);
        for action in actions {
            match action {
                ReconcileAction::Stop(id) => drop(running.remove(&id)),
                ReconcileAction::Replace(spec) | ReconcileAction::Start(spec) => {
                    drop(running.insert(spec.worker.clone(), spec))
                }
            }
        }
        assert_eq!(
            reconcile(&wanted, &running),
            [],
            "comparing again finds nothing to do"
        );
    }

    #[test]
    fn only_differences_become_actions() {
        check("", "", "");
        check("a b", "", "+a +b");
        check("a b", "a b", "");
        check("", "a b", "-a -b");
        check("b c", "a b", "-a +c");
        check("a/2 c", "a/1 b", "-b ~a/2 +c");
        check("a a/2", "", "+a");
    }
}
