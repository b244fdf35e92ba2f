//! The result of a comparison, for a terminal, a script and a spreadsheet. Pure.

use izar_terminal::{printable, sheet};
use serde::Serialize;

use super::questions::Question;
use super::{Reply, statistics};
use crate::show;

const SIGNIFICANCE: f64 = 0.05;
/// How many questions of each kind a terminal shows, and how much of each text.
const SHOWN_QUESTIONS: usize = 10;
const SHOWN_CHARS: usize = 100;

#[derive(Serialize)]
pub struct Summary {
    models: [Side; 2],
    /// The questions that have an expected answer, and one from each model.
    judged: usize,
    /// Those that a model has not answered.
    pub left_out: usize,
    /// Those whose answers differ in their text.
    differing: usize,
    p_value: Option<f64>,
    /// The model that meets more answers, unless chance explains that.
    better: Option<String>,
    questions: Vec<Row>,
}

/// One model's figures, over the questions that both have answered.
#[derive(Serialize)]
struct Side {
    name: String,
    met: usize,
    /// Those that the other model has missed.
    met_alone: usize,
    share: Option<f64>,
    /// With 95% confidence.
    interval: Option<[f64; 2]>,
    failed: usize,
    cut: usize,
    median_ms: Option<u64>,
    p95_ms: Option<u64>,
    prompt_tokens: u64,
    answer_tokens: u64,
}

#[derive(Serialize)]
struct Row {
    number: usize,
    #[serde(flatten)]
    asked: Question,
    /// `None` unless both have answered.
    differs: Option<bool>,
    answers: [Reply; 2],
}

impl Summary {
    pub fn new(names: [&str; 2], questions: Vec<Question>, [a, b]: [Vec<Reply>; 2]) -> Self {
        let mut rows = Vec::new();
        for (asked, (a, b)) in questions.into_iter().zip(a.into_iter().zip(b)) {
            let differs = (a.error.is_none() && b.error.is_none()).then_some(a.text != b.text);
            rows.push(Row {
                number: rows.len() + 1,
                asked,
                differs,
                answers: [a, b],
            });
        }
        let count = |differs| rows.iter().filter(|row| row.differs == differs).count();
        let judged = rows
            .iter()
            .filter(|row| row.answers.iter().all(|one| one.met.is_some()))
            .count();
        let models = [0, 1].map(|side| Side::new(names[side], side, &rows, judged));
        let p_value = statistics::p_value(models[0].met_alone, models[1].met_alone);
        let leader = names[usize::from(models[1].met > models[0].met)];
        Self {
            models,
            judged,
            left_out: count(None),
            differing: count(Some(true)),
            p_value: (judged > 0).then_some(p_value),
            better: (p_value < SIGNIFICANCE).then(|| leader.to_owned()),
            questions: rows,
        }
    }

    pub fn human(&self) -> String {
        let mut text = String::new();
        for differs in [Some(true), None] {
            let mut rows =
                Vec::from_iter(self.questions.iter().filter(|row| row.differs == differs));
            rows.sort_by_key(|row| row.answers[0].met == row.answers[1].met);
            text.extend(rows.iter().take(SHOWN_QUESTIONS).map(|row| row.human()));
            if rows.len() > SHOWN_QUESTIONS {
                text += &format!(
                    "and {} more; --csv FILE has all answers\n\n",
                    rows.len() - SHOWN_QUESTIONS
                );
            }
        }
        let headers = [
            "MODEL",
            "MET",
            "SHARE (95% INTERVAL)",
            "FAILED",
            "CUT",
            "MEDIAN MS",
            "P95 MS",
            "TOKENS IN",
            "TOKENS OUT",
        ];
        let [a, b] = &self.models;
        text += &show::table(
            &headers,
            &[a.cells("A", self.judged), b.cells("B", self.judged)],
        );
        let answered = self.questions.len() - self.left_out;
        text += &format!(
            "\n{} of {answered} answers differ.\n{}\n",
            self.differing,
            self.conclusion()
        );
        if answered > 0 && self.models.iter().any(|side| side.cut == answered) {
            text += "All answers of a model were cut, so this may mislead; raise --max-tokens.\n";
        }
        text
    }

    fn conclusion(&self) -> String {
        let Some(p) = self.p_value else {
            return "Not judged: no question has an `expected` answer and one from each model."
                .into();
        };
        let [a, b] = &self.models;
        let p = if p < 0.001 {
            "p < 0.001".to_owned()
        } else {
            format!("p = {p:.3}")
        };
        let counts = format!(
            "only A meets {}, and only B {} ({p})",
            a.met_alone, b.met_alone
        );
        match &self.better {
            Some(name) => format!("{name} is better: {counts}."),
            None if a.met_alone + b.met_alone == 0 => {
                "No difference: both meet the same questions.".into()
            }
            None => format!("No difference beyond chance: {counts}. More questions may show one."),
        }
    }

    pub fn csv(&self) -> anyhow::Result<String> {
        let mut header =
            Vec::from(["number", "question", "expected", "answers differ"].map(String::from));
        for (letter, side) in ["A", "B"].into_iter().zip(&self.models) {
            header.push(format!("{letter}: {}", side.name));
            header.extend(
                ["result", "answered by", "ms", "tokens"].map(|name| format!("{letter} {name}")),
            );
        }
        let mut rows = vec![header];
        rows.extend(self.questions.iter().map(Row::cells));
        // Without a byte order mark, Excel reads the file in the system's code page.
        Ok(format!("\u{feff}{}", sheet::lines(&rows)?))
    }
}

