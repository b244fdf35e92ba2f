//! `izar bench api`: sends load to any OpenAI-compatible endpoint and reports rates, latencies and
//! errors. `izar bench engine` runs `izar-agent bench`.
//!
//! The load generator must not be the bottleneck. So it has its own minimal HTTP/1.1 client with
//! persistent connections, searches JSON instead of parsing it, and reports its own CPU time.
//! `--ceiling` measures the generator alone, against canned answers.

mod agent;
mod audit;
mod filter;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use izar_client::generator::client::{self, LoadTestTarget, LoadTestTargets, PreEncodedRequests};
use izar_client::generator::key_pair::HmacAccessKeyPair;
use izar_client::generator::load::{self, LoadLoopMode, LoadStopCondition, LoadTestSpec};
use izar_client::generator::report::{BenchmarkReport, BenchmarkSettings};
use izar_client::generator::schedule::ArrivalDistribution;
use izar_client::generator::{canned_server, cpu};
use izar_client::http::ServerEndpoint;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::duration::parse_fractional_seconds;
use crate::show;
use izar_dev::ready_file::ReadyFile;

/// With more generator threads than this, the result says more about the machine than about the
/// server.
const MAX_GENERATOR_THREADS: usize = 16;

/// Number of different requests in a mixed load. When they repeat, a cache of usual size no longer
/// has the first ones.
const BENCH_MIXED_LOAD_DISTINCT_REQUESTS: usize = 2_000;

/// The maximum number of shared prefixes. More would not fit into any prefix cache.
const MAX_SHARED_PREFIXES: usize = 1_000;

/// The maximum number of connections. Each needs two file descriptors, and tens of KiB on both sides.
const MAX_BENCH_CONNECTIONS: usize = 10_000;

/// Default number of connections, in the closed loop and in the open loop.
const DEFAULT_CLOSED_LOOP_CONNECTIONS: usize = 32;
const DEFAULT_OPEN_LOOP_CONNECTIONS: usize = 256;

#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure an OpenAI-compatible endpoint under load, in a closed loop (--concurrency) or an
    /// open loop (--rate)
    Api(Box<ApiBenchArgs>),
    /// Measure the engine on this machine, without a cluster: token rates, time to first token,
    /// memory
    #[command(disable_help_flag = true)]
    Engine(agent::ForwardedBenchArgs),
    /// Measure a word list on a text, whole and as a stream
    Filter(filter::WordFilterBenchArgs),
    /// Measure how fast a large audit trail is searched, exported and verified
    Audit(audit::AuditBenchArgs),
}

#[derive(Debug, Args)]
pub struct ApiBenchArgs {
    /// URL of the API, https://host:port or http://host:port. Repeat it, or separate several with
    /// commas, to spread the load and to resume interrupted streams [default: from the ready file]
    #[arg(long = "endpoint", value_name = "URL", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// CA certificate for https [default: from the ready file]
    #[arg(long)]
    ca: Option<PathBuf>,
    /// API key, or ACCESS_KEY:SECRET_KEY to measure the signed API [default: $IZAR_KEY, else
    /// from the ready file]
    #[arg(long)]
    key: Option<String>,
    /// File written by `izar dev --ready-file`, with the endpoint, CA, key, model and processes
    #[arg(long)]
    ready_file: Option<PathBuf>,
    /// Model to use [default: from the ready file, else echo]
    #[arg(long)]
    model: Option<String>,
    /// Length of the prompt, in tokens (approximate, except for echo)
    #[arg(long, default_value_t = 32)]
    prompt_tokens: usize,
    /// Maximum number of tokens in an answer
    #[arg(long, default_value_t = 16)]
    max_tokens: u32,
    /// Request streamed answers
    #[arg(long)]
    stream: bool,
    /// Number of connections. Each sends its next request once the previous one is answered
    /// [default: 32; with --rate, up to 256]
    #[arg(long)]
    concurrency: Option<usize>,
    /// Requests per second, sent regardless of earlier answers
    #[arg(long)]
    rate: Option<f64>,
    /// Distribution of requests over time, with --rate
    #[arg(long, value_enum, default_value_t = ArrivalDistribution::Poisson)]
    arrivals: ArrivalDistribution,
    /// Vary the requests: prompts and answers range from 1 token to twice the given length
    #[arg(long)]
    mixed: bool,
    /// Start each request with one of this many system messages, to measure prefix caching
    #[arg(long, conflicts_with_all = ["mixed", "ceiling"])]
    prefixes: Option<usize>,
    /// Length of these system messages, in tokens
    #[arg(long, default_value_t = 1_000)]
    prefix_tokens: usize,
    /// Seed for everything random (--rate, --mixed, --prefixes)
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of requests to measure
    #[arg(long, conflicts_with = "duration")]
    requests: Option<u64>,
    /// Seconds to measure, or a duration such as 5m [default: 10]
    #[arg(long, value_parser = parse_fractional_seconds)]
    duration: Option<f64>,
    /// Seconds of load before measuring starts
    #[arg(long, default_value_t = 2.0, value_parser = parse_fractional_seconds)]
    warmup: f64,
    /// Request timeout, in seconds
    #[arg(long, default_value_t = 60.0, value_parser = parse_fractional_seconds)]
    timeout: f64,
    /// Also show latencies minus this many milliseconds, for example the worker's own time
    #[arg(long, value_name = "MS")]
    subtract_ms: Option<f64>,
    /// Write the ids of all measured requests to this file, one per line, to compare them with
    /// `izar turns list`
    #[arg(long, value_name = "FILE", conflicts_with = "ceiling")]
    ids: Option<PathBuf>,
    /// Number of load generator threads
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Show the CPU time of these processes [default: from the ready file]
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Measure only the load generator, against canned answers from this process
    #[arg(long, conflicts_with_all = ["endpoints", "ready_file", "pids"])]
    ceiling: bool,
}

