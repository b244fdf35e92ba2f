//! Reads the rows of format 0, and turns them into a state of format 1.
//!
//! Rows whose types are private to `state` are written here as tuples. Their encoding is frozen.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use izar_common::blob::Sha256Hasher;
use izar_common::clock::Hlc;
use izar_common::id::{DeploymentId, Hash, NodeId, ProjectId, SiteId, TenantId, TurnId};
use izar_common::wire::{self, WireMessage};
use izar_state::audit::AuditTrailProgress;
use izar_state::cluster::last_backup::LastBackup;
use izar_state::cluster::level;
use izar_state::deployments::repairs::OpenGpuRepair;
use izar_state::sites::SiteLife;
use izar_state::turns::TurnRecord;
use izar_state::turns::usage::UsageCounts;
use izar_state::{GpuHealthRecord, ReplicatedState, Standing};
use serde::{Deserialize, Serialize};

use super::{decode, encode, types};

/// The frame type of every row of format 0.
const FORMAT0_ROW_FRAME_TYPE: u16 = 65;
/// Frame types of rows of format 1.
const STATE_HEAD_ROW_TYPE: u16 = 0x100;
const TURN_ROW_TYPE: u16 = 0x107;
const PROPOSER_ROW_TYPE: u16 = 0x108;
const ALIAS_ROW_TYPE: u16 = 0x109;
const AGENT_CORDON_STATE_ROW_TYPE: u16 = 0x10a;

/// The state of a site while it is migrated.
pub struct Format0SiteState {
    pub head: Format0HeadRow,
    /// Everything except the head, the turns and the proposers.
    pub config: ReplicatedState,
    pub turns: Format0TurnTable,
    pub proposers: BTreeMap<NodeId, Format0ProposalDedupState>,
}

