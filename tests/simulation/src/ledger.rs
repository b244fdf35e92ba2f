//! What clients have asked and were told, and what follows from that. The checks know nothing else.
//!
//! Every exception that the manual makes to a promise is in this file, with the page that makes it.

mod copies;

use std::collections::BTreeSet;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use izar_common::id::{ApiKeyId, TurnId};
use izar_state::partner::losses::DeclaredSiteOutage;
use izar_state::turns::usage::CalendarDay;
use izar_state::turns::user::EndUserDigest;

use crate::checks::register::Access;
use crate::kernel::{self, ProcessId};
use copies::SiteEvents;
pub use copies::{Salvage, SiteEvent};

const MINUTE: Duration = Duration::from_secs(60);
/// How long the tenant `Brief` keeps conversations, and how long audit records are kept.
pub const BRIEF_HOURS: u32 = 1;
const AUDIT_RETENTION: Duration = Duration::from_secs(90 * 86_400);
/// operating.md#clocks, "What cannot be noticed": wrong clocks can make data expire this much earlier.
const CLOCK_ALLOWANCE: Duration = Duration::from_secs(35 * 60);

static LEDGER: LazyLock<Mutex<Ledger>> = LazyLock::new(Mutex::default);

/// Its holder must not wait for anything, because it could be killed meanwhile.
pub fn ledger() -> MutexGuard<'static, Ledger> {
    LEDGER.lock().expect("a panic ends the history")
}

#[derive(Default)]
pub struct Ledger {
    pub things: Vec<Thing>,
    /// Erasures of the whole tenant `Wiped`, or of one of its end users.
    pub wipes: Vec<Wipe>,
    pub turns: Vec<Turn>,
    pub keys: Vec<Key>,
    /// The reads and writes of each site's registers. Each write is also an audited act.
    pub accesses: Vec<Access>,
    site_events: SiteEvents,
    /// The audit records that a surviving site has exported.
    pub exported: BTreeSet<String>,
    /// How many meters there are. See `checks::quota`.
    pub meters: usize,
    /// Those that have a monthly budget instead of a daily quota.
    pub monthly_meters: Vec<usize>,
    /// The latest declaration of a site that then returned with its disks.
    pub repaired_after: Option<DeclaredSiteOutage>,
    /// The controller of each call that has no answer yet.
    pub running_calls: Vec<ProcessId>,
    has_had_wrong_clock: bool,
    /// Whether that began before both sites had a replicated date.
    was_date_unprotected: bool,
    /// Whether the operator had to confirm a date at the end.
    pub was_date_confirmed: bool,
}

/// A site has acknowledged or shown something.
#[derive(Debug, Clone, Copy)]
pub struct Told {
    pub site: usize,
    pub at: Duration,
    /// The other site, if the client was also told that it has it.
    pub replicated_to: Option<usize>,
}

/// A read, or another call whose answer is judged.
#[derive(Debug, Clone, Copy)]
pub struct Look {
    pub site: usize,
    pub began: Duration,
    /// The faults have ended, and the sites say that they have exchanged everything.
    pub is_final: bool,
}

/// The tenants of the checked data. Each has one project and one key of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Kept,
    /// Its conversations and files soon expire.
    Brief,
    /// It is erased as a whole now and then.
    Wiped,
}

/// A file, or a stored turn.
#[derive(Debug, Clone)]
pub struct Thing {
    pub id: TurnId,
    pub owner: Owner,
    pub is_file: bool,
    /// Only the first turn of a conversation has one.
    pub user: Option<EndUserDigest>,
    /// The index of the first turn of its conversation, or its own. Erasing that erases this one too.
    pub root: usize,
    pub content: Vec<u8>,
    /// The end of its encrypted content, by which copies on a disk are found.
    pub mark: Option<[u8; 16]>,
    pub site: usize,
    pub born: Duration,
    pub stored: Vec<Told>,
    pub is_erasure_asked: bool,
    pub erased: Vec<Told>,
}

pub struct Wipe {
    pub began: Duration,
    pub done: Option<Told>,
    pub user: Option<EndUserDigest>,
}

#[derive(Clone)]
pub struct Turn {
    pub id: TurnId,
    pub born: Duration,
    pub is_refused: bool,
    pub opened: Option<Told>,
    pub finished: Option<Told>,
    pub spending: Option<Spending>,
}

/// What a turn takes from a quota.
#[derive(Clone, Copy)]
pub struct Spending {
    pub meter: usize,
    /// Its day, or the last day number of its month.
    pub day: CalendarDay,
    pub site: usize,
    /// No surviving site knew it when one took over the rest of the quota.
    pub is_unknown: bool,
}

#[derive(Clone)]
pub struct Key {
    pub id: ApiKeyId,
    pub created: Option<Told>,
    pub is_revocation_asked: bool,
    pub revoked: Vec<Told>,
}

impl Told {
    pub fn now(site: usize) -> Self {
        Self {
            site,
            at: kernel::now(),
            replicated_to: None,
        }
    }
}

impl Look {
    pub fn now(site: usize, is_final: bool) -> Self {
        Self {
            site,
            began: kernel::now(),
            is_final,
        }
    }
}

impl Owner {
    pub const ALL: [Self; 3] = [Self::Kept, Self::Brief, Self::Wiped];

    pub fn name(self) -> &'static str {
        match self {
            Self::Kept => "kept",
            Self::Brief => "brief",
            Self::Wiped => "wiped",
        }
    }
}

impl Ledger {
    pub fn end_call(&mut self, controller: ProcessId) {
        let place = self.running_calls.iter().position(|id| *id == controller);
        self.running_calls
            .swap_remove(place.expect("the call has begun"));
    }

