//! DOCX, XLSX and PPTX. The samples have no namespaces, which the readers ignore.

use std::io::{Cursor, Write};

use zip::write::SimpleFileOptions;

use super::{DocumentFormat, lines, numerals};
use crate::document::{Error, ScannedPagePolicy};

/// Each further part is named by its kind, which is also the id of the link to it.
fn package(folder: &str, main: &str, xml: &str, parts: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let mut add = |name: &str, xml: &str| {
        archive
            .start_file(format!("{folder}/{name}"), SimpleFileOptions::default())
            .unwrap();
        write!(archive, "<root xmlns:r='links'>{xml}</root>").unwrap();
    };
    let mut links = String::new();
    for (kind, xml) in parts {
        add(kind, xml);
        links += &format!("<Relationship Id='{kind}' Type='/{kind}' Target='{kind}'/>");
    }
    add(main, xml);
    add(&format!("_rels/{main}.rels"), &links);
    archive.finish().unwrap().into_inner()
}

pub fn docx(body: &str, parts: &[(&str, &str)]) -> Vec<u8> {
    package("word", "document.xml", body, parts)
}

/// The styles 1 to 4 are a percentage, a date, a coloured cell and a bold one.
pub fn xlsx(sheet: &str) -> Vec<u8> {
    let styles = "<cellXfs><xf/><xf numFmtId='10'/><xf numFmtId='14'/><xf fillId='1'/><xf fontId='1'/></cellXfs>\
        <fonts><font/><font><b/></font></fonts>\
        <fills><fill><patternFill/></fill><fill><gradientFill/></fill></fills>";
    package(
        "xl",
        "workbook.xml",
        "<sheets><sheet r:id='sheet'/></sheets>",
        &[("sheet", sheet), ("styles", styles)],
    )
}

pub fn pptx(slide: &str) -> Vec<u8> {
    package(
        "ppt",
        "presentation.xml",
        "<sldIdLst><sldId id='9' r:id='slide'/></sldIdLst>",
        &[("slide", slide)],
    )
}

fn run(properties: &str, text: &str) -> String {
    format!("<r><rPr>{properties}</rPr><t>{text}</t></r>")
}

#[test]
fn the_formatting_of_word_keeps_its_meaning() {
    let half = "<oMath><f><num><r><t>1</t></r></num><den><r><t>2</t></r></den></f></oMath>";
    let check = "<r><fldChar fldCharType='begin'><checkBox><checked/></checkBox></fldChar><fldChar fldCharType='end'/></r>";
    let text_box = format!("<txbxContent><p>{}</p></txbxContent>", run("", "box"));
    let styles = "<style styleId='a'><rPr><vanish/></rPr></style><style styleId='b'><basedOn val='a'/></style>";
    let notes = format!("<footnote id='7'><p>{}</p></footnote>", run("", "note"));
    for (middle, expected) in [
        (run("<rFonts ascii='Symbol'/>", "m"), &["5μg"][..]),
        (
            "<r><sym font='Wingdings 2' char='0052'/><sym font='Symbol' char='F0B3'/></r>".into(),
            &["5☑≥g"],
        ),
        (
            "<r><sym font='Webdings' char='F041'/></r>".into(),
            &["5\u{fffd}g", "!unmapped_characters 1"],
        ),
        (
            run("<vertAlign val='superscript'/>", "1").repeat(2),
            &["5^(11)g"],
        ),
        (run("<strike/>", "0"), &["5g", "!struck_text 1"]),
        (run("<strike val='0'/>", "0"), &["50g"]),
        (run("<rStyle val='b'/>", "0"), &["5g", "!hidden_text 1"]),
        (
            format!("<del>{}</del><ins>{}</ins>", run("", "1"), run("", "2")),
            &["52g"],
        ),
        (half.into(), &["5 1/2 g"]),
        (check.into(), &["5☑g"]),
        (
            "<r><footnoteReference id='7'/></r>".into(),
            &["5[^1]g", "[^1]: note"],
        ),
        (
            format!(
                "<AlternateContent><Choice>{text_box}</Choice><Fallback>{text_box}</Fallback></AlternateContent>"
            ),
            &["5g", "box"],
        ),
        (
            "<r><object><OLEObject/></object></r>".into(),
            &["5g", "!embedded_objects 1"],
        ),
    ] {
        let body = format!("<p>{}{middle}{}</p>", run("", "5"), run("", "g"));
        assert_eq!(
            lines(
                DocumentFormat::Docx,
                docx(&body, &[("styles", styles), ("footnotes", &notes)])
            ),
            expected
        );
    }
}

