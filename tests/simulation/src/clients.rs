//! The clients whose answers are checked. Each call goes to a random controller, even one that is cut off, and
//! does what the API's handler does after it has parsed the request.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use anyhow::Context;
use izar_common::chat::{FinishReason, TokenUsage};
use izar_common::clock::{Hlc, wall_ms};
use izar_common::id::{ApiKeyId, ContextId, Hash, ItemId, TurnId};
use izar_common::wire::Extensible;
use izar_consensus::raft::on_behalf_of;
use izar_state::access::authority::CallerAndRequiredScope;
use izar_state::audit::acts::AdminCallActorAndRequest;
use izar_state::command::{AdminCallEffect, Command, CommandReply};
use izar_state::conversations::TurnConversationLink;
use izar_state::fixture::{self, name};
use izar_state::items::tags::FileMetadataDigests;
use izar_state::items::{self, ItemKind, ProjectItem, ProjectItemPart};
use izar_state::sites::PartnerReplicationMode;
use izar_state::turns::usage::CalendarDay;
use izar_state::turns::user::EndUserDigest;
use izar_state::turns::{TurnOpening, TurnOutcome, TurnQuotaCheckInputs};
use izar_state::{ReplicatedState, Standing, Tenant, retention};
use rand::prelude::*;

use crate::checks::register::Access;
use crate::checks::{data, quota};
use crate::controller::Controller;
use crate::history::pick;
use crate::ledger::{BRIEF_HOURS, Key, Look, Owner, Thing, Told, Turn, Wipe, ledger};
use crate::trace::{self, fail};
use crate::world::{SITE_NAMES, World};
use crate::{commands, kernel};

/// The prompt's and the answer's tokens of every turn.
pub const USAGE: (u32, u32) = (3, 2);
const DAY_MS: u64 = 86_400_000;

/// Calls the controllers until the history ends.
pub fn run(world: &World) {
    let mut random = rand::rng();
    let has_large_files = world.plan.has_large_files;
    world.wait_until(|| world.is_set_up());
    while !world.have_clients_ended.load(SeqCst) {
        let serving = world.those(|server| server.is_serving() && !server.is_retired);
        if let Some(process) = serving
            .choose(&mut random)
            .and_then(|id| world.with(*id, |it| it.process.clone()))
        {
            ledger().running_calls.push(process.id);
            let id = process.id;
            let end = move || ledger().end_call(id);
            let is_submitted = process.submit(async move |controller| {
                if let Err(error) = call(&controller, has_large_files).await {
                    trace::note(format_args!("a call fails: {error:#}"));
                }
                end();
            });
            if !is_submitted {
                end();
            }
        }
        // Calls come in bursts, so that some meet.
        let longest = pick(
            &mut random,
            &[Duration::from_millis(2), 4 * world.plan.call_every],
        );
        std::thread::sleep(random.random_range(Duration::ZERO..longest));
    }
}

async fn call(controller: &Controller, has_large_files: bool) -> anyhow::Result<()> {
    let gate = controller.sites.admission_gate();
    let _work = gate.track_work();
    if let Some(reason) = gate.admission().refusal() {
        anyhow::bail!(reason);
    }
    match rand::random_range(0..100) {
        0..10 => write_register(controller).await,
        10..20 => read_register(controller).await,
        20..36 => chat(controller).await,
        36..46 => upload(controller, has_large_files && rand::random()).await,
        46..60 => read(controller).await,
        60..66 => erase(controller).await,
        66 => wipe(controller, None).await,
        67..70 => create_key(controller).await,
        70..73 => revoke_key(controller).await,
        73..78 => use_key(controller).await,
        78 => wipe(controller, any_user()).await,
        79..82 if ledger().meters > 0 => quota::spend_any(controller).await,
        _ => commands::propose_any(controller).await,
    }
}

/// The text of a register's write in the audit trail.
pub fn act(value: u64) -> String {
    format!("write of {value}")
}

/// The model that only the turn of this number uses.
pub fn model(number: usize) -> String {
    format!("model-{number}")
}

/// The register is a setting that sites do not share: the time for which an agent drains.
fn register(life: usize) -> izar_common::id::NodeId {
    name(&format!("register-{life}"))
}

