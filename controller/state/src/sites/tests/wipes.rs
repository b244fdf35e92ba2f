//! A tenant whose data both sites store, back up and wipe, while everything else in the world goes on.
//!
//! The ids of its data have random times. A site may show a thing only if each wipe that it has applied was
//! known where the thing was stored, and in the end it must show all such things.

use anyhow::{Result, ensure};
use izar_common::id::{ContextId, Hash, ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::level;
use rand::prelude::*;

use super::site::Site;
use super::users::key;
use super::{DAY_MS, World};
use crate::access::tenants::{Project, Tenant};
use crate::audit::{self, AuditTextEncryptionKey};
use crate::base::journal::CommandReply;
use crate::base::names::TurnConversationLink;
use crate::base::rejection::CrossSiteRejection;
use crate::base::text::SealedTextId;
use crate::command::{self, Command};
use crate::erasures::ErasureRecord;
use crate::fixture::{close_turn, name};
use crate::items::{self, ItemKind, ProjectItem, ProjectItemPart};
use crate::retention;
use crate::sites::PartnerSiteCommand;

const TENANT: &str = "ward";
/// The site that first needs a project creates it. A new one is needed after this many things.
const THINGS_PER_PROJECT: usize = 40;

/// All that the tenant has ever stored.
#[derive(Default)]
pub struct Ward {
    things: Vec<Thing>,
    /// The life of each site, and its newest list of erasures.
    lists: [(u64, Vec<ErasureRecord>); 2],
}

struct Thing {
    project: ProjectId,
    what: What,
    /// The wipes that its site had applied when it was stored.
    after: Vec<ErasureRecord>,
    /// A restore has removed what was perhaps its only copy.
    may_be_lost: bool,
}

#[derive(Debug)]
enum What {
    Turn(ContextId, TurnId),
    File(Box<ProjectItemPart>),
    TextKey(Hash),
}

fn tenant() -> TenantId {
    name(TENANT)
}

impl Ward {
    pub fn step(&mut self, world: &mut World) -> Result<()> {
        (0..2).for_each(|at| self.follow_life(world, at));
        let any = world.random.random_range(0..2);
        let at = world.off.map_or(any, |off| 1 - off);
        let number = self.things.len() / THINGS_PER_PROJECT;
        let project: ProjectId = name(&format!("w{number}"));
        match world.random.random_range(0..1000) {
            0..150 => self.store(world, at, project)?,
            150..153 => drop(world.apply(
                at,
                Command::Erasures(retention::ErasureCommand::Tenant(tenant())),
            )),
            153..157 => drop(world.apply(
                at,
                Command::Erase {
                    project,
                    turn: None,
                },
            )),
            157..170 => {
                let all = world.sites[at].state.erasures();
                self.lists[at].1 = all.filter(|it| it.tenant == tenant()).collect();
            }
            170..190 => self.import(world, at),
            _ => {}
        }
        for thing in self
            .things
            .iter()
            .rev()
            .take(2)
            .chain(self.things.choose(&mut world.random))
        {
            world.sites.iter().try_for_each(|site| thing.check(site))?;
        }
        Ok(())
    }

    /// Checks the sites after they have exchanged everything.
    pub fn check_end(&self, world: &World) -> Result<()> {
        for site in &world.sites {
            for thing in &self.things {
                thing.check(site)?;
                let what = &thing.what;
                let is_shown = thing.is_shown(site);
                ensure!(
                    is_shown || thing.is_covered(site) || thing.may_be_lost,
                    "no wipe covers {what:?}, but it is gone"
                );
                let text = match what {
                    What::Turn(_, turn) => SealedTextId::exchange(*turn),
                    What::File(part) => part.text_id(),
                    What::TextKey(_) => continue,
                };
                ensure!(
                    is_shown || !site.disk.texts.contains(&text),
                    "the text of {what:?} is left"
                );
            }
        }
        Ok(())
    }

    /// Raises the level of a new life, and repeats its list.
    fn follow_life(&mut self, world: &mut World, at: usize) {
        let (known, list) = &mut self.lists[at];
        let life_number = world.sites[at].state.life_number();
        if std::mem::replace(known, life_number) == life_number {
            return;
        }
        world.sites[at].state.head.level = level::FEATURE_LEVEL_3;
        world.order(at, PartnerSiteCommand::Level(level::FEATURE_LEVEL_3));
        for thing in &mut self.things {
            thing.may_be_lost |= !thing.is_shown(&world.sites[1 - at]);
        }
        world.apply(at, Command::RepeatErasures(list.clone()));
    }

    fn store(&mut self, world: &mut World, at: usize, project: ProjectId) -> Result<()> {
        let key_name = furnish(world, at, &project);
        let ms = world.now_ms - DAY_MS + world.random.random_range(0..2 * DAY_MS);
        let id = TurnId(u128::from(ms) << 80 | u128::from(world.random.random::<u64>()));
        let (what, command) = match world.random.random_range(0..7) {
            0..3 => match turn(world, at, &project, &key_name, id) {
                Some(turn) => turn,
                None => return Ok(()),
            },
            3..6 => file(&world.sites[at], &project, &key_name, id),
            _ => text_key(&project, Hash(world.random.random()), ms),
        };
        let reply = world.apply(at, command);
        let thing = Thing {
            after: world.sites[at].state.applied_wipes(&tenant(), &project),
            project,
            what,
            may_be_lost: false,
        };
        ensure!(
            reply == CommandReply::Done && thing.is_shown(&world.sites[at]),
            "{:?} was not stored: {reply:?}",
            thing.what
        );
        self.things.push(thing);
        Ok(())
    }

    /// Restores an erased file from a backup that was taken right after its upload.
    fn import(&self, world: &mut World, at: usize) {
        if let Some(thing) = self.things.choose(&mut world.random)
            && let What::File(part) = &thing.what
            && thing.is_covered(&world.sites[at])
        {
            world.apply(
                at,
                command::import_part(&thing.after, ProjectItemPart::clone(part), vec![1]),
            );
        }
    }
}

impl Thing {
    fn check(&self, site: &Site) -> Result<()> {
        ensure!(
            !(self.is_shown(site) && self.is_covered(site)),
            "a wipe covers {:?}, but {} shows it",
            self.what,
            site.state.site()
        );
        Ok(())
    }

    fn is_covered(&self, site: &Site) -> bool {
        let is_known = |wipe: &ErasureRecord| {
            let mut known = self.after.iter();
            known.any(|it| it.erasure_id() == wipe.erasure_id() && it.at_ms >= wipe.at_ms)
        };
        let applies = |wipe: &ErasureRecord| {
            wipe.project.as_str() == TENANT || !matches!(self.what, What::File(_))
        };
        let wipes = site.state.applied_wipes(&tenant(), &self.project);
        wipes.iter().any(|wipe| applies(wipe) && !is_known(wipe))
    }

    fn is_shown(&self, Site { state, .. }: &Site) -> bool {
        match &self.what {
            What::Turn(context, turn) => {
                let chain = state.visible_chain(state.chain(&self.project, *context));
                chain.is_some_and(|chain| chain.iter().any(|it| it.turn == *turn))
            }
            What::File(part) => state.is_part_exported(part),
            What::TextKey(id) => state.config.text_keys.contains_key(id),
        }
    }
}

/// Creates the tenant, the project and a key, unless the site has that key. Returns its name.
fn furnish(world: &mut World, at: usize, project: &ProjectId) -> String {
    let life_number = world.sites[at].state.life_number();
    let key_name = format!("{project}-{at}-{life_number}");
    if !world.sites[at].config.keys.contains_key(key_name.as_str()) {
        let project = Project::new(project.clone(), tenant());
        let tenant = Tenant {
            context_hours: 10_000,
            ..Tenant::new(tenant())
        };
        world.apply(at, Command::PutTenant(tenant));
        world.apply(at, Command::PutProject(project.clone()));
        world.apply(at, Command::CreateKey(key(&key_name, &project)));
    }
    key_name
}

/// Opens a turn, unless the site is catching up with its partner.
fn turn(
    world: &mut World,
    at: usize,
    project: &ProjectId,
    key: &str,
    turn: TurnId,
) -> Option<(What, Command)> {
    let mut opening = world.opening(at, project.as_str());
    let continued = opening
        .admission_terms
        .link
        .filter(|link| link.parent.is_some() && world.random.random());
    let link = continued.unwrap_or(TurnConversationLink {
        context: ContextId(turn),
        parent: None,
        branches: true,
    });
    opening.turn = turn;
    opening.tenant = tenant();
    opening.key = name(key);
    opening.admission_terms.link = Some(link);
    if world.apply(at, Command::OpenTurn(opening))
        == CommandReply::Rejected(CrossSiteRejection::CatchingUp.into())
    {
        return None;
    }

    let Command::CloseTurn { outcome, .. } = close_turn(turn.0) else {
        unreachable!()
    };
    let append = Command::AppendTurn {
        turn,
        outcome,
        sealed: vec![1],
    };
    Some((What::Turn(link.context, turn), append))
}

fn file(site: &Site, project: &ProjectId, key: &str, id: TurnId) -> (What, Command) {
    let item = ProjectItem {
        tenant: tenant(),
        project: project.clone(),
        id: ItemId(id),
        kind: ItemKind::File {
            digest: Hash([1; 32]),
        },
        owners: Vec::new(),
        key: name(key),
        site: site.state.site().clone(),
        parts: 1,
        bytes: 0,
    };
    let part = ProjectItemPart {
        item,
        index: 0,
        bytes: 1,
        at_ms: 0,
    };
    (
        What::File(Box::new(part.clone())),
        Command::Items(items::ItemCommand::Put(part, vec![1])),
    )
}

fn text_key(project: &ProjectId, id: Hash, created_ms: u64) -> (What, Command) {
    let key = AuditTextEncryptionKey {
        id,
        tenant: tenant(),
        project: project.clone(),
        created_ms,
        sealed: vec![1],
    };
    (
        What::TextKey(id),
        Command::Audit(audit::AuditCommand::AddTextKey(key)),
    )
}
