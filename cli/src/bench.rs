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
use izar_client::generator::client::{self, Requests, Targets};
use izar_client::generator::load::{self, Load, Loop, Until};
use izar_client::generator::pair::Pair;
use izar_client::generator::report::{About, Report};
use izar_client::generator::schedule::Arrivals;
use izar_client::generator::{ceiling, cpu};
use izar_client::http::Endpoint;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::duration::fractional_seconds;
use crate::show;
use izar_dev::ready::Ready;

/// With more generator threads than this, the result says more about the machine than about the
/// server.
const MAX_THREADS: usize = 16;

/// Number of different requests in a mixed load. When they repeat, a cache of usual size no longer
/// has the first ones.
const MIXED: usize = 2_000;

/// Most shared prefixes. More would not fit into any cache.
const MAX_PREFIXES: usize = 1_000;

/// Most connections. Each needs two file descriptors, and tens of KiB on both sides.
const MAX_CONCURRENCY: usize = 10_000;

/// Default number of connections, in the closed loop and in the open loop.
const CLOSED_CONNECTIONS: usize = 32;
const OPEN_CONNECTIONS: usize = 256;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Measure an OpenAI-compatible endpoint under load, in a closed loop (--concurrency) or an
    /// open loop (--rate)
    Api(Box<Options>),
    /// Measure the engine on this machine, without a cluster: token rates, time to first token,
    /// memory
    #[command(disable_help_flag = true)]
    Engine(agent::Options),
    /// Measure a word list on a text, whole and as a stream
    Filter(filter::Options),
    /// Measure how fast a large audit trail is searched, exported and verified
    Audit(audit::Options),
    // These have moved to the program `acceptance`.
    #[command(hide = true, disable_help_flag = true)]
    Overload(agent::Options),
    #[command(hide = true, disable_help_flag = true)]
    Quality(agent::Options),
    #[command(hide = true, disable_help_flag = true)]
    Greedy(agent::Options),
    #[command(hide = true, disable_help_flag = true)]
    Urgent(agent::Options),
}

#[derive(Debug, Args)]
pub struct Options {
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
    #[arg(long, value_enum, default_value_t = Arrivals::Poisson)]
    arrivals: Arrivals,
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
    #[arg(long, value_parser = fractional_seconds)]
    duration: Option<f64>,
    /// Seconds of load before measuring starts
    #[arg(long, default_value_t = 2.0, value_parser = fractional_seconds)]
    warmup: f64,
    /// Request timeout, in seconds
    #[arg(long, default_value_t = 60.0, value_parser = fractional_seconds)]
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

pub fn run(command: Command, as_json: bool) -> anyhow::Result<()> {
    let options = match command {
        Command::Api(options) => options,
        Command::Engine(options) => return agent::run(options, as_json),
        Command::Overload(options) => return agent::run_moved("overload", options, as_json),
        Command::Quality(options) => return agent::run_moved("quality", options, as_json),
        Command::Greedy(options) => return agent::run_moved("greedy", options, as_json),
        Command::Urgent(options) => return agent::run_moved("urgent", options, as_json),
        Command::Audit(options) => return audit::run(&options, as_json),
        Command::Filter(options) => return filter::run(&options, as_json),
    };
    options.check()?;
    let report = if options.ceiling {
        ceiling(&options)?
    } else {
        measure(&options)?
    };
    show::print(as_json, &report, Report::text)
}

impl Options {
    fn check(&self) -> anyhow::Result<()> {
        ensure!(
            (1..=MAX_THREADS).contains(&self.threads),
            "--threads {}: use 1 to {MAX_THREADS}",
            self.threads
        );
        let connections = self.connections();
        ensure!(
            (1..=MAX_CONCURRENCY).contains(&connections),
            "--concurrency {connections}: use 1 to {MAX_CONCURRENCY}"
        );
        if let Some(rate) = self.rate {
            ensure!(
                rate > 0.0 && rate <= 1e6,
                "--rate {rate}: use more than 0, and at most 1000000"
            );
        }
        ensure!(self.requests != Some(0), "--requests 0: use at least 1");
        let seconds = |flag: &str, value: f64, least: f64| {
            ensure!(
                (least..=86_400.0).contains(&value),
                "{flag} {value}: use {least} to 86400 seconds"
            );
            Ok(())
        };
        seconds("--duration", self.duration.unwrap_or(10.0), 0.1)?;
        seconds("--warmup", self.warmup, 0.0)?;
        seconds("--timeout", self.timeout, 0.01)?;
        ensure!(
            self.prompt_tokens >= 1 && self.prompt_tokens <= 1 << 20,
            "--prompt-tokens: use 1 to {}",
            1 << 20
        );
        let prefixes = self.prefixes.unwrap_or(1);
        ensure!(
            (1..=MAX_PREFIXES).contains(&prefixes),
            "--prefixes {prefixes}: use 1 to {MAX_PREFIXES}"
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
            OPEN_CONNECTIONS
        } else {
            CLOSED_CONNECTIONS
        };
        self.concurrency.unwrap_or(default)
    }