pub async fn write_register(controller: &Controller) -> anyhow::Result<()> {
    let site = controller.site;
    let began = kernel::now();
    let (index, write) = {
        let mut ledger = ledger();
        let index = ledger.accesses.len();
        let write = Access {
            site,
            life: ledger.life_at(site, began),
            is_write: true,
            value: index as u64 + 1,
            began,
            ended: None,
        };
        ledger.accesses.push(write);
        (index, write)
    };
    let command = Command::SetStanding {
        agent: register(write.life),
        standing: Some(Standing::Draining {
            within_ms: write.value,
        }),
    };
    controller.administer(act(write.value), command).await?;
    ledger().accesses[index].ended = Some(kernel::now());
    trace::note(format_args!("has written {}", write.value));
    Ok(())
}

pub async fn read_register(controller: &Controller) -> anyhow::Result<()> {
    let site = controller.site;
    let began = kernel::now();
    let life = ledger().life_at(site, began);
    controller.raft.read_index().await?;
    let config = controller
        .raft
        .state()
        .read(ReplicatedState::config_snapshot);
    let value = match config.cordon_states.get(&register(life)) {
        Some(Standing::Draining { within_ms }) => *within_ms,
        _ => 0,
    };
    ledger().accesses.push(Access {
        site,
        life,
        is_write: false,
        value,
        began,
        ended: Some(kernel::now()),
    });
    trace::note(format_args!("has read {value}"));
    Ok(())
}

/// A turn, which mostly begins or continues a stored conversation.
async fn chat(controller: &Controller) -> anyhow::Result<()> {
    let is_stored = rand::random_bool(0.8);
    let root = recent(|thing| !thing.is_file).filter(|_| rand::random_bool(0.3));
    let root = root.map(|index| ledger().things[index].root);
    let first = root.map(|index| ledger().things[index].clone());
    let owner = first
        .as_ref()
        .map_or_else(|| pick(&mut rand::rng(), &Owner::ALL), |it| it.owner);

    let mut opening = controller.opening(owner.name());
    let turn = opening.turn;
    let number = add_turn(&mut opening);
    opening.admission_terms.link = is_stored.then(|| TurnConversationLink {
        context: ContextId(first.as_ref().map_or(turn, |it| it.id)),
        parent: first.as_ref().map(|it| it.id),
        branches: true,
    });
    let is_strict = controller.config.partner.is_some() && rand::random_bool(0.3);
    if is_strict {
        opening.admission_terms.replicated = PartnerReplicationMode::Strict;
    }
    // Only a text of several sectors can be torn.
    let bytes = pick(&mut rand::rng(), &[40, 1_500]);
    let thing = is_stored.then(|| add_thing(controller, turn, owner, root, bytes));
    if let Some(index) = thing.filter(|_| root.is_none())
        && let Some(user) = any_user()
    {
        user.add_to(&mut opening.details.parameters);
        ledger().things[index].user = Some(user);
    }

    if let CommandReply::Rejected(rejection) =
        controller.raft.propose(Command::OpenTurn(opening)).await?
    {
        ledger().turns[number].is_refused = true;
        return Err(rejection.into());
    }
    ledger().turns[number].opened = Some(Told::now(controller.site));
    trace::note(format_args!("has opened turn {number}"));
    let answering = rand::random_range(0..300);
    tokio::time::sleep(Duration::from_millis(answering)).await;

    let outcome = finished();
    let end = match thing {
        Some(index) => Command::AppendTurn {
            turn,
            outcome,
            sealed: seal(controller, index).await?,
        },
        None => Command::CloseTurn { turn, outcome },
    };
    controller.propose(end).await?;
    ledger().turns[number].finished = Some(Told::now(controller.site));
    let Some(index) = thing else { return Ok(()) };
    note_stored(controller, index, None);
    if is_strict {
        // sites.md: nothing waits for a site that is lost or away.
        let waits = controller
            .raft
            .state()
            .read(|state| state.check_partner_wait(PartnerReplicationMode::Strict));
        // While the other site leaves or returns, a late acknowledgement is only recorded.
        let is_excused = || {
            let state = controller.raft.state();
            state.read(|state| state.is_only_site_in_service())
        };
        let was_excused = is_excused();
        controller
            .sites
            .confirm_turn(turn, PartnerReplicationMode::Strict)
            .await?;
        if waits != Ok(false) && !was_excused && !is_excused() {
            note_stored(controller, index, controller.partner());
        }
    }
    Ok(())
}

