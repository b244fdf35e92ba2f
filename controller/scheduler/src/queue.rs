//! The queue of one deployment on one controller: requests that wait for a place in a worker's
//! batch.
//!
//! The most urgent class comes first, but one of every `BATCH_EVERY` dispatches goes to class
//! `Batch`, so that it does not starve. Within a class, tenants share by weight, measured in tokens
//! (start-time fair queueing, Goyal et al. 1996): a tenant that was idle starts level with the
//! others and gains nothing by having waited. Within a tenant, projects take turns, and then end
//! users, while explicit deadlines keep their order (`line`). A request that cannot meet its deadline
//! is refused when it arrives, rather than computed for nobody.
//!
//! Pure: times are arguments. Soft state: if the controller fails, only the waiting requests are
//! lost. The queue never sees the content of a request.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use izar_common::chat::Class;
use izar_common::id::{ProjectId, TenantId};

pub mod estimate;
mod forecast;
mod lane;
mod line;
mod outlook;
mod rota;
#[cfg(test)]
mod tests;

use estimate::{Guess, Lesson, Size};
use forecast::Forecast;
use lane::{Entry, Key, Lane, Sum};
use line::Line;
use outlook::{Other, Outlook, Sight};

/// Requests that may wait for one deployment. This is half of the turns that a controller accepts
/// by default (`limits.turns`), so that one deployment cannot take them all. At a few KiB each,
/// they take some megabytes.
pub const ENTRIES: usize = 2048;
/// Requests of one tenant that may wait. A single tenant leaves half of the queue to others, so
/// that these need not displace anyone.
pub const TENANT_ENTRIES: usize = ENTRIES / 2;

/// One of this many dispatches goes to class `Batch` while any request of that class waits.
pub const BATCH_EVERY: u32 = 10;

/// Time for the whole answer of an urgent request. This class is for answers that are useless
/// later.
pub const URGENT_WITHIN: Duration = Duration::from_millis(200);
/// How long interactive requests wait at most; nobody reads along for longer. Batch requests could
/// wait longer, but a connection without any data does not live longer than `BATCH_WAIT`.
pub const INTERACTIVE_WAIT: Duration = Duration::from_secs(120);
pub const BATCH_WAIT: Duration = Duration::from_secs(600);

/// Time that is reserved before a deadline for sending the answer to the client.
pub const WAY_BACK: Duration = Duration::from_millis(5);
/// Expected waiting times are multiplied by this, because later requests may overtake and jobs may
/// take longer than expected.
const CAUTION: f64 = 1.25;
/// A job that has exceeded its expected time is expected to take this fraction of its running time
/// more.
const OVERDUE: f64 = 0.1;
/// A tenant still counts as active for this long after its last request.
const SHARES: Duration = Duration::from_secs(1);
/// The longest `retry_after`: predictions beyond it would be guesses.
const RETRY_MOST: Duration = Duration::from_secs(600);

/// Identifies a request that waits or runs.
pub type Ticket = u64;

/// A new request, as far as the queue needs to know it.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    pub class: Class,
    pub tenant: TenantId,
    pub sender: Sender,
    /// The tenant's share relative to others; at least 1.
    pub weight: u32,
    /// When the whole answer must have arrived.
    pub deadline: Option<Instant>,
    pub size: Size,
}

/// Who sends a request, within its tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    pub project: ProjectId,
    /// Tells a project's end users apart. All requests that name none count as one user's.
    pub user: Option<u64>,
}

impl Default for Sender {
    fn default() -> Self {
        Self {
            project: ProjectId::new("default").expect("this is a valid name"),
            user: None,
        }
    }
}

/// The free capacity of a deployment's workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Room {
    /// Replicas that are ready.
    pub replicas: u32,
    /// Jobs that may be sent now: the free places in batches, plus a few, so that no worker waits
    /// for its next job.
    pub free: u32,
    /// Additional jobs that only urgent requests may use.
    pub reserve: u32,
    /// Urgent jobs that may run at the same time.
    pub urgent: u32,
}

