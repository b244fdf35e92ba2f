//! Sorts the backups in a place by history. Pure.

use std::collections::BTreeSet;

use izar_backup::Header;
use izar_backup::lineage::{Descent, Lineage};

use crate::place::Stored;

/// The backups in a place, as one site sees them. Those of other sites, damaged ones, and those that
/// cannot be judged are neither its own nor foreign, so nothing removes them.
#[derive(Debug, Default)]
pub struct Survey {
    pub all: Vec<Stored>,
    /// The names of those from the site's past.
    pub own: BTreeSet<String>,
    /// The names of those that another history made under the site's name.
    pub foreign: BTreeSet<String>,
}

impl Survey {
    /// Judges by what a running site knows.
    pub fn by_lineage(all: Vec<Stored>, lineage: &Lineage) -> Self {
        Self::new(all, |header, _| {
            lineage.owns(header).filter(|_| lineage.is_namesake(header))
        })
    }

    /// Judges by headers alone, for the site that made `latest`.
    pub fn by_headers(all: Vec<Stored>, latest: &Header) -> Self {
        Self::new(all, |header, all| {
            let beside = all.iter().flat_map(|one| &one.header);
            let is_own = || Descent::of(header, beside).leads_to(latest);
            header.is_namesake(latest).then(is_own)
        })
    }

    /// The headers of the backups with these names.
    pub fn headers<'a>(&'a self, names: &'a BTreeSet<String>) -> impl Iterator<Item = &'a Header> {
        let named = self.all.iter().filter(|one| names.contains(&one.name));
        named.flat_map(|one| &one.header)
    }

    fn new(all: Vec<Stored>, is_own: impl Fn(&Header, &[Stored]) -> Option<bool>) -> Self {
        let mut own = BTreeSet::new();
        let mut foreign = BTreeSet::new();
        for one in &all {
            match one.header.as_ref().and_then(|header| is_own(header, &all)) {
                Some(true) => {
                    own.insert(one.name.clone());
                    // The trail does not mention a base that was incomplete.
                    own.extend(one.bases(&all).unwrap_or_default());
                }
                Some(false) => {
                    foreign.insert(one.name.clone());
                }
                None => {}
            }
        }
        foreign.retain(|name| !own.contains(name));
        Self { all, own, foreign }
    }
}
