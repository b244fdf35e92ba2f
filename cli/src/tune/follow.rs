//! Shows the events of a tuning job until it ends.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::bail;
use serde_json::Value;

use super::{JOBS, ready};
use crate::api::{Api, Refused, text};
use crate::show;

/// How often to ask for progress, and for how long the API may be unreachable meanwhile.
const LOOK: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(60);

/// How often the estimated finish is shown.
const ESTIMATE_INTERVAL: Duration = Duration::from_secs(60);

/// Prints new events to standard error. A controller may fail meanwhile.
pub async fn follow(api: &Api, id: &str, as_json: bool) -> anyhow::Result<()> {
    let mut shown = HashSet::new();
    let mut answered = Instant::now();
    let mut next_estimate = Instant::now();
    loop {
        let look = async {
            let job = api.get(&format!("{JOBS}/{id}")).await?;
            anyhow::Ok((job, events(api, id, &shown).await?))
        };
        let looked = look.await;
        match looked {
            Err(error) if is_final(&error) || answered.elapsed() > PATIENCE => return Err(error),
            Err(_) => {}
            Ok((job, events)) => {
                answered = Instant::now();
                for event in events.iter().rev() {
                    if shown.insert(text(&event["id"])) {
                        let prefix = if event["level"] == "warn" {
                            "warning: "
                        } else {
                            ""
                        };
                        eprintln!("{prefix}{}", text(&event["message"]));
                    }
                }
                if let Some(time) = estimated_finish(&job).filter(|_| answered >= next_estimate) {
                    eprintln!("Estimated finish: {time} UTC");
                    next_estimate = answered + ESTIMATE_INTERVAL;
                }
                match &*text(&job["status"]) {
                    "succeeded" => {
                        return show::print(as_json, &job, |job| ready(&job["fine_tuned_model"]));
                    }
                    "failed" => bail!("the job failed: {}", text(&job["error"]["message"])),
                    "cancelled" => bail!("the job was cancelled"),
                    _ => {}
                }
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// When a running job will probably end.
pub fn estimated_finish(job: &Value) -> Option<String> {
    let seconds = job["estimated_finish"].as_u64()?;
    Some(show::time(seconds.saturating_mul(1000)))
}

/// The events back to one that was shown, newest first. Beyond the first page, steps that have only a
/// training loss are left out.
async fn events(api: &Api, id: &str, shown: &HashSet<String>) -> anyhow::Result<Vec<Value>> {
    let mut all = Vec::new();
    let mut query = "limit=100".to_owned();
    loop {
        let page = api.get(&format!("{JOBS}/{id}/events?{query}")).await?;
        let events = page["data"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        let is_first = all.is_empty();
        let wanted = events.iter().filter(|event| {
            is_first || event["type"] != "metrics" || !event["data"]["valid_loss"].is_null()
        });
        all.extend(wanted.cloned());

        let is_known = events
            .iter()
            .any(|event| shown.contains(&text(&event["id"])));
        match events.last() {
            Some(last) if page["has_more"] == true && !is_known => {
                query = format!("limit=10000&after={}", text(&last["id"]));
            }
            _ => return Ok(all),
        }
    }
}

fn is_final(error: &anyhow::Error) -> bool {
    let refused = error.downcast_ref::<Refused>();
    refused.is_some_and(|refused| refused.status < 429)
}