/// The decision about a new request.
#[derive(Debug, Clone, PartialEq)]
pub enum Admission {
    Dispatched(Ticket),
    /// The request waits, and a verdict follows. `ahead` counts the waiting requests of its class
    /// and of more urgent ones.
    Waits {
        ticket: Ticket,
        ahead: u32,
    },
    Refused(Refusal),
}

/// The decision about a request that waited.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    Dispatched,
    Refused(Refusal),
}

/// Why a request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The queue is full.
    Full,
    /// The tenant has used up its part of the queue.
    TenantFull,
    /// A tenant, project or user that has less than its share needed the room.
    Displaced,
    /// The request would have to wait, or has waited, longer than its class allows.
    Wait,
    /// The answer would not be complete by the deadline.
    Deadline,
    /// No worker is left to compute it.
    Nobody,
}

impl Reason {
    pub fn as_str(self) -> &'static str {
        match self {
            Reason::Full => "queue_full",
            Reason::TenantFull => "tenant_full",
            Reason::Displaced => "displaced",
            Reason::Wait => "wait",
            Reason::Deadline => "deadline",
            Reason::Nobody => "nobody",
        }
    }
}

/// A refusal, with what the client needs to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refusal {
    pub why: Reason,
    /// When such a request would be accepted if no others arrived.
    pub retry_after: Duration,
    /// How long the answer would have taken, including the wait.
    pub expected: Duration,
}

/// A tenant's part in sharing the capacity.
#[derive(Debug)]
struct Account {
    weight: f64,
    /// Virtual time: the tokens that it has received, divided by its weight.
    start: f64,
    /// Its requests that wait.
    waits: u32,
    seen: Instant,
}

/// A request that was dispatched and has not ended.
#[derive(Debug)]
struct Running {
    request: Request,
    guess: Guess,
    begun: Instant,
    /// Jobs per replica when it was dispatched, including its own.
    load: f64,
    /// Whether workers already report its jobs.
    placed: bool,
    /// The period in which its tenant was charged for it.
    charged: Option<u64>,
    /// Whether it runs to test an estimate by which it will be late.
    is_probe: bool,
}

impl Running {
    /// Expected seconds until it ends.
    fn left_s(&self, now: Instant) -> f64 {
        let ran = (now - self.begun).as_secs_f64();
        (self.guess.seconds - ran).max(OVERDUE * ran)
    }
}

/// The queue of one deployment.
#[derive(Debug, Default)]
pub struct Queue {
    tickets: Ticket,
    lanes: [Lane; 3],
    spots: HashMap<Ticket, (Class, TenantId, Key)>,
    /// The latest time at which each request must be dispatched.
    start_by: BTreeSet<(Instant, Ticket)>,
    accounts: BTreeMap<TenantId, Account>,
    /// The virtual time at which new tenants start.
    virtual_time: f64,
    /// When a request last had to wait. `period` counts how often that began anew.
    contended: Option<Instant>,
    period: u64,
    /// Dispatches since the last one of class `Batch`, counted while any request of that class
    /// waits.
    passed_batch: u32,
    running: HashMap<Ticket, Running>,
    /// All running jobs; those among them that no worker reports yet (`unplaced`); and the urgent
    /// ones.
    jobs: u32,
    unplaced: u32,
    urgent: u32,
    /// Seconds of recently dispatched work, by class.
    work: [f64; 3],
    forecast: Forecast,
    /// Other jobs pause for urgent ones, so their times say nothing about those.
    urgent_forecast: Forecast,
    verdicts: Vec<(Ticket, Verdict)>,
}

impl Queue {
    /// Number of waiting requests.
    pub fn len(&self) -> usize {
        self.spots.len()
    }
    pub fn is_empty(&self) -> bool {
        self.spots.is_empty()
    }
    /// Whether nothing waits or runs.
    pub fn is_idle(&self) -> bool {
        self.is_empty() && self.running.is_empty()
    }
    /// Number of waiting requests of a class.
    pub fn waiting(&self, class: Class) -> u32 {
        self.lanes[class as usize].sum().entries
    }
    /// Returns the verdicts since the last call. Each waiting request gets one.
    pub fn verdicts(&mut self) -> Vec<(Ticket, Verdict)> {
        std::mem::take(&mut self.verdicts)
    }
    /// When to call `turn` again at the latest.
    pub fn due(&self) -> Option<Instant> {
        self.start_by.first().map(|(at, _)| *at)
    }

