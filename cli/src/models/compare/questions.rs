//! Reads questions from CSV or JSON Lines, as spreadsheets and scripts save them. Pure.
//!
//! Columns are found by their names, never by their position. What could be read in two ways is refused
//! with its line.

use anyhow::{Context, anyhow, bail, ensure};
use izar_documents::document::delimited;
use izar_documents::training;
use serde::Serialize;
use serde_json::{Map, Value};

/// All answers are kept in memory.
const MAX_MODEL_COMPARISON_QUESTIONS: usize = 10_000;
/// How many rows of titles may precede the header.
const MAX_ROWS_BEFORE_CSV_HEADER: usize = 20;
const CSV_SEPARATORS: &[u8] = b"|,;\t";
/// In a file with one column, commas belong to the question.
const SINGLE_COLUMN_CSV_DELIMITER: u8 = 0;

/// The accepted names of each column, without case, spaces and punctuation.
const QUESTION_COLUMN_NAMES: &str =
    "question questions prompt query input instruction q 问题 問題 题目 提问";
const EXPECTED_ANSWER_COLUMN_NAMES: &str = "expected expectedanswer expectedanswers expectedoutput answer answers correctanswer \
    reference referenceanswer target ideal output groundtruth expectedresponse expectedresult \
    预期结果 期望结果 预期输出 期望输出 參考答案 標準答案 答案 预期答案 期望答案 参考答案 标准答案 正确答案";
const SYSTEM_PROMPT_COLUMN_NAMES: &str = "system systemprompt systemmessage 系统提示 系统提示词";
/// What a row of totals has in the place of a question.
const CSV_TOTALS_ROW_LABELS: &str = "total totals 合计 总计";

#[derive(Debug, PartialEq, Serialize)]
pub struct ComparisonQuestion {
    pub question: String,
    /// The acceptable answers. Any of them will do.
    pub expected: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system: Option<String>,
}

pub fn parse(text: &str) -> anyhow::Result<Vec<ComparisonQuestion>> {
    // Text that was copied from a chat has a code fence. Its first line stays, empty, for the line numbers.
    let fenced = text
        .strip_prefix("```")
        .and_then(|rest| rest.trim_end().strip_suffix("```"));
    let text = fenced.map_or(text, |rest| rest.trim_start_matches(char::is_alphanumeric));
    let start = text.trim_start_matches(|c: char| c.is_whitespace() || c == '[');
    let questions = match start.trim_end() {
        "" | "]" => Vec::new(),
        _ if start.starts_with('{') || start.starts_with("//") => parse_json_objects(text)?,
        _ => parse_csv(text)?,
    };
    ensure!(!questions.is_empty(), "it has no questions");
    ensure!(
        questions.len() <= MAX_MODEL_COMPARISON_QUESTIONS,
        "it has more than {MAX_MODEL_COMPARISON_QUESTIONS} questions; divide it"
    );
    Ok(questions)
}

fn parse_json_objects(text: &str) -> anyhow::Result<Vec<ComparisonQuestion>> {
    let file = training::TrainingFileText::new::<training::Error>(text.as_bytes(), |_| Ok(()))?;
    let mut questions = Vec::new();
    let result = file.for_each_object(&mut |json| {
        questions.push(parse_json_object(json).map_err(|error| error.to_string())?);
        Ok(())
    });
    result.map_err(|error| match error {
        training::Error::Line { line, reason } => anyhow!("line {line}: {reason}"),
        other => other.into(),
    })?;
    Ok(questions)
}

