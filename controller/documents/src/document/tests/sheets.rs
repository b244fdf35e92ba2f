//! What the cells of spreadsheets show.

use rand::prelude::*;

use super::ofd::archive;
use super::{DocumentFormat, WarningCollector, lines, refusal};
use crate::document::number_format::CellNumberFormat;

/// A workbook with one sheet, named S. Its style 1 is bold, and its style 2 has the format `0.0" mg";;;"≈"@`.
fn workbook(properties: &str, sheet: &str, strings: &str) -> Vec<u8> {
    let link = |kind| format!("<link Id='{kind}' Type='{kind}' Target='{kind}'/>");
    let links = ["sheet", "styles", "sharedStrings"].map(link).concat();
    let styles = "<styleSheet><numFmts><numFmt numFmtId='170' formatCode='0.0\" mg\";;;\"≈\"@'/></numFmts>\
        <fonts><font/><font><b/></font></fonts><cellXfs><xf/><xf fontId='1'/><xf numFmtId='170'/></cellXfs></styleSheet>";
    archive(&[
        (
            "xl/workbook.xml",
            &format!(
                "<workbook xmlns:r='r'><sheets><sheet name='S' r:id='sheet'/></sheets>{properties}</workbook>"
            ),
        ),
        (
            "xl/_rels/workbook.xml.rels",
            &format!("<links>{links}</links>"),
        ),
        (
            "xl/sheet",
            &format!("\u{feff}<worksheet xmlns:x='x'>{sheet}</worksheet>"),
        ),
        ("xl/styles", styles),
        ("xl/sharedStrings", &format!("<sst>{strings}</sst>")),
    ])
}

/// A table whose second column has these cells.
fn sheet(cells: &[&str], after: &str) -> String {
    let mut rows =
        "<row><c s='1' t='str'><v>item</v></c><c s='1' t='str'><v>value</v></c></row>".to_owned();
    for cell in cells {
        rows += &format!("<row x:height='1'><c t='str'><v>a</v></c>{cell}</row>");
    }
    format!("<sheetData>{rows}</sheetData>{after}")
}

fn shown(stored: &str, code: &str) -> String {
    let mut warnings = WarningCollector::default();
    let mut shown = CellNumberFormat::new(code, false).format_number(stored, &mut warnings);
    for warning in warnings.into_warnings() {
        shown += &format!(" !{}", warning.code);
    }
    shown
}

#[test]
fn a_number_is_shown_as_its_format_says() {
    for (stored, code, expected) in [
        ("2500", "\"¥\"General", "¥2500"),
        ("2.5", "General\"mg\"", "2.5mg"),
        ("5.5", "G/通用格式", "5.5"),
        ("1E-7", "General", "0.0000001"),
        ("6222021234567890123", "0", "6222021234567890123"),
        ("1.005", "0.00", "1.01"),
        ("999.996", "#,##0.00", "1,000.00"),
        ("0.5", "#.##", ".5"),
        ("0.2", "#", "0"),
        ("42", "000000", "000042"),
        ("13812345678", "000-0000-0000", "138-1234-5678"),
        ("1999999", "0,,\"百万\"", "2百万"),
        ("19999", "0\".\"0,\"万元\"", "2.0万元"),
        ("123456", "0!.0,\"万\"", "12.3万"),
        ("56", "0\\.0000", "0.0056"),
        (
            "1234567",
            "[>=1000000]0.0,,\"M\";[>=1000]0.0,\"K\";0",
            "1.2M",
        ),
        ("1234.5", "[$€-407]#,##0.00", "€1,234.50"),
        ("0", "_ * #,##0_ ;_ * \\-#,##0_ ;_ * \"-\"??_ ;_ @_ ", "-"),
        ("1", "[=1]\"男\";[=2]\"女\"", "男"),
        ("12345", "0.00E+00", "1.23E+04"),
        ("1.5", "# ?/?\" 片\"", "1 1/2 片"),
        ("12345", "[DBNum2][$RMB]General", "RMB壹万贰仟叁佰肆拾伍"),
        (
            "100020005.5",
            "[DBNum1][$-804]General",
            "一亿零二万零五点五",
        ),
        (
            "45352.6",
            "yyyy\"年\"m\"月\"d\"日\" aaaa 上午/下午h\"时\"mm\"分\"",
            "2024年3月1日 星期五 下午2时24分",
        ),
        ("45352", "[$-804]aaa;@", "五"),
        (
            "45372",
            "[DBNum1][$-804]yyyy年m月d日",
            "二〇二四年三月二十一日",
        ),
        ("45352", "dd.mm.yyyy", "01.03.2024"),
        ("1.5", "[h]:mm:ss.0", "36:00:00.0"),
        (
            "45352.9999999",
            "yyyy-mm-dd hh:mm:ss",
            "2024-03-02 00:00:00",
        ),
        ("0.006", "mm:ss", "08:38"),
        ("7", ";;;", " !hidden_text"),
    ] {
        assert_eq!(shown(stored, code), expected, "{code}");
    }
}

#[test]
fn a_negative_number_has_exactly_one_sign() {
    for (stored, code, expected) in [
        ("-7", "General;[Red]\\-General", "-7"),
        ("-7", "\"¥\"0", "-¥7"),
        ("-12.5", "0.00;[Red]0.00", "-12.50"),
        ("-12.5", "\"¥\"0.00_);[红色]\"¥\"0.00", "-¥12.50"),
        ("-12.5", "0.00_);(0.00)", "(12.50)"),
        ("-0.03", "\"增加\"0.0%;\"减少\"0.0%", "减少3.0%"),
        ("-5", "[>0]\"↑\"0;[<0]\"↓\"0;0", "↓5"),
        ("-5", "[>=10000]0,\"K\";0\" 件\"", "-5 件"),
        ("-5", "[<100]0\" low\";0", "-5 low"),
        ("-1.5", "# ?/?", "-1 1/2"),
        ("-0.001", "0.00", "0.00"),
    ] {
        assert_eq!(shown(stored, code), expected, "{code}");
    }
}

