//! Tables in PDFs, with any borders and heads.

use rand::prelude::*;

use super::{DocumentFormat, chinese, file, lines, table, text};

const ROW: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Borders {
    None,
    /// Above and below the head, below the last row, and below each group's name.
    Three,
    Rows,
    Columns,
    /// Those of all rows, and those of the columns only in the head.
    HeadColumns,
    /// Only the head has any.
    Head,
    All,
}

/// A table whose cells are placed by their column, their span and their row.
#[derive(Debug)]
struct Sheet {
    borders: Borders,
    /// How much of a cell's spare width is left of its text, in halves.
    indent: usize,
    width: usize,
    page: String,
}

impl Sheet {
    fn x(&self, column: usize) -> usize {
        40 + self.width * column
    }

    fn write(&mut self, column: usize, span: usize, row: usize, words: &str) {
        let spare = self.width * span - 8 - 6 * words.len();
        let indent = match (column, span) {
            (0, _) => 0,
            (_, 1) => self.indent,
            _ => 1,
        };
        self.page += &text(
            self.x(column) + 4 + spare * indent / 2,
            688 - ROW * row,
            words,
        );
    }

    fn rule(&mut self, (column, row): (usize, usize), (to_column, to_row): (usize, usize)) {
        let [x0, x1] = [column, to_column].map(|column| self.x(column));
        let [y0, y1] = [row, to_row].map(|row| 700 - ROW * row);
        self.page += &format!("{x0} {y0} m {x1} {y1} l S ");
    }
}

/// Returns a page with a table of figures, and what must be read from it.
fn random_table(random: &mut StdRng) -> (Sheet, Vec<String>) {
    use Borders::*;
    let mut sheet = Sheet {
        borders: *[None, Three, Rows, Columns, HeadColumns, Head, All]
            .choose(random)
            .unwrap(),
        indent: random.random_range(0..3),
        width: random.random_range(58..76),
        page: String::new(),
    };
    let span = random.random_range(2..=3);
    let groups = 2;
    let has_groups = random.random();
    let has_units = random.random();
    let repeats = random.random::<bool>();
    let columns = 1 + span * groups;
    let top = usize::from(has_groups);
    let head = top + 1 + usize::from(has_units);
    let end = head + random.random_range(3..9);

    let mut names = vec!["Ward".to_owned()];
    sheet.write(0, 1, head - 1, "Ward");
    for index in 0..columns - 1 {
        let group = ["Adults seen", "Children seen"][index / span];
        let own = if has_groups && repeats {
            index % span
        } else {
            index
        };
        let name = ["Total", "Mean", "Peak", "Low", "Median", "Spread"][own];
        if has_groups && index % span == 0 {
            sheet.write(1 + index, span, 0, group);
        }
        sheet.write(1 + index, 1, top, name);
        if has_units {
            sheet.write(1 + index, 1, top + 1, "per day");
        }
        let parts = [(has_groups, group), (true, name), (has_units, "per day")];
        let parts: Vec<_> = parts
            .iter()
            .filter(|part| part.0)
            .map(|part| part.1)
            .collect();
        names.push(parts.join(" "));
    }
    let mut expected = Vec::new();
    for row in head..end {
        let mut record = Vec::new();
        for (column, name) in names.iter().enumerate() {
            let value = match column {
                0 => format!("East {}", char::from(b'A' + row as u8)),
                _ if row > head && column > 1 && random.random_ratio(1, 9) => continue,
                _ => format!("{}.5", random.random_range(1..1500)),
            };
            sheet.write(column, 1, row, &value);
            record.push(format!("{name}: {value}"));
        }
        expected.push(record.join("; "));
    }

    let (rows, bottom) = match sheet.borders {
        None => return (sheet, expected),
        Three => (vec![end], 0),
        Rows => ((head + 1..=end).collect(), 0),
        Columns => (vec![end], end),
        HeadColumns => ((head + 1..=end).collect(), head),
        Head => (vec![], head),
        All => ((head + 1..=end).collect(), end),
    };
    for row in [0, head].into_iter().chain(rows) {
        sheet.rule((0, row), (columns, row));
    }
    if has_groups {
        sheet.rule((1, 1), (columns, 1));
    }
    for column in (0..=columns).filter(|_| bottom > 0) {
        let is_outer = column == 0 || column == columns;
        let from = if column == 0 || (column - 1) % span == 0 {
            0
        } else {
            top
        };
        let to = if is_outer && sheet.borders == HeadColumns {
            end
        } else {
            bottom
        };
        sheet.rule((column, from), (column, to));
    }
    (sheet, expected)
}

