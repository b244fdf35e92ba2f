//! Compares the fingerprints of a site's controllers (`raft/fingerprints`). Pure.

use super::MonitorSnapshot;

/// How the controllers' copies of the replicated state relate.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FingerprintComparison {
    /// A sentence for each pair that differs.
    pub differences: Vec<String>,
    /// Whether every pair was compared. Otherwise an earlier difference may still exist.
    pub is_complete: bool,
}

impl MonitorSnapshot {
    /// Compares each controller with every other one.
    pub fn compare_fingerprints(&self) -> FingerprintComparison {
        let mut differences = Vec::new();
        let mut is_complete = self.readings().count() == self.controllers.len().max(1);
        for (node, ours) in self.readings() {
            if let Some(signer) = &ours.fingerprints.other_trail {
                differences.push(format!("the audit trails of {node} and {signer} differ"));
            }
            for (other, theirs) in self.readings() {
                if let Some((first, last)) =
                    ours.fingerprints.lost_audit_records(&theirs.fingerprints)
                {
                    differences.push(format!(
                        "{node} lacks audit records {first} to {last}, which {other} has"
                    ));
                }
            }
            for (other, theirs) in self.readings().filter(|(other, _)| *other > node) {
                match ours.fingerprints.has_same_rows(&theirs.fingerprints) {
                    Some(true) => {}
                    Some(false) => {
                        differences.push(format!("the states of {node} and {other} differ"))
                    }
                    None => is_complete = false,
                }
            }
        }
        FingerprintComparison {
            differences,
            is_complete,
        }
    }
}