    /// Dispatches a new request, lets it wait, or refuses it.
    pub fn offer(&mut self, request: Request, room: Room, now: Instant) -> Admission {
        let load = self.load(request.class, &room);
        let guess = self
            .forecast_of(request.class)
            .estimate
            .guess(request.size, load);
        let free = room.free.saturating_sub(self.unplaced);
        let at_once = match request.class {
            Class::Urgent => {
                self.lanes[Class::Urgent as usize].is_empty()
                    && self.urgent_fits(&request, free, &room)
            }
            _ => self.is_empty() && free > 0,
        };
        if at_once {
            // An urgent request that is alone can make no other one late, so it needs no margin.
            let is_alone = request.class == Class::Urgent && self.urgent == 0;
            let needed_s = if is_alone { guess.seconds } else { guess.most };
            let late = request
                .deadline
                .is_some_and(|deadline| now + seconds(needed_s) + WAY_BACK > deadline);
            if late && !self.forecast_of(request.class).admit_probe(now) {
                return Admission::Refused(self.refusal(
                    Reason::Deadline,
                    &request,
                    &guess,
                    0.0,
                    &room,
                    now,
                ));
            }
            self.tickets += 1;
            let ticket = self.tickets;
            self.start(ticket, request, guess, late, &room, now);
            return Admission::Dispatched(ticket);
        }
        self.queue_up(request, guess, room, now)
    }

    fn queue_up(&mut self, request: Request, guess: Guess, room: Room, now: Instant) -> Admission {
        let entry = Entry {
            ticket: self.tickets + 1,
            arrived: now,
            start_by: start_by(&request, &guess, now),
            request,
            guess,
        };
        let (wait_s, refused) = self.look_ahead(&entry, &room, now);
        let refused = refused.or_else(|| self.make_room(&entry, &room, now).err());
        if let Some(why) = refused {
            return Admission::Refused(self.refusal(
                why,
                &entry.request,
                &guess,
                wait_s,
                &room,
                now,
            ));
        }
        let ticket = entry.ticket;
        self.tickets = ticket;
        self.contend(now);
        let (virtual_time, class) = (self.virtual_time, entry.request.class);
        let account = self.account(&entry.request, now);
        if account.waits == 0 {
            account.start = account.start.max(virtual_time);
        }
        account.waits += 1;
        self.spots
            .insert(ticket, (class, entry.request.tenant.clone(), entry.key()));
        self.start_by.insert((entry.start_by, ticket));
        let ahead = Class::ALL
            .iter()
            .filter(|above| **above <= class)
            .map(|above| self.waiting(*above))
            .sum();
        self.lanes[class as usize].put(entry);
        Admission::Waits { ticket, ahead }
    }

    /// Removes a waiting request. Does nothing if it already has a verdict.
    pub fn leave(&mut self, ticket: Ticket) {
        if self.spots.contains_key(&ticket) {
            self.take(ticket);
        }
    }

    /// Records that workers now report the jobs of a dispatched request.
    pub fn placed(&mut self, ticket: Ticket) {
        if let Some(running) = self
            .running
            .get_mut(&ticket)
            .filter(|running| !running.placed)
        {
            running.placed = true;
            self.unplaced -= running.request.size.choices;
        }
    }

    /// Records the end of a dispatched request. `lesson` says how long it took, if nothing
    /// disturbed it.
    pub fn ended(&mut self, ticket: Ticket, lesson: Option<Lesson>, now: Instant) {
        self.placed(ticket);
        let Some(running) = self.running.remove(&ticket) else {
            return;
        };
        let Running { request, guess, .. } = &running;
        self.jobs -= request.size.choices;
        if request.class == Class::Urgent {
            self.urgent -= request.size.choices;
        }
        if self.forecast_of(request.class).ended(&running, lesson, now) {
            self.guess_again(request.class, running.load);
        }
        if let Some(lesson) = lesson
            && running.charged == Some(self.period)
            && let Some(account) = self.accounts.get_mut(&request.tenant)
        {
            let tokens = f64::from(request.size.prompt_tokens) + f64::from(lesson.answer_tokens);
            account.start += (tokens - guess.tokens) / account.weight;
        }
    }