/// The first row of a state: its site and its counters.
#[derive(Serialize, Deserialize)]
pub struct Format0HeadRow {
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

/// The batches that have taken effect since a controller's newest start. Used to drop repeated proposals.
#[derive(Default, Serialize, Deserialize)]
pub struct Format0ProposalDedupState {
    pub incarnation: u64,
    pub floor: u64,
    pub applied: BTreeSet<u64>,
}

#[derive(Default)]
pub struct Format0TurnTable {
    pub by_id: BTreeMap<TurnId, Format0TurnEntry>,
    pub closed: BTreeMap<u64, TurnId>,
    /// The idempotency keys in use.
    pub idempotency_keys: BTreeSet<Hash>,
}

pub struct Format0TurnEntry {
    pub turn: TurnRecord,
    /// The turn's position in the order of closing, which is 0 while it is open.
    pub close_order: u64,
}

#[derive(Serialize, Deserialize)]
enum Format0Row {
    Head(Format0HeadRow),
    Tenant(types::Format0Tenant),
    Project(types::Format0Project),
    Key(types::Format0ApiKey),
    Model {
        revision: Hash,
        manifest: types::Format0Manifest,
        registered: Hlc,
    },
    Deployment(types::Format0Deployment),
    Plan(types::Format0PlacementPlan),
    Turn {
        opening: types::Format0TurnOpening,
        opened: Hlc,
        closed: Option<(Hlc, types::Format0TurnOutcome)>,
        order: u64,
    },
    Origin(NodeId, Format0ProposalDedupState),
    Alias {
        alias: DeploymentId,
        deployment: DeploymentId,
    },
    Standing(NodeId, Standing),
    Gpu(GpuHealthRecord),
    LastBackup(LastBackup),
    Remedy(OpenGpuRepair),
}

/// Whether a row claims to be of format 0.
pub fn is_format0_row(row: &[u8]) -> bool {
    matches!(wire::type_of(row), Ok(FORMAT0_ROW_FRAME_TYPE))
}

/// The fingerprint of rows, as format 0 computed it.
pub fn digest(rows: &[Vec<u8>]) -> anyhow::Result<Hash> {
    let mut hasher = Sha256Hasher::default();
    for row in rows {
        for part in [&Format0Row::decode(row)?.key(), row] {
            hasher.update(&(part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
    }
    Ok(hasher.finish())
}

impl Format0SiteState {
    /// Reads all rows of a site, in the order of their keys.
    pub fn load(id: &SiteId, rows: &[Vec<u8>]) -> anyhow::Result<Self> {
        let mut rows = rows.iter().map(|row| Format0Row::decode(row));
        let Some(Format0Row::Head(head)) = rows.next().transpose()? else {
            bail!("the first row does not say which site the rows belong to");
        };
        let mut config_rows = vec![head.convert(0, AuditTrailProgress::default())];
        let mut site = Self {
            head,
            config: ReplicatedState::new(id.clone()),
            turns: Format0TurnTable::default(),
            proposers: BTreeMap::new(),
        };

        let mut tenant_of_project = BTreeMap::new();
        for row in rows {
            config_rows.extend(site.convert_row(row?, &mut tenant_of_project)?);
        }
        site.config = ReplicatedState::from_rows(id.clone(), 0, config_rows)?;
        Ok(site)
    }

    /// Returns the state at log entry `applied`, with the audit trail that `audit` describes.
    pub fn finish(
        self,
        applied: u64,
        audit: AuditTrailProgress,
    ) -> anyhow::Result<ReplicatedState> {
        let mut rows = vec![self.head.convert(applied, audit)];
        rows.extend(self.config.rows().skip(1).map(|row| row.value));
        // Format 0 did not count usage, so no turn has been charged.
        let billing = (UsageCounts::default(), SiteLife::default(), false);
        for Format0TurnEntry { turn, close_order } in self.turns.by_id.into_values() {
            rows.push(encode::<TURN_ROW_TYPE>((turn, close_order, billing)));
        }
        rows.extend(self.proposers.into_iter().map(encode::<PROPOSER_ROW_TYPE>));

        let mut state = ReplicatedState::from_rows(self.head.site, applied, rows)?;
        state.assign_setting_versions();
        Ok(state)
    }

    /// Stores a turn or a proposer in this state, and returns any other row in format 1.
    fn convert_row(
        &mut self,
        row: Format0Row,
        tenant_of_project: &mut BTreeMap<ProjectId, TenantId>,
    ) -> anyhow::Result<Option<Vec<u8>>> {
        Ok(Some(match row {
            Format0Row::Head(_) => bail!("the rows have two heads"),
            Format0Row::Tenant(tenant) => encode_row::<izar_state::Tenant>(tenant.into()),
            Format0Row::Project(project) => {
                tenant_of_project.insert(project.id.clone(), project.tenant.clone());
                encode_row::<izar_state::Project>(project.into())
            }
            Format0Row::Key(key) => {
                let tenant = tenant_of_project
                    .get(&key.project)
                    .with_context(|| format!("the project of key {} is missing", key.id))?;
                encode_row(key.convert(tenant.clone()))
            }
            Format0Row::Model {
                revision,
                manifest,
                registered,
            } => {
                let model = izar_state::RegisteredModel {
                    revision,
                    manifest: manifest.into(),
                    registered,
                };
                ensure!(
                    model.manifest.revision() == revision,
                    "model {revision} does not match its manifest"
                );
                encode_row(model)
            }
            Format0Row::Deployment(deployment) => {
                encode_row::<izar_state::Deployment>(deployment.into())
            }
            Format0Row::Plan(plan) => encode_row::<izar_state::PlacementPlan>(plan.into()),
            Format0Row::Alias { alias, deployment } => {
                encode::<ALIAS_ROW_TYPE>((alias, deployment))
            }
            Format0Row::Standing(agent, cordon_state) => {
                encode::<AGENT_CORDON_STATE_ROW_TYPE>((agent, cordon_state))
            }
            Format0Row::Gpu(record) => encode_row(record),
            Format0Row::LastBackup(backup) => encode_row(backup),
            Format0Row::Remedy(repair) => encode_row(repair),
            Format0Row::Turn {
                opening,
                opened,
                closed,
                order,
            } => {
                let turn = TurnRecord {
                    opening: opening.into(),
                    opened,
                    closed: closed.map(|(at, outcome)| (at, outcome.into())),
                };
                self.turns.insert(turn, order);
                return Ok(None);
            }
            Format0Row::Origin(node, progress) => {
                self.proposers.insert(node, progress);
                return Ok(None);
            }
        }))
    }
}

impl Format0TurnTable {
    pub fn insert(&mut self, turn: TurnRecord, close_order: u64) {
        let id = turn.opening.turn;
        if close_order > 0 {
            self.closed.insert(close_order, id);
        }
        self.idempotency_keys.extend(
            turn.opening
                .idempotency
                .map(|idempotency| idempotency.key_hash),
        );
        self.by_id
            .insert(id, Format0TurnEntry { turn, close_order });
    }
}

impl Format0HeadRow {
    /// Encodes the head row of format 1. The log is not migrated, so the row's log indexes are all `applied`.
    fn convert(&self, applied: u64, audit: AuditTrailProgress) -> Vec<u8> {
        let version = Hlc::default();
        let config_index = applied;
        let compacted = applied;
        let text_marks = [0_u64; 3];
        encode::<STATE_HEAD_ROW_TYPE>((
            self.site.clone(),
            self.incarnation,
            self.turn_seq,
            audit,
            self.latest,
            version,
            config_index,
            compacted,
            text_marks,
            level::FEATURE_LEVEL_1,
        ))
    }
}

impl Format0Row {
    fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        decode::<FORMAT0_ROW_FRAME_TYPE, _>(bytes)
            .context("a row is damaged, or is not of format 0")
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

fn encode_row<T: WireMessage>(row: T) -> Vec<u8> {
    wire::to_bytes(&row).into()
}