#[test]
fn figures_get_their_whole_names_with_any_borders() {
    for seed in 0..150 {
        let (sheet, expected) = random_table(&mut StdRng::seed_from_u64(seed));
        let read = lines(DocumentFormat::Pdf, file(&[&sheet.page], ""));
        assert_eq!(
            read, expected,
            "seed {seed}, {:?}, indent {}",
            sheet.borders, sheet.indent
        );
    }
}

/// Each line is typed in a font of fixed width.
fn typed(lines: &[&str]) -> String {
    let rows = lines.iter().enumerate();
    rows.map(|(row, line)| text(70, 700 - 12 * row, line))
        .collect()
}

#[test]
fn numbers_can_be_names_and_can_be_as_close_as_words() {
    let page = typed(&[
        "Age      0.25  0.50  0.75",
        "-------------------------",
        "Infant    800 1,040 1,120",
        "Child      16    17    19",
        "Adult       8     9    10",
    ]);
    let read = lines(DocumentFormat::Pdf, file(&[&page], ""));
    assert_eq!(read[0], "Age: Infant; 0.25: 800; 0.50: 1,040; 0.75: 1,120");
    assert_eq!(read.len(), 3);
}

#[test]
fn details_above_a_head_and_words_below_it_name_nothing() {
    let page = typed(&[
        "Name: Li       Ward: 7     Bed: 12",
        "Drug           Adult       Child",
        "Zinc           Ask         Avoid",
        "Iron           40          20",
        "Iodine and     6           3",
        "  its salts",
        "Copper         2           1",
    ]);
    let read = lines(DocumentFormat::Pdf, file(&[&page], ""));
    let expected = [
        "Drug: Zinc; Adult: Ask; Child: Avoid",
        "Drug: Iron; Adult: 40; Child: 20",
        "Drug: Iodine and its salts; Adult: 6; Child: 3",
        "Drug: Copper; Adult: 2; Child: 1",
    ];
    assert_eq!(read[1..], expected);
}

#[test]
fn columns_that_share_a_name_get_a_warning() {
    let page = typed(&[
        "Drug    Dose    Dose",
        "Zinc    10      20",
        "Iron    30      40",
    ]);
    let read = lines(DocumentFormat::Pdf, file(&[&page], ""));
    assert!(read.contains(&"!unclear_layout 1".to_owned()), "{read:?}");
}

#[test]
fn a_table_beside_prose_takes_none_of_it() {
    let mut page = typed(&[
        "Drug    Adult   Child",
        "Zinc    10      5",
        "Iron    40      20",
        "Iodine  6       3",
    ]);
    page += "68 710 m 200 710 l 68 697 m 200 697 l 68 660 m 200 660 l S ";
    for row in 0..5 {
        page += &text(230, 700 - 12 * row, "and then the nurse writes it all down");
    }
    let read = lines(DocumentFormat::Pdf, file(&[&page], ""));
    let row = "Drug: Iron; Adult: 40; Child: 20".to_owned();
    assert!(read.contains(&row), "{read:?}");
}

#[test]
fn a_drawn_row_stays_whole_unless_its_lines_are_records() {
    let read = |width: usize, first: [&str; 2], second: [&str; 2]| {
        let mut page = format!("70 700 {width} 18 re {} 700 {width} 18 re ", 70 + width);
        page += &format!("70 670 {width} 30 re {} 670 {width} 30 re S ", 70 + width);
        for (x, name, cell) in [(74, "date", first), (74 + width, "sum", second)] {
            page += &(text(x, 705, name) + &text(x, 688, cell[0]) + &text(x, 676, cell[1]));
        }
        lines(DocumentFormat::Pdf, file(&[&page], ""))
    };
    assert_eq!(
        read(40, ["2025-", "03-01"], ["12500", "00.00"]),
        ["date: 2025-03-01; sum: 1250000.00"]
    );
    assert_eq!(
        read(90, ["1 May", "2 May"], ["12500", "13000"]),
        ["date: 1 May; sum: 12500", "date: 2 May; sum: 13000"]
    );
    assert!(
        read(40, ["1 May", "2 May"], ["12500", "13000"]).contains(&"!unclear_layout 1".to_owned())
    );
}

