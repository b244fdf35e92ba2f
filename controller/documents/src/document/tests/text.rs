//! HTML, Markdown, CSV and plain text.

use super::{DocumentFormat, ScannedPagePolicy, lines, refusal};

#[test]
fn markdown_and_html_keep_their_headings_and_the_columns_of_tables() {
    let markdown = "# Drugs\n## Dose\nTake *one*.\n\n|Age|mg|\n|-|-|\n|6|250|\n\n## Void\n## Risks\n- rash\n- fever";
    let html = "<head><title>x</title></head><h1>Drugs</h1><script>y()</script><h2>Dose</h2><p>Take <i>one</i>.\
        <table><tr><th>Age<th>mg<tr><td>6<td>250</table><h2>Void</h2><h2>Risks</h2><ul><li>rash<li>fever</ul>";
    let expected = [
        "Drugs > Dose|Take one.",
        "Drugs > Dose|Age: 6; mg: 250",
        "Drugs|Void",
        "Drugs > Risks|rash",
        "Drugs > Risks|fever",
    ];
    assert_eq!(lines(DocumentFormat::Markdown, markdown), expected);
    assert_eq!(lines(DocumentFormat::Html, html), expected);
}

#[test]
fn markdown_keeps_what_its_author_typed() {
    for typed in [
        "0.5g*24粒*3盒",
        "3~5天，7~9天",
        "dose <max> if a<b and c>d",
        "2**3 and 4**5",
    ] {
        assert_eq!(lines(DocumentFormat::Markdown, typed), [typed]);
    }
    assert_eq!(
        lines(DocumentFormat::Markdown, "7. a\n9. b\n\n- [x] ~~2~~5"),
        ["7. a", "9. b", "☑ 5", "!struck_text 1"]
    );
    assert_eq!(
        lines(DocumentFormat::Markdown, "|a|b|\n|-|-|\n|1|2|3|"),
        ["a: 1; b: 2; #3: 3", "!table_heads 1"]
    );
}

#[test]
fn a_page_says_what_a_browser_shows() {
    for (html, expected) in [
        (
            "10<sup>9</sup>/L, HbA<sub>1c</sub>, 101<sub>2</sub>, 2<sup>n+1</sup>",
            &["10^9/L, HbA1c, 101_2, 2^(n+1)"][..],
        ),
        (
            "<style>p .old{text-decoration:line-through}</style><p><i class=old>2</i>5<b hidden>00</b>",
            &["5", "!struck_text 1", "!hidden_text 2"],
        ),
        (
            "<style>@media print{a{color:red}p{display:none}}</style><p>5 <font face=Symbol>m</font>g",
            &["5 μg"],
        ),
        (
            "<input type=radio>a <input type=radio checked>b<input value=7><select><option>c<option selected>d</select>",
            &["☐a ☑b 7 d"],
        ),
        (
            "5<sup><a href=#a>1</a></sup> 6<a href=#b><sup>2</sup></a> <a href=#c>10<sup>3</sup></a>",
            &["5[^1] 6[^2] 10^3"],
        ),
        ("<ol type=I start=4><li><p>a<li>b</ol>", &["IV. a", "V. b"]),
        (
            "<math><mn>1</mn><mfrac><mn>1</mn><mn>2</mn></mfrac></math>",
            &["1 1/2"],
        ),
    ] {
        assert_eq!(lines(DocumentFormat::Html, html), expected);
    }
}

#[test]
fn merged_cells_keep_their_columns_and_a_form_gets_no_head() {
    let merged = "<table><tr><td rowspan=2>drug<td colspan=2>dose<tr><td>adult<td>child<tr><td rowspan=2>A<td>5<td>2<tr><td><td>3";
    assert_eq!(
        lines(DocumentFormat::Html, merged),
        [
            "drug: A; dose adult: 5; dose child: 2",
            "drug: A; dose child: 3"
        ]
    );
    let list = "<table><tr><td>药品<td>用法<tr><td>甲<td>口服";
    assert_eq!(lines(DocumentFormat::Html, list), ["药品: 甲; 用法: 口服"]);
    let form = "<table><tr><td>姓名<td>李明<td>性别<td>男<tr><td>职业<td><td>年龄<td>45";
    assert_eq!(
        lines(DocumentFormat::Html, form),
        ["姓名: 李明; 性别: 男", "职业; ; 年龄; 45"]
    );
}

