//! `acceptance overload`: sends a cluster a multiple of the requests that it can serve, with
//! several keys, classes and deadlines.
//!
//! The report says whether accepted requests met their deadlines, how quickly the others were
//! refused, and whether each key got its fair share. Requests arrive at random times, no matter
//! what happened to earlier ones (an open loop). The capacity is measured first, with similar
//! requests in a closed loop, unless `--capacity` gives it.

mod report;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

pub use report::Report;

use crate::api::{Answer, Api};

/// Requests that may be open at once. Later ones are not sent, and the report counts them.
const MAX_OPEN: usize = 8_000;

/// Longer than the server lets any request wait, except those of class batch.
const TIMEOUT: Duration = Duration::from_secs(180);

/// How long the capacity is measured, and the time before that.
const CAPACITY_TIME: Duration = Duration::from_secs(5);
const CAPACITY_WARMUP: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Options {
    /// URL of the API [default: from the ready file]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// CA certificate for https [default: from the ready file]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File written by `izar dev --ready-file`
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Model to use [default: from the ready file, else echo]
    #[arg(long)]
    model: Option<String>,
    /// API key, with its tenant's weight after a colon; repeat it for more tenants [default: from
    /// the ready file]
    #[arg(long = "key", value_name = "KEY[:WEIGHT]")]
    keys: Vec<String>,
    /// Requests of the first key for each request of another key
    #[arg(long, default_value_t = 1.0)]
    greed: f64,
    /// API key of a project of class urgent. Its requests (128 tokens in, 8 out, 200 ms) are sent
    /// in addition to the load
    #[arg(long, value_name = "KEY")]
    urgent: Option<String>,
    /// Urgent requests per second
    #[arg(long, default_value_t = 5.0)]
    urgent_rate: f64,
    /// Load, as a multiple of the capacity
    #[arg(long, default_value_t = 2.0)]
    times: f64,
    /// Capacity in requests per second [default: measured]
    #[arg(long)]
    capacity: Option<f64>,
    /// Share of requests that are of class batch, without a deadline
    #[arg(long, default_value_t = 0.1)]
    batch: f64,
    /// Deadlines in milliseconds, drawn at random for the other requests; 0 means none
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "0,300,600,1000,2000,4000"
    )]
    deadlines: Vec<u64>,
    /// Average length of a prompt; lengths vary from 1 to twice this
    #[arg(long, default_value_t = 64)]
    prompt_tokens: usize,
    /// Average length of an answer; lengths vary from 1 to twice this
    #[arg(long, default_value_t = 16)]
    max_tokens: u32,
    /// Seconds to measure
    #[arg(long, default_value_t = 20.0)]
    duration: f64,
    /// Seconds of overload before measuring starts
    #[arg(long, default_value_t = 5.0)]
    warmup: f64,
    /// Requests at once while the capacity is measured
    #[arg(long, default_value_t = 64)]
    concurrency: usize,
    /// Seed of arrival times and requests
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// What `izar dev --ready-file` wrote, as far as it is needed here.
#[derive(Debug, Deserialize)]
struct Ready {
    endpoint: String,
    ca: PathBuf,
    key: String,
    model: String,
}

/// One request, before it is sent.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Request {
    kind: Kind,
    prompt_tokens: usize,
    max_tokens: u32,
    /// 0 means none.
    deadline_ms: u64,
}

/// How urgent a request is, and which of the keys sends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Interactive(usize),
    Batch(usize),
    Urgent,
}

/// An urgent request as the class is meant: a long question with a short answer within 200 ms.
const URGENT: Request = Request {
    kind: Kind::Urgent,
    prompt_tokens: 128,
    max_tokens: 8,
    deadline_ms: 200,
};

/// A request and its answer; `None` if the connection failed or nothing came in time.
type Outcome = (Request, Option<Answer>);

/// The cluster under test.
struct Target {
    api: Api,
    model: String,
    /// Each key with its tenant's weight.
    keys: Vec<(String, u32)>,
    urgent_key: Option<String>,
}

