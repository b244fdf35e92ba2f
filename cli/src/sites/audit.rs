//! `izar sites audit`: verifies this site's audit trail and its copies of the other site's.
//!
//! The controller verifies checksums, and this command the numbering. If both sites show the same SHA-256
//! for the same records, the copy is exact.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use izar_admin_types::audit::{AuditEvent, AuditRecord, is_gap_omitted};
use izar_admin_types::sites::{AuditRecordRun, SiteAuditSegmentPage};
use izar_common::blob::Sha256Hasher;
use izar_common::id::Hash;
use serde::Serialize;
use serde_json::json;

use crate::{GlobalArgs, show};

#[derive(Debug, Args)]
pub struct SitesAuditArgs {
    /// Leave out records with a lower number
    #[arg(long, default_value_t = 1, value_name = "NUMBER")]
    first: u64,
    /// Leave out records with a higher number
    #[arg(long, value_name = "NUMBER")]
    last: Option<u64>,
    /// Also write each trail to this folder, as JSON lines
    #[arg(long, value_name = "DIR")]
    export: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct SiteAuditTrailSummary {
    /// The site, and for a copy also the life that wrote it.
    trail: String,
    first: u64,
    last: u64,
    gaps: u64,
    sha256: Option<Hash>,
}

/// Checks the numbering of an audit trail while it is read, hashes it, and optionally exports it.
struct SiteAuditTrailVerifier {
    summary: SiteAuditTrailSummary,
    hasher: Sha256Hasher,
    export_file: Option<std::io::BufWriter<File>>,
}

pub async fn run(args: SitesAuditArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let seq_range = args.first..=args.last.unwrap_or(u64::MAX);
    let mut trails = BTreeMap::new();
    let mut conflicts = Vec::new();
    let mut missing = Vec::new();
    let mut next = Some(0);
    while let Some(from) = next {
        let page: SiteAuditSegmentPage = globals
            .get_listing(&format!("/v1/sites/audit?from={from}"))
            .await?;
        next = page.next;
        missing = page.missing;
        for AuditRecordRun { life, lines } in page.runs {
            let omitted = life.as_ref().and_then(|life| page.omitted.get(life));
            for line in lines.split_inclusive('\n') {
                let record: AuditRecord =
                    serde_json::from_str(line).context("read an audit record")?;
                if !seq_range.contains(&record.seq) {
                    continue;
                }
                let trail = match trails.entry(life.clone()) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(SiteAuditTrailVerifier::new(
                        &record,
                        life.as_deref(),
                        args.export.as_deref(),
                    )?),
                };
                trail.add(record.seq, line, omitted.map_or(&[], Vec::as_slice))?;
                if matches!(record.what, AuditEvent::Conflict { .. }) {
                    conflicts.push(record);
                }
            }
        }
    }

    let trails: Vec<_> = trails
        .into_values()
        .map(SiteAuditTrailVerifier::finish)
        .collect::<Result<_, _>>()?;
    ensure!(
        !trails.is_empty(),
        "no record lies between --first and --last, so nothing was checked"
    );
    show::print(
        globals.json,
        &json!({"trails": trails, "conflicts": conflicts, "missing": missing}),
        |_| {
            let lacks = missing
                .iter()
                .map(|part| format!("this site lacks {part}\n"));
            format_trails(&trails, &conflicts) + &lacks.collect::<String>()
        },
    )?;
    ensure!(
        trails.iter().all(|trail| trail.gaps == 0),
        "records are missing; they expired or were lost before they could be copied"
    );
    Ok(())
}

impl SiteAuditTrailVerifier {
    fn new(first: &AuditRecord, life: Option<&str>, export: Option<&Path>) -> anyhow::Result<Self> {
        let trail = life.map_or(first.site.to_string(), |life| {
            format!("{}.{life}", first.site)
        });
        let create = |dir: &Path| {
            let path = dir.join(format!("{trail}.jsonl"));
            std::fs::create_dir_all(dir)
                .and_then(|()| File::create_new(&path))
                .with_context(|| format!("create {}", path.display()))
        };
        Ok(Self {
            export_file: export.map(create).transpose()?.map(std::io::BufWriter::new),
            summary: SiteAuditTrailSummary {
                trail,
                first: first.seq,
                last: first.seq.saturating_sub(1),
                gaps: 0,
                sha256: None,
            },
            hasher: Sha256Hasher::default(),
        })
    }

    fn add(&mut self, seq: u64, line: &str, omitted: &[(u64, u64)]) -> anyhow::Result<()> {
        let last = self.summary.last;
        self.summary.gaps += u64::from(seq != last + 1 && !is_gap_omitted(omitted, last, seq));
        self.summary.last = seq;
        self.hasher.update(line.as_bytes());
        self.export_file
            .iter_mut()
            .try_for_each(|file| file.write_all(line.as_bytes()))
            .context("write the export")
    }

    fn finish(mut self) -> anyhow::Result<SiteAuditTrailSummary> {
        self.export_file
            .iter_mut()
            .try_for_each(Write::flush)
            .context("write the export")?;
        Ok(SiteAuditTrailSummary {
            sha256: Some(self.hasher.finish()),
            ..self.summary
        })
    }
}

fn format_trails(trails: &[SiteAuditTrailSummary], conflicts: &[AuditRecord]) -> String {
    let row = |summary: &SiteAuditTrailSummary| {
        vec![
            summary.trail.clone(),
            summary.first.to_string(),
            summary.last.to_string(),
            summary.gaps.to_string(),
            show::or_dash(summary.sha256),
        ]
    };
    let mut text = show::table(
        &["TRAIL", "FIRST", "LAST", "GAPS", "SHA-256"],
        &trails.iter().map(row).collect::<Vec<_>>(),
    );
    for AuditRecord { site, at, what, .. } in conflicts {
        if let AuditEvent::Conflict { subject, conflict } = what {
            text += &format!(
                "{} UTC, conflict at {site}: {} {}: kept {}, lost {}\n",
                show::time(at.ms()),
                json!(subject),
                conflict.field,
                conflict.kept,
                conflict.lost
            );
        }
    }
    text
}
