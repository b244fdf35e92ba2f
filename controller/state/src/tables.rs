//! The list of all kinds of rows, through which the whole state is stored, loaded and compared.

use izar_common::blob;
use izar_common::id::{Hash, SiteId, TenantId};
use izar_common::wire::{self, Wire};

use crate::access::caching::Epoch;
use crate::access::filters::Filter;
use crate::access::keys::Key;
use crate::access::tenants::{Project, Tenant};
use crate::audit::{LegalHold, TextKey};
use crate::base::head::Head;
use crate::base::names::{self, Nonce, Removal};
use crate::base::rows::{self, Error, FIRST_TYPE, NamedText, Replicated, Row};
use crate::base::text::TextId;
use crate::bulk::{self, Span};
use crate::cluster::alerts::{Alert, Silence};
use crate::cluster::dedupe::Proposer;
use crate::cluster::last_backup::LastBackup;
use crate::cluster::level::Running;
use crate::cluster::revoked::Revocations;
use crate::conversations::Exchange;
use crate::conversations::background::Background;
use crate::deployments::gpus::GpuRecord;
use crate::deployments::models::Model;
use crate::deployments::options::{Asleep, DeploymentOptions};
use crate::deployments::plan::{AgentStanding, Plan};
use crate::deployments::repairs::OpenRepair;
use crate::deployments::{Alias, Deployment};
use crate::erasures::Erasure;
use crate::items::Part;
use crate::turns::quota::Bucket;
use crate::turns::usage::Tally;
use crate::turns::{Remembered, remote};
use crate::{State, partner, sites};

/// All kinds of rows, in the order in which they are stored and loaded. The order must not change.
static KINDS: [Kind; 58] = [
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
    Kind::of::<partner::Partner>(),
    Kind::of::<sites::decisions::Decision>(),
    Kind::of::<sites::outbox::Queued>(),
    Kind::of::<names::Rights>(),
    Kind::of::<names::Loss>(),
    Kind::of::<remote::PartnerTurn>(),
    Kind::of::<Alert>(),
    Kind::of::<Silence>(),
    Kind::of::<Filter>(),
    Kind::of::<Epoch>(),
    Kind::of::<LegalHold>(),
    Kind::of::<TextKey>(),
    Kind::of::<Part>(),
    Kind::of::<DeploymentOptions>(),
    Kind::of::<crate::access::safeguards::Stored>(),
    Kind::of::<Removal>(),
    Kind::of::<Asleep>(),
    Kind::of::<crate::erasures::Sweep>(),
    Kind::of::<sites::walk::Walk>(),
    Kind::of::<crate::cluster::master_keys::Stored>(),
    Kind::of::<crate::cluster::members::Stored>(),
    Kind::of::<crate::items::tags::Stored>(),
    Kind::of::<crate::items::objects::Stored>(),
    Kind::of::<crate::items::objects::Task>(),
    Kind::of::<crate::erasures::Mark>(),
    Kind::of::<crate::cluster::histories::Stored>(),
    Kind::of::<crate::ageing::Stored>(),
    Kind::of::<crate::ageing::Provisional>(),
    Kind::of::<crate::access::controls::Stored>(),
    Kind::of::<crate::deployments::routes::Stored>(),
    Kind::of::<crate::deployments::scaling::Stored>(),
    Kind::of::<crate::turns::usage::archive::Sheet>(),
    Kind::of::<crate::turns::usage::gaps::Stored>(),
    Kind::of::<crate::turns::last_use::Stored>(),
    Kind::of::<crate::deployments::rollouts::Stored>(),
    Kind::of::<sites::conflicts::Stored>(),
];

/// What the value of a row says about it.
#[derive(Debug)]
pub struct Described {
    pub key: Vec<u8>,
    /// Whether a running controller keeps it only on disk.
    pub is_bulk: bool,
    /// The text that it names, with its tenant and its size.
    pub text: Option<NamedText>,
}

/// What can be done with the rows of one kind without knowing their type.
struct Kind {
    wire_type: u16,
    is_bulk: bool,
    resident: fn(&State) -> Vec<Row>,
    texts: fn(&State) -> NamedTexts<'_>,
    load: fn(&mut State, &[u8]) -> Result<(), Error>,
    describe: fn(&[u8]) -> Result<Described, Error>,
}

type NamedTexts<'a> = Box<dyn Iterator<Item = NamedText> + 'a>;

/// A fingerprint of the state at an index of the log. It is the same on all members that have
/// applied the log up to there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    pub applied: u64,
    pub hash: Hash,
}

/// Checks and describes the value of a row.
pub fn describe(frame: &[u8]) -> Result<Described, Error> {
    (Kind::find(frame)?.describe)(frame)
}

pub fn is_bulk(frame: &[u8]) -> Result<bool, Error> {
    Ok(Kind::find(frame)?.is_bulk)
}

/// The keys of all rows that are loaded into memory. Unknown kinds are among them, to be refused.
pub fn resident_spans() -> impl Iterator<Item = Span> {
    let unknown = Span::rows().from(bulk::Key::new(KINDS.len() as u8));
    let resident = KINDS.iter().filter(|kind| !kind.is_bulk);
    resident.map(Kind::span).chain([unknown])
}

