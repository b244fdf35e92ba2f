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
use izar_admin_types::access::Administrator;
use izar_admin_types::sites::{Comparison, LONGEST_DRILL_S, Overview};
use izar_admin_types::{REMEMBERED, Turns};
use izar_client::admin::Admin;
use izar_client::generator::client::{Client, Requests, Sample, Targets, chat_request};
use izar_common::clock::wall_ms;
use izar_common::id::SiteId;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::chat::Target;
use crate::duration::{self, SECOND_MS};
use crate::{Common, show};

/// Load before the fault, which also collects undisturbed answers.
const WARM_UP: Duration = Duration::from_secs(2);
/// Pause between two requests of a client, so that the controllers remember all turns of a drill.
const PAUSE: Duration = Duration::from_millis(50);
/// Longest wait for an answer, and for the sites to agree.
const PATIENCE: Duration = Duration::from_secs(60);
/// Several rounds of comparisons at the default `compare_s`.
const REPAIR_WITHIN: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub struct Options {
    /// What fails: the other site's controllers, the link, or the delivery of one row
    #[arg(long, default_value = "site", value_parser = ["site", "link", "row"])]
    fault: String,
    /// Duration of the fault: seconds, or such as 1m
    #[arg(long, default_value_t = 10, value_parser = fault_seconds)]
    seconds: u64,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Serialize)]
struct Report {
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
    passed: bool,
}

/// What a client saw of one request.
struct Probe {
    sample: Sample,
    ended: Instant,
    wait: Duration,
}

pub async fn run(options: Options, common: &Common) -> anyhow::Result<()> {
    let admin = common.admin();
    let Overview { site, partner, .. } = admin.get("/v1/sites").await?;
    let partner = partner
        .filter(|partner| partner.connected)
        .context("a drill needs two connected sites; see: izar sites")?
        .site;
    if options.fault == "row" {
        return lose_row(&admin, common).await;
    }
    let (count, targets) = targets(&options.target, common).await?;
    let (probes, is_over) = (RefCell::default(), Cell::new(false));

    let fault = async {
        let fault = fault(&admin, &options, &probes).await;
        is_over.set(true);
        fault
    };
    let clients = future::join_all((0..count).map(|at| probe(&targets, at, &probes, &is_over)));
    let (began, known) = tokio::join!(fault, clients).0?;
    let ended = began + Duration::from_secs(options.seconds);
    tokio::time::sleep_until(ended.into()).await;
    let converged = timeout(PATIENCE, converge(&admin))
        .await
        .ok()
        .map(|()| ended.elapsed());
    let recorded = recorded(&admin, |_| true).await?;

    let probes = probes.take();
    let ms = |time: Duration| time.as_millis() as u64;
    let answered = || probes.iter().filter(|probe| probe.sample.whole);
    let resumed = || answered().filter(|probe| !probe.sample.pauses.is_empty());
    let at_risk = || {
        answered().filter(|probe| probe.ended < began && !known.contains(&probe.sample.request_id))
    };
    let longest_wait = |before| {
        answered()
            .filter(|probe| (probe.ended < began) == before)
            .map(|probe| ms(probe.wait))
            .max()
            .unwrap_or(0)
    };
    let failed = probes.len() - answered().count();
    let different = resumed()
        .filter(|probe| targets.is_exact(0, probe.sample.digest) != Some(true))
        .count();
    let lost = answered()
        .filter(|probe| !recorded.contains(&probe.sample.request_id))
        .count();
    let report = Report {
        operator: admin.get::<Administrator>("/v1/whoami").await?.name,
        version: env!("CARGO_PKG_VERSION"),
        site,
        partner,
        fault: options.fault,
        fault_ms: wall_ms() - ms(began.elapsed()),
        seconds: options.seconds,
        requests: probes.len(),
        failed,
        resumed: resumed().count(),
        different,
        usual_wait_ms: longest_wait(true),
        longest_wait_ms: longest_wait(false),
        at_risk: at_risk().count(),
        at_risk_ms: at_risk()
            .map(|probe| ms(began - probe.ended))
            .max()
            .unwrap_or(0),
        converged_ms: converged.map(ms),
        lost,
        passed: failed + different + lost == 0 && converged.is_some(),
    };
    show::print(common.json, &report, describe)?;
    ensure!(report.passed, "the drill failed");
    Ok(())
}