    pub fn note_wrong_clock(&mut self, is_date_replicated: bool) {
        self.has_had_wrong_clock = true;
        self.was_date_unprotected |= !is_date_replicated;
    }

    pub fn note(&mut self, event: SiteEvent) {
        self.site_events.push(kernel::now(), event);
    }

    pub fn was_a_site_lost(&self) -> bool {
        self.site_events.losses(Duration::MAX).next().is_some()
    }

    /// Whether a look must reflect what was told.
    pub fn binds(&self, told: &Told, look: Look) -> bool {
        self.binds_after(told, look, |kept| kept.backup_began)
    }

    /// The answer that obliges a look to find a thing.
    pub fn promise_to_keep(&self, index: usize, look: Look) -> Option<Told> {
        let thing = &self.things[index];
        let root = &self.things[thing.root];
        let may_be_gone = root.is_erasure_asked
            || (thing.owner == Owner::Wiped && self.may_be_wiped(root))
            || self.may_have_expired(root, look);
        let mut promises = thing.stored.iter().filter(|told| self.binds(told, look));
        promises.next().copied().filter(|_| !may_be_gone)
    }

    /// The answer that forbids a look to find a thing.
    pub fn promise_to_forget(&self, index: usize, look: Look) -> Option<Told> {
        let thing = &self.things[index];
        // encryption.md: a restore undoes the erasures after the newest list.
        let binds = |told: &Told| self.binds_after(told, look, |kept| kept.list_began);
        // encryption.md: an erasure covers all that the site has stored when it applies the erasure.
        let covering = |wipe: &Wipe| {
            let done = wipe.done.filter(|_| thing.owner == Owner::Wiped)?;
            let before_wipe = Look {
                site: done.site,
                began: wipe.began,
                is_final: false,
            };
            thing
                .stored
                .iter()
                .any(|told| self.binds(told, before_wipe))
                .then_some(done)
        };
        let erasures = self.things[thing.root].erased.iter().copied();
        erasures
            .chain(
                self.wipes_over(&self.things[thing.root])
                    .filter_map(covering),
            )
            .find(binds)
    }

    /// Whether an audit record of this age must still exist.
    pub fn is_within_audit_retention(&self, born: Duration) -> bool {
        // Until a site has its date, what is written under a wrong clock ages by that clock.
        !self.was_date_unprotected && kernel::now() - born < AUDIT_RETENTION - self.allowance()
    }

    /// Whether a conversation of this age may have expired at one site, and not yet at the other.
    pub fn may_have_outlasted(&self, age: Duration) -> bool {
        self.was_date_confirmed && self.is_overdue(age)
    }

    /// The calls that a meter was granted in a period, without those that no surviving site knew.
    pub fn known_spending(&self, meter: usize, day: CalendarDay) -> usize {
        let calls = self.calls(meter, day);
        calls
            .filter(|(turn, spending)| turn.opened.is_some() && !spending.is_unknown)
            .count()
    }

    /// The calls that a meter may have been charged in a period.
    pub fn possible_spending(&self, meter: usize, day: CalendarDay) -> usize {
        let calls = self.calls(meter, day);
        calls.filter(|(turn, _)| !turn.is_refused).count()
    }

    /// How often a site was lost before this time.
    pub fn life_at(&self, site: usize, at: Duration) -> usize {
        let losses = self.site_events.losses(at);
        losses.filter(|lost| *lost == site).count()
    }

    fn calls(&self, meter: usize, day: CalendarDay) -> impl Iterator<Item = (&Turn, Spending)> {
        let turns = self.turns.iter();
        turns
            .filter_map(|turn| Some((turn, turn.spending?)))
            .filter(move |(_, spending)| (spending.meter, spending.day) == (meter, day))
    }

    /// backup.md, "Restore": everything after the backup is gone, unless the other site brings it back.
    /// sites.md: by default nothing waits for the other site, so it binds only once they have caught up.
    fn binds_after(&self, told: &Told, look: Look, cut: impl Fn(&Salvage) -> Duration) -> bool {
        // The life that acknowledged may have ended before the client was told.
        let replicated_to = told.replicated_to.filter(|_| look.is_final);
        let told = Told {
            replicated_to,
            ..*told
        };
        let holders = self.site_events.holders(&told, look.began, cut);
        told.at < look.began && holders.iter().any(|it| look.is_final || *it == look.site)
    }

    /// encryption.md: an erasure spares only what its own site stores afterwards.
    fn may_be_wiped(&self, root: &Thing) -> bool {
        let spares =
            |done: Told| done.site == root.site && done.at < root.born && !self.was_a_site_lost();
        self.wipes_over(root)
            .any(|wipe| !wipe.done.is_some_and(spares))
    }

    fn wipes_over(&self, root: &Thing) -> impl Iterator<Item = &Wipe> {
        let wipes = self.wipes.iter();
        wipes.filter(move |wipe| wipe.user.is_none() || wipe.user == root.user)
    }

    fn may_have_expired(&self, root: &Thing, look: Look) -> bool {
        // Until a site has its date, the clock decides, and after a restore it hides overdue conversations.
        let goes_by_clock = self.was_date_unprotected
            || (self.has_had_wrong_clock
                && !look.is_final
                && self.life_at(look.site, look.began) > 0);
        let is_brief = root.owner == Owner::Brief;
        (goes_by_clock && (is_brief || !root.is_file))
            || (is_brief && self.is_overdue(kernel::now() - root.born))
    }

    fn is_overdue(&self, age: Duration) -> bool {
        age >= BRIEF_HOURS * 60 * MINUTE - self.allowance()
    }

    fn allowance(&self) -> Duration {
        CLOCK_ALLOWANCE * self.has_had_wrong_clock.into()
    }
}
