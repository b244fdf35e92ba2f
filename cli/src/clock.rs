//! `izar clock`: shows the date by which data ages, and confirms the clocks.

use clap::Subcommand;
use izar_admin_types::clock::{COUNTED, Clock};
use serde_json::json;

use crate::erase::{self, Consent};
use crate::{Common, show};

const CONFIRM: &str = "/v1/clock/confirm";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Confirm that the clocks are right, after a long stop or a jump; what is overdue then expires
    Confirm {
        /// The present time from your own watch, not from the server, such as 2027-03-01T09:30+08:00
        time: String,
        /// The clocks were wrong before and no time has passed, so nothing expires
        #[arg(long)]
        keep_ages: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

pub async fn run(command: Option<Command>, common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let Some(Command::Confirm {
        time,
        keep_ages,
        consent,
    }) = command
    else {
        let clock: Clock = admin.get("/v1/clock").await?;
        return show::print(common.json, &clock, describe);
    };

    let order = |dry_run| json!({"time": time, "keep_ages": keep_ages, "dry_run": dry_run});
    if consent.is_needed(common.json) {
        let preview: Clock = admin.post(CONFIRM, &order(true)).await?;
        if preview.expiring_conversations > 0 || preview.expiring_audit_records > 0 {
            erase::confirm(&expiring(&preview)).await?;
        }
    }
    let clock: Clock = admin.post(CONFIRM, &order(false)).await?;
    show::print(common.json, &clock, |clock| {
        format!("the date is confirmed; {} expire now\n", expiring(clock))
    })
}

fn describe(clock: &Clock) -> String {
    let date = show::time(clock.date_ms);
    let Some(clock_ms) = clock.clock_ms else {
        return format!(
            "No majority of the controllers agrees on the time. Data ages by elapsed time, by which it is {date} UTC.\n\
             Correct the clocks that izar doctor names.\n"
        );
    };
    let shown = show::time(clock_ms);
    if clock.confirmed {
        return format!(
            "The clocks show {shown} UTC. The date is confirmed, and data expires on time.\n"
        );
    }

    let mut text = format!(
        "The clocks show {shown} UTC, but by elapsed time it is {date} UTC.\n\
         The date is not confirmed, so data ages by elapsed time only.\n"
    );
    if !clock.may_have_stopped {
        text += "The clocks jumped while the site was running.\n";
    }
    text += "\nIf the clocks are wrong, correct them. Nothing else is needed.\n";
    if clock_ms < clock.date_ms {
        return text
            + "If they are right: izar clock confirm TIME\n  Nothing expires through this.\n";
    }
    text + &format!(
        "If that much time has really passed: izar clock confirm TIME\n  Then {} expire at once.\n\
         If the clocks were wrong before and are right now: izar clock confirm TIME --keep-ages\n",
        expiring(clock)
    )
}

fn expiring(clock: &Clock) -> String {
    let conversations = match clock.expiring_conversations {
        1 => "1 conversation".to_owned(),
        COUNTED => format!("at least {COUNTED} conversations"),
        count => format!("{count} conversations"),
    };
    let records = clock.expiring_audit_records;
    format!("{conversations} and {records} audit records")
}