/// Returns the number of endpoints, and the endpoints with the request to send.
async fn targets(target: &Target, common: &Common) -> anyhow::Result<(usize, Arc<Targets>)> {
    let (endpoints, key, model) = target.resolve(common, false).await?;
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
        (endpoint, Requests::new(vec![request]))
    };
    Ok((
        endpoints.len(),
        Targets::new(endpoints.into_iter().map(with_request).collect()).into(),
    ))
}

fn fault_seconds(text: &str) -> Result<u64, String> {
    match duration::count::<SECOND_MS, _>(text)? {
        seconds @ 3..=LONGEST_DRILL_S => Ok(seconds),
        _ => Err(format!("use 3 to {LONGEST_DRILL_S} seconds")),
    }
}

/// Injects the fault. Returns when it began, and the finished turns that this site knew shortly before it ended.
async fn lose_row(admin: &Admin, common: &Common) -> anyhow::Result<()> {
    let (order, began) = (json!({"fault": "row", "seconds": 1}), Instant::now());
    admin.post::<Value>("/v1/sites/drill", &order).await?;
    let Comparison { differing, .. } = admin.get("/v1/sites/comparison").await?;
    let repaired = timeout(REPAIR_WITHIN, async {
        // A comparison reads all shared rows.
        while admin
            .get::<Comparison>("/v1/sites/comparison")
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
        common.json,
        &json!({"differing": differing, "repaired_ms": ms}),
        |_| {
            format!(
                "buckets that differed: {differing}; repaired after {}\n",
                show::duration(ms)
            )
        },
    )
}

async fn fault(
    admin: &Admin,
    options: &Options,
    probes: &RefCell<Vec<Probe>>,
) -> anyhow::Result<(Instant, BTreeSet<String>)> {
    while probes.borrow().is_empty() {
        sleep(WARM_UP).await;
    }
    ensure!(
        probes.borrow().iter().all(|probe| probe.sample.whole),
        "requests fail even without a fault, so none was injected; check with: izar chat"
    );
    let _: Value = admin
        .post(
            "/v1/sites/drill",
            &json!({"fault": options.fault, "seconds": options.seconds}),
        )
        .await?;
    let began = Instant::now();
    sleep(Duration::from_secs(options.seconds - 1)).await;
    Ok((
        began,
        recorded(admin, |outcome| outcome == "finished").await?,
    ))
}

/// One client, which begins at endpoint `at`.
async fn probe(
    targets: &Arc<Targets>,
    at: usize,
    probes: &RefCell<Vec<Probe>>,
    is_over: &Cell<bool>,
) {
    let mut client = Client::new(targets.clone(), at);
    while !is_over.get() {
        let (sent, mut sample) = (Instant::now(), Sample::default());
        let result = timeout(PATIENCE, client.exchange(&mut sample)).await;
        sample.whole &= matches!(result, Ok(Ok(())));
        if sample.whole && sample.pauses.is_empty() {
            targets.hear(&sample);
        }
        let earlier = std::iter::once(&sent).chain(&sample.tokens_at);
        let wait = earlier
            .zip(&sample.tokens_at)
            .map(|(from, to)| *to - *from)
            .max()
            .unwrap_or_default();
        probes.borrow_mut().push(Probe {
            sample,
            ended: Instant::now(),
            wait,
        });
        sleep(PAUSE).await;
    }
}

/// Waits until both directions have delivered everything from before this call, and the digests are equal.
async fn converge(admin: &Admin) {
    let begun = Instant::now();
    let is_converged = async || {
        let waited_ms = begun.elapsed().as_millis() as u64;
        let report = admin.get::<Overview>("/v1/sites").await.ok()?.partner?;
        let is_current =
            report.connected && report.outgoing.lag_ms.max(report.incoming?.lag_ms) < waited_ms;
        Some(
            is_current
                && admin
                    .get::<Comparison>("/v1/sites/comparison")
                    .await
                    .ok()?
                    .differing
                    == 0,
        )
    };
    while is_converged().await != Some(true) {
        sleep(PAUSE).await;
    }
}

async fn recorded(admin: &Admin, is_wanted: fn(&str) -> bool) -> anyhow::Result<BTreeSet<String>> {
    let Turns { turns, .. } = admin.get(&format!("/v1/turns?limit={REMEMBERED}")).await?;
    Ok(turns
        .iter()
        .filter(|turn| is_wanted(&turn.outcome))
        .map(|turn| turn.turn.to_string())
        .collect())
}

fn describe(report: &Report) -> String {
    let Report {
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
         records lost    {lost}\n",
        if report.passed { "PASSED" } else { "FAILED" },
        show::time(report.fault_ms),
    )
}
