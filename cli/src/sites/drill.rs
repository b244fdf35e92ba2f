//! `izar sites drill`: streams answers from both sites while the other site is stopped or disconnected,
//! and reports what clients noticed, what would have been lost, and how long the sites took to agree again.
//! With `--fault row`, it reports how long the sites take to find and repair a difference.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use futures_util::future;
use izar_admin_types::access::AdminIdentity;
use izar_admin_types::sites::{MAX_DRILL_DURATION_S, SiteDigestComparison, SitesOverview};
use izar_admin_types::survival::SurvivalVerdict;
use izar_admin_types::{MAX_RETAINED_CLOSED_TURNS, TurnList};
use izar_client::admin::AdminClient;
use izar_client::generator::client::{
    AnswerMeasurement, LoadClient, LoadTestTarget, LoadTestTargets, PreEncodedRequests,
    chat_request,
};
use izar_common::clock::wall_ms;
use izar_common::id::SiteId;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::chat::{ChatTarget, ChatTargetArgs};
use crate::duration::{self, MS_PER_SECOND};
use crate::{GlobalArgs, show};

/// Load before the fault, which also collects undisturbed answers.
const DRILL_WARM_UP_DURATION: Duration = Duration::from_secs(2);
/// Pause between two requests of a client, so that the controllers remember all turns of a drill.
const DRILL_REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Longest wait for an answer, and for the sites to agree.
const DRILL_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for lacks to pass, such as those of a site that has just been started again.
const DRILL_LACKS_WAIT_TIMEOUT: Duration = Duration::from_secs(15);
/// Several rounds of comparisons at the default `compare_s`.
const DRILL_ROW_REPAIR_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub struct SiteDrillArgs {
    /// What fails: the other site's controllers, the link, or the delivery of one row
    #[arg(long, default_value = "site", value_parser = ["site", "link", "row"])]
    fault: String,
    /// Duration of the fault: seconds, or such as 1m
    #[arg(long, default_value_t = 10, value_parser = parse_fault_seconds)]
    seconds: u64,
    #[command(flatten)]
    target: ChatTargetArgs,
}

#[derive(Debug, Serialize)]
struct SiteDrillReport {
    operator: String,
    version: &'static str,
    site: SiteId,
    partner: SiteId,
    fault: String,
    fault_ms: u64,
    seconds: u64,
    requests: usize,
    failed: usize,
    /// Streams that continued elsewhere, and those that then differed from an undisturbed answer.
    resumed: usize,
    different: usize,
    /// The longest wait for a token, retries included: before the fault, and from then on.
    usual_wait_ms: u64,
    longest_wait_ms: u64,
    /// Requests that were answered before the fault, without a finished record here during it.
    at_risk: usize,
    /// How long before the fault the oldest of them ended.
    at_risk_ms: u64,
    /// From the end of the fault until the digests were equal; `None` if they never were.
    converged_ms: Option<u64>,
    /// Answered requests without any record here in the end.
    lost: usize,
    /// Whether each site could carry on alone, just before the fault. The load itself tries only one model and key.
    alone: Vec<SurvivalVerdict>,
    passed: bool,
}

/// What a client saw of one request.
struct DrillRequestResult {
    measurement: AnswerMeasurement,
    ended_at: Instant,
    longest_token_wait: Duration,
}