/// Enters a turn into the ledger, and gives it a model of its own. Returns its number.
pub fn add_turn(opening: &mut TurnOpening) -> usize {
    let turns = &mut ledger().turns;
    let number = turns.len();
    opening.deployment = name(&model(number));
    turns.push(Turn {
        id: opening.turn,
        born: kernel::now(),
        is_refused: false,
        opened: None,
        finished: None,
        spending: None,
    });
    number
}

async fn upload(controller: &Controller, is_large: bool) -> anyhow::Result<()> {
    data::catch_up(controller).await?;
    let owner = pick(&mut rand::rng(), &Owner::ALL);
    authenticate(controller, owner)?;
    let bytes = rand::random_range(30..if is_large { 300_000 } else { 3_000 });
    let mut part = controller.file(owner.name());
    let index = add_thing(controller, part.item.id.0, owner, None, bytes);
    ledger().things[index].is_file = true;
    let sealed = seal(controller, index).await?;
    part.bytes = sealed.len() as u32;

    let lifetime_ms = (owner == Owner::Brief).then_some(u64::from(BRIEF_HOURS) * 3_600_000);
    let tag = tag(&part.item, lifetime_ms);

    let _room = controller
        .raft
        .reserve_disk_space(None, sealed.len())
        .await?;
    controller
        .propose(Command::Items(items::ItemCommand::Put(part, sealed)))
        .await?;
    note_stored(controller, index, None);
    controller.propose(tag).await
}

/// What the leader proposes once it has read a file's label.
pub fn tag(file: &ProjectItem, lifetime_ms: Option<u64>) -> Command {
    Command::Items(items::ItemCommand::Tag(vec![Extensible(
        FileMetadataDigests {
            key: rand::random_range(1..3),
            lifetime_ms,
            ..FileMetadataDigests::empty_for(file)
        },
    )]))
}

async fn read(controller: &Controller) -> anyhow::Result<()> {
    let look = Look::now(controller.site, false);
    data::catch_up(controller).await?;
    data::check_keys(controller, look);
    let count = ledger().things.len();
    let old = (count > 0).then(|| rand::random_range(0..count));
    for index in old.into_iter().chain(recent(|_| true)) {
        data::read(controller, index, look).await?;
    }
    Ok(())
}

async fn erase(controller: &Controller) -> anyhow::Result<()> {
    data::catch_up(controller).await?;
    let stored = |thing: &Thing| !thing.stored.is_empty() && !thing.is_erasure_asked;
    let index = any(stored).context("there is nothing to erase")?;
    let index = ledger().things[index].root;
    let owner = ledger().things[index].owner;
    authenticate(controller, owner)?;
    ledger().things[index].is_erasure_asked = true;
    let thing = ledger().things[index].clone();

    let project = name(thing.owner.name());
    let command = if thing.is_file {
        Command::Items(items::ItemCommand::Remove {
            key: name(thing.owner.name()),
            project,
            item: ItemId(thing.id),
        })
    } else {
        Command::Erase {
            project,
            turn: Some(thing.id),
        }
    };
    controller.propose(command).await?;
    ledger().things[index]
        .erased
        .push(Told::now(controller.site));
    trace::note(format_args!("has erased {}", thing.describe(index)));
    Ok(())
}

async fn wipe(controller: &Controller, user: Option<EndUserDigest>) -> anyhow::Result<()> {
    data::catch_up(controller).await?;
    let index = {
        let wipes = &mut ledger().wipes;
        wipes.push(Wipe {
            began: kernel::now(),
            done: None,
            user,
        });
        wipes.len() - 1
    };
    // The tenant has no other project.
    let command = match user {
        Some(user) => retention::ErasureCommand::User(name(Owner::Wiped.name()), vec![user]),
        None if rand::random() => retention::ErasureCommand::Tenant(name(Owner::Wiped.name())),
        None => retention::ErasureCommand::Project(name(Owner::Wiped.name())),
    };
    controller
        .administer("erase a tenant".into(), Command::Erasures(command))
        .await?;
    ledger().wipes[index].done = Some(Told::now(controller.site));
    match user {
        Some(user) => trace::note(format_args!("has erased the user {user}")),
        None => trace::note("has erased the tenant"),
    }
    Ok(())
}

