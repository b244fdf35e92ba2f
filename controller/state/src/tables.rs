//! The list of all kinds of rows, through which the whole state is stored, loaded and compared.

use izar_common::blob;
use izar_common::id::SiteId;
use izar_common::wire::{self, Wire};

use crate::alerts::{Alert, Silence};
use crate::audit::{LegalHold, TextKey};
use crate::background::Background;
use crate::caching::Epoch;
use crate::contexts::Exchange;
use crate::dedupe::Proposer;
use crate::deployments::{Alias, Deployment};
use crate::erasures::Erasure;
use crate::filters::Filter;
use crate::gpus::GpuRecord;
use crate::items::Part;
use crate::keys::Key;
use crate::last_backup::LastBackup;
use crate::level::Running;
use crate::models::Model;
use crate::nonces::Nonce;
use crate::options::{Asleep, DeploymentOptions};
use crate::plan::{AgentStanding, Plan};
use crate::quota::Bucket;
use crate::removals::Removal;
use crate::repairs::OpenRepair;
use crate::revoked::Revocations;
use crate::rows::{Error, Head, Replicated, Row};
use crate::tenants::{Project, Tenant};
use crate::turns::Remembered;
use crate::usage::Tally;
use crate::{Digest, State, sites};

/// All kinds of rows, in the order in which they are stored and loaded. The order must not change.
static KINDS: [Kind; 39] = [
    Kind::of::<Head>(),
    Kind::of::<Tenant>(),
    Kind::of::<Project>(),
    Kind::of::<Key>(),
    Kind::of::<Model>(),
    Kind::of::<Deployment>(),
    Kind::of::<Plan>(),
    Kind::of::<Remembered>(),
    Kind::of::<Proposer>(),
    Kind::of::<Alias>(),
    Kind::of::<AgentStanding>(),
    Kind::of::<GpuRecord>(),
    Kind::of::<LastBackup>(),
    Kind::of::<OpenRepair>(),
    Kind::of::<Running>(),
    Kind::of::<Revocations>(),
    Kind::of::<Tally>(),
    Kind::of::<Bucket>(),
    Kind::of::<Nonce>(),
    Kind::of::<Exchange>(),
    Kind::of::<Erasure>(),
    Kind::of::<Background>(),
    Kind::of::<sites::Partner>(),
    Kind::of::<sites::decisions::Decision>(),
    Kind::of::<sites::feed::Queued>(),
    Kind::of::<sites::rights::Rights>(),
    Kind::of::<sites::losses::Loss>(),
    Kind::of::<sites::turns::PartnerTurn>(),
    Kind::of::<Alert>(),
    Kind::of::<Silence>(),
    Kind::of::<Filter>(),
    Kind::of::<Epoch>(),
    Kind::of::<LegalHold>(),
    Kind::of::<TextKey>(),
    Kind::of::<Part>(),
    Kind::of::<DeploymentOptions>(),
    Kind::of::<crate::safeguards::Stored>(),
    Kind::of::<Removal>(),
    Kind::of::<Asleep>(),
];

/// What can be done with the rows of one kind without knowing their type.
struct Kind {
    wire_type: u16,
    rows: fn(&State) -> Vec<Row>,
    load: fn(&mut State, &[u8]) -> Result<(), Error>,
}

impl Kind {
    const fn of<T: Replicated>() -> Self {
        Self {
            wire_type: T::TYPE,
            rows: |state| {
                let mut rows = Vec::new();
                T::each(state, &mut |item| rows.push(Row::of(item)));
                rows
            },
            load: |state, frame| {
                let (item, length) = wire::decode::<T>(frame)?;
                if length != frame.len() {
                    return Err(Error::Trailing(frame.len() - length));
                }
                item.load(state)
            },
        }
    }
}

impl State {
    /// Returns every row, in the order of their keys.
    pub fn rows(&self) -> impl Iterator<Item = Row> {
        KINDS.iter().flat_map(move |kind| (kind.rows)(self))
    }

    /// Returns the fingerprint of all rows.
    pub fn digest(&self) -> Digest {
        let mut all = Vec::new();
        for Row { key, value } in self.rows() {
            for part in [key, value] {
                all.extend_from_slice(&(part.len() as u64).to_be_bytes());
                all.extend_from_slice(&part);
            }
        }
        Digest {
            applied: self.applied,
            hash: blob::hash(&all),
        }
    }

    /// Rebuilds the state of `site` as it was at `applied` from the values of its rows, in the order
    /// of their keys. Without any rows, the result is a new state.
    pub fn from_rows(
        site: SiteId,
        applied: u64,
        values: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Self, Error> {
        let mut state = State::new(site);
        state.applied = applied;
        for (place, value) in values.into_iter().enumerate() {
            let frame = value.as_ref();
            let wire_type = wire::type_of(frame)?;
            if place == 0 && wire_type != Head::TYPE {
                return Err(Error::NoHead);
            }
            let kind = KINDS
                .iter()
                .find(|kind| kind.wire_type == wire_type)
                .ok_or(Error::Kind(wire_type))?;
            (kind.load)(&mut state, frame)?;
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::FIRST_TYPE;

    #[test]
    fn the_type_of_a_row_is_its_place_among_the_kinds() {
        let types: Vec<u16> = KINDS.iter().map(|kind| kind.wire_type).collect();
        let places = FIRST_TYPE..FIRST_TYPE + KINDS.len() as u16;
        assert_eq!(types, places.collect::<Vec<_>>());
    }
}
