//! `izar backup verify`: reads a backup and the files next to it, and says what they hold and lack.

use anyhow::Context;
use izar_admin_types::storage::Coverage;
use izar_backup::chain::{Beside, Chain};
use izar_backup::load::{NeededModel, verify};
use izar_backup::{Header, erasures, segment};
use izar_common::id::Hash;
use serde::Serialize;

use super::{KeySource, coverage, lists, source};
use crate::{Common, show};

/// The contents of a verified backup.
#[derive(Debug, Serialize)]
struct Verified {
    #[serde(flatten)]
    header: Header,
    /// The files that it inherits from, newest first.
    bases: Vec<String>,
    digest: Hash,
    keys: usize,
    turns: usize,
    open_turns: usize,
    audit_records: u64,
    /// Audit segments that are not stored next to it.
    missing_segments: usize,
    deployments: Vec<String>,
    models: Vec<NeededModel>,
    #[serde(flatten)]
    coverage: Coverage,
}

pub(super) async fn run(file: &str, key: &KeySource, common: &Common) -> anyhow::Result<()> {
    let key = key.load()?;
    let shown = file.to_owned();
    let load = move |name: &str, beside: Beside<'_>| {
        let chain = Chain::open(beside(name)?, &key, beside)?;
        let bases: Vec<_> = chain.bases.iter().map(|base| base.name.clone()).collect();
        let mut loaded = verify(chain)?;
        let mut missing = 0;
        for sealed in &loaded.segments.sealed {
            let name = segment::name_beside(&loaded.header, &loaded.state, sealed);
            match beside(&name).ok() {
                Some(input) => {
                    drop(segment::read(sealed, &key, input).with_context(|| name.clone())?)
                }
                None => {
                    missing += 1;
                    loaded.coverage.missing.push(name);
                }
            }
        }
        let header = &loaded.header;
        if header.conversations {
            let lists = lists::find(&shown, header, &key, beside)?;
            if let Some(locked) = &lists.locked {
                eprintln!("warning: for a restore, {locked}");
            } else if !lists.has_own() {
                loaded.coverage.missing.push("an .izarerased file".into());
            }
            erasures::verify(&lists.usable, &key, beside)?;
        }
        anyhow::Ok((loaded, bases, missing))
    };
    let (loaded, bases, missing_segments) = source::read(file, "verifying", load).await?;
    let (config, models) = (loaded.state.config_snapshot(), loaded.models());
    let verified = Verified {
        bases,
        digest: loaded.summary.digest,
        keys: config.keys.len(),
        turns: loaded.state.turns().count(),
        open_turns: loaded.state.open_turns(),
        audit_records: loaded.records,
        missing_segments,
        deployments: config.deployments.keys().map(ToString::to_string).collect(),
        models,
        header: loaded.header,
        coverage: loaded.coverage,
    };
    show::print(common.json, &verified, human)?;
    coverage::require(&verified.coverage)
}

fn human(v: &Verified) -> String {
    let h = &v.header;
    let verdict = if v.coverage.missing.is_empty() {
        "complete"
    } else {
        "INCOMPLETE"
    };
    let mut out = format!(
        "{verdict}: cluster {}, site {}, life {}, applied {}, taken {} by {} (version {})\n\
         {} keys, {} turns ({} open), {} audit records, deployments: {}\n",
        h.cluster,
        h.site,
        h.incarnation,
        h.applied,
        show::time(h.taken_ms),
        h.node,
        h.version,
        v.keys,
        v.turns,
        v.open_turns,
        v.audit_records,
        if v.deployments.is_empty() {
            "none".to_owned()
        } else {
            v.deployments.join(", ")
        },
    );
    for base in &v.bases {
        out += &format!("inherits from {base}\n");
    }
    out += &models(&v.models);
    out += &coverage::lines(&v.coverage);
    out += &missing_trail(v.missing_segments);
    out
}

/// A warning about audit segments that are missing next to a backup.
pub fn missing_trail(segments: usize) -> String {
    match segments {
        0 => String::new(),
        count => format!(
            "WARNING: {count} audit segments are damaged or missing. Keep the .izaraudit files of a backup's folder with it.\n"
        ),
    }
}

/// A line for each model: whether its files are in the backup.
pub fn models(models: &[NeededModel]) -> String {
    let line = |m: &NeededModel| {
        let here = match (m.text, m.weights) {
            (true, true) => "complete in the backup",
            (true, false) => {
                "its weights are not in the backup. Agents that have them continue to use them; otherwise import it again"
            }
            (false, _) => "not in the backup: import it again",
        };
        format!(
            "model {} {} ({}): {here}\n",
            m.name,
            show::short(&m.revision),
            show::bytes(m.bytes)
        )
    };
    models.iter().map(line).collect()
}