pub async fn run(args: SiteDrillArgs, globals: &GlobalArgs) -> anyhow::Result<()> {
    let admin = globals.admin();
    let SitesOverview { site, partner, .. } = admin.get("/v1/sites").await?;
    let partner = partner
        .filter(|partner| partner.connected)
        .context("a drill needs two connected sites; see: izar sites")?
        .site;
    if args.fault == "row" {
        return run_lost_row_drill(&admin, globals).await;
    }
    let (endpoint_count, targets) = resolve_load_targets(&args.target, globals).await?;
    let alone = fetch_settled_verdicts(&admin).await?;
    let results = RefCell::default();
    let is_over = Cell::new(false);

    let fault = async {
        let fault = inject_fault(&admin, &args, &results).await;
        is_over.set(true);
        fault
    };
    let clients = future::join_all(
        (0..endpoint_count).map(|at| run_client(&targets, at, &results, &is_over)),
    );
    let (fault_began, finished_turns) = tokio::join!(fault, clients).0?;
    let fault_ended = fault_began + Duration::from_secs(args.seconds);
    tokio::time::sleep_until(fault_ended.into()).await;
    let converged = timeout(DRILL_WAIT_TIMEOUT, wait_for_convergence(&admin))
        .await
        .ok()
        .map(|()| fault_ended.elapsed());
    let recorded_ids = fetch_recorded_turns(&admin, |_| true).await?;

    let results = results.take();
    let ms = |time: Duration| time.as_millis() as u64;
    let answered = || {
        results
            .iter()
            .filter(|result| result.measurement.is_complete)
    };
    let resumed = || answered().filter(|result| !result.measurement.resume_delays.is_empty());
    let at_risk = || {
        answered().filter(|result| {
            result.ended_at < fault_began
                && !finished_turns.contains(&result.measurement.request_id)
        })
    };
    let longest_wait = |before| {
        answered()
            .filter(|result| (result.ended_at < fault_began) == before)
            .map(|result| ms(result.longest_token_wait))
            .max()
            .unwrap_or(0)
    };
    let failed = results.len() - answered().count();
    let different = resumed()
        .filter(|result| targets.is_exact(0, result.measurement.digest) != Some(true))
        .count();
    let lost = answered()
        .filter(|result| !recorded_ids.contains(&result.measurement.request_id))
        .count();
    let report = SiteDrillReport {
        operator: admin.get::<AdminIdentity>("/v1/whoami").await?.name,
        version: env!("CARGO_PKG_VERSION"),
        site,
        partner,
        fault: args.fault,
        fault_ms: wall_ms() - ms(fault_began.elapsed()),
        seconds: args.seconds,
        requests: results.len(),
        failed,
        resumed: resumed().count(),
        different,
        usual_wait_ms: longest_wait(true),
        longest_wait_ms: longest_wait(false),
        at_risk: at_risk().count(),
        at_risk_ms: at_risk()
            .map(|result| ms(fault_began - result.ended_at))
            .max()
            .unwrap_or(0),
        converged_ms: converged.map(ms),
        lost,
        passed: failed + different + lost == 0
            && converged.is_some()
            && alone.iter().all(SurvivalVerdict::is_reliable),
        alone,
    };
    show::print(globals.json, &report, format_report)?;
    ensure!(report.passed, "the drill failed");
    Ok(())
}