pub fn run(command: BenchCommand, as_json: bool) -> anyhow::Result<()> {
    let args = match command {
        BenchCommand::Api(args) => args,
        BenchCommand::Engine(args) => return agent::run(args, as_json),
        BenchCommand::Audit(args) => return audit::run(&args, as_json),
        BenchCommand::Filter(args) => return filter::run(&args, as_json),
    };
    args.validate()?;
    let report = if args.ceiling {
        measure_ceiling(&args)?
    } else {
        measure_endpoints(&args)?
    };
    show::print(as_json, &report, BenchmarkReport::text)
}

impl ApiBenchArgs {
    fn validate(&self) -> anyhow::Result<()> {
        ensure!(
            (1..=MAX_GENERATOR_THREADS).contains(&self.threads),
            "--threads {}: use 1 to {MAX_GENERATOR_THREADS}",
            self.threads
        );
        let connections = self.connections();
        ensure!(
            (1..=MAX_BENCH_CONNECTIONS).contains(&connections),
            "--concurrency {connections}: use 1 to {MAX_BENCH_CONNECTIONS}"
        );
        if let Some(rate) = self.rate {
            ensure!(
                rate > 0.0 && rate <= 1e6,
                "--rate {rate}: use more than 0, and at most 1000000"
            );
        }
        ensure!(self.requests != Some(0), "--requests 0: use at least 1");
        let check_seconds = |flag: &str, value: f64, min: f64| {
            ensure!(
                (min..=86_400.0).contains(&value),
                "{flag} {value}: use {min} to 86400 seconds"
            );
            Ok(())
        };
        check_seconds("--duration", self.duration.unwrap_or(10.0), 0.1)?;
        check_seconds("--warmup", self.warmup, 0.0)?;
        check_seconds("--timeout", self.timeout, 0.01)?;
        ensure!(
            self.prompt_tokens >= 1 && self.prompt_tokens <= 1 << 20,
            "--prompt-tokens: use 1 to {}",
            1 << 20
        );
        let prefixes = self.prefixes.unwrap_or(1);
        ensure!(
            (1..=MAX_SHARED_PREFIXES).contains(&prefixes),
            "--prefixes {prefixes}: use 1 to {MAX_SHARED_PREFIXES}"
        );
        ensure!(
            self.prefix_tokens >= 1 && self.prefix_tokens <= 1 << 20,
            "--prefix-tokens: use 1 to {}",
            1 << 20
        );
        ensure!(self.max_tokens >= 1, "--max-tokens 0: use at least 1");
        Ok(())
    }

    fn connections(&self) -> usize {
        let default = if self.rate.is_some() {
            DEFAULT_OPEN_LOOP_CONNECTIONS
        } else {
            DEFAULT_CLOSED_LOOP_CONNECTIONS
        };
        self.concurrency.unwrap_or(default)
    }