#[test]
fn a_format_that_is_not_understood_gives_the_plain_value_and_a_warning() {
    for (stored, code, expected) in [
        ("2.5", "0.00 mg", "2.5"),
        ("2.5", "[NatNum12]0", "2.5"),
        ("3", "[=1]\"a\";[=2]\"b\"", "3"),
        ("-3", "yyyy-mm-dd", "-3"),
        ("45352", "[$-411]ggge\"年\"m\"月\"", "2024-03-01"),
        ("45352", "[$-1070000]d/m/yyyy", "2024-03-01"),
    ] {
        assert_eq!(
            shown(stored, code),
            format!("{expected} !number_formats"),
            "{code}"
        );
    }
}

#[test]
fn scaling_and_rounding_keep_any_number_within_its_last_digit() {
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..2000 {
        let number = random.random_range(-1.0..1.0) * 10_f64.powi(random.random_range(-3..10));
        let decimals = random.random_range(1..4);
        let (end, scale) = *[("", 1.0), ("%", 100.0), (",", 1e-3), (",,", 1e-6)]
            .choose(&mut random)
            .unwrap();
        let code = format!("#,##0.{}{end}", "0".repeat(decimals));
        let shown = shown(&number.to_string(), &code);
        let read: f64 = shown.replace([',', '%'], "").parse().unwrap();
        let error = (read - number * scale).abs() * 10_f64.powi(decimals as i32);
        assert!(error < 0.51, "{number} in {code} is {shown}");
    }
}

#[test]
fn placeholders_for_results_and_pictures_are_left_out_with_a_warning() {
    let cells = [
        "<c><f>B1*2</f><v>0</v></c>",
        "<c><f t='array' ref='B3:B4'>B1</f><v>0</v></c>",
        "<c><v>0</v></c>",
        "<c><v>0</v></c>",
        "<c><f>B1*2</f><v>8</v></c>",
        "<c t='e' vm='1'><v>#VALUE!</v></c>",
        "<c t='str'><f>_xlfn.DISPIMG(\"ID_1\",1)</f><v>=DISPIMG(\"ID_1\",1)</v></c>",
    ];
    let values = |properties| {
        let lines = lines(
            DocumentFormat::Xlsx,
            workbook(properties, &sheet(&cells, ""), ""),
        );
        let values = lines.iter().filter_map(|line| {
            line.split_once("value: ")
                .map(|(_, value)| value)
                .or(line.strip_prefix('!'))
        });
        values.collect::<Vec<_>>().join(", ")
    };
    assert_eq!(values(""), "0, 0, 0, 0, 8, pictures 2");
    assert_eq!(
        values("<calcPr fullCalcOnLoad='1'/>"),
        "0, 8, formulas_without_values 3, pictures 2"
    );
}

#[test]
fn every_row_is_below_the_page_header() {
    let margins = "<headerFooter><oddHeader>&amp;L&amp;\"宋体,常规\"&amp;12&amp;KFF0000R&amp;&amp;D&amp;C&amp;A\
        &amp;R单位：万元</oddHeader><oddFooter>&amp;L草案&amp;C第 &amp;P 页，共 &amp;N 页</oddFooter>\
        <firstHeader>switched off</firstHeader></headerFooter>";
    let cells = ["<c s='2'><v>5</v></c>", "<c s='2' t='s'><v>0</v></c>"];
    assert_eq!(
        lines(
            DocumentFormat::Xlsx,
            workbook("", &sheet(&cells, margins), "<si><t>9</t></si>")
        ),
        [
            "S > R&D; 单位：万元|item: a; value: 5.0 mg",
            "S > R&D; 单位：万元|item: a; value: ≈9",
            "S > R&D; 单位：万元|草案",
        ]
    );
}

#[test]
fn rows_and_merged_cells_go_on_across_batches() {
    let strings: String = (0..3000)
        .map(|n| format!("<si><t>{n} mg</t></si>"))
        .collect();
    let cells: Vec<_> = (0..3000)
        .map(|n| format!("<c t='s'><v>{n}</v></c>"))
        .collect();
    let cells: Vec<_> = cells.iter().map(String::as_str).collect();
    let sheet = sheet(
        &cells,
        "<mergeCells><mergeCell ref='A2:A3001'/></mergeCells>",
    );
    let sheet = sheet.replacen("<v>a<", "<v><![CDATA[</row>]]><", 1);
    let expected: Vec<_> = (0..3000)
        .map(|n| format!("S|item: </row>; value: {n} mg"))
        .collect();
    assert_eq!(
        lines(DocumentFormat::Xlsx, workbook("", &sheet, &strings)),
        expected
    );
}

#[test]
fn a_sheet_that_says_it_is_too_large_is_refused_before_it_is_unpacked() {
    let mut file = workbook("", &sheet(&[], ""), "");
    // The archive's directory has an entry's size 22 bytes before its name.
    let name = file
        .windows(8)
        .rposition(|bytes| bytes == b"xl/sheet")
        .unwrap();
    file[name - 22..name - 18].copy_from_slice(&(200_u32 << 20).to_le_bytes());
    assert!(refusal(DocumentFormat::Xlsx, file).contains("160 MiB of XML"));
}
