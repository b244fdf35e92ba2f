//! What each format has of its own to say about a table.

use super::grid;
use crate::document::DocumentFormat;
use crate::document::tests::{lines, office};

#[test]
fn the_title_and_unit_above_a_table_head_only_its_rows() {
    let expected = ["See below.", "Loans > 单位：万元|a: 1; b: 2", "Next."];
    let paragraph = |text| format!("<p><r><t>{text}</t></r></p>");
    let body = ["See below.", "Loans", "单位：万元", ""]
        .map(paragraph)
        .concat()
        + &grid::word("!a|b\n1|2")
        + &paragraph("Next.");
    assert_eq!(
        lines(DocumentFormat::Docx, office::docx(&body, &[])),
        expected
    );

    let rows = "<tr><th>a<th>b<tr><td>1<td>2</table>Next.";
    for start in ["<p><b>Loans</b><table>", "<table><caption>Loans</caption>"] {
        let page = format!("<p>See below.{start}{rows}");
        assert_eq!(
            lines(DocumentFormat::Html, page),
            ["See below.", "Loans|a: 1; b: 2", "Next."]
        );
    }
}

#[test]
fn the_style_of_a_table_makes_its_head_bold() {
    let styles =
        "<style styleId='s'><tblStylePr type='firstRow'><rPr><b/></rPr></tblStylePr></style>";
    for (look, expected) in [("val='04A0'", "10: 5; 20: 7"), ("firstRow='0'", "10; 20")] {
        let start = format!("<tbl><tblPr><tblStyle val='s'/><tblLook {look}/></tblPr>");
        let body = grid::word("10|20\n5|7").replace("<tbl>", &start);
        assert_eq!(
            lines(
                DocumentFormat::Docx,
                office::docx(&body, &[("styles", styles)])
            )[0],
            expected
        );
    }
    let row = |a, b| format!("<tr><tc><p><t>{a}</t></p></tc><tc><p><t>{b}</t></p></tc></tr>");
    let slide = format!(
        "<tbl><tblPr firstRow='1'><tableStyleId>s</tableStyleId></tblPr>{}{}</tbl>",
        row(10, 20),
        row(5, 7)
    );
    assert_eq!(
        lines(DocumentFormat::Pptx, office::pptx(&slide)),
        ["10: 5; 20: 7"]
    );
}

#[test]
fn borders_that_miss_each_other_slightly_part_the_same_columns() {
    let widths = "<tbl><tblGrid><gridCol w='2000'/><gridCol w='15'/><gridCol w='2000'/></tblGrid>";
    let body = grid::word("!a|b|<\n1|<|2").replace("<tbl>", widths);
    assert_eq!(
        lines(DocumentFormat::Docx, office::docx(&body, &[])),
        ["a: 1; b: 2"]
    );
}

#[test]
fn the_fields_of_a_csv_stay_in_their_columns() {
    for (csv, expected) in [
        (
            "name, amount, fee\nA, \"1,200\" , \"5 \"\", \"\"x\"\"\"\n",
            &["name: A; amount: 1,200; fee: 5 \", \"x\""][..],
        ),
        (
            "name,amount\nA, \"5 tall\nB,6\n",
            &["name: A; amount: \"5 tall", "name: B; amount: 6"],
        ),
        (
            "name,amount,fee\nA,1,200,5\nB,3,400,7\n",
            &[
                "name; amount; fee",
                "A,1,200,5",
                "B,3,400,7",
                "!ragged_rows 2",
            ],
        ),
        (
            ",adult,,child,\ndrug,once,daily,kg,limit\nA,1,2,3,4\n",
            &["drug: A; adult once: 1; adult daily: 2; child kg: 3; child limit: 4"],
        ),
        (
            "name,fee,stock\nA,1,200,\nB,5,30\n",
            &["A,1,200,", "name: B; fee: 5; stock: 30", "!ragged_rows 1"],
        ),
        (
            "name,fee,stock\nA,1,20,\nB,5,30,\n",
            &["name: A; fee: 1; stock: 20", "name: B; fee: 5; stock: 30"],
        ),
        ("name,fee\nA,\u{1b}[1;32m5\u{1b}[0m\n", &["name: A; fee: 5"]),
        (
            "name,fee\n\nA,1\n\nB,2\n",
            &["name: A; fee: 1", "name: B; fee: 2"],
        ),
        (
            "name,fee\nA,1\nB,2\n\nitem,low,high\nC,3,4\n",
            &[
                "name: A; fee: 1",
                "name: B; fee: 2",
                "item: C; low: 3; high: 4",
            ],
        ),
    ] {
        assert_eq!(lines(DocumentFormat::Csv, csv), expected, "{csv}");
    }
}
