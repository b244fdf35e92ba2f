//! The result of a comparison, for a terminal, a script and a spreadsheet. Pure.

use izar_terminal::{printable, spreadsheet};
use serde::Serialize;

use super::questions::ComparisonQuestion;
use super::{GradedAnswer, statistics};
use crate::show;

const SIGNIFICANCE_LEVEL: f64 = 0.05;
/// How many questions of each kind a terminal shows, and how much of each text.
const MAX_SHOWN_COMPARISON_QUESTIONS: usize = 10;
const MAX_EXCERPT_CHARS: usize = 100;

#[derive(Serialize)]
pub struct ModelComparisonSummary {
    models: [ComparedModelStats; 2],
    /// The number of questions that have an expected answer, and an answer from each model.
    judged: usize,
    /// The number of questions that a model has not answered.
    pub left_out: usize,
    /// The number of questions whose answers differ in their text.
    differing: usize,
    p_value: Option<f64>,
    /// The model that meets more answers, unless chance explains that.
    better: Option<String>,
    questions: Vec<QuestionComparisonRow>,
}

/// One model's figures, over the questions that both have answered.
#[derive(Serialize)]
struct ComparedModelStats {
    name: String,
    met: usize,
    /// The questions that this model has met and the other one has missed.
    met_alone: usize,
    share: Option<f64>,
    /// The 95% confidence interval of `share`.
    interval: Option<[f64; 2]>,
    failed: usize,
    cut: usize,
    median_ms: Option<u64>,
    p95_ms: Option<u64>,
    prompt_tokens: u64,
    answer_tokens: u64,
}

#[derive(Serialize)]
struct QuestionComparisonRow {
    number: usize,
    #[serde(flatten)]
    question: ComparisonQuestion,
    /// `None` unless both have answered.
    differs: Option<bool>,
    answers: [GradedAnswer; 2],
}