    /// The load spreads over the first `primary_endpoints` endpoints. The others only resume interrupted
    /// streams.
    fn load_spec(
        &self,
        endpoints: Vec<ServerEndpoint>,
        primary_endpoints: usize,
        model: &str,
        key: &str,
    ) -> LoadTestSpec {
        let until = match self.requests {
            Some(requests) => LoadStopCondition::Requests(requests),
            None => {
                LoadStopCondition::Elapsed(Duration::from_secs_f64(self.duration.unwrap_or(10.0)))
            }
        };
        let mode = match self.rate {
            Some(rate) => LoadLoopMode::Open {
                rate,
                arrivals: self.arrivals,
                seed: self.seed,
            },
            None => LoadLoopMode::Closed,
        };
        let target = |endpoint: ServerEndpoint| {
            let requests = PreEncodedRequests::new(self.build_requests(&endpoint, model, key));
            LoadTestTarget { endpoint, requests }
        };
        LoadTestSpec {
            targets: LoadTestTargets::new(endpoints.into_iter().map(target).collect())
                .signed_by(HmacAccessKeyPair::parse(key))
                .into(),
            primary_endpoints,
            connections: self.connections(),
            threads: self.threads.min(self.connections()),
            mode,
            until,
            warmup: Duration::from_secs_f64(self.warmup),
            timeout: Duration::from_secs_f64(self.timeout),
            keep_ids: self.ids.is_some(),
        }
    }

    /// The requests, which are sent in this order, over and over.
    fn build_requests(&self, endpoint: &ServerEndpoint, model: &str, key: &str) -> Vec<Vec<u8>> {
        let user = |text| json!({ "role": "user", "content": text });
        let mut rng = StdRng::seed_from_u64(self.seed);
        if let Some(prefixes) = self.prefixes {
            let system = |_| generate_prompt(model, self.prefix_tokens, Some(&mut rng));
            let systems: Vec<String> = (0..prefixes).map(system).collect();
            // First each prefix once, then at random.
            let requests = (0..BENCH_MIXED_LOAD_DISTINCT_REQUESTS.max(prefixes)).map(|i| {
                let system = if i < prefixes {
                    i
                } else {
                    rng.random_range(0..prefixes)
                };
                let text = generate_prompt(model, self.prompt_tokens, Some(&mut rng));
                let messages =
                    json!([{ "role": "system", "content": systems[system] }, user(text)]);
                self.build_request(endpoint, model, key, messages, self.max_tokens)
            });
            return requests.collect();
        }
        if !self.mixed {
            let text = generate_prompt(model, self.prompt_tokens, None);
            return vec![self.build_request(
                endpoint,
                model,
                key,
                json!([user(text)]),
                self.max_tokens,
            )];
        }
        let requests = (0..BENCH_MIXED_LOAD_DISTINCT_REQUESTS).map(|_| {
            let text = generate_prompt(
                model,
                rng.random_range(1..=2 * self.prompt_tokens),
                Some(&mut rng),
            );
            self.build_request(
                endpoint,
                model,
                key,
                json!([user(text)]),
                rng.random_range(1..=2 * self.max_tokens),
            )
        });
        requests.collect()
    }
    fn build_request(
        &self,
        endpoint: &ServerEndpoint,
        model: &str,
        key: &str,
        messages: Value,
        max_tokens: u32,
    ) -> Vec<u8> {
        let mut body = json!({
            "model": model,
            "messages": messages,
            "max_tokens": max_tokens,
            "temperature": 0,
            "stream": self.stream,
        });
        if self.prefixes.is_some() && self.stream {
            body["stream_options"] = json!({ "include_usage": true });
        }
        client::chat_request(endpoint, key, &body)
    }

    fn report_settings(&self, endpoints: Vec<String>, model: String) -> BenchmarkSettings {
        BenchmarkSettings {
            endpoints,
            model,
            prompt_tokens: self.prompt_tokens,
            prefixes: self.prefixes,
            prefix_tokens: self.prefixes.map(|_| self.prefix_tokens),
            max_tokens: self.max_tokens,
            stream: self.stream,
            connections: self.connections(),
            rate: self.rate,
            seed: self.rate.map(|_| self.seed),
            warmup_s: self.warmup,
            threads: self.threads,
            subtract_ms: self.subtract_ms,
            ceiling: self.ceiling,
        }
    }
}