#[test]
fn an_invoice_has_its_names_and_its_items_in_one_box() {
    let mut page = "70 600 80 112 re 150 600 80 112 re 230 600 80 112 re S ".to_owned();
    for (y, row) in [
        (700, ["item", "price", "tax"]),
        (686, ["paper", "100.00", "13.00"]),
        (606, ["total", "100.00", "13.00"]),
    ] {
        page.extend((0..3).map(|column| text(74 + 80 * column, y, row[column])));
    }
    let expected = [
        "item: paper; price: 100.00; tax: 13.00",
        "item: total; price: 100.00; tax: 13.00",
    ];
    assert_eq!(lines(DocumentFormat::Pdf, file(&[&page], "")), expected);
}

#[test]
fn a_head_names_the_rows_of_a_grid_that_does_not_touch_it() {
    let rows = ["drug adult child", "zinc 10 5", "iron 40 20"]
        .map(|row| row.split(' ').map(String::from).collect::<Vec<_>>());
    let page = table(&rows[..1], true) + "1 0 0 1 0 -26 cm " + &table(&rows[1..], true);
    let expected = [
        "drug: zinc; adult: 10; child: 5",
        "drug: iron; adult: 40; child: 20",
    ];
    assert_eq!(lines(DocumentFormat::Pdf, file(&[&page], "")), expected);
}

#[test]
fn a_title_a_unit_and_a_merged_cell_reach_the_rows_on_the_next_page() {
    let rows = |top: usize, group: &str, drugs: [&str; 2]| {
        let mut page = format!("70 {} 80 36 re S {}", top - 36, text(74, top - 13, group));
        for (y, drug) in [top - 18, top - 36].into_iter().zip(drugs) {
            page += &format!("150 {y} 80 18 re 230 {y} 80 18 re S ");
            page += &(text(154, y + 5, drug) + &text(234, y + 5, "40"));
        }
        page
    };
    let head = table(
        &[["group", "drug", "dose"].map(String::from).to_vec()],
        true,
    );
    let captions = text(70, 745, "Table 2: Limits") + &chinese(728, "单位：毫克");
    for (first, second) in [("banned", ""), ("", "banned")] {
        let pages = [
            captions.clone() + &head + &rows(700, first, ["A", "B"]),
            rows(718, second, ["C", "D"]),
        ];
        let expected = ["A", "B", "C", "D"].map(|drug| {
            format!("Table 2: Limits > 单位：毫克|group: banned; drug: {drug}; dose: 40")
        });
        assert_eq!(
            lines(DocumentFormat::Pdf, file(&[&pages[0], &pages[1]], "")),
            expected
        );
    }
}

#[test]
fn a_row_that_a_page_break_cuts_is_whole_on_both_pages() {
    let rows = [
        "drug,dose,notes",
        "zinc,10,with food",
        "iron,40,never serve",
        ",,to infants",
        "salt,5,none",
    ];
    let rows = rows.map(|row| row.split(',').map(String::from).collect::<Vec<_>>());
    let read = lines(
        DocumentFormat::Pdf,
        file(&[&table(&rows[..3], true), &table(&rows[3..], true)], ""),
    );
    assert_eq!(
        read[1..3],
        ["drug: iron; dose: 40; notes: never serve to infants"; 2]
    );
}

#[test]
fn a_table_in_one_box_of_a_form_is_read_as_a_table() {
    let mut page = typed(&[
        "item     price    tax",
        "paper    100.00   13.00",
        "ink      50.00    6.50",
    ]);
    page += &(text(70, 720, "Buyer: Li") + &text(170, 720, "Seller: Wu"));
    page += "66 714 100 18 re 166 714 100 18 re 66 660 200 54 re S";
    let read = lines(DocumentFormat::Pdf, file(&[&page], ""));
    assert_eq!(read[2], "item: ink; price: 50.00; tax: 6.50");
}

#[test]
fn an_empty_column_does_not_lend_its_name_to_the_next() {
    let page = typed(&[
        "item    size    count       sum",
        "paper                  1    10.00",
        "ink                    2    20.00",
    ]);
    let read = lines(DocumentFormat::Pdf, file(&[&page], ""));
    assert_eq!(read.last().unwrap(), "item: ink; count: 2; sum: 20.00");
}