    /// Applies the new estimate of a class to the requests that were judged by the old one.
    fn guess_again(&mut self, class: Class, load: f64) {
        let estimate = self.forecast_of(class).estimate.clone();
        let shares_it = |other: &Class| (*other == Class::Urgent) == (class == Class::Urgent);
        for running in self.running.values_mut() {
            if shares_it(&running.request.class) {
                running.guess.seconds = estimate.guess(running.request.size, load).seconds;
            }
        }
        for class in Class::ALL.into_iter().filter(shares_it) {
            self.lanes[class as usize].revise(|entry| {
                self.start_by.remove(&(entry.start_by, entry.ticket));
                entry.guess = estimate.guess(entry.request.size, load);
                entry.start_by = start_by(&entry.request, &entry.guess, entry.arrived);
                self.start_by.insert((entry.start_by, entry.ticket));
            });
        }
    }

    /// Refuses waiting requests that can no longer be in time, and dispatches others as far as
    /// there is room.
    pub fn turn(&mut self, room: Room, now: Instant) {
        while let Some(&(at, ticket)) = self.start_by.first()
            && at < now
        {
            let entry = self.take(ticket);
            let why = if entry.start_by < entry.arrived + longest_wait(&entry.request, &entry.guess)
            {
                Reason::Deadline
            } else {
                Reason::Wait
            };
            // Estimate the wait of the same request if it were sent again now.
            let again = Entry {
                arrived: now,
                ..entry.clone()
            };
            let (wait_s, _) = self.look_ahead(&again, &room, now);
            let request = Request {
                deadline: entry
                    .request
                    .deadline
                    .map(|deadline| now + (deadline - entry.arrived)),
                ..entry.request
            };
            let refusal = self.refusal(why, &request, &entry.guess, wait_s, &room, now);
            self.verdicts.push((ticket, Verdict::Refused(refusal)));
        }
        if !self.is_empty() {
            self.contend(now);
        }
        while let Some(ticket) = self.next(&room) {
            let (class, tenant, _) = &self.spots[&ticket];
            self.lanes[*class as usize].pass_turn(tenant);
            let entry = self.take(ticket);
            self.start(ticket, entry.request, entry.guess, false, &room, now);
            self.verdicts.push((ticket, Verdict::Dispatched));
        }
    }

    /// Refuses all waiting requests.
    pub fn refuse_all(&mut self, why: Reason) {
        let mut all: Vec<Ticket> = self.spots.keys().copied().collect();
        all.sort_unstable();
        for ticket in all {
            self.take(ticket);
            let refusal = Refusal {
                why,
                retry_after: Duration::from_secs(1),
                expected: Duration::ZERO,
            };
            self.verdicts.push((ticket, Verdict::Refused(refusal)));
        }
    }

    /// Returns the next request to dispatch, if there is room for one.
    fn next(&self, room: &Room) -> Option<Ticket> {
        let free = room.free.saturating_sub(self.unplaced);
        if let Some(entry) = self.first(Class::Urgent)
            && self.urgent_fits(&entry.request, free, room)
        {
            return Some(entry.ticket);
        }
        if free == 0 {
            return None;
        }
        let batch = self.first(Class::Batch);
        let turn_of_batch = self.passed_batch + 1 >= BATCH_EVERY;
        match self.first(Class::Interactive) {
            Some(entry) if batch.is_none() || !turn_of_batch => Some(entry.ticket),
            _ => batch.map(|entry| entry.ticket),
        }
    }

    /// Returns the first request of the tenant with the lowest virtual time.
    fn first(&self, class: Class) -> Option<&Entry> {
        let start = |tenant: &TenantId| self.accounts[tenant].start;
        let lines = self.lanes[class as usize].lines();
        lines
            .min_by(|a, b| start(a.0).total_cmp(&start(b.0)))?
            .1
            .first()
    }

