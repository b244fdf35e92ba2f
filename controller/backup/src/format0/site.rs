//! Reads the rows of format 0, and turns them into a state of format 1.
//!
//! Rows whose types are private to `state` are written here as tuples. Their encoding is frozen.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use izar_common::blob::Hasher;
use izar_common::clock::Hlc;
use izar_common::id::{DeploymentId, Hash, NodeId, ProjectId, SiteId, TenantId, TurnId};
use izar_common::wire::{self, Wire};
use izar_state::audit::Progress;
use izar_state::cluster::last_backup::LastBackup;
use izar_state::cluster::level;
use izar_state::deployments::repairs::OpenRepair;
use izar_state::sites::Life;
use izar_state::turns::Turn;
use izar_state::turns::usage::Spent;
use izar_state::{GpuRecord, Standing, State};
use serde::{Deserialize, Serialize};

use super::{decode, encode, types};

/// The frame type of every row of format 0.
const OLD_ROW: u16 = 65;
/// Frame types of rows of format 1.
const HEAD: u16 = 0x100;
const TURN: u16 = 0x107;
const PROPOSER: u16 = 0x108;
const ALIAS: u16 = 0x109;
const STANDING: u16 = 0x10a;

/// The state of a site while it is migrated.
pub struct Site {
    pub head: Head,
    /// Everything except the head, the turns and the proposers.
    pub config: State,
    pub turns: Turns,
    pub proposers: BTreeMap<NodeId, Seen>,
}

#[derive(Serialize, Deserialize)]
pub struct Head {
    site: SiteId,
    pub incarnation: u64,
    config_seq: u64,
    /// Counts the changes of turns.
    pub turn_seq: u64,
    pub audit_seq: u64,
    pub latest: Hlc,
    config_index: u64,
    compacted: u64,
}

/// The batches of a controller's newest start that have taken effect.
#[derive(Default, Serialize, Deserialize)]
pub struct Seen {
    pub incarnation: u64,
    pub floor: u64,
    pub applied: BTreeSet<u64>,
}

#[derive(Default)]
pub struct Turns {
    /// Each turn with its place among the closed ones, which is 0 while it is open.
    pub by_id: BTreeMap<TurnId, (Turn, u64)>,
    pub closed: BTreeMap<u64, TurnId>,
    /// The idempotency keys in use.
    pub names: BTreeSet<Hash>,
}

#[derive(Serialize, Deserialize)]
enum Row {
    Head(Head),
    Tenant(types::Tenant),
    Project(types::Project),
    Key(types::Key),
    Model {
        revision: Hash,
        manifest: types::Manifest,
        registered: Hlc,
    },
    Deployment(types::Deployment),
    Plan(types::Plan),
    Turn {
        opening: types::Opening,
        opened: Hlc,
        closed: Option<(Hlc, types::Outcome)>,
        order: u64,
    },
    Origin(NodeId, Seen),
    Alias {
        alias: DeploymentId,
        deployment: DeploymentId,
    },
    Standing(NodeId, Standing),
    Gpu(GpuRecord),
    LastBackup(LastBackup),
    Remedy(OpenRepair),
}

/// Whether a row claims to be of format 0.
pub fn is_old(row: &[u8]) -> bool {
    matches!(wire::type_of(row), Ok(OLD_ROW))
}