/// The same without the kinds that grow with the traffic.
pub fn outline_spans() -> impl Iterator<Item = Span> {
    let large = [
        Remembered::TYPE,
        remote::PartnerTurn::TYPE,
        Tally::TYPE,
        Nonce::TYPE,
    ];
    let small = KINDS
        .iter()
        .filter(move |kind| !kind.is_bulk && !large.contains(&kind.wire_type));
    small.map(Kind::span)
}

impl Kind {
    const fn of<T: Replicated + 'static>() -> Self {
        Self {
            wire_type: T::TYPE,
            is_bulk: T::IS_BULK,
            resident: |state| {
                let mut rows = Vec::new();
                T::each(state, &mut |item| rows.push(Row::of(item)));
                rows
            },
            texts: named_texts::<T>,
            load: |state, frame| decode::<T>(frame)?.load(state),
            describe: |frame| {
                let item = decode::<T>(frame)?;
                Ok(Described {
                    key: rows::key(&item),
                    is_bulk: T::IS_BULK,
                    text: T::NAMED_TEXT.map(|text| text(&item)),
                })
            },
        }
    }

    fn find(frame: &[u8]) -> Result<&'static Self, Error> {
        let wire_type = wire::type_of(frame)?;
        let place = usize::from(wire_type.wrapping_sub(FIRST_TYPE));
        KINDS.get(place).ok_or(Error::Kind(wire_type))
    }

    fn span(&self) -> Span {
        bulk::Key::new((self.wire_type - FIRST_TYPE) as u8).all()
    }
}

fn named_texts<T: Replicated + 'static>(state: &State) -> NamedTexts<'_> {
    let Some(text) = T::NAMED_TEXT else {
        return Box::new(std::iter::empty());
    };
    if T::IS_BULK {
        let rows = state.bulk.rows::<T>(bulk::Key::row::<T>().all());
        return Box::new(rows.map(move |row| text(&row)));
    }
    let mut texts = Vec::new();
    T::each(state, &mut |row| texts.push(text(row)));
    Box::new(texts.into_iter())
}

fn decode<T: Replicated>(frame: &[u8]) -> Result<T, Error> {
    let (item, length) = wire::decode::<T>(frame)?;
    if length != frame.len() {
        return Err(Error::Trailing(frame.len() - length));
    }
    Ok(item)
}

impl State {
    /// Returns every row, in the order of their keys.
    pub fn rows(&self) -> impl Iterator<Item = Row> {
        KINDS.iter().flat_map(move |kind| {
            let stored = kind.is_bulk.then(|| self.bulk.entries(kind.span()));
            let stored = stored.into_iter().flatten().map(Row::from);
            stored.chain((kind.resident)(self))
        })
    }

    /// Returns the fingerprint of all rows.
    pub fn digest(&self) -> Digest {
        let mut hasher = blob::Hasher::default();
        self.rows().for_each(|row| row.hash_into(&mut hasher));
        Digest {
            applied: self.applied,
            hash: hasher.finish(),
        }
    }

    /// Rebuilds the state of `site` as it was at `applied` from the values of its rows, in the order
    /// of their keys. Without any rows, the result is a new state. It keeps even bulk rows in memory.
    pub fn from_rows(
        site: SiteId,
        applied: u64,
        values: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Self, Error> {
        let mut state = State::new(site);
        state.applied = applied;
        for (place, value) in values.into_iter().enumerate() {
            let frame = value.as_ref();
            if place == 0 && wire::type_of(frame)? != Head::TYPE {
                return Err(Error::NoHead);
            }
            if is_bulk(frame)? {
                state.bulk.set(bulk::Key(describe(frame)?.key), frame);
            } else {
                state.load(frame)?;
            }
        }
        for entry in state.bulk.entries(Span::rows()).collect::<Vec<_>>() {
            state.load(&entry.value)?;
        }
        Ok(state)
    }

    /// Loads a stored row into memory, or indexes it if it is a bulk row.
    pub fn load(&mut self, frame: &[u8]) -> Result<(), Error> {
        (Kind::find(frame)?.load)(self, frame)
    }

    /// Every text that exists, with its tenant.
    pub fn texts(&self) -> impl Iterator<Item = (TenantId, TextId)> {
        let all = KINDS.iter().flat_map(move |kind| (kind.texts)(self));
        all.map(|(tenant, id, _)| (tenant, id))
    }

    /// The ids of all texts, sorted.
    #[cfg(test)]
    pub fn text_ids(&self) -> Vec<TextId> {
        let mut ids: Vec<_> = self.texts().map(|(_, id)| id).collect();
        ids.sort_unstable();
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_type_of_a_row_is_its_place_among_the_kinds() {
        let types: Vec<u16> = KINDS.iter().map(|kind| kind.wire_type).collect();
        let places = FIRST_TYPE..FIRST_TYPE + KINDS.len() as u16;
        assert_eq!(types, places.collect::<Vec<_>>());
    }
}
