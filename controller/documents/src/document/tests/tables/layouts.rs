//! Random tables in every format. Each number occurs once, so it tells which name it must have.

use rand::prelude::*;

use super::grid::{self, FORMATS};
use crate::document::DocumentFormat;

/// The first are usual names of columns, and the others are not.
const CORNERS: [&str; 4] = ["Drug", "Item", "Compound", "Branch"];
const NAMES: [&str; 12] = [
    "Dose", "Limit", "Price", "Amount", "Balance", "Weight", "Adult", "Child", "Morning",
    "Evening", "Before", "After",
];
const GROUPS: [&str; 2] = ["North", "South"];

/// A sheet of one or two tables.
struct Layout {
    random: StdRng,
    /// The prefix of a head's rows.
    emphasis: &'static str,
    rows: Vec<String>,
    /// Each number with its name, and the section that must be its heading.
    values: Vec<(String, String, &'static str)>,
}

#[test]
fn no_value_gets_a_wrong_name_in_silence_and_emphasized_heads_give_exactly_theirs() {
    for seed in 0..200 {
        let layout = Layout::new(seed);
        let table = layout.rows.join("\n");
        for format in FORMATS {
            let lines = grid::read(format, &table);
            let context = format!("seed {seed}, {format:?}\n{table}\n{lines:#?}");
            let is_warned = lines.iter().any(|line| line.starts_with('!'));
            let is_exact = !layout.emphasis.is_empty() && format != DocumentFormat::Csv;
            assert!(!(is_exact && is_warned), "{context}");
            for (value, name, section) in &layout.values {
                let (heading, given) =
                    find(&lines, value).unwrap_or_else(|| panic!("{value} is lost: {context}"));
                let is_right = given == name;
                assert!(is_right || (is_warned && !is_exact), "{value}: {context}");
                assert!(
                    !is_exact || heading.ends_with(section),
                    "{value}: {context}"
                );
            }
        }
    }
}

/// Returns the heading and the name of a value.
fn find<'a>(lines: &'a [String], value: &str) -> Option<(&'a str, &'a str)> {
    lines.iter().find_map(|line| {
        let (heading, text) = line.split_once('|').unwrap_or(("", line));
        let own = text.split(" (first row").next()?;
        let name = own.split("; ").find_map(|part| part.strip_suffix(value))?;
        Some((heading, name.trim_end_matches(": ")))
    })
}

impl Layout {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let emphasis = *["", "**", "!"].choose(&mut random).unwrap();
        let columns = random.random_range(1..=4);
        let mut layout = Self {
            random,
            emphasis,
            rows: Vec::new(),
            values: Vec::new(),
        };

        if layout.chance(2) {
            layout.wide_row("Summary", columns);
        }
        if layout.chance(3) {
            layout.rows.push("Unit: mg".into());
        }
        if columns > 2 && layout.chance(2) {
            let details = [
                "Patient|Smith|Ward|East",
                "Account|4711|Currency|EUR",
                "Made by: Lee|Day: Monday",
            ];
            layout
                .rows
                .push(details.choose(&mut layout.random).unwrap().to_string());
        }
        layout.table(columns);
        if layout.chance(2) {
            if layout.chance(2) {
                layout.rows.push(String::new());
            }
            if layout.chance(2) {
                layout.wide_row("Details", columns);
            }
            layout.table(columns);
        }
        layout
    }

    fn chance(&mut self, one_in: u32) -> bool {
        self.random.random_ratio(1, one_in)
    }

    fn wide_row(&mut self, text: &str, columns: usize) {
        self.rows
            .push(format!("{}{text}{}", self.emphasis, "|<".repeat(columns)));
    }

    fn table(&mut self, columns: usize) {
        let names = self.head(columns);
        let unit = *["", " mg", ".5%"].choose(&mut self.random).unwrap();
        let sections: &[_] = if self.chance(3) {
            &["Oral", "Injected"]
        } else {
            &[""]
        };
        for section in sections {
            if !section.is_empty() {
                self.wide_row(section, columns);
            }
            for index in 0..self.random.random_range(2..5) {
                if index > 0 && self.chance(8) {
                    self.rows.push(String::new());
                }
                if index > 0 && self.chance(8) {
                    self.rows
                        .push(format!("Velotrin{}", "|n/a".repeat(columns)));
                }
                let label = ["Aprol", "Betrex", "Corvin", "Daxil"][index];
                self.record(label, &names, unit, section, index > 0);
            }
        }
        if self.chance(3) {
            let label = if self.emphasis.is_empty() {
                "Total"
            } else {
                "**Total"
            };
            self.record(label, &names, unit, "", false);
        }
    }

    /// Returns the full name of each column of numbers.
    fn head(&mut self, columns: usize) -> Vec<String> {
        let corner = *CORNERS.choose(&mut self.random).unwrap();
        let mut words = NAMES.map(String::from).to_vec();
        words.shuffle(&mut self.random);
        words.truncate(columns);
        let first_year = self.random.random_range(2000..2020);
        let series = |start: usize, step: usize| {
            (0..columns)
                .map(|index| (start + step * index).to_string())
                .collect()
        };
        let group = |name: &str, width: usize| {
            [vec![name.to_owned()], vec!["<".to_owned(); width - 1]].concat()
        };

        let levels: Vec<Vec<String>> = match (self.random.random_range(0..6), columns) {
            (0, 2..) => vec![series(first_year, 1)],
            (1, 2..) => vec![group("Kilograms", columns), series(10, 10)],
            (2, 4) => vec![
                GROUPS.iter().flat_map(|name| group(name, 2)).collect(),
                [&words[..2], &words[..2]].concat(),
            ],
            (3, _) => vec![words, vec!["(mg)".to_owned(); columns]],
            _ => vec![words],
        };
        let mut names = vec![String::new(); columns];
        for (index, level) in levels.iter().enumerate() {
            let corner = if index == 0 { corner } else { "^" };
            self.rows
                .push(format!("{}{corner}|{}", self.emphasis, level.join("|")));
            for (column, name) in names.iter_mut().enumerate() {
                let own = level[..=column].iter().rfind(|text| *text != "<").unwrap();
                *name = format!("{name} {own}").trim().to_owned();
            }
        }
        names
    }

    fn record(
        &mut self,
        label: &str,
        names: &[String],
        unit: &str,
        section: &'static str,
        may_lack: bool,
    ) {
        let mut row = label.to_owned();
        for (column, name) in names.iter().enumerate() {
            row += "|";
            if !(may_lack && column > 0 && self.chance(6)) {
                let value = format!(
                    "{}{}{unit}",
                    self.random.random_range(3..10),
                    100 + self.values.len()
                );
                row += &value;
                self.values.push((value, name.clone(), section));
            }
        }
        self.rows.push(row);
    }
}