/// Runs the measurement.
pub fn measure(options: &Options) -> Result<Report> {
    options.check()?;
    let (target, url) = target(options)?;
    let target = Arc::new(target);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    runtime.block_on(async {
        let capacity = match options.capacity {
            Some(capacity) => capacity,
            None => capacity(options, &target).await?,
        };
        let rate = options.times * capacity;
        let (outcomes, not_sent) = overload(options, &target, rate).await;
        let weights: Vec<u32> = target.keys.iter().map(|(_, weight)| *weight).collect();
        Ok(Report {
            endpoint: url,
            model: target.model.clone(),
            capacity_per_s: capacity,
            sent_per_s: rate,
            seconds: options.duration,
            seed: options.seed,
            not_sent,
            summary: report::summarize(&outcomes, &weights),
        })
    })
}

impl Options {
    fn check(&self) -> Result<()> {
        let positive = |flag: &str, value: f64, most: f64| {
            ensure!(
                value > 0.0 && value <= most,
                "{flag} {value}: use a number above 0, and at most {most}"
            );
            Ok(())
        };
        positive("--times", self.times, 100.0)?;
        positive("--capacity", self.capacity.unwrap_or(1.0), 1e5)?;
        positive("--urgent-rate", self.urgent_rate, 1e4)?;
        positive("--duration", self.duration, 86_400.0)?;
        positive("--prompt-tokens", self.prompt_tokens as f64, 1e6)?;
        positive("--max-tokens", f64::from(self.max_tokens), 1e6)?;
        positive("--concurrency", self.concurrency as f64, 1e4)?;
        ensure!(
            (0.0..=1.0).contains(&self.batch),
            "--batch {}: use 0 to 1",
            self.batch
        );
        ensure!(self.greed >= 1.0, "--greed {}: use 1 or more", self.greed);
        ensure!(
            (0.0..=86_400.0).contains(&self.warmup),
            "--warmup {}: use 0 to 86400",
            self.warmup
        );
        ensure!(!self.deadlines.is_empty(), "--deadlines: give at least one");
        Ok(())
    }
}

/// Puts the options and the ready file together. Also returns the API's URL.
fn target(options: &Options) -> Result<(Target, String)> {
    let ready: Option<Ready> = match &options.ready_file {
        Some(path) => {
            let context = || format!("read the ready file {}", path.display());
            let text = std::fs::read(path).with_context(context)?;
            Some(serde_json::from_slice(&text).with_context(context)?)
        }
        None => None,
    };
    let ready = ready.as_ref();
    let url = options
        .endpoint
        .clone()
        .or_else(|| ready.map(|ready| ready.endpoint.clone()))
        .context("no endpoint: use --endpoint or --ready-file")?;
    let ca = options.ca.as_ref().or(ready.map(|ready| &ready.ca));
    let mut keys: Vec<(String, u32)> = options
        .keys
        .iter()
        .map(|key| weighted(key))
        .collect::<Result<_>>()?;
    if keys.is_empty() {
        let ready = ready.context("no key: use --key or --ready-file")?;
        keys.push((ready.key.clone(), 1));
    }
    let model = options
        .model
        .clone()
        .or_else(|| ready.map(|ready| ready.model.clone()));
    let target = Target {
        api: Api::new(&url, ca.map(PathBuf::as_path))?,
        model: model.unwrap_or_else(|| "echo".to_owned()),
        keys,
        urgent_key: options.urgent.clone(),
    };
    Ok((target, url))
}

/// Splits `KEY[:WEIGHT]`.
fn weighted(text: &str) -> Result<(String, u32)> {
    let (key, weight) = text.split_once(':').unwrap_or((text, "1"));
    let weight: Option<u32> = weight.parse().ok().filter(|weight| *weight > 0);
    ensure!(!key.is_empty(), "--key: the key is missing");
    let weight = weight.context("--key: the weight is a whole number above 0")?;
    Ok((key.to_owned(), weight))
}