/// Generates a text of about `tokens` tokens. The words are in a fixed order, or in a random one with `rng`.
fn generate_prompt(model: &str, tokens: usize, rng: Option<&mut StdRng>) -> String {
    const PROMPT_FILLER_WORDS: [&str; 8] = [
        "the ", "sea ", "is ", "calm ", "and ", "far ", "from ", "here ",
    ];
    let words: Vec<&str> = match rng {
        None => PROMPT_FILLER_WORDS
            .iter()
            .copied()
            .cycle()
            .take(tokens)
            .collect(),
        Some(rng) => (0..tokens)
            .map(|_| PROMPT_FILLER_WORDS[rng.random_range(0..PROMPT_FILLER_WORDS.len())])
            .collect(),
    };
    if model == "echo" {
        words.iter().flat_map(|w| w.chars()).take(tokens).collect()
    } else {
        words.concat()
    }
}

fn measure_endpoints(args: &ApiBenchArgs) -> anyhow::Result<BenchmarkReport> {
    let ready = args
        .ready_file
        .as_deref()
        .map(ReadyFile::read)
        .transpose()?;
    let (urls, primary_endpoints) = match (&ready, args.endpoints.is_empty()) {
        (Some(ready), true) => (ready.endpoints(), 1),
        _ => (args.endpoints.clone(), args.endpoints.len()),
    };
    ensure!(
        !urls.is_empty(),
        "no endpoint: use --endpoint or --ready-file"
    );
    let ca = args
        .ca
        .clone()
        .or_else(|| ready.as_ref().map(|r| r.ca.clone()));
    let key = args
        .key
        .clone()
        .or_else(|| std::env::var("IZAR_KEY").ok())
        .or_else(|| ready.as_ref().map(|r| r.key.clone()))
        .context("no key: use --key, IZAR_KEY or --ready-file")?;
    ensure!(
        key.bytes().all(|b| b.is_ascii_graphic()),
        "--key: the key contains spaces or special characters"
    );
    ensure!(
        !args.stream || HmacAccessKeyPair::parse(&key).is_none(),
        "--stream: only whole answers can be measured with a key pair"
    );
    let model = args
        .model
        .clone()
        .or_else(|| ready.as_ref().map(|r| r.model.clone()));
    let model = model.unwrap_or_else(|| "echo".to_owned());
    let endpoints: Vec<ServerEndpoint> = urls
        .iter()
        .map(|url| ServerEndpoint::new(url, ca.as_deref()))
        .collect::<anyhow::Result<_>>()?;
    let mut watched: Vec<cpu::WatchedProcess> = args
        .pids
        .iter()
        .map(|&pid| cpu::WatchedProcess::from_pid(pid))
        .collect();
    if let (Some(ready), true) = (&ready, watched.is_empty()) {
        watched = ready
            .processes
            .iter()
            .map(|p| cpu::WatchedProcess {
                name: p.id.clone(),
                pid: p.pid,
            })
            .collect();
    }
    let write_ids = |ids: String| match &args.ids {
        Some(path) => {
            std::fs::write(path, ids).with_context(|| format!("--ids: write {}", path.display()))
        }
        None => Ok(()),
    };
    // Find out now whether the file can be written, not after the measurement.
    write_ids(String::new())?;
    let measured = load::run(
        args.load_spec(endpoints, primary_endpoints, &model, &key),
        &watched,
    )?;
    write_ids(
        measured
            .stats
            .answered_ids
            .iter()
            .flatten()
            .map(|id| id.clone() + "\n")
            .collect(),
    )?;
    Ok(BenchmarkReport::new(
        args.report_settings(urls[..primary_endpoints].to_vec(), model),
        measured,
    ))
}