async fn create_key(controller: &Controller) -> anyhow::Result<()> {
    let (index, id) = {
        let keys = &mut ledger().keys;
        let id: ApiKeyId = name(&format!("key-{}", keys.len()));
        keys.push(Key {
            id: id.clone(),
            created: None,
            is_revocation_asked: false,
            revoked: Vec::new(),
        });
        (keys.len() - 1, id)
    };
    controller
        .propose(key(id.as_str(), commands::TENANT))
        .await?;
    ledger().keys[index].created = Some(Told::now(controller.site));
    Ok(())
}

async fn revoke_key(controller: &Controller) -> anyhow::Result<()> {
    let (index, Key { id, .. }) = any_key()?;
    ledger().keys[index].is_revocation_asked = true;
    controller
        .administer("revoke a key".into(), Command::RevokeKey(id.clone()))
        .await?;
    ledger().keys[index]
        .revoked
        .push(Told::now(controller.site));
    trace::note(format_args!("has revoked {id}"));
    Ok(())
}

/// Opens a turn or makes a change with a key that this controller may not know to be revoked.
async fn use_key(controller: &Controller) -> anyhow::Result<()> {
    let (_, key) = any_key()?;
    let look = Look::now(controller.site, false);
    let mut opening = controller.opening(commands::TENANT);
    opening.key = key.id.clone();
    let authority = CallerAndRequiredScope {
        key: Some(key.id.clone()),
        operation: None,
        address: [192, 0, 2, 1].into(),
    };
    if rand::random_bool(0.3) {
        controller.propose(Command::OpenTurn(opening)).await?
    } else {
        on_behalf_of(
            Some(authority),
            controller.propose(Command::ClearCache(None)),
        )
        .await?
    }

    let ledger = ledger();
    if let Some(told) = key.revoked.iter().find(|told| ledger.binds(told, look)) {
        let node = &controller.config.node;
        fail(format_args!(
            "a revoked key has an effect: {node} obeys {}, which was revoked; {told}",
            key.id
        ));
    }
    Ok(())
}

/// Creates a key of the project that has its tenant's name.
pub fn key(id: &str, tenant: &str) -> Command {
    key_created_at(id, tenant, wall_ms())
}

pub fn key_created_at(id: &str, tenant: &str, created_ms: u64) -> Command {
    let Command::CreateKey(mut key) = fixture::create_key(id) else {
        unreachable!("the fixture creates a key");
    };
    key.tenant = name(tenant);
    key.project = name(tenant);
    key.created = Hlc::from_ms(created_ms);
    Command::CreateKey(key)
}

pub fn finished() -> TurnOutcome {
    TurnOutcome::Finished {
        finish: FinishReason::Stop,
        usage: TokenUsage {
            prompt_tokens: USAGE.0,
            completion_tokens: USAGE.1,
            ..TokenUsage::default()
        },
        inexact: false,
        numerics: None,
        details: Box::default(),
    }
}

/// The day that a time is charged to. It is 1,900 years early, so that the sites' digests leave it out as
/// long past: with so small a ledger, each site archives even today's tallies in its own time.
pub fn day_at(ms: u64) -> CalendarDay {
    let today = izar_state::calendar::ZonedDayCache::default().today("UTC", ms);
    CalendarDay(today.day.0 - 19_000_000)
}

/// One of two end users, or none.
pub fn any_user() -> Option<EndUserDigest> {
    rand::random_bool(0.7).then(|| EndUserDigest([rand::random_range(0..2); 14]))
}

/// The state does not check the key of a change to items, and a site that began empty may not know it yet.
fn authenticate(controller: &Controller, owner: Owner) -> anyhow::Result<()> {
    let config = controller.raft.config().borrow().clone();
    anyhow::ensure!(config.keys.contains_key(owner.name()), "the key is unknown");
    Ok(())
}

fn any_key() -> anyhow::Result<(usize, Key)> {
    let keys = ledger().keys.clone().into_iter().enumerate();
    keys.choose(&mut rand::rng()).context("there is no key yet")
}