fn parse_json_object(json: &str) -> anyhow::Result<ComparisonQuestion> {
    let object: Map<String, Value> = serde_json::from_str(json)?;
    let filled_fields = object
        .iter()
        .filter(|(_, value)| !value.is_null() && value.as_str() != Some(""));
    let (names, values): (Vec<&str>, Vec<&Value>) = filled_fields
        .map(|(name, value)| (name.as_str(), value))
        .unzip();
    let text = |at: usize, value: &Value| match value {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(anyhow!("`{}` must be text", names[at])),
    };
    let field = |accepted_names| {
        find_column(&names, accepted_names)?
            .map(|at| text(at, values[at]))
            .transpose()
    };

    let mut expected = Vec::new();
    if let Some(at) = find_column(&names, EXPECTED_ANSWER_COLUMN_NAMES)? {
        match values[at] {
            Value::Array(all) => {
                expected = all
                    .iter()
                    .map(|one| text(at, one))
                    .collect::<anyhow::Result<_>>()?
            }
            one => expected = split_alternatives(&text(at, one)?),
        }
    }
    expected.retain(|one| !one.is_empty());
    let question = field(QUESTION_COLUMN_NAMES)?.filter(|text| !text.is_empty());
    Ok(ComparisonQuestion {
        question: question.context("it has no `question`")?,
        expected,
        system: field(SYSTEM_PROMPT_COLUMN_NAMES)?,
    })
}

fn parse_csv(text: &str) -> anyhow::Result<Vec<ComparisonQuestion>> {
    let QuestionsCsvLayout {
        separator,
        title_rows,
    } = find_header(text)?;
    let text = delimited::trim_before_quotes(text, separator);
    let mut records = delimited::parse_records(&text, separator)
        .skip(title_rows)
        .peekable();
    let header = records.next().context("it has no header")?;
    let names = Vec::from_iter(header.iter().map(str::trim));
    let columns = [
        find_column(&names, QUESTION_COLUMN_NAMES)?,
        find_column(&names, EXPECTED_ANSWER_COLUMN_NAMES)?,
        find_column(&names, SYSTEM_PROMPT_COLUMN_NAMES)?,
    ];
    let column_count = names
        .iter()
        .rposition(|name| !name.is_empty())
        .map_or(0, |last| last + 1);

    let mut questions = Vec::new();
    while let Some(record) = records
        .next()
        .filter(|_| questions.len() <= MAX_MODEL_COMPARISON_QUESTIONS)
    {
        let start = record.position().map_or(0, |at| at.byte() as usize);
        let end = records
            .peek()
            .and_then(|next| next.position())
            .map_or(text.len(), |at| at.byte() as usize);
        let raw_record = text[start..end].trim_start_matches('\n');
        let line = || 1 + text[..end - raw_record.len()].matches('\n').count();
        let mut cells = Vec::from_iter(
            record
                .iter()
                .map(|cell| delimited::unwrap_text_formula(cell.trim())),
        );
        // Files that were joined repeat their header.
        let is_header = cells == names;
        // Above a single column, the title "Questions" is taken for the header.
        let follows_title = questions.is_empty()
            && matches!(cells[..], [only] if is_named(only, QUESTION_COLUMN_NAMES));
        let is_markdown_rule =
            raw_record.contains("--") && raw_record.chars().all(|c| "|-: \n".contains(c));
        if is_header || follows_title || is_markdown_rule {
            continue;
        }

        // The parser drops the quotes of `"Hamlet" is by whom?`, and reads on if one is never closed.
        let is_quoted =
            |cell: &str| raw_record.contains(&format!("\"{}\"", cell.replace('"', "\"\"")));
        let is_intact = |cell: &str| {
            let is_verbatim = !cell.contains('\n') && raw_record.contains(cell);
            is_verbatim || is_quoted(cell.trim_end_matches(' ')) || is_quoted(cell)
        };
        ensure!(
            record.iter().all(is_intact),
            "line {}: a quote is not closed at the end of its cell; quote the whole cell, and double the quotes within it",
            line()
        );
        ensure!(
            cells.iter().skip(column_count).all(|cell| cell.is_empty()),
            "line {}: it has more cells than the header; put a text with {:?} in quotes",
            line(),
            char::from(separator)
        );

        cells.resize(column_count, "");
        let [question, expected, system] = columns.map(|at| at.map_or("", |at| cells[at]));
        if question.is_empty() {
            ensure!(
                expected.is_empty(),
                "line {}: it has an answer, but no question",
                line()
            );
            continue;
        }
        ensure!(
            !is_named(question, CSV_TOTALS_ROW_LABELS),
            "line {}: it is a row of totals; remove it",
            line()
        );
        ensure!(
            !is_spreadsheet_notation(expected),
            "line {}: `{expected}` looks like a spreadsheet's notation; write numbers like -1250.5, or add `|` to keep it",
            line()
        );
        questions.push(ComparisonQuestion {
            question: question.to_owned(),
            expected: split_alternatives(expected),
            system: (!system.is_empty()).then(|| system.to_owned()),
        });
    }
    Ok(questions)
}