    /// The load spreads over the first `spread` endpoints. The others only resume interrupted
    /// streams.
    fn load(&self, endpoints: Vec<Endpoint>, spread: usize, model: &str, key: &str) -> Load {
        let until = match self.requests {
            Some(requests) => Until::Requests(requests),
            None => Until::Elapsed(Duration::from_secs_f64(self.duration.unwrap_or(10.0))),
        };
        let how = match self.rate {
            Some(rate) => Loop::Open {
                rate,
                arrivals: self.arrivals,
                seed: self.seed,
            },
            None => Loop::Closed,
        };
        let target = |endpoint: Endpoint| {
            let requests = Requests::new(self.requests(&endpoint, model, key));
            (endpoint, requests)
        };
        Load {
            targets: Targets::new(endpoints.into_iter().map(target).collect())
                .signed_by(Pair::read(key))
                .into(),
            spread,
            connections: self.connections(),
            threads: self.threads.min(self.connections()),
            how,
            until,
            warmup: Duration::from_secs_f64(self.warmup),
            timeout: Duration::from_secs_f64(self.timeout),
            keep_ids: self.ids.is_some(),
        }
    }

    /// The requests, which are sent in this order, over and over.
    fn requests(&self, endpoint: &Endpoint, model: &str, key: &str) -> Vec<Vec<u8>> {
        let user = |text| json!({ "role": "user", "content": text });
        let mut random = StdRng::seed_from_u64(self.seed);
        if let Some(prefixes) = self.prefixes {
            let system = |_| prompt(model, self.prefix_tokens, Some(&mut random));
            let systems: Vec<String> = (0..prefixes).map(system).collect();
            // First each prefix once, then at random.
            let requests = (0..MIXED.max(prefixes)).map(|i| {
                let system = if i < prefixes {
                    i
                } else {
                    random.random_range(0..prefixes)
                };
                let text = prompt(model, self.prompt_tokens, Some(&mut random));
                let messages =
                    json!([{ "role": "system", "content": systems[system] }, user(text)]);
                self.request(endpoint, model, key, messages, self.max_tokens)
            });
            return requests.collect();
        }
        if !self.mixed {
            let text = prompt(model, self.prompt_tokens, None);
            return vec![self.request(endpoint, model, key, json!([user(text)]), self.max_tokens)];
        }
        let requests = (0..MIXED).map(|_| {
            let text = prompt(
                model,
                random.random_range(1..=2 * self.prompt_tokens),
                Some(&mut random),
            );
            self.request(
                endpoint,
                model,
                key,
                json!([user(text)]),
                random.random_range(1..=2 * self.max_tokens),
            )
        });
        requests.collect()
    }
    fn request(
        &self,
        endpoint: &Endpoint,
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

    fn about(&self, endpoints: Vec<String>, model: String) -> About {
        About {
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

/// Text of about this many tokens. The words have a fixed order, or a random one.
fn prompt(model: &str, tokens: usize, random: Option<&mut StdRng>) -> String {
    const WORDS: [&str; 8] = [
        "the ", "sea ", "is ", "calm ", "and ", "far ", "from ", "here ",
    ];
    let words: Vec<&str> = match random {
        None => WORDS.iter().copied().cycle().take(tokens).collect(),
        Some(random) => (0..tokens)
            .map(|_| WORDS[random.random_range(0..WORDS.len())])
            .collect(),
    };
    if model == "echo" {
        words.iter().flat_map(|w| w.chars()).take(tokens).collect()
    } else {
        words.concat()
    }
}

fn measure(options: &Options) -> anyhow::Result<Report> {
    let ready = options.ready_file.as_deref().map(Ready::read).transpose()?;
    let (urls, spread) = match (&ready, options.endpoints.is_empty()) {
        (Some(ready), true) => (ready.endpoints(), 1),
        _ => (options.endpoints.clone(), options.endpoints.len()),
    };
    ensure!(
        !urls.is_empty(),
        "no endpoint: use --endpoint or --ready-file"
    );
    let ca = options
        .ca
        .clone()
        .or_else(|| ready.as_ref().map(|r| r.ca.clone()));
    let key = options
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
        !options.stream || Pair::read(&key).is_none(),
        "--stream: only whole answers can be measured with a key pair"
    );
    let model = options
        .model
        .clone()
        .or_else(|| ready.as_ref().map(|r| r.model.clone()));
    let model = model.unwrap_or_else(|| "echo".to_owned());
    let endpoints: Vec<Endpoint> = urls
        .iter()
        .map(|url| Endpoint::new(url, ca.as_deref()))
        .collect::<anyhow::Result<_>>()?;
    let mut watched: Vec<cpu::Watched> = options
        .pids
        .iter()
        .map(|&pid| cpu::Watched::pid(pid))
        .collect();
    if let (Some(ready), true) = (&ready, watched.is_empty()) {
        watched = ready
            .processes
            .iter()
            .map(|p| cpu::Watched {
                name: p.id.clone(),
                pid: p.pid,
            })
            .collect();
    }
    let write = |ids: String| match &options.ids {
        Some(path) => {
            std::fs::write(path, ids).with_context(|| format!("--ids: write {}", path.display()))
        }
        None => Ok(()),
    };
    // Find out now whether the file can be written, not after the measurement.
    write(String::new())?;
    let measured = load::run(options.load(endpoints, spread, &model, &key), &watched)?;
    write(
        measured
            .stats
            .answered
            .iter()
            .flatten()
            .map(|id| id.clone() + "\n")
            .collect(),
    )?;
    Ok(Report::new(
        options.about(urls[..spread].to_vec(), model),
        measured,
    ))
}

fn ceiling(options: &Options) -> anyhow::Result<Report> {
    let server = ceiling::Server::start(options.max_tokens, options.stream)?;
    let url = server.url();
    let endpoint = Endpoint::new(&url, Some(server.ca()))?;
    let measured = load::run(options.load(vec![endpoint], 1, "echo", "none"), &[])?;
    Ok(Report::new(
        options.about(vec![url], "canned".to_owned()),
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
        options: Options,
    }

    fn options(arguments: &[&str]) -> Options {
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
            let error = options(&arguments).check().unwrap_err().to_string();
            assert!(error.contains(part), "{error}");
        }
        options(&[]).check().unwrap();
        assert!(Line::try_parse_from(["api", "--requests", "1", "--duration", "1"]).is_err());
    }

    #[test]
    fn an_echo_prompt_has_one_byte_for_each_token() {
        assert_eq!(prompt("echo", 32, None).len(), 32);
        assert_eq!(
            prompt("smollm2-135m", 9, None).split_whitespace().count(),
            9
        );
    }

    #[test]
    fn mixed_requests_differ_but_repeat_with_their_seed() {
        let all = |seed| {
            let options = options(&["--mixed", "--prompt-tokens", "64", "--seed", seed]);
            options.requests(
                &Endpoint::new("http://h:1", None).unwrap(),
                "smollm2-135m",
                "k",
            )
        };
        let (first, again) = (all("1"), all("1"));
        assert!(first == again && first != all("2"));
        let lengths: std::collections::BTreeSet<usize> = first.iter().map(Vec::len).collect();
        assert!(
            first.len() == MIXED && lengths.len() > 100,
            "{} lengths",
            lengths.len()
        );
    }

    #[test]
    fn each_prefix_is_used_once_before_they_repeat_at_random() {
        let options = options(&[
            "--prefixes",
            "3",
            "--prefix-tokens",
            "50",
            "--prompt-tokens",
            "5",
            "--stream",
        ]);
        let requests = options.requests(
            &Endpoint::new("http://h:1", None).unwrap(),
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
        let options = options(&["--stream"]);
        let bytes = options
            .requests(&Endpoint::new("http://h:1", None).unwrap(), "echo", "k")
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
            let report = ceiling(&options(&arguments)).unwrap();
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
