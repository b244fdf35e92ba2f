//! `izar clock`: shows the date that retention goes by, and confirms the clocks.

use clap::Subcommand;
use izar_admin_types::clock::{MAX_COUNTED_CONVERSATIONS, RetentionClockStatus};
use serde_json::json;

use crate::consent::{ConsentArgs, Loss, Recoverable};
use crate::{GlobalArgs, show};

const CONFIRM_CLOCK_PATH: &str = "/v1/clock/confirm";

#[derive(Debug, Subcommand)]
pub enum ClockCommand {
    /// Confirm that the clocks are right, after a long stop or a jump; what is overdue then expires
    Confirm {
        /// The present time from your own watch, not from the server, such as 2027-03-01T09:30+08:00
        time: String,
        /// The clocks were wrong before and no time has passed, so nothing expires
        #[arg(long)]
        keep_ages: bool,
        #[command(flatten)]
        consent: ConsentArgs,
    },
}

pub async fn run(command: Option<ClockCommand>, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let Some(ClockCommand::Confirm {
        time,
        keep_ages,
        consent,
    }) = command
    else {
        let clock: RetentionClockStatus = admin.get("/v1/clock").await?;
        return show::print(globals.json, &clock, format_status);
    };

    let request = |dry_run| json!({"time": time, "keep_ages": keep_ages, "dry_run": dry_run});
    if !consent.is_given() {
        let preview: RetentionClockStatus = admin.post(CONFIRM_CLOCK_PATH, &request(true)).await?;
        if preview.expiring_conversations > 0 || preview.expiring_audit_records > 0 {
            let loss = Loss::erasure(&describe_expiring(&preview), Recoverable::Nothing);
            consent.require(loss, globals.json).await?;
        }
    }
    let clock: RetentionClockStatus = admin.post(CONFIRM_CLOCK_PATH, &request(false)).await?;
    show::print(globals.json, &clock, |clock| {
        format!(
            "the date is confirmed; {} expire now\n",
            describe_expiring(clock)
        )
    })
}

fn format_status(clock: &RetentionClockStatus) -> String {
    let date = show::time(clock.date_ms);
    let Some(clock_ms) = clock.clock_ms else {
        return format!(
            "No majority of the controllers agrees on the time. Data ages by elapsed time, by which it is {date} UTC.\n\
             Correct the clocks that izar doctor names.\n"
        );
    };
    let clock_time = show::time(clock_ms);
    if clock.confirmed {
        return format!(
            "The clocks show {clock_time} UTC. The date is confirmed, and data expires on time.\n"
        );
    }

    let mut text = format!(
        "The clocks show {clock_time} UTC, but by elapsed time it is {date} UTC.\n\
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
        describe_expiring(clock)
    )
}

fn describe_expiring(clock: &RetentionClockStatus) -> String {
    let conversations = match clock.expiring_conversations {
        1 => "1 conversation".to_owned(),
        MAX_COUNTED_CONVERSATIONS => format!("at least {MAX_COUNTED_CONVERSATIONS} conversations"),
        count => format!("{count} conversations"),
    };
    let records = clock.expiring_audit_records;
    format!("{conversations} and {records} audit records")
}