/// How a file of questions is laid out.
struct QuestionsCsvLayout {
    separator: u8,
    /// The number of rows above the header.
    title_rows: usize,
}

/// Finds the header. A title may be "Questions" too, so the row with the most known names wins.
fn find_header(text: &str) -> anyhow::Result<QuestionsCsvLayout> {
    let mut candidates = Vec::new();
    for &separator in CSV_SEPARATORS {
        let text = delimited::trim_before_quotes(text, separator);
        for (row, record) in delimited::parse_records(&text, separator)
            .take(MAX_ROWS_BEFORE_CSV_HEADER + 1)
            .enumerate()
        {
            let has =
                |accepted_names: &str| record.iter().any(|name| is_named(name, accepted_names));
            if has(QUESTION_COLUMN_NAMES) {
                let separator = if record.len() == 1 {
                    SINGLE_COLUMN_CSV_DELIMITER
                } else {
                    separator
                };
                let filled = record.iter().filter(|name| !name.trim().is_empty()).count();
                let rank = (
                    has(EXPECTED_ANSWER_COLUMN_NAMES),
                    filled > 1,
                    std::cmp::Reverse(row),
                    record.len(),
                );
                candidates.push((rank, separator, row));
            }
        }
    }
    match candidates.into_iter().max() {
        Some((_, separator, title_rows)) => Ok(QuestionsCsvLayout {
            separator,
            title_rows,
        }),
        None => bail!(
            "it has no column of questions; begin it with the line `question` or `question,expected`"
        ),
    }
}

/// Finds the one column whose name is among `accepted_names`. The first accepted name wins over the others.
fn find_column(names: &[&str], accepted_names: &str) -> anyhow::Result<Option<usize>> {
    let preferred_name = accepted_names.split(' ').next().unwrap_or_default();
    for names_to_match in [preferred_name, accepted_names] {
        let found =
            Vec::from_iter((0..names.len()).filter(|at| is_named(names[*at], names_to_match)));
        match found[..] {
            [] => {}
            [at] => return Ok(Some(at)),
            [one, other, ..] => bail!(
                "both `{}` and `{}` could be `{preferred_name}`; give only one that name",
                names[one],
                names[other]
            ),
        }
    }
    Ok(None)
}

fn is_named(name: &str, accepted_names: &str) -> bool {
    // A remark may follow, as in "Expected (optional)".
    let name = name.split(['(', '（']).next().unwrap_or_default();
    let name = name
        .to_lowercase()
        .replace(|c: char| !c.is_alphanumeric(), "");
    accepted_names
        .split_whitespace()
        .any(|accepted| accepted == name)
}

/// Whether a cell has an error, or a number in a form that right answers would miss.
fn is_spreadsheet_notation(cell: &str) -> bool {
    let is_error = cell == "#N/A" || (cell.starts_with('#') && cell.ends_with(['!', '?']));
    let is_numeric = cell.contains(|c: char| c.is_ascii_digit())
        && cell
            .chars()
            .all(|c| c.is_ascii_digit() || ".,()+-E\u{a0}\u{202f}".contains(c));
    let has_exponent = cell.contains("E+") || cell.contains("E-");
    let has_decimal_comma = cell.split_once(',').is_some_and(|(whole, rest)| {
        let whole = whole.trim_start_matches(['-', '+']);
        let groups_thousands = rest.len() == 3 && whole.len() <= 3 && whole != "0";
        !groups_thousands && !rest.contains(['.', ','])
    });
    let is_accounting = cell.ends_with([')', '-']);
    is_error
        || (is_numeric && (has_exponent || has_decimal_comma || is_accounting || !cell.is_ascii()))
}