    fn urgent_fits(&self, request: &Request, free: u32, room: &Room) -> bool {
        free + room.reserve > 0
            && (self.urgent == 0 || self.urgent + request.size.choices <= room.urgent)
    }

    /// Removes a request from the queue.
    fn take(&mut self, ticket: Ticket) -> Entry {
        let (class, tenant, key) = self
            .spots
            .remove(&ticket)
            .expect("a waiting entry has a spot");
        let entry = self.lanes[class as usize].take(&tenant, &key);
        self.start_by.remove(&(entry.start_by, ticket));
        self.accounts
            .get_mut(&tenant)
            .expect("a waiting tenant has an account")
            .waits -= 1;
        entry
    }

    /// Records a dispatch.
    fn start(
        &mut self,
        ticket: Ticket,
        request: Request,
        guess: Guess,
        is_probe: bool,
        room: &Room,
        now: Instant,
    ) {
        let load = self.load(request.class, room);
        let contended = self.contended.is_some_and(|last| last + SHARES > now);
        let charged = contended.then_some(self.period);
        if contended {
            let account = self.account(&request, now);
            account.start += guess.tokens / account.weight;
            let waiting = self.accounts.values().filter(|account| account.waits > 0);
            let least = waiting.map(|account| account.start).min_by(f64::total_cmp);
            self.virtual_time = self.virtual_time.max(least.unwrap_or(0.0));
        }
        match request.class {
            _ if self.lanes[Class::Batch as usize].is_empty() => self.passed_batch = 0,
            Class::Batch => self.passed_batch = 0,
            _ => self.passed_batch += 1,
        }
        if request.class == Class::Urgent {
            self.urgent += request.size.choices;
        }
        self.jobs += request.size.choices;
        self.unplaced += request.size.choices;
        for (class, work) in self.work.iter_mut().enumerate() {
            // This average covers about the last hundred dispatches.
            *work = 0.99 * *work
                + if class == request.class as usize {
                    guess.seconds
                } else {
                    0.0
                };
        }
        self.running.insert(
            ticket,
            Running {
                request,
                guess,
                begun: now,
                load,
                placed: false,
                is_probe,
                charged,
            },
        );
    }

    /// Returns the tenant's account. A new one starts level with the others.
    fn account(&mut self, request: &Request, now: Instant) -> &mut Account {
        let start = self.virtual_time;
        if !self.accounts.contains_key(&request.tenant) {
            // Forget tenants that neither wait nor have received more than their share.
            self.accounts.retain(|_, account| {
                account.waits > 0 || account.start > start || account.seen + SHARES > now
            });
        }
        let weight = f64::from(request.weight.max(1));
        let new = || Account {
            weight,
            start,
            waits: 0,
            seen: now,
        };
        let account = self
            .accounts
            .entry(request.tenant.clone())
            .or_insert_with(new);
        (account.weight, account.seen) = (weight, now);
        account
    }

    /// Records that a request has to wait. If none had to for a while, all accounts are reset:
    /// dispatches during that time took nothing from other tenants.
    fn contend(&mut self, now: Instant) {
        if self.is_empty() && self.contended.is_none_or(|last| last + SHARES <= now) {
            self.accounts.clear();
            (self.virtual_time, self.period) = (0.0, self.period + 1);
        }
        self.contended = Some(now);
    }

    fn forecast_of(&mut self, class: Class) -> &mut Forecast {
        match class {
            Class::Urgent => &mut self.urgent_forecast,
            Class::Interactive | Class::Batch => &mut self.forecast,
        }
    }

    /// Jobs per replica that share their steps with a new one of this class, including it.
    fn load(&self, class: Class, room: &Room) -> f64 {
        let jobs = match class {
            Class::Urgent => self.urgent,
            Class::Interactive | Class::Batch => self.jobs,
        };
        f64::from(jobs + 1) / f64::from(room.replicas.max(1))
    }

