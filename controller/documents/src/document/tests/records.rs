//! Records of any length and format, as passages.

use rand::prelude::*;

use super::{DocumentFormat, ScannedPagePolicy, lines, office, pdf, read};
use crate::passage::{self, Passage, PassageSize};

const NAMES: [&str; 5] = ["No", "date", "drug", "notes", "limit"];

fn count(text: &str) -> usize {
    text.chars().filter(|c| !c.is_whitespace()).count()
}

pub(super) fn passages(format: DocumentFormat, file: &[u8], tokens: usize) -> Vec<Passage> {
    let paragraphs = read(format, ScannedPagePolicy::Omit, file)
        .unwrap()
        .paragraphs;
    let size = PassageSize {
        tokens,
        overlap: tokens / 4,
    };
    let mut passages = Vec::new();
    let keep = |passage| {
        passages.push(passage);
        Ok::<_, ()>(())
    };
    passage::split(&paragraphs, size, &count, keep).unwrap();
    passages
}

/// A table in each format. The first row has the names.
fn files(rows: &[Vec<String>]) -> Vec<(DocumentFormat, Vec<u8>)> {
    let write = |start: &str, between: &str, end: &str| -> String {
        rows.iter()
            .map(|row| [start, &row.join(between), end].concat())
            .collect()
    };
    let named = |field: &str, between: &str, record: &str| -> String {
        let one = |row: &Vec<String>| {
            let fields = rows[0]
                .iter()
                .zip(row)
                .map(|(name, value)| field.replace('@', name).replace('$', value));
            record.replace('$', &Vec::from_iter(fields).join(between))
        };
        rows[1..].iter().map(one).collect()
    };
    let word = write(
        "<tr><tc><p><r><t>",
        "</t></r></p></tc><tc><p><r><t>",
        "</t></r></p></tc></tr>",
    );
    let excel = write(
        "<row><c t='str'><v>",
        "</v></c><c t='str'><v>",
        "</v></c></row>",
    );
    let slide = write(
        "<tr><tc><txBody><p><r><t>",
        "</t></r></p></txBody></tc><tc><txBody><p><r><t>",
        "</t></r></p></txBody></tc></tr>",
    );
    let html = format!("<table>{}", write("<tr><td>", "<td>", ""));
    let rule = format!("\n{}|\n", "|-".repeat(rows[0].len()));
    vec![
        (DocumentFormat::Csv, write("\"", "\",\"", "\"\n").into()),
        (
            DocumentFormat::Mail,
            format!("MIME-Version: 1.0\nContent-Type: text/html\n\n{html}").into(),
        ),
        (DocumentFormat::Html, html.into()),
        (
            DocumentFormat::Markdown,
            write("|", "|", "|\n").replacen('\n', &rule, 1).into(),
        ),
        (
            DocumentFormat::Docx,
            office::docx(&format!("<tbl>{word}</tbl>"), &[]),
        ),
        (
            DocumentFormat::Xlsx,
            office::xlsx(&format!("<sheetData>{excel}</sheetData>")),
        ),
        (
            DocumentFormat::Pptx,
            office::pptx(&format!("<tbl>{slide}</tbl>")),
        ),
        (
            DocumentFormat::Json,
            named(r#""@": "$""#, ",", "{$}\n").into(),
        ),
        (
            DocumentFormat::Xml,
            format!("<all>{}</all>", named("<@>$</@>", "", "<row>$</row>")).into(),
        ),
    ]
}

/// A ruled table with four words on each line of a cell.
fn drawn(rows: &[Vec<String>]) -> Vec<u8> {
    let mut page = "0.5 0 0 0.5 0 0 cm ".to_owned();
    let mut top = 1520;
    for row in rows {
        let cells: Vec<Vec<_>> = row.iter().map(|cell| cell.split(' ').collect()).collect();
        let height = 8 + 12
            * cells
                .iter()
                .map(|words| words.len().div_ceil(4))
                .max()
                .unwrap();
        for (column, words) in cells.iter().enumerate() {
            let left = 40 + 220 * column;
            page += &format!("{left} {} 220 {height} re S ", top - height);
            for (line, words) in words.chunks(4).enumerate() {
                page += &pdf::text(left + 4, top - 13 - 12 * line, &words.join(" "));
            }
        }
        top -= height;
    }
    pdf::file(&[&page], "")
}

#[test]
fn every_value_shares_its_passage_with_what_identifies_its_record() {
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let tokens = random.random_range(100..300);
        let is_chinese = seed % 3 == 0;
        let mut order = [0, 1, 2, 3, 4];
        order[1..].shuffle(&mut random);
        let mut records = Vec::new();
        for (index, letter) in ('A'..='E').enumerate() {
            let length = *[1, 5, 12, 30, 80].choose(&mut random).unwrap();
            let ends = if is_chinese {
                ["。", "，", "；"]
            } else {
                [" ", ". ", "; "]
            };
            let words: Vec<_> = (0..length).map(|at| format!("w{letter}{at}x")).collect();
            let notes = words
                .iter()
                .map(|word| word.clone() + ends.choose(&mut random).unwrap());
            let notes = notes.collect::<String>() + "end";
            let drug = format!(
                "{}{letter}",
                if is_chinese {
                    "甲硝胶囊"
                } else {
                    "Velotrin"
                }
            );
            let date = format!("2024-03-1{index}");
            let limit = format!("{}000 mg", index + 1);
            let values = [words, vec![date.clone(), limit.clone()]].concat();
            records.push(([(index + 1).to_string(), date, drug, notes, limit], values));
        }
        let mut rows = vec![order.map(|at| NAMES[at].to_owned()).to_vec()];
        rows.extend(
            records
                .iter()
                .map(|(cells, _)| order.map(|at| cells[at].clone()).to_vec()),
        );
        let pdf = (!is_chinese).then(|| (DocumentFormat::Pdf, drawn(&rows)));

        for (format, file) in files(&rows).into_iter().chain(pdf) {
            let passages = passages(format, &file, tokens);
            let case = format!("seed {seed}, {format:?}: {passages:#?}");
            assert!(
                passages
                    .iter()
                    .all(|one| count(&one.text_with_heading()) <= tokens),
                "{case}"
            );
            for ([_, _, drug, ..], values) in &records {
                let having = |value: &str| {
                    Vec::from_iter(passages.iter().filter(|one| one.text.contains(value)))
                };
                for value in values {
                    let found = having(value);
                    assert!(
                        !found.is_empty() && found.iter().all(|one| one.text.contains(drug)),
                        "{value}, {case}"
                    );
                }
                for part in having(drug) {
                    let is_whole = values.iter().all(|value| part.text.contains(value));
                    let drugs = records
                        .iter()
                        .filter(|(cells, _)| part.text.contains(&cells[2]));
                    assert!(is_whole || drugs.count() == 1, "{case}");
                }
            }
        }
    }
}