fn split_alternatives(cell: &str) -> Vec<String> {
    let all = cell.split(['|', '｜']).map(str::trim);
    all.filter(|one| !one.is_empty())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;
    use serde_json::json;

    use super::*;

    fn question(question: &str, expected: &[&str]) -> ComparisonQuestion {
        let expected = expected.iter().map(|one| one.to_string()).collect();
        ComparisonQuestion {
            question: question.into(),
            expected,
            system: None,
        }
    }

    #[test]
    fn usual_forms_give_the_same_questions() {
        for file in [
            "question,expected\n\"Two, or one?\",2|two\n",
            "sep=;\nQuestions;;\n\nNo.;Expected answer; Question \n1;2 | two;Two, or one?\n;;\n",
            "问题\t参考答案\nTwo, or one?\t2｜two\n问题\t参考答案",
            "```csv\nquestion;expected\nTwo, or one?;2|two\n```\n",
            "id, prompt, answer,\n7, \"Two, or one?\" , 2|two,\n",
            r#"[{"Question": "Two, or one?", "expected": [2, "two"], "system": null}]"#,
        ] {
            assert_eq!(
                parse(file).unwrap(),
                [question("Two, or one?", &["2", "two"])],
                "{file}"
            );
        }
        for file in [
            "question\nTwo, or one?",
            "Questions\n\nquestion\nTwo, or one?",
            "| question | expected |\n| --- | :-- |\n| Two, or one? | |\n",
        ] {
            assert_eq!(parse(file).unwrap(), [question("Two, or one?", &[])]);
        }
    }

    #[test]
    fn an_unclear_file_is_refused_with_its_cause() {
        for (file, cause) in [
            (" \n", "no questions"),
            ("q;expected\nSum?;1.250,5", "line 2: `1.250,5`"),
            ("q,expected\nSum?,1.2E+03", "notation"),
            ("q;ground_truth\nSum?;0,125", "notation"),
            ("q;expected\nSum?;1250,125", "notation"),
            ("q,expected\nSum?,(3.5)", "notation"),
            ("q,expected\nSum?,#REF!", "notation"),
            (
                "q,expected\nSum?,\"1,250.5\"\nTotal,7",
                "line 3: it is a row of totals",
            ),
            ("question,expected\n", "no questions"),
            ("Why?,So\n", "no column of questions"),
            ("prompt,input\na,b\n", "both `prompt` and `input`"),
            (
                "question,expected\n\nTwo, or one?,2\n",
                "line 3: it has more cells",
            ),
            ("question,expected\n\"Why?,a\nHow?,b\n", "line 2: a quote"),
            ("question,expected\n,a\n", "line 2: it has an answer"),
            (
                "{\"q\": \"a\"}\n{\"text\": \"b\"}",
                "line 2: it has no `question`",
            ),
        ] {
            let error = parse(file).unwrap_err().to_string();
            assert!(error.contains(cause), "{file}: {error}");
        }
    }

    #[test]
    fn any_text_survives_both_formats_and_no_file_panics() {
        let mut rng = StdRng::seed_from_u64(1);
        let pieces = [",", ";", "\t", "\"", "\n", " ", "药", "x", "{", "|"];
        for _ in 0..500 {
            let noise: String = (0..12).map(|_| *pieces.choose(&mut rng).unwrap()).collect();
            let text = format!("x{noise}x");
            let separator = pieces[..3].choose(&mut rng).unwrap();
            let table = format!(
                "question{separator}expected\n\"{}\"{separator}y\n",
                text.replace('"', "\"\"")
            );
            let object = json!({ "question": text, "expected": "y" }).to_string();
            for file in [table, object] {
                assert_eq!(parse(&file).unwrap(), [question(&text, &["y"])], "{file:?}");
            }
            let _ = parse(&format!("question{separator}{noise}\n{noise}"));
            let _ = parse(&format!("{noise}\nquestion\n{noise}"));
        }
    }
}