impl Target {
    fn key(&self, kind: Kind) -> &str {
        match kind {
            Kind::Interactive(key) | Kind::Batch(key) => &self.keys[key].0,
            Kind::Urgent => self
                .urgent_key
                .as_deref()
                .expect("urgent requests are only made if they have a key"),
        }
    }

    async fn send(&self, request: Request) -> Outcome {
        let body = json!({
            "model": self.model,
            "messages": [{ "role": "user", "content": prompt(&self.model, request.prompt_tokens) }],
            "max_tokens": request.max_tokens,
            "temperature": 0,
        });
        let headers = headers(&request);
        let answer = self.api.chat(self.key(request.kind), &headers, &body);
        let answer = timeout(TIMEOUT, answer).await;
        (request, answer.ok().and_then(Result::ok))
    }
}

fn headers(request: &Request) -> Vec<(&'static str, String)> {
    let mut headers = Vec::new();
    if request.deadline_ms > 0 {
        headers.push(("x-izar-deadline-ms", request.deadline_ms.to_string()));
    }
    if let Kind::Batch(_) = request.kind {
        headers.push(("x-izar-class", "batch".to_owned()));
    }
    headers
}

/// Text of about this many tokens. For the echo model, each byte is a token.
fn prompt(model: &str, tokens: usize) -> String {
    let words = ["the ", "sea ", "is ", "calm ", "and ", "far "];
    let text = words.iter().cycle().take(tokens).copied();
    if model == "echo" {
        text.flat_map(str::chars).take(tokens).collect()
    } else {
        text.collect()
    }
}

/// Draws requests at random.
struct Draw<'a> {
    options: &'a Options,
    keys: usize,
    random: StdRng,
}

impl<'a> Draw<'a> {
    fn new(options: &'a Options, target: &Target, seed: u64) -> Self {
        Self {
            options,
            keys: target.keys.len(),
            random: StdRng::seed_from_u64(seed),
        }
    }

    fn next(&mut self) -> Request {
        let options = self.options;
        let random = &mut self.random;
        // The first key takes `greed` parts, each other key one.
        let part = random.random_range(0.0..options.greed + (self.keys - 1) as f64);
        let key = if part < options.greed {
            0
        } else {
            1 + (part - options.greed) as usize
        };
        let is_batch = random.random::<f64>() < options.batch;
        let deadline = options.deadlines[random.random_range(0..options.deadlines.len())];
        Request {
            kind: if is_batch {
                Kind::Batch(key)
            } else {
                Kind::Interactive(key)
            },
            prompt_tokens: random.random_range(1..=2 * options.prompt_tokens),
            max_tokens: random.random_range(1..=2 * options.max_tokens),
            deadline_ms: if is_batch { 0 } else { deadline },
        }
    }
}

/// Measures how many requests per second the cluster answers if each client waits for its answer
/// before it sends the next request.
async fn capacity(options: &Options, target: &Arc<Target>) -> Result<f64> {
    let begin = Instant::now() + CAPACITY_WARMUP;
    let end = begin + CAPACITY_TIME;
    let mut clients: JoinSet<Result<u64>> = JoinSet::new();
    for client in 0..options.concurrency {
        let mut draw = Draw::new(options, target, options.seed + client as u64);
        // The requests are the same as later, but none may be refused for its deadline.
        let requests: Vec<Request> = (0..1_000)
            .map(|_| {
                let mut request = draw.next();
                if let Kind::Batch(key) = request.kind {
                    request.kind = Kind::Interactive(key);
                }
                request.deadline_ms = 0;
                request
            })
            .collect();
        let target = target.clone();
        clients.spawn(async move {
            let mut answered = 0_u64;
            for request in requests.iter().cycle() {
                let (_, answer) = target.send(*request).await;
                let now = Instant::now();
                if now >= end {
                    break;
                }
                let status = answer.context("a request got no answer")?.status;
                ensure!(status == 200, "a request was answered with {status}");
                answered += u64::from(now >= begin);
            }
            Ok(answered)
        });
    }
    let mut answered = 0;
    while let Some(client) = clients.join_next().await {
        answered += client
            .context("a client panicked")?
            .context("measure the capacity; try a lower --concurrency, or --capacity")?;
    }
    ensure!(answered > 0, "no request was answered within 5 s");
    Ok(answered as f64 / CAPACITY_TIME.as_secs_f64())
}

