//! Shows the events of a tuning job until it ends.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::bail;
use serde_json::Value;

use super::{TUNING_JOBS_PATH, format_adapter_ready};
use crate::api::{ApiErrorResponse, InferenceApiClient, json_text};
use crate::show;

/// How often the job's progress is polled, and for how long the API may be unreachable meanwhile.
const TUNING_JOB_POLL_INTERVAL: Duration = Duration::from_secs(1);
const TUNING_POLL_OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the estimated finish is shown.
const ETA_DISPLAY_INTERVAL: Duration = Duration::from_secs(60);

/// Prints new events to standard error. A controller may fail meanwhile.
pub async fn follow(api: &InferenceApiClient, id: &str, as_json: bool) -> anyhow::Result<()> {
    let mut shown_event_ids = HashSet::new();
    let mut last_response = Instant::now();
    let mut next_estimate = Instant::now();
    loop {
        let poll = async {
            let job = api.get(&format!("{TUNING_JOBS_PATH}/{id}")).await?;
            anyhow::Ok((job, fetch_new_events(api, id, &shown_event_ids).await?))
        };
        let polled = poll.await;
        match polled {
            Err(error)
                if is_permanent_error(&error)
                    || last_response.elapsed() > TUNING_POLL_OUTAGE_TIMEOUT =>
            {
                return Err(error);
            }
            Err(_) => {}
            Ok((job, events)) => {
                last_response = Instant::now();
                for event in events.iter().rev() {
                    if shown_event_ids.insert(json_text(&event["id"])) {
                        let prefix = if event["level"] == "warn" {
                            "warning: "
                        } else {
                            ""
                        };
                        eprintln!("{prefix}{}", json_text(&event["message"]));
                    }
                }
                if let Some(time) =
                    estimated_finish(&job).filter(|_| last_response >= next_estimate)
                {
                    eprintln!("Estimated finish: {time} UTC");
                    next_estimate = last_response + ETA_DISPLAY_INTERVAL;
                }
                match &*json_text(&job["status"]) {
                    "succeeded" => {
                        return show::print(as_json, &job, |job| {
                            format_adapter_ready(&job["fine_tuned_model"])
                        });
                    }
                    "failed" => bail!("the job failed: {}", json_text(&job["error"]["message"])),
                    "cancelled" => bail!("the job was cancelled"),
                    _ => {}
                }
            }
        }
        tokio::time::sleep(TUNING_JOB_POLL_INTERVAL).await;
    }
}

/// When a running job will probably end.
pub fn estimated_finish(job: &Value) -> Option<String> {
    let seconds = job["estimated_finish"].as_u64()?;
    Some(show::time(seconds.saturating_mul(1000)))
}

/// The events back to one that was shown, newest first. Beyond the first page, steps that have only a
/// training loss are left out.
async fn fetch_new_events(
    api: &InferenceApiClient,
    id: &str,
    shown_event_ids: &HashSet<String>,
) -> anyhow::Result<Vec<Value>> {
    let mut new_events = Vec::new();
    let mut query = "limit=100".to_owned();
    loop {
        let page = api
            .get(&format!("{TUNING_JOBS_PATH}/{id}/events?{query}"))
            .await?;
        let events = page["data"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        let is_first_page = new_events.is_empty();
        let relevant = events.iter().filter(|event| {
            is_first_page || event["type"] != "metrics" || !event["data"]["valid_loss"].is_null()
        });
        new_events.extend(relevant.cloned());

        let has_shown_event = events
            .iter()
            .any(|event| shown_event_ids.contains(&json_text(&event["id"])));
        match events.last() {
            Some(last) if page["has_more"] == true && !has_shown_event => {
                query = format!("limit=10000&after={}", json_text(&last["id"]));
            }
            _ => return Ok(new_events),
        }
    }
}

fn is_permanent_error(error: &anyhow::Error) -> bool {
    let refused = error.downcast_ref::<ApiErrorResponse>();
    refused.is_some_and(|refused| refused.status < 429)
}