/// The fingerprint of rows, as format 0 computed it.
pub fn digest(rows: &[Vec<u8>]) -> anyhow::Result<Hash> {
    let mut hasher = Hasher::default();
    for row in rows {
        for part in [&Row::read(row)?.key(), row] {
            hasher.update(&(part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
    }
    Ok(hasher.finish())
}

impl Site {
    /// Reads all rows of a site, in the order of their keys.
    pub fn load(id: &SiteId, rows: &[Vec<u8>]) -> anyhow::Result<Self> {
        let mut rows = rows.iter().map(|row| Row::read(row));
        let Some(Row::Head(head)) = rows.next().transpose()? else {
            bail!("the first row does not say which site the rows belong to");
        };
        let mut config = vec![head.convert(0, Progress::default())];
        let mut site = Self {
            head,
            config: State::new(id.clone()),
            turns: Turns::default(),
            proposers: BTreeMap::new(),
        };

        let mut owners = BTreeMap::new();
        for row in rows {
            config.extend(site.take(row?, &mut owners)?);
        }
        site.config = State::from_rows(id.clone(), 0, config)?;
        Ok(site)
    }

    /// Returns the state at entry `applied`, with the trail that `audit` describes.
    pub fn finish(self, applied: u64, audit: Progress) -> anyhow::Result<State> {
        let mut rows = vec![self.head.convert(applied, audit)];
        rows.extend(self.config.rows().skip(1).map(|row| row.value));
        // Format 0 did not count usage, so no turn has been charged.
        let bill = (Spent::default(), Life::default(), false);
        for (turn, order) in self.turns.by_id.into_values() {
            rows.push(encode::<TURN>((turn, order, bill)));
        }
        rows.extend(self.proposers.into_iter().map(encode::<PROPOSER>));

        let mut state = State::from_rows(self.head.site, applied, rows)?;
        state.version_settings();
        Ok(state)
    }

    /// Keeps a turn or a proposer, and returns any other row in format 1.
    fn take(
        &mut self,
        row: Row,
        owners: &mut BTreeMap<ProjectId, TenantId>,
    ) -> anyhow::Result<Option<Vec<u8>>> {
        Ok(Some(match row {
            Row::Head(_) => bail!("the rows have two heads"),
            Row::Tenant(tenant) => frame::<izar_state::Tenant>(tenant.into()),
            Row::Project(project) => {
                owners.insert(project.id.clone(), project.tenant.clone());
                frame::<izar_state::Project>(project.into())
            }
            Row::Key(key) => {
                let tenant = owners
                    .get(&key.project)
                    .with_context(|| format!("the project of key {} is missing", key.id))?;
                frame(key.convert(tenant.clone()))
            }
            Row::Model {
                revision,
                manifest,
                registered,
            } => {
                let model = izar_state::Model {
                    revision,
                    manifest: manifest.into(),
                    registered,
                };
                ensure!(
                    model.manifest.revision() == revision,
                    "model {revision} does not match its manifest"
                );
                frame(model)
            }
            Row::Deployment(deployment) => frame::<izar_state::Deployment>(deployment.into()),
            Row::Plan(plan) => frame::<izar_state::Plan>(plan.into()),
            Row::Alias { alias, deployment } => encode::<ALIAS>((alias, deployment)),
            Row::Standing(agent, standing) => encode::<STANDING>((agent, standing)),
            Row::Gpu(record) => frame(record),
            Row::LastBackup(backup) => frame(backup),
            Row::Remedy(repair) => frame(repair),
            Row::Turn {
                opening,
                opened,
                closed,
                order,
            } => {
                let turn = Turn {
                    opening: opening.into(),
                    opened,
                    closed: closed.map(|(at, outcome)| (at, outcome.into())),
                };
                self.turns.insert(turn, order);
                return Ok(None);
            }
            Row::Origin(node, seen) => {
                self.proposers.insert(node, seen);
                return Ok(None);
            }
        }))
    }
}

impl Turns {
    pub fn insert(&mut self, turn: Turn, order: u64) {
        let id = turn.opening.turn;
        if order > 0 {
            self.closed.insert(order, id);
        }
        self.names.extend(turn.opening.once.map(|once| once.name));
        self.by_id.insert(id, (turn, order));
    }
}

impl Head {
    /// The head of format 1. The log is left behind, so its marks are all at `applied`.
    fn convert(&self, applied: u64, audit: Progress) -> Vec<u8> {
        let version = Hlc::default();
        let (config_index, compacted) = (applied, applied);
        let marks_of_texts = [0_u64; 3];
        encode::<HEAD>((
            self.site.clone(),
            self.incarnation,
            self.turn_seq,
            audit,
            self.latest,
            version,
            config_index,
            compacted,
            marks_of_texts,
            level::FIRST,
        ))
    }
}

impl Row {
    fn read(bytes: &[u8]) -> anyhow::Result<Self> {
        decode::<OLD_ROW, _>(bytes).context("a row is damaged, or is not of format 0")
    }

    fn key(&self) -> Vec<u8> {
        let (kind, id): (u8, &[u8]) = match self {
            Self::Head(_) => (0, &[]),
            Self::Tenant(tenant) => (1, tenant.id.as_str().as_bytes()),
            Self::Project(project) => (2, project.id.as_str().as_bytes()),
            Self::Key(key) => (3, key.id.as_str().as_bytes()),
            Self::Model { revision, .. } => (4, &revision.0),
            Self::Deployment(deployment) => (5, deployment.id.as_str().as_bytes()),
            Self::Plan(_) => (6, &[]),
            Self::Turn { opening, .. } => (7, &opening.turn.0.to_be_bytes()),
            Self::Origin(node, _) => (8, node.as_str().as_bytes()),
            Self::Alias { alias, .. } => (9, alias.as_str().as_bytes()),
            Self::Standing(agent, _) => (10, agent.as_str().as_bytes()),
            Self::Gpu(record) => (11, record.gpu.as_str().as_bytes()),
            Self::LastBackup(_) => (12, &[]),
            Self::Remedy(repair) => (13, &repair.id.to_be_bytes()),
        };
        [&[kind], id].concat()
    }
}

fn frame<T: Wire>(row: T) -> Vec<u8> {
    wire::to_bytes(&row).into()
}
