//! Compares the fingerprints of a site's controllers (`raft/state_digests`). Pure.

use super::SiteHealthSnapshot;

/// How the controllers' copies of the replicated state relate.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StateFingerprintComparison {
    /// A sentence for each pair that differs.
    pub differences: Vec<String>,
    /// Whether every pair was compared. Otherwise an earlier difference may still exist.
    pub is_complete: bool,
}

impl SiteHealthSnapshot {
    /// Compares each controller with every other one.
    pub fn compare_fingerprints(&self) -> StateFingerprintComparison {
        let mut differences = Vec::new();
        let mut is_complete = self.readings().count() == self.controllers.len().max(1);
        for (node, ours) in self.readings() {
            if let Some(signer) = &ours.state_digests.diverged_signer {
                differences.push(format!("the audit trails of {node} and {signer} differ"));
            }
            for (other, theirs) in self.readings() {
                if let Some((first, last)) =
                    ours.state_digests.lost_audit_records(&theirs.state_digests)
                {
                    differences.push(format!(
                        "{node} lacks audit records {first} to {last}, which {other} has"
                    ));
                }
            }
            for (other, theirs) in self.readings().filter(|(other, _)| *other > node) {
                match ours.state_digests.has_same_rows(&theirs.state_digests) {
                    Some(true) => {}
                    Some(false) => {
                        differences.push(format!("the states of {node} and {other} differ"))
                    }
                    None => is_complete = false,
                }
            }
        }
        StateFingerprintComparison {
            differences,
            is_complete,
        }
    }
}
