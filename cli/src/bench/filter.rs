//! `izar bench filter`: how fast a word list checks a text, on one core and by CPU time.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, ensure};
use clap::Args;
use izar_state::filter::{FilterDirection, FilterFindings, TextFilter, TextSyntax, WordList};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use serde_json::json;

use crate::{filters, show};

/// About the length of a token.
const APPROX_BYTES_PER_TOKEN: usize = 4;
/// The lists are measured in alternating rounds, so that a busy machine slows them alike.
const FILTER_BENCH_ROUNDS: usize = 20;
const FILTER_BENCH_ROUND_CPU_SECONDS: f64 = 0.05;

#[derive(Debug, Args)]
pub struct WordFilterBenchArgs {
    #[command(flatten)]
    list: filters::WordListFileArgs,
    /// A file with the text; it is checked as an answer
    text: PathBuf,
}

pub fn run(args: &WordFilterBenchArgs, as_json: bool) -> anyhow::Result<()> {
    let (list_source, list) = filters::read_word_list(&args.list)?;
    let name = args.text.display();
    let text = std::fs::read_to_string(&args.text).with_context(|| format!("read {name}"))?;
    ensure!(!text.is_empty(), "{name} is empty");
    let mut tokens = Vec::new();
    let mut rest = &text[..];
    while !rest.is_empty() {
        let token;
        (token, rest) = rest.split_at(rest.ceil_char_boundary(APPROX_BYTES_PER_TOKEN));
        tokens.push(token);
    }

    let findings = run_filter(&list, &[&text]);
    ensure!(
        findings.rejecting_category(&list).is_none(),
        "the list blocks or refuses this text before its end; measure with `mask`"
    );
    let mut lists = vec![list.clone()];
    if list.term_count() > 0 && !list.pii_kind_names().is_empty() {
        lists.push(WordList::parse(&list_source)?.without_pii().into());
    }
    let whole = measure_seconds(&lists, &[&text])?;
    let stream = measure_seconds(&lists, &tokens)?;

    let mb_per_s = text.len() as f64 / whole[0] / 1e6;
    let token_us = stream[0] / tokens.len() as f64 * 1e6;
    let terms = list.term_count();
    let hits = findings.hits(&list);
    let mut report =
        json!({"terms": terms, "hits": hits, "mb_per_s": mb_per_s, "token_us": token_us});
    let found = filters::describe_hits(&hits);
    let mut lines = format!(
        "{terms} terms: {mb_per_s:.0} MB/s whole, {token_us:.2} µs a token as a stream; found {found}\n"
    );
    if lists.len() > 1 {
        let whole = whole[1] / whole[0];
        let stream = stream[1] / stream[0];
        report["speed_with_numbers"] = json!({"whole": whole, "stream": stream});
        lines += &format!("numbers leave {whole:.2} of the speed whole, {stream:.2} as a stream\n");
    }
    show::print(as_json, &report, |_| lines.clone())
}

/// Measures the CPU seconds that each list takes to check the text once.
fn measure_seconds(lists: &[Arc<WordList>], pieces: &[&str]) -> anyhow::Result<Vec<f64>> {
    let mut totals = vec![(0.0, 0.0); lists.len()];
    // Reading the clock takes longer than checking a short text.
    let repeats = (64_usize << 10).div_ceil(pieces.iter().map(|piece| piece.len()).sum());
    for _ in 0..FILTER_BENCH_ROUNDS {
        for (list, (seconds, checks)) in lists.iter().zip(&mut totals) {
            let started = cpu_seconds()?;
            while cpu_seconds()? - started < FILTER_BENCH_ROUND_CPU_SECONDS {
                (0..repeats).for_each(|_| drop(run_filter(list, pieces)));
                *checks += repeats as f64;
            }
            *seconds += cpu_seconds()? - started;
        }
    }
    Ok(totals
        .iter()
        .map(|(seconds, checks)| seconds / checks)
        .collect())
}

fn run_filter(list: &Arc<WordList>, pieces: &[&str]) -> FilterFindings {
    let mut text_filter = TextFilter::new(list.clone(), FilterDirection::Output, TextSyntax::Plain);
    let mut findings = FilterFindings::default();
    for piece in pieces {
        text_filter.push(piece, &mut findings);
    }
    text_filter.finish(&mut findings);
    findings
}

fn cpu_seconds() -> anyhow::Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).context("read the CPU time")?;
    Ok((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}
