//! Whether each site could carry on alone: its lines in `izar sites`, and `izar sites accept`.

use anyhow::ensure;
use clap::Args;
use izar_admin_types::survival::{LackAcceptance, SurvivalVerdict};

use crate::{GlobalArgs, show};

/// Far more than the names of a site, a model and a revision take. A much longer request would not be read.
const MAX_LACK_NAME_BYTES: usize = 1_000;

#[derive(Debug, Args)]
pub struct AcceptLackArgs {
    /// The lack, as `izar sites` names it, such as west/kms/ward
    lack: String,
    /// Take the acceptance back
    #[arg(long)]
    undo: bool,
}

pub async fn accept(args: AcceptLackArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    ensure!(
        args.lack.len() <= MAX_LACK_NAME_BYTES,
        "the name of a lack has at most {MAX_LACK_NAME_BYTES} bytes, and this one has {}; use a name that izar sites shows",
        args.lack.len()
    );
    let request = LackAcceptance {
        lack: args.lack,
        accepted: !args.undo,
    };
    let done: LackAcceptance = globals
        .admin()
        .put("/v1/sites/acceptance", &request)
        .await?;
    show::print(globals.json, &done, |LackAcceptance { lack, accepted }| {
        if *accepted {
            format!(
                "{lack} is accepted: it raises no alert, and holds up neither leaving nor /readyz\n"
            )
        } else {
            format!("{lack} is not accepted\n")
        }
    })
}

/// Each site's answer with its lacks, and the acceptances that no current lack needs.
pub fn describe(verdicts: &[SurvivalVerdict], accepted: &[String]) -> Vec<String> {
    let mut lines = Vec::new();
    for verdict in verdicts {
        lines.push(verdict.summary());
        lines.extend(verdict.lacks.iter().map(|lack| {
            let note = if lack.accepted { " (accepted)" } else { "" };
            format!("  {}{note}: {}", lack.name, lack.cause)
        }));
        if !verdict.other_weights.is_empty() {
            lines.push(format!(
                "  other weights that are not at {}: {}",
                verdict.site,
                verdict.other_weights.join(", ")
            ));
        }
    }
    let current = || verdicts.iter().flat_map(|verdict| &verdict.lacks);
    let unused = accepted
        .iter()
        .filter(|name| current().all(|lack| lack.name != **name));
    lines.extend(unused.map(|name| format!("also accepted: {name}")));
    lines
}