#[test]
fn automatic_numbers_are_counted_as_word_counts_them() {
    let numbering = "<abstractNum abstractNumId='0'>\
        <lvl ilvl='0'><start val='10'/><numFmt val='chineseCounting'/><lvlText val='第%1条'/></lvl>\
        <lvl ilvl='1'><start val='1'/><isLgl/><lvlText val='%1.%2'/></lvl></abstractNum>\
        <num numId='1'><abstractNumId val='0'/></num>\
        <num numId='2'><abstractNumId val='0'/><lvlOverride ilvl='0'><startOverride val='1'/></lvlOverride></num>";
    let item = |(list, level)| {
        format!(
            "<p><pPr><numPr><numId val='{list}'/><ilvl val='{level}'/></numPr></pPr>{}</p>",
            run("", "x")
        )
    };
    let body = [(1, 0), (1, 1), (1, 1), (1, 0), (1, 1), (2, 0), (2, 0)]
        .map(item)
        .concat();
    let expected = [
        "第十条 x",
        "10.1 x",
        "10.2 x",
        "第十一条 x",
        "11.1 x",
        "第一条 x",
        "第二条 x",
    ];
    assert_eq!(
        lines(
            DocumentFormat::Docx,
            docx(&body, &[("numbering", numbering)])
        ),
        expected
    );
    assert_eq!(
        [20, 105, 110, 1001].map(|n| numerals::format_number(n, "chineseCounting")),
        ["二十", "一百零五", "一百一十", "一千零一"]
    );
}

#[test]
fn cells_are_read_as_excel_shows_them() {
    let text = |text: &str| format!("<c t='str'><v>{text}</v></c>");
    let head = ["item", "rate", "day"].map(text).concat();
    let power = run("", "10") + &run("<vertAlign val='superscript'/>", "9");
    let sheet = format!(
        "<sheetData><row>{head}</row>\
        <row><c t='inlineStr'><is>{power}</is></c><c s='1'><v>0.0345</v></c><c s='2'><v>45352</v></c></row>\
        <row><c r='B3'><v>0.30000000000000004</v></c><c><f>C2+1</f></c></row>\
        <row hidden='1'><c><v>77</v></c></row></sheetData><mergeCells><mergeCell ref='A2:A3'/></mergeCells>"
    );
    let expected = [
        "item: 10^9; rate: 3.45%; day: 2024-03-01",
        "item: 10^9; rate: 0.3",
        "!formulas_without_values 1",
        "!hidden_text 2",
    ];
    assert_eq!(lines(DocumentFormat::Xlsx, xlsx(&sheet)), expected);
}

#[test]
fn a_slide_is_read_under_its_title() {
    let slide = "<sp><txBody><p><pPr><buAutoNum type='arabicPeriod' startAt='3'/></pPr>\
        <r><t>m</t></r><r><rPr baseline='30000'/><t>2</t></r></p></txBody></sp>\
        <sp><nvSpPr><ph type='title'/></nvSpPr><txBody><p><r><t>Area</t></r></p></txBody></sp>";
    assert_eq!(lines(DocumentFormat::Pptx, pptx(slide)), ["Area|3. m^2"]);
}

#[test]
fn white_text_is_left_out_only_where_its_background_is_known_to_be_white() {
    let hidden = &["a", "!hidden_text 1"][..];
    let shown = &["ab"][..];
    let doubtful = &["ab", "!white_text 1"][..];
    let runs = run("", "a")
        + &run(
            "<color val='FFFFFF' rgb='00FFFFFF'/><solidFill><srgbClr val='FFFFFF'/></solidFill>",
            "b",
        );
    let styles = [(
        "styles",
        "<style styleId='s'><basedOn val='s'/><tcPr><shd/></tcPr></style>",
    )];
    for (body, expected) in [
        ("<p>@</p>", hidden),
        ("<p><pPr><shd val='clear' fill='auto'/></pPr>@</p>", hidden),
        ("<p><pPr><shd fill='003366'/></pPr>@</p>", shown),
        (
            "<tbl><tr><tc><tcPr><shd fill='003366'/></tcPr><p>@</p></tc></tr></tbl>",
            shown,
        ),
        (
            "<tbl><tblPr><tblStyle val='s'/></tblPr><tr><tc><p>@</p></tc></tr></tbl>",
            doubtful,
        ),
        ("<p><anchor/>@</p>", doubtful),
    ] {
        assert_eq!(
            lines(
                DocumentFormat::Docx,
                docx(&body.replace('@', &runs), &styles)
            ),
            expected,
            "{body}"
        );
    }
    for (style, rules, expected) in [
        (0, "", hidden),
        (3, "", shown),
        (0, "<conditionalFormatting/>", doubtful),
    ] {
        let sheet = format!(
            "<sheetData><row><c s='{style}' t='inlineStr'><is>{runs}</is></c></row></sheetData>{rules}"
        );
        assert_eq!(lines(DocumentFormat::Xlsx, xlsx(&sheet)), expected);
    }
    for (fill, expected) in [
        ("", doubtful),
        ("<solidFill><schemeClr val='accent1'/></solidFill>", shown),
    ] {
        let slide = format!("<sp><spPr>{fill}</spPr><txBody><p>{runs}</p></txBody></sp>");
        assert_eq!(lines(DocumentFormat::Pptx, pptx(&slide)), expected);
    }
    for (html, expected) in [
        ("a<font color=White>b", hidden),
        ("a<i style='background:rgb(0, 0, 0)'>b", hidden),
        ("a<i style='font-size:0'>b", hidden),
        ("a<i style='opacity:0'>b", hidden),
        ("a<i style='position:absolute;left:-9999px'>b", hidden),
        (
            "<style>html{background:navy}i{color:#fff}</style>a<i>b",
            shown,
        ),
        ("<link rel=stylesheet>a<i style='color:#fff'>b", doubtful),
    ] {
        assert_eq!(lines(DocumentFormat::Html, html), expected, "{html}");
    }
}