impl ModelComparisonSummary {
    pub fn new(
        names: [&str; 2],
        questions: Vec<ComparisonQuestion>,
        [a, b]: [Vec<GradedAnswer>; 2],
    ) -> Self {
        let mut rows = Vec::new();
        for (question, (a, b)) in questions.into_iter().zip(a.into_iter().zip(b)) {
            let differs = (a.error.is_none() && b.error.is_none()).then_some(a.text != b.text);
            rows.push(QuestionComparisonRow {
                number: rows.len() + 1,
                question,
                differs,
                answers: [a, b],
            });
        }
        let count = |differs| rows.iter().filter(|row| row.differs == differs).count();
        let judged = rows
            .iter()
            .filter(|row| row.answers.iter().all(|answer| answer.met.is_some()))
            .count();
        let models = [0, 1].map(|side| ComparedModelStats::new(names[side], side, &rows, judged));
        let p_value = statistics::mcnemar_p_value(models[0].met_alone, models[1].met_alone);
        let better_name = names[usize::from(models[1].met > models[0].met)];
        Self {
            models,
            judged,
            left_out: count(None),
            differing: count(Some(true)),
            p_value: (judged > 0).then_some(p_value),
            better: (p_value < SIGNIFICANCE_LEVEL).then(|| better_name.to_owned()),
            questions: rows,
        }
    }

    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for differs in [Some(true), None] {
            let mut rows =
                Vec::from_iter(self.questions.iter().filter(|row| row.differs == differs));
            rows.sort_by_key(|row| row.answers[0].met == row.answers[1].met);
            text.extend(
                rows.iter()
                    .take(MAX_SHOWN_COMPARISON_QUESTIONS)
                    .map(|row| row.to_text()),
            );
            if rows.len() > MAX_SHOWN_COMPARISON_QUESTIONS {
                text += &format!(
                    "and {} more; --csv FILE has all answers\n\n",
                    rows.len() - MAX_SHOWN_COMPARISON_QUESTIONS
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
        let cut_misses = self
            .questions
            .iter()
            .filter(|row| row.differs.is_some())
            .flat_map(|row| &row.answers)
            .filter(|answer| answer.cut && answer.met == Some(false))
            .count();
        if self.is_one_side_all_cut() {
            text += "All answers of a model were cut, so this may mislead; raise --max-tokens.\n";
        } else if cut_misses > 0 {
            text += &format!(
                "Missed answers that were cut: {cut_misses}. This may mislead; raise --max-tokens.\n"
            );
        }
        text
    }

    fn is_one_side_all_cut(&self) -> bool {
        let answered = self.questions.len() - self.left_out;
        answered > 0 && self.models.iter().any(|side| side.cut == answered)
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
            None if self.is_one_side_all_cut() => {
                "Not judged: cut answers cannot show that the models are alike.".into()
            }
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
        rows.extend(self.questions.iter().map(QuestionComparisonRow::cells));
        // Without a byte order mark, Excel reads the file in the system's code page.
        Ok(format!("\u{feff}{}", spreadsheet::lines(&rows)?))
    }
}

impl ComparedModelStats {
    fn new(name: &str, side: usize, rows: &[QuestionComparisonRow], judged: usize) -> Self {
        let complete = || rows.iter().filter(|row| row.differs.is_some());
        let answers = || complete().map(|row| &row.answers[side]);
        let met = answers().filter(|answer| answer.met == Some(true)).count();
        let mut latencies = Vec::from_iter(answers().map(|answer| answer.latency_ms));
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
            interval: (judged > 0).then(|| statistics::wilson_interval(met, judged)),
            failed: rows
                .iter()
                .filter(|row| row.answers[side].error.is_some())
                .count(),
            cut: answers().filter(|answer| answer.cut).count(),
            median_ms: percentile(50),
            p95_ms: percentile(95),
            prompt_tokens: answers().map(|answer| answer.prompt_tokens).sum(),
            answer_tokens: answers().map(|answer| answer.answer_tokens).sum(),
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

impl QuestionComparisonRow {
    fn to_text(&self) -> String {
        let mut text = format!("{}. {}\n", self.number, excerpt(&self.question.question));
        if !self.question.expected.is_empty() {
            text += &format!(
                "   expected: {}\n",
                excerpt(&self.question.expected.join(" | "))
            );
        }
        for (letter, answer) in ["A", "B"].into_iter().zip(&self.answers) {
            let line = format!(
                "   {letter} ({}) {}",
                printable::line(&format_outcome(answer)),
                excerpt(&answer.text)
            );
            text += line.trim_end();
            text.push('\n');
        }
        text + "\n"
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![
            self.number.to_string(),
            as_spreadsheet_text(&self.question.question),
            as_spreadsheet_text(&self.question.expected.join(" | ")),
            self.differs
                .map_or("", |differs| if differs { "yes" } else { "no" })
                .to_owned(),
        ];
        for answer in &self.answers {
            let figure = |value: u64| {
                if answer.error.is_none() {
                    value.to_string()
                } else {
                    String::new()
                }
            };
            cells.extend([
                as_spreadsheet_text(&answer.text),
                format_outcome(answer),
                answer.answered_by.clone(),
            ]);
            cells.extend([answer.latency_ms, answer.answer_tokens].map(figure));
        }
        cells
    }
}

fn format_outcome(answer: &GradedAnswer) -> String {
    let word = match (&answer.error, answer.met) {
        (Some(error), _) => return format!("failed: {error}"),
        (None, Some(true)) => "met",
        (None, Some(false)) => "missed",
        (None, None) => "not judged",
    };
    format!("{word}{}", if answer.cut { ", cut" } else { "" })
}

fn one_line(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn excerpt(text: &str) -> String {
    let mut text = one_line(text);
    if let Some((end, _)) = text.char_indices().nth(MAX_EXCERPT_CHARS) {
        text.replace_range(end.., "…");
    }
    printable::line(&text)
}

/// A spreadsheet would turn `007` into 7, and `1/2` into a date. `spreadsheet` takes care of formulas.
fn as_spreadsheet_text(text: &str) -> String {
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
    fn cut_answers_do_not_make_models_alike() {
        let text = |cuts: [bool; 2]| {
            let question = |_| ComparisonQuestion {
                question: "Capital?".into(),
                expected: vec!["Rome".into()],
                system: None,
            };
            let answer = |cut| GradedAnswer {
                met: Some(false),
                cut,
                ..GradedAnswer::default()
            };
            let answers = || Vec::from(cuts.map(answer));
            let questions = Vec::from(cuts.map(question));
            ModelComparisonSummary::new(["a", "b"], questions, [answers(), answers()]).to_text()
        };
        let all = text([true, true]);
        assert!(
            all.contains("Not judged") && !all.contains("No difference"),
            "{all}"
        );
        assert!(text([true, false]).contains("Missed answers that were cut: 2."));
        assert!(text([false, false]).ends_with("No difference: both meet the same questions.\n"));
    }

    #[test]
    fn a_failed_request_counts_for_neither_model_and_answers_stay_text() {
        let question = || ComparisonQuestion {
            question: "Code?".into(),
            expected: vec!["007".into()],
            system: None,
        };
        let answer = |text: &str, met| GradedAnswer {
            text: text.into(),
            met: Some(met),
            ..GradedAnswer::default()
        };
        let failed = GradedAnswer {
            error: Some("lost".into()),
            ..GradedAnswer::default()
        };
        let replies = [
            vec![answer("007", true), answer("007", true)],
            vec![failed, answer("=A1\nx", false)],
        ];
        let summary =
            ModelComparisonSummary::new(["a", "b"], vec![question(), question()], replies);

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