    /// Returns how long a new request would wait, in seconds, and a reason to refuse it: it would
    /// be late itself, or make other requests of its tenant late.
    fn look_ahead(&self, entry: &Entry, room: &Room, now: Instant) -> (f64, Option<Reason>) {
        let request = &entry.request;
        let outlook = self.outlook(entry, room, now);
        let line = self.lanes[request.class as usize].line(&request.tenant);
        let ahead = line.map_or(Sum::default(), |line| line.ahead(entry));
        let wait_s = outlook.wait_s(ahead);
        let by = |wait_s: f64, most: f64| now + seconds(wait_s * CAUTION + most) + WAY_BACK;
        if request
            .deadline
            .is_some_and(|deadline| by(wait_s, entry.guess.most) > deadline)
        {
            return (wait_s, Some(Reason::Deadline));
        }
        if seconds(wait_s) > longest_wait(request, &entry.guess) {
            return (wait_s, Some(Reason::Wait));
        }
        let Some(line) = line.filter(|line| line.has_promise_after(&entry.key())) else {
            return (wait_s, None);
        };
        let mut before = line.before(&entry.key());
        let new = Sum::of(request, &entry.guess);
        for later in line.entries().skip(before.entries as usize) {
            let mut with = before;
            with.add(new);
            let late =
                |own: Sum, deadline: Instant| by(outlook.wait_s(own), later.guess.most) > deadline;
            if later
                .request
                .deadline
                .is_some_and(|deadline| late(with, deadline) && !late(before, deadline))
            {
                return (wait_s, Some(Reason::Deadline));
            }
            before.add(Sum::of(&later.request, &later.guess));
        }
        (wait_s, None)
    }

    fn outlook(&self, entry: &Entry, room: &Room, now: Instant) -> Outlook {
        let (request, class) = (&entry.request, entry.request.class as usize);
        let mut ends = vec![0.0; room.free.saturating_sub(self.unplaced) as usize];
        for running in self.running.values() {
            let left = running.left_s(now);
            ends.extend((0..running.request.size.choices).map(|_| left));
        }
        let mut above = Sum::default();
        self.lanes[..class]
            .iter()
            .for_each(|lane| above.add(lane.sum()));
        let all: f64 = self.work.iter().sum();
        let batch = self.lanes[Class::Batch as usize].sum();
        let takes_turns = request.class == Class::Interactive && batch.entries > 0;
        let shares = |account: &Account| account.waits > 0 || account.seen + SHARES > now;
        let others = self
            .accounts
            .iter()
            .filter(|(tenant, account)| **tenant != request.tenant && shares(account));
        let other = |account: &Account| Other {
            start: account.start.max(self.virtual_time),
            weight: account.weight,
            waits: account.waits > 0,
        };
        let mut of_class = self.lanes[class].sum();
        of_class.add(Sum::of(request, &entry.guess));
        let own = self
            .accounts
            .get(&request.tenant)
            .map_or(0.0, |account| account.start);
        Outlook::new(Sight {
            ends,
            above_part: if all > 0.0 {
                self.work[..class].iter().sum::<f64>() / all
            } else {
                0.0
            },
            above,
            batch_s: takes_turns.then(|| batch.seconds / f64::from(batch.jobs)),
            start: own.max(self.virtual_time),
            weight: f64::from(request.weight.max(1)),
            others: others.map(|(_, account)| other(account)).collect(),
            class: of_class,
        })
    }

    /// Makes room for one more request if the queue is full. It displaces a less urgent request of
    /// the same tenant, or the newest one of the tenant, project or user that exceeds its share most.
    fn make_room(&mut self, entry: &Entry, room: &Room, now: Instant) -> Result<(), Reason> {
        let Some(displaced) = self.to_displace(&entry.request)? else {
            return Ok(());
        };
        let gone = self.take(displaced);
        let wait_s = self.look_ahead(&gone, room, now).0;
        let refusal = self.refusal(
            Reason::Displaced,
            &gone.request,
            &gone.guess,
            wait_s,
            room,
            now,
        );
        self.verdicts.push((displaced, Verdict::Refused(refusal)));
        Ok(())
    }