fn measure_ceiling(args: &ApiBenchArgs) -> anyhow::Result<BenchmarkReport> {
    let server = canned_server::CannedAnswerServer::start(args.max_tokens, args.stream)?;
    let url = server.url();
    let endpoint = ServerEndpoint::new(&url, Some(server.ca()))?;
    let measured = load::run(args.load_spec(vec![endpoint], 1, "echo", "none"), &[])?;
    Ok(BenchmarkReport::new(
        args.report_settings(vec![url], "canned".to_owned()),
        measured,
    ))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        options: ApiBenchArgs,
    }

    fn options(arguments: &[&str]) -> ApiBenchArgs {
        Line::parse_from(["api"].iter().chain(arguments)).options
    }

    #[test]
    fn invalid_arguments_are_named() {
        for (arguments, part) in [
            (["--threads", "0"], "--threads 0"),
            (["--concurrency", "0"], "--concurrency 0"),
            (["--rate", "0"], "--rate 0"),
            (["--requests", "0"], "--requests 0"),
            (["--duration", "0"], "--duration 0"),
            (["--prompt-tokens", "0"], "--prompt-tokens"),
            (["--prefixes", "0"], "--prefixes 0"),
            (["--prefix-tokens", "0"], "--prefix-tokens"),
        ] {
            let error = options(&arguments).validate().unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
        options(&[]).validate().unwrap();
        assert!(Line::try_parse_from(["api", "--requests", "1", "--duration", "1"]).is_err());
    }

    #[test]
    fn an_echo_prompt_has_one_byte_for_each_token() {
        assert_eq!(generate_prompt("echo", 32, None).len(), 32);
        assert_eq!(
            generate_prompt("smollm2-135m", 9, None)
                .split_whitespace()
                .count(),
            9
        );
    }

    #[test]
    fn mixed_requests_differ_but_repeat_with_their_seed() {
        let all = |seed| {
            let args = options(&["--mixed", "--prompt-tokens", "64", "--seed", seed]);
            args.build_requests(
                &ServerEndpoint::new("http://h:1", None).unwrap(),
                "smollm2-135m",
                "k",
            )
        };
        let first = all("1");
        let again = all("1");
        assert!(first == again && first != all("2"));
        let lengths: std::collections::BTreeSet<usize> = first.iter().map(Vec::len).collect();
        assert!(
            first.len() == BENCH_MIXED_LOAD_DISTINCT_REQUESTS && lengths.len() > 100,
            "{} lengths",
            lengths.len()
        );
    }

    #[test]
    fn each_prefix_is_used_once_before_they_repeat_at_random() {
        let args = options(&[
            "--prefixes",
            "3",
            "--prefix-tokens",
            "50",
            "--prompt-tokens",
            "5",
            "--stream",
        ]);
        let requests = args.build_requests(
            &ServerEndpoint::new("http://h:1", None).unwrap(),
            "smollm2-135m",
            "k",
        );
        let body = |request: &Vec<u8>| -> Value {
            let text = String::from_utf8(request.clone()).unwrap();
            serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).unwrap()
        };
        let bodies: Vec<Value> = requests.iter().map(body).collect();
        let message =
            |body: &Value, i: usize| body["messages"][i]["content"].as_str().unwrap().to_owned();
        let systems: std::collections::BTreeSet<String> =
            bodies.iter().map(|body| message(body, 0)).collect();
        let first: std::collections::BTreeSet<String> =
            bodies[..3].iter().map(|body| message(body, 0)).collect();
        assert!(systems.len() == 3 && first == systems, "{systems:?}");
        assert_eq!(
            (
                message(&bodies[0], 0).split(' ').count(),
                message(&bodies[0], 1).split(' ').count()
            ),
            (51, 6)
        );
        assert_eq!(bodies[9]["stream_options"]["include_usage"], true);
    }

    #[test]
    fn a_request_has_the_right_content_length() {
        let args = options(&["--stream"]);
        let bytes = args
            .build_requests(
                &ServerEndpoint::new("http://h:1", None).unwrap(),
                "echo",
                "k",
            )
            .remove(0);
        let text = String::from_utf8(bytes).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("content-length: {}", body.len())));
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!(body["stream"], true);
    }

    /// Drives the generator against its own canned server: the whole path without a cluster.
    #[test]
    fn the_ceiling_counts_every_request_and_token() {
        for (stream, how) in [(false, None), (true, None), (true, Some("2000"))] {
            let mut arguments = vec![
                "--ceiling",
                "--requests",
                "200",
                "--warmup",
                "0",
                "--concurrency",
                "4",
            ];
            if stream {
                arguments.push("--stream");
            }
            if let Some(rate) = how {
                arguments.extend(["--rate", rate]);
            }
            let report = measure_ceiling(&options(&arguments)).unwrap();
            assert_eq!(
                (report.requests, report.tokens),
                (200, 3200),
                "{arguments:?}: {report:?}"
            );
            assert!(report.errors.is_empty(), "{:?}", report.errors);
            assert_eq!(report.ttft_ms.is_some(), stream);
            assert_eq!(report.from_schedule_ms.is_some(), how.is_some());
        }
    }
}