fn any(is_wanted: impl Fn(&Thing) -> bool) -> Option<usize> {
    let things = &ledger().things;
    (0..things.len())
        .filter(|index| is_wanted(&things[*index]))
        .choose(&mut rand::rng())
}

/// One of the last few things, whose fate is the most likely to be in flight.
fn recent(is_wanted: impl Fn(&Thing) -> bool) -> Option<usize> {
    let things = &ledger().things;
    let wanted = (0..things.len())
        .rev()
        .filter(|index| is_wanted(&things[*index]));
    wanted.take(4).choose(&mut rand::rng())
}

fn add_thing(
    controller: &Controller,
    id: TurnId,
    owner: Owner,
    root: Option<usize>,
    bytes: usize,
) -> usize {
    let things = &mut ledger().things;
    things.push(Thing {
        id,
        owner,
        is_file: false,
        user: None,
        root: root.unwrap_or(things.len()),
        content: vec![things.len() as u8; bytes],
        mark: None,
        site: controller.site,
        born: kernel::now(),
        stored: Vec::new(),
        is_erasure_asked: false,
        erased: Vec::new(),
    });
    things.len() - 1
}

async fn seal(controller: &Controller, index: usize) -> anyhow::Result<Vec<u8>> {
    let thing = ledger().things[index].clone();
    let tenant = Tenant::new(name(thing.owner.name()));
    let sealed = controller
        .keyring
        .seal(&tenant, &thing.text().0, &thing.content)
        .await?;
    ledger().things[index].mark = sealed.last_chunk().copied();
    Ok(sealed)
}

fn note_stored(controller: &Controller, index: usize, replicated_to: Option<usize>) {
    let thing = &mut ledger().things[index];
    thing.stored.push(Told {
        replicated_to,
        ..Told::now(controller.site)
    });
    trace::note(format_args!(
        "has stored {} (replicated: {})",
        thing.describe(index),
        replicated_to.is_some()
    ));
}

impl Controller {
    /// The site that its configuration names as the other one.
    fn partner(&self) -> Option<usize> {
        let partner = &self.config.partner.as_ref()?.site;
        SITE_NAMES.iter().position(|site| *site == partner.as_str())
    }

    /// Succeeds only if the command has taken effect.
    pub async fn propose(&self, command: Command) -> anyhow::Result<()> {
        match self.raft.propose(command).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }

    /// The same as an administrator's act, which the audit trail records.
    pub async fn administer(&self, request: String, command: Command) -> anyhow::Result<()> {
        let call = AdminCallActorAndRequest {
            actor: "unix:root".into(),
            request,
        };
        let effect = AdminCallEffect::Change(command.into());
        self.propose(Command::Administer { call, effect }).await
    }

    /// A new turn of the key, project and tenant of this name.
    pub fn opening(&self, owner: &str) -> TurnOpening {
        let Command::OpenTurn(opening) = fixture::open_turn(0, owner, 0) else {
            unreachable!("the fixture opens a turn");
        };
        let now_ms = self.raft.clock().now().ms();
        TurnOpening {
            turn: TurnId::random(now_ms),
            tenant: name(owner),
            project: name(owner),
            origin: self.raft.origin().clone(),
            admission_terms: TurnQuotaCheckInputs {
                day: day_at(now_ms),
                day_began_ms: now_ms / DAY_MS * DAY_MS,
                rate_ms: now_ms,
                tokens: u64::from(opening.prompt_tokens + opening.max_tokens),
                ..TurnQuotaCheckInputs::default()
            },
            ..opening
        }
    }

    /// The same for the only part of a new file.
    pub fn file(&self, owner: &str) -> ProjectItemPart {
        let project = name(owner);
        let earliest_ms = self
            .raft
            .state()
            .read(|state| state.earliest_item_ms(&project));
        let now_ms = self.raft.clock().now().ms().max(earliest_ms);
        let item = ProjectItem {
            tenant: name(owner),
            project,
            id: ItemId::random(now_ms),
            kind: ItemKind::File {
                digest: Hash([1; 32]),
            },
            owners: Vec::new(),
            key: name(owner),
            site: self.config.site.clone(),
            parts: 1,
            bytes: 0,
        };
        ProjectItemPart {
            item,
            index: 0,
            bytes: 0,
            at_ms: now_ms,
        }
    }
}