/// Sends `rate` requests per second. Returns the outcomes of those after the warm-up, and how many
/// requests were not sent because too many were open.
async fn overload(options: &Options, target: &Arc<Target>, rate: f64) -> (Vec<Outcome>, u64) {
    let end = Duration::from_secs_f64(options.warmup + options.duration);
    let mut draw = Draw::new(options, target, options.seed);
    let mut arrivals: Vec<(Duration, Request)> = arrivals(rate, end, options.seed + 1)
        .into_iter()
        .map(|at| (at, draw.next()))
        .collect();
    if target.urgent_key.is_some() {
        let urgent = self::arrivals(options.urgent_rate, end, options.seed + 2);
        arrivals.extend(urgent.into_iter().map(|at| (at, URGENT)));
        arrivals.sort_by_key(|(at, _)| *at);
    }

    let outcomes: Arc<Mutex<Vec<Outcome>>> = Arc::default();
    let warmup = Duration::from_secs_f64(options.warmup);
    let mut tasks = JoinSet::new();
    let mut not_sent = 0;
    let start = Instant::now();
    for (at, request) in arrivals {
        sleep_until(start + at).await;
        while tasks.try_join_next().is_some() {}
        if tasks.len() >= MAX_OPEN {
            not_sent += 1;
            continue;
        }
        let target = target.clone();
        let outcomes = outcomes.clone();
        tasks.spawn(async move {
            let outcome = target.send(request).await;
            if at >= warmup {
                let mut outcomes = outcomes.lock().expect("no panic while the list is held");
                outcomes.push(outcome);
            }
        });
    }
    while tasks.join_next().await.is_some() {}
    let outcomes = std::mem::take(&mut *outcomes.lock().expect("all tasks have ended"));
    (outcomes, not_sent)
}

/// Arrival times of independent clients (a Poisson process), `rate` per second on average.
fn arrivals(rate: f64, end: Duration, seed: u64) -> Vec<Duration> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut at = 0.0;
    let mut all = Vec::new();
    loop {
        // 1 - u is in (0, 1], so the logarithm is finite.
        at -= (1.0 - random.random::<f64>()).ln() / rate;
        if at >= end.as_secs_f64() {
            return all;
        }
        all.push(Duration::from_secs_f64(at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_weights() {
        assert_eq!(weighted("sk-a").unwrap(), ("sk-a".to_owned(), 1));
        assert_eq!(weighted("sk-a:3").unwrap(), ("sk-a".to_owned(), 3));
        assert!(weighted("sk-a:0").is_err() && weighted(":1").is_err());
    }

    #[test]
    fn headers_state_the_deadline_and_the_class() {
        let deadline = ("x-izar-deadline-ms", "200".to_owned());
        assert_eq!(headers(&URGENT), [deadline]);
        let batch = Request {
            kind: Kind::Batch(0),
            deadline_ms: 0,
            ..URGENT
        };
        assert_eq!(headers(&batch), [("x-izar-class", "batch".to_owned())]);
    }

    #[test]
    fn arrivals_keep_their_rate_and_repeat_with_their_seed() {
        let end = Duration::from_secs(10);
        let all = arrivals(1000.0, end, 7);
        assert!((9_500..10_500).contains(&all.len()), "{}", all.len());
        assert!(all.is_sorted() && all == arrivals(1000.0, end, 7));
    }
}