    fn to_displace(&self, request: &Request) -> Result<Option<Ticket>, Reason> {
        let own = self
            .accounts
            .get(&request.tenant)
            .map_or(0, |account| account.waits);
        let own_full = own as usize >= TENANT_ENTRIES;
        if !own_full && self.len() < ENTRIES {
            return Ok(None);
        }
        let newest = |tenant: &TenantId, least: usize| {
            let lines = self.lanes[least..]
                .iter()
                .rev()
                .filter_map(|lane| lane.line(tenant));
            lines
                .filter_map(Line::most_dispensable)
                .next()
                .map(|entry| entry.ticket)
        };
        if let Some(own) = newest(&request.tenant, request.class as usize + 1) {
            return Ok(Some(own));
        }
        let of_neighbour = || {
            let line = self.lanes[request.class as usize].line(&request.tenant)?;
            Some(line.gives_way_to(&request.sender)?.ticket)
        };
        if own_full {
            return of_neighbour().map(Some).ok_or(Reason::TenantFull);
        }
        let over = |account: &Account| f64::from(account.waits) / account.weight;
        let most = self
            .accounts
            .iter()
            .max_by(|a, b| over(a.1).total_cmp(&over(b.1)));
        let (tenant, account) = most.expect("a full queue has tenants");
        let more = over(account) > f64::from(own + 1) / f64::from(request.weight.max(1));
        if more {
            Ok(newest(tenant, 0))
        } else {
            of_neighbour().map(Some).ok_or(Reason::Full)
        }
    }

    fn refusal(
        &self,
        why: Reason,
        request: &Request,
        guess: &Guess,
        wait_s: f64,
        room: &Room,
        now: Instant,
    ) -> Refusal {
        let left_s = request.deadline.map(|deadline| {
            deadline
                .saturating_duration_since(now + WAY_BACK)
                .as_secs_f64()
        });
        let retry_s = match (why, left_s) {
            // Retry once the requests ahead take that much less time.
            (Reason::Deadline, Some(left_s)) if guess.most <= left_s => {
                wait_s * CAUTION + guess.most - left_s
            }
            // It would be late even without waiting. It may be faster when no other jobs run beside
            // it.
            (Reason::Deadline, _) => self.drained_s(room, now),
            (Reason::Wait, _) => wait_s - longest_wait(request, guess).as_secs_f64(),
            // There is some room again after a tenth of the queue.
            (Reason::Full | Reason::TenantFull | Reason::Displaced | Reason::Nobody, _) => {
                0.1 * self.drained_s(room, now)
            }
        };
        Refusal {
            why,
            retry_after: seconds(retry_s.max(1.0).ceil()).min(RETRY_MOST),
            expected: seconds(wait_s + guess.seconds),
        }
    }

    /// Seconds until everything that runs or waits has ended.
    fn drained_s(&self, room: &Room, now: Instant) -> f64 {
        let left =
            |running: &Running| running.left_s(now) * f64::from(running.request.size.choices);
        let running: f64 = self.running.values().map(left).sum();
        let waiting: f64 = self.lanes.iter().map(|lane| lane.sum().seconds).sum();
        (running + waiting) / f64::from((self.jobs + room.free).max(1))
    }
}

/// How long a request may wait.
fn longest_wait(request: &Request, guess: &Guess) -> Duration {
    match request.class {
        Class::Urgent => URGENT_WITHIN.saturating_sub(seconds(guess.most)),
        Class::Interactive => INTERACTIVE_WAIT,
        Class::Batch => BATCH_WAIT,
    }
}

fn start_by(request: &Request, guess: &Guess, now: Instant) -> Instant {
    let longest = now + longest_wait(request, guess);
    let in_time = |deadline: Instant| {
        deadline
            .checked_sub(seconds(guess.seconds) + WAY_BACK)
            .unwrap_or(now)
    };
    request
        .deadline
        .map_or(longest, |deadline| longest.min(in_time(deadline)))
}

fn seconds(s: f64) -> Duration {
    // Avoids an overflow; no wait is longer than a month.
    Duration::from_secs_f64(s.clamp(0.0, 2_592_000.0))
}