#[test]
fn the_boxes_of_a_slide_are_read_in_the_order_of_their_places() {
    let shape = |(text, x, y, width): &(&str, u32, u32, u32)| {
        format!(
            "<sp><spPr><xfrm><off x='{x}' y='{y}'/><ext cx='{width}' cy='10'/></xfrm></spPr>\
            <txBody><p><r><t>{text}</t></r></p></txBody></sp>"
        )
    };
    // Below each other, in two columns, and in two rows.
    for places in [
        [(0, 20), (0, 60), (5, 35), (5, 75)],
        [(0, 20), (41, 20), (0, 60), (41, 60)],
        [(0, 20), (0, 31), (60, 20), (60, 31)],
    ] {
        let texts = ["adults", "children", "500 mg", "125 mg"]
            .into_iter()
            .zip(places);
        let mut boxes: Vec<_> = texts.map(|(text, (x, y))| (text, x, y, 40)).collect();
        boxes.push(("doses", 0, 0, 100));
        let slide = format!(
            "<spTree>{}</spTree>",
            boxes.iter().map(shape).collect::<String>()
        );
        assert_eq!(
            lines(DocumentFormat::Pptx, pptx(&slide)),
            ["doses", "adults", "500 mg", "children", "125 mg"]
        );
    }
}

#[test]
fn only_the_page_headers_that_word_shows_are_read() {
    let header = format!("<p>{}</p>", run("", "draft"));
    for (pages, switch, settings, is_shown) in [
        ("default", "", "", true),
        ("first", "", "", false),
        ("first", "<titlePg/>", "", true),
        ("even", "", "", false),
        ("even", "", "<evenAndOddHeaders/>", true),
    ] {
        let body = format!(
            "<p>{}</p><sectPr><headerReference type='{pages}' r:id='header'/>{switch}</sectPr>",
            run("", "a")
        );
        let read = lines(
            DocumentFormat::Docx,
            docx(&body, &[("header", &header), ("settings", settings)]),
        );
        assert_eq!(read, ["draft", "a"][usize::from(!is_shown)..], "{body}");
    }
}

#[test]
fn pictures_that_may_hold_text_are_counted_but_seals_are_not() {
    let old = |style| format!("<pict><shape style='{style}'><imagedata/></shape></pict>");
    let new = |place, width: u32, height: u32| {
        format!(
            "<{place}><pic><ext cx='{}' cy='{}'/></pic></{place}>",
            width * 360_000,
            height * 360_000
        )
    };
    for (before, picture, is_counted) in [
        ("", old("width:420pt;height:560pt"), true),
        ("", old("width:4cm; height:4cm"), false),
        ("", new("inline", 14, 1), true),
        ("", new("inline", 1, 1), false),
        ("take", new("inline", 1, 1), true),
        ("signed", new("anchor", 4, 4), false),
    ] {
        let body = format!("<p>{}{picture}{}</p>", run("", before), run("", "a"));
        let read = lines(DocumentFormat::Docx, docx(&body, &[]));
        assert_eq!(
            read.contains(&"!pictures 1".to_owned()),
            is_counted,
            "{body}"
        );
    }
}

#[test]
fn a_file_that_word_inserts_is_read_in_its_place() {
    let body = format!(
        "<p>{}</p><altChunk r:id='page.html'/><p>{}</p>",
        run("", "a"),
        run("", "c")
    );
    assert_eq!(
        lines(
            DocumentFormat::Docx,
            docx(&body, &[("page.html", "<p>b</p>")])
        ),
        ["a", "b", "c"]
    );
}

#[test]
fn an_open_document_with_a_password_is_refused_for_that_reason() {
    let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let options = SimpleFileOptions::default();
    let stored = options.compression_method(zip::CompressionMethod::Stored);
    for (name, content) in [
        ("mimetype", "application/vnd.oasis.opendocument.spreadsheet"),
        ("META-INF/manifest.xml", "<manifest:encryption-data/>"),
    ] {
        archive.start_file(name, stored).unwrap();
        archive.write_all(content.as_bytes()).unwrap();
    }
    let file = archive.finish().unwrap().into_inner();
    let read = crate::document::read(DocumentFormat::Xls, ScannedPagePolicy::Omit, &file);
    assert!(matches!(read, Err(Error::Password(_))), "{read:?}");
}