impl Side {
    fn new(name: &str, side: usize, rows: &[Row], judged: usize) -> Self {
        let complete = || rows.iter().filter(|row| row.differs.is_some());
        let replies = || complete().map(|row| &row.answers[side]);
        let met = replies().filter(|reply| reply.met == Some(true)).count();
        let mut latencies = Vec::from_iter(replies().map(|reply| reply.latency_ms));
        latencies.sort_unstable();
        let percentile = |percent: usize| {
            latencies
                .get((latencies.len() * percent).div_ceil(100).checked_sub(1)?)
                .copied()
        };
        Self {
            name: name.to_owned(),
            met,
            met_alone: complete()
                .filter(|row| row.answers[side].met > row.answers[1 - side].met)
                .count(),
            share: (judged > 0).then(|| met as f64 / judged as f64),
            interval: (judged > 0).then(|| statistics::interval(met, judged)),
            failed: rows
                .iter()
                .filter(|row| row.answers[side].error.is_some())
                .count(),
            cut: replies().filter(|reply| reply.cut).count(),
            median_ms: percentile(50),
            p95_ms: percentile(95),
            prompt_tokens: replies().map(|reply| reply.prompt_tokens).sum(),
            answer_tokens: replies().map(|reply| reply.answer_tokens).sum(),
        }
    }

    fn cells(&self, letter: &str, judged: usize) -> Vec<String> {
        let share = self.share.zip(self.interval).map(|(share, [low, high])| {
            format!(
                "{:.0}% ({:.0}% to {:.0}%)",
                100.0 * share,
                100.0 * low,
                100.0 * high
            )
        });
        vec![
            format!("{letter}: {}", self.name),
            format!("{} of {judged}", self.met),
            show::or_dash(share),
            self.failed.to_string(),
            self.cut.to_string(),
            show::or_dash(self.median_ms),
            show::or_dash(self.p95_ms),
            self.prompt_tokens.to_string(),
            self.answer_tokens.to_string(),
        ]
    }
}

impl Row {
    fn human(&self) -> String {
        let mut text = format!("{}. {}\n", self.number, excerpt(&self.asked.question));
        if !self.asked.expected.is_empty() {
            text += &format!(
                "   expected: {}\n",
                excerpt(&self.asked.expected.join(" | "))
            );
        }
        for (letter, reply) in ["A", "B"].into_iter().zip(&self.answers) {
            let line = format!(
                "   {letter} ({}) {}",
                printable::line(&result(reply)),
                excerpt(&reply.text)
            );
            text += line.trim_end();
            text.push('\n');
        }
        text + "\n"
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![
            self.number.to_string(),
            text_cell(&self.asked.question),
            text_cell(&self.asked.expected.join(" | ")),
            self.differs
                .map_or("", |differs| if differs { "yes" } else { "no" })
                .to_owned(),
        ];
        for reply in &self.answers {
            let figure = |value: u64| {
                if reply.error.is_none() {
                    value.to_string()
                } else {
                    String::new()
                }
            };
            cells.extend([
                text_cell(&reply.text),
                result(reply),
                reply.answered_by.clone(),
            ]);
            cells.extend([reply.latency_ms, reply.answer_tokens].map(figure));
        }
        cells
    }
}

fn result(reply: &Reply) -> String {
    let word = match (&reply.error, reply.met) {
        (Some(error), _) => return format!("failed: {error}"),
        (None, Some(true)) => "met",
        (None, Some(false)) => "missed",
        (None, None) => "not judged",
    };
    format!("{word}{}", if reply.cut { ", cut" } else { "" })
}

fn one_line(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn excerpt(text: &str) -> String {
    let mut text = one_line(text);
    if let Some((end, _)) = text.char_indices().nth(SHOWN_CHARS) {
        text.replace_range(end.., "…");
    }
    printable::line(&text)
}

/// A spreadsheet would turn `007` into 7, and `1/2` into a date. `sheet` takes care of formulas.
fn text_cell(text: &str) -> String {
    let text = one_line(text);
    let is_numeric = text.contains(|c: char| c.is_ascii_digit())
        && text
            .chars()
            .all(|c| c.is_ascii_digit() || " .,:/-+%()eE".contains(c));
    let is_unchanged = text
        .parse::<u32>()
        .is_ok_and(|number| number.to_string() == text);
    if is_numeric && !is_unchanged {
        format!("'{text}")
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_request_counts_for_neither_model_and_answers_stay_text() {
        let question = || Question {
            question: "Code?".into(),
            expected: vec!["007".into()],
            system: None,
        };
        let reply = |text: &str, met| Reply {
            text: text.into(),
            met: Some(met),
            ..Reply::default()
        };
        let failed = Reply {
            error: Some("lost".into()),
            ..Reply::default()
        };
        let replies = [
            vec![reply("007", true), reply("007", true)],
            vec![failed, reply("=A1\nx", false)],
        ];
        let summary = Summary::new(["a", "b"], vec![question(), question()], replies);

        assert_eq!(
            (summary.judged, summary.left_out, summary.differing),
            (1, 1, 1)
        );
        assert_eq!(
            summary
                .models
                .each_ref()
                .map(|side| (side.met, side.failed)),
            [(1, 0), (0, 1)]
        );
        assert_eq!(summary.better, None);
        assert!(
            summary
                .csv()
                .unwrap()
                .ends_with("2,Code?,'007,yes,'007,met,,0,0,'=A1 x,missed,,0,0\r\n")
        );
    }
}