/// Whether each site could carry on alone. Waits briefly for both answers to become yes.
async fn fetch_settled_verdicts(admin: &AdminClient) -> anyhow::Result<Vec<SurvivalVerdict>> {
    let began = Instant::now();
    loop {
        let SitesOverview { alone, .. } = admin.get("/v1/sites").await?;
        if alone.iter().all(SurvivalVerdict::is_reliable)
            || began.elapsed() > DRILL_LACKS_WAIT_TIMEOUT
        {
            return Ok(alone);
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Returns the number of endpoints, and the endpoints with the request to send.
async fn resolve_load_targets(
    target: &ChatTargetArgs,
    globals: &GlobalArgs,
) -> anyhow::Result<(usize, Arc<LoadTestTargets>)> {
    let ChatTarget {
        endpoints,
        key,
        model,
    } = target.resolve(globals, false).await?;
    ensure!(
        endpoints.len() > 1,
        "--endpoint: list the controllers of both sites"
    );
    let body = json!({
        "model": model, "messages": [{"role": "user", "content": "Describe a river."}],
        "max_tokens": 32, "temperature": 0, "stream": true,
    });
    let with_request = |endpoint| {
        let request = chat_request(&endpoint, &key, &body);
        LoadTestTarget {
            endpoint,
            requests: PreEncodedRequests::new(vec![request]),
        }
    };
    Ok((
        endpoints.len(),
        LoadTestTargets::new(endpoints.into_iter().map(with_request).collect()).into(),
    ))
}

fn parse_fault_seconds(text: &str) -> Result<u64, String> {
    match duration::parse_units::<MS_PER_SECOND, _>(text)? {
        seconds @ 3..=MAX_DRILL_DURATION_S => Ok(seconds),
        _ => Err(format!("use 3 to {MAX_DRILL_DURATION_S} seconds")),
    }
}

/// Drops the delivery of one row, and reports how long the sites take to repair the difference.
async fn run_lost_row_drill(admin: &AdminClient, globals: &GlobalArgs) -> anyhow::Result<()> {
    let request = json!({"fault": "row", "seconds": 1});
    let began = Instant::now();
    admin.post::<Value>("/v1/sites/drill", &request).await?;
    let SiteDigestComparison { differing, .. } = admin.get("/v1/sites/comparison").await?;
    let repaired = timeout(DRILL_ROW_REPAIR_TIMEOUT, async {
        // A comparison reads all shared rows.
        while admin
            .get::<SiteDigestComparison>("/v1/sites/comparison")
            .await?
            .differing
            > 0
        {
            sleep(Duration::from_secs(1)).await;
        }
        anyhow::Ok(began.elapsed().as_millis() as u64)
    });
    let ms = repaired
        .await
        .context("the sites still differ; see: izar sites")??;
    show::print(
        globals.json,
        &json!({"differing": differing, "repaired_ms": ms}),
        |_| {
            format!(
                "buckets that differed: {differing}; repaired after {}\n",
                show::duration(ms)
            )
        },
    )
}

/// Injects the fault. Returns when it began, and the finished turns that this site knew shortly before it ended.
async fn inject_fault(
    admin: &AdminClient,
    args: &SiteDrillArgs,
    results: &RefCell<Vec<DrillRequestResult>>,
) -> anyhow::Result<(Instant, BTreeSet<String>)> {
    while results.borrow().is_empty() {
        sleep(DRILL_WARM_UP_DURATION).await;
    }
    ensure!(
        results
            .borrow()
            .iter()
            .all(|result| result.measurement.is_complete),
        "requests fail even without a fault, so none was injected; check with: izar chat"
    );
    let _: Value = admin
        .post(
            "/v1/sites/drill",
            &json!({"fault": args.fault, "seconds": args.seconds}),
        )
        .await?;
    let began = Instant::now();
    sleep(Duration::from_secs(args.seconds - 1)).await;
    Ok((
        began,
        fetch_recorded_turns(admin, |outcome| outcome == "finished").await?,
    ))
}

/// Runs one client, which begins at the endpoint with the index `first_endpoint`.
async fn run_client(
    targets: &Arc<LoadTestTargets>,
    first_endpoint: usize,
    results: &RefCell<Vec<DrillRequestResult>>,
    is_over: &Cell<bool>,
) {
    let mut client = LoadClient::new(targets.clone(), first_endpoint);
    while !is_over.get() {
        let sent = Instant::now();
        let mut measurement = AnswerMeasurement::default();
        let result = timeout(DRILL_WAIT_TIMEOUT, client.send_next(&mut measurement)).await;
        measurement.is_complete &= matches!(result, Ok(Ok(())));
        if measurement.is_complete && measurement.resume_delays.is_empty() {
            targets.record_reference(&measurement);
        }
        let earlier = std::iter::once(&sent).chain(&measurement.tokens_at);
        let longest_token_wait = earlier
            .zip(&measurement.tokens_at)
            .map(|(from, to)| *to - *from)
            .max()
            .unwrap_or_default();
        results.borrow_mut().push(DrillRequestResult {
            measurement,
            ended_at: Instant::now(),
            longest_token_wait,
        });
        sleep(DRILL_REQUEST_INTERVAL).await;
    }
}

/// Waits until both directions have delivered everything from before this call, and the digests are equal.
async fn wait_for_convergence(admin: &AdminClient) {
    let begun = Instant::now();
    let is_converged = async || {
        let waited_ms = begun.elapsed().as_millis() as u64;
        let report = admin
            .get::<SitesOverview>("/v1/sites")
            .await
            .ok()?
            .partner?;
        let is_current =
            report.connected && report.outgoing.lag_ms.max(report.incoming?.lag_ms) < waited_ms;
        Some(
            is_current
                && admin
                    .get::<SiteDigestComparison>("/v1/sites/comparison")
                    .await
                    .ok()?
                    .differing
                    == 0,
        )
    };
    while is_converged().await != Some(true) {
        sleep(DRILL_REQUEST_INTERVAL).await;
    }
}

async fn fetch_recorded_turns(
    admin: &AdminClient,
    accepts_outcome: fn(&str) -> bool,
) -> anyhow::Result<BTreeSet<String>> {
    let TurnList { turns, .. } = admin
        .get(&format!("/v1/turns?limit={MAX_RETAINED_CLOSED_TURNS}"))
        .await?;
    Ok(turns
        .iter()
        .filter(|turn| accepts_outcome(&turn.outcome))
        .map(|turn| turn.turn.to_string())
        .collect())
}

fn format_report(report: &SiteDrillReport) -> String {
    let SiteDrillReport {
        operator,
        version,
        site,
        partner,
        seconds,
        requests,
        failed,
        resumed,
        different,
        usual_wait_ms,
        longest_wait_ms,
        at_risk,
        at_risk_ms,
        lost,
        ..
    } = report;
    let fault = if report.fault == "site" {
        "stopped"
    } else {
        "disconnected"
    };
    let converged = report.converged_ms.map_or("never".to_owned(), |ms| {
        format!("{ms} ms after the fault ended")
    });
    let alone = report.alone.iter();
    let alone = alone.map(|verdict| format!("alone           {}\n", verdict.summary()));
    let alone: String = alone.collect();
    format!(
        "Disaster recovery drill: {}\n\n\
         time            {} UTC\n\
         operator        {operator}, at site {site}, with izar {version}\n\
         fault           the controllers of site {partner} were {fault} for {seconds} s\n\
         requests        {requests} sent, {failed} failed\n\
         streams         {resumed} resumed, {different} differed from an undisturbed answer\n\
         recovery time   {longest_wait_ms} ms (longest wait for a token; {usual_wait_ms} ms before the fault)\n\
         recovery point  {at_risk_ms} ms (answered requests that only {partner} had on record: {at_risk})\n\
         digests equal   {converged}\n\
         records lost    {lost}\n{alone}",
        if report.passed { "PASSED" } else { "FAILED" },
        show::time(report.fault_ms),
    )
}