#[test]
fn a_csv_may_have_a_title_any_encoding_and_faulty_rows() {
    let (file, ..) =
        encoding_rs::GB18030.encode("药品价格表\r\r药品;单价\r甲药;1,5\r;\r乙药;2;5\r");
    assert_eq!(
        lines(DocumentFormat::Csv, file),
        [
            "药品价格表|药品: 甲药; 单价: 1,5",
            "药品价格表|乙药;2;5",
            "!ragged_rows 1"
        ]
    );
    assert_eq!(lines(DocumentFormat::Csv, "a,1\nb,2"), ["a; 1", "b; 2"]);
    assert_eq!(
        lines(
            DocumentFormat::Csv,
            "ward,2023,,2024,\n,in,out,in,out\nA,1,2,3,4"
        ),
        ["ward: A; 2023 in: 1; 2023 out: 2; 2024 in: 3; 2024 out: 4"]
    );
    assert_eq!(
        lines(DocumentFormat::Csv, "drug,dose\n,(mg)\nA,5"),
        ["drug: A; dose (mg): 5"]
    );
    let prose = "First, wash.\nThen, dry.\nLast, rest.";
    assert_eq!(lines(DocumentFormat::Text, prose), [prose]);
}

#[test]
fn a_broken_character_is_refused_with_advice() {
    let file = "患者对青霉素过敏\n请改用其他抗生素".as_bytes();
    let refusal = refusal(DocumentFormat::Text, &file[..file.len() - 1]);
    assert!(
        refusal.ends_with("line 2 has bytes that are not valid in UTF-8; save it as UTF-8"),
        "{refusal}"
    );
}

#[test]
fn the_checked_start_of_a_file_may_end_within_a_character() {
    for encoding in [encoding_rs::UTF_8, encoding_rs::GBK] {
        for indent in ["", " ", "  "] {
            let text = indent.to_owned() + &"患者对青霉素过敏，请改用其他抗生素。".repeat(200);
            DocumentFormat::Text
                .check_start(ScannedPagePolicy::Omit, &encoding.encode(&text).0, || false)
                .unwrap();
        }
    }
}

#[test]
fn one_patient_never_becomes_the_label_of_another() {
    for (csv, last) in [
        (
            "Smith,penicillin,east\nLee,none,west\n",
            "Lee; none; west (first row: Smith; penicillin; east)|!table_heads 1",
        ),
        (
            "Smith,n/a\nLee,45\n",
            "Lee; 45 (first row: Smith; n/a)|!table_heads 1",
        ),
        ("kg,10,20\nA,1,2\nB,3,4", "B; 3; 4|!table_heads 1"),
        ("name,allergy\nLee,none\n", "name: Lee; allergy: none"),
        ("姓名,张三,性别,男\n年龄,45,床号,12\n", "年龄: 45; 床号: 12"),
    ] {
        let read = lines(DocumentFormat::Csv, csv).join("|");
        assert!(read.ends_with(last), "{read}");
    }
}

#[test]
fn signs_that_tex_draws_in_parts_are_whole() {
    assert_eq!(
        lines(DocumentFormat::Html, "x \u{338}= 5<sup>◦</sup>C"),
        ["x ≠ 5°C"]
    );
}

#[test]
fn every_kind_of_selector_finds_its_element() {
    let body = "<html class=top><div id=Main class='box md:flex' data-x='a b'><i></i><p>a<b class=old>b</b></div><b>c</b>";
    for selector in [
        ".old",
        "p>b",
        "#Main b",
        ".top p b",
        ".box > p *",
        r".md\:flex b",
        r".\62ox b",
        "[data-x='a b'] b",
        "div:not(.none) b",
        "i + p b",
    ] {
        let page = format!("{body}<style>{selector}{{display:none}}</style>");
        assert_eq!(
            lines(DocumentFormat::Html, page),
            ["a", "c", "!hidden_text 1"],
            "{selector}"
        );
    }
}