#[test]
fn a_long_question_is_repeated_up_to_a_hundred_characters() {
    let question = "why ".repeat(60);
    let answer = "Because. ".repeat(200);
    let file = format!(r#"{{"id": 7, "question": "{question}", "answer": "{answer}"}}"#);
    let last = passages(DocumentFormat::Json, file.as_bytes(), 400)
        .pop()
        .unwrap();
    let expected = format!("id: 7; question:{}…; answer: … ", " why".repeat(22));
    assert_eq!(last.lead_and_text().0, expected);
}

#[test]
fn the_lists_of_a_record_stay_with_its_owner_and_apart_from_other_records() {
    let visits = [r#"{"day": 1, "mg": 5}"#; 25].join(",");
    let record = |name| format!(r#"{{"visits": [{visits}], "patient": {{"name": "{name}"}}}}"#);
    let file = [
        record("Ann"),
        record("Bob"),
        r#"{"name": "Eve"}"#.to_owned(),
    ]
    .join("\n");
    for Passage { text, .. } in passages(DocumentFormat::Json, file.as_bytes(), 200) {
        let names = ["Ann", "Bob", "Eve"]
            .into_iter()
            .filter(|name| text.contains(name));
        assert_eq!(names.count(), 1, "{text}");
    }
}

#[test]
fn a_title_that_is_cut_from_long_headings_becomes_the_subject() {
    let file = format!("# Leeds\n## {0}\n### {0}\nFree.", "long ".repeat(15));
    let last = passages(DocumentFormat::Markdown, file.as_bytes(), 400)
        .pop()
        .unwrap();
    assert_eq!(last.subject.as_deref(), Some("Leeds"));
}

#[test]
fn repeated_names_get_a_warning_in_every_format() {
    let rows = ["drug dose days dose", "A 5 3 10", "B 6 4 12"];
    let rows = rows.map(|row| Vec::from_iter(row.split(' ').map(str::to_owned)));
    for (format, file) in files(&rows)
        .into_iter()
        .chain([(DocumentFormat::Pdf, drawn(&rows))])
    {
        let read = lines(format, file);
        assert!(
            read.contains(&"!repeated_names 2".to_owned()),
            "{format:?}: {read:?}"
        );
    }
}

#[test]
fn who_a_letter_is_about_is_embedded_only_if_it_has_one_passage() {
    let opening = "# Letter\nPatient: Ann Lee; Drug name: Zinc\n住院号：4701 诊断：肺炎";
    let first =
        |file: &str| passages(DocumentFormat::Markdown, file.as_bytes(), 400)[0].embedding_text();
    assert_eq!(first(opening), opening[2..]);
    let expected = "Letter\nPatient: ; Drug name: Zinc\n住院号： 诊断：肺炎";
    assert_eq!(first(&format!("{opening}\n## Course\nGood.")), expected);
}
