//! The two sites, and pages of their audit trails.

pub use izar_cluster::sites::LONGEST_DRILL_S;
pub use izar_cluster::sites::report::{Comparison, Report};
use izar_common::id::SiteId;
use izar_state::audit;
pub use izar_state::sites::feed::Backlog;
use serde::{Deserialize, Serialize};

/// `GET /v1/sites`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    pub site: SiteId,
    pub partner: Option<Report>,
    /// The status of one of the partner's controllers, with its agents and deployments.
    pub partner_status: Option<crate::Status>,
}

/// `GET /v1/sites/audit`: the audit records in one segment, with their checksums verified.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Page {
    pub runs: Vec<Run>,
    /// The value of `from` for the next page, if there is one.
    pub next: Option<u64>,
}

/// Consecutive records of one trail.
#[derive(Debug, Serialize, Deserialize)]
pub struct Run {
    /// The partner's life that wrote them; `None` for this site's own.
    pub life: Option<String>,
    /// One line of JSON for each, exactly as it was written.
    pub lines: String,
}

impl Page {
    pub fn push(&mut self, life: Option<String>, frame: audit::Frame<'_>) -> anyhow::Result<()> {
        let lines = format!("{}\n", std::str::from_utf8(frame.payload())?);
        match self.runs.iter_mut().find(|run| run.life == life) {
            Some(run) => run.lines += &lines,
            None => self.runs.push(Run { life, lines }),
        }
        Ok(())
    }
}
