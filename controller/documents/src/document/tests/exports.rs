//! What business systems export: JSON, and Office files as one XML file.

use rand::prelude::*;

use super::{
    DocumentFormat, Paragraph, ScannedPagePolicy, damage_xml, lines, mail, ofd, read, refusal,
};
use crate::document::number_format;

const WORD: &str = "<w:wordDocument xmlns:w='w' xmlns:aml='a' xmlns:wx='/auxHint'>\
    <w:lists><w:listDef w:listDefId='0'><w:lvl w:ilvl='0'><w:start w:val='2'/><w:nfc w:val='37'/>\
    <w:lvlText w:val='第%1条'/></w:lvl></w:listDef><w:list w:ilfo='1'><w:ilst w:val='0'/></w:list></w:lists>\
    <w:styles><w:style w:styleId='1'><w:name w:val='heading 1'/></w:style></w:styles><w:body><wx:sect>\
    <w:p><w:pPr><w:pStyle w:val='1'/></w:pPr><w:r><w:t>A&amp;B</w:t></w:r></w:p>\
    <w:p><w:pPr><w:listPr><w:ilvl w:val='0'/><w:ilfo w:val='1'/><wx:t wx:val='x'/></w:listPr></w:pPr>\
    <aml:annotation w:type='Word.Deletion'><aml:content><w:r><w:t>2</w:t></w:r></aml:content></aml:annotation>\
    <aml:annotation w:type='Word.Insertion'><aml:content><w:r><w:t>5</w:t></w:r></aml:content></aml:annotation>\
    <w:r><aml:annotation w:type='Word.Comment'><aml:content><w:p><w:r><w:t>why</w:t></w:r></w:p></aml:content></aml:annotation>\
    <w:footnote><w:p><w:r><w:t>daily</w:t></w:r></w:p></w:footnote></w:r></w:p>\
    <w:sectPr><w:hdr w:type='odd'><w:p><w:r><w:t>draft</w:t></w:r></w:p></w:hdr></w:sectPr></wx:sect></w:body></w:wordDocument>";

const EXCEL: &str = "<Workbook xmlns='urn:schemas-microsoft-com:office:spreadsheet' xmlns:ss='s'><Styles>\
    <Style ss:ID='b'><Font ss:Bold='1'/></Style><Style ss:ID='p'><NumberFormat ss:Format='Percent'/></Style>\
    <Style ss:ID='d'><NumberFormat ss:Format='yyyy/m/d h:mm'/></Style></Styles><Worksheet ss:Name='S'><Table>\
    <Column ss:Index='2' ss:StyleID='p'/><Column ss:Index='4' ss:Hidden='1'/><Row ss:StyleID='b'>\
    <Cell><Data ss:Type='String'>item</Data></Cell><Cell><Data ss:Type='String'>rate</Data></Cell>\
    <Cell><Data ss:Type='String'>day</Data></Cell></Row>\
    <Row><Cell ss:MergeDown='1'><Data ss:Type='String'>10<Sup>9</Sup></Data></Cell>\
    <Cell><Data ss:Type='Number'>0.0345</Data></Cell><Cell ss:Formula='=1'/><Cell><Data ss:Type='Number'>77</Data></Cell></Row>\
    <Row><Cell ss:Index='3' ss:StyleID='d'><Data ss:Type='DateTime'>2024-03-01T08:30:00.000</Data></Cell></Row>\
    </Table></Worksheet></Workbook>";

const PACKAGE: &str = "<pkg:package xmlns:pkg='/xmlPackage' xmlns:w='w'>\
    <pkg:part pkg:name='/word/document.xml'><pkg:xmlData><w:document><w:p><w:r><w:t>5 &lt; 6</w:t></w:r></w:p></w:document></pkg:xmlData></pkg:part>\
    <pkg:part pkg:name='/word/a.png'><pkg:binaryData>AAAA</pkg:binaryData></pkg:part></pkg:package>";

const JSON: &str = r#"[{"\u836f": "A", "mg": 5.10, "id": 62220212345678901234, "by": ["a", 1e3], "max": {"day": null}}, {"a": "\ud83d", "a": 2}]"#;

#[test]
fn json_keeps_its_keys_and_its_numbers_as_they_are_written() {
    let expected = [
        "药: A; mg: 5.10; id: 62220212345678901234; by: [a; 1e3]; max: {day: null}",
        "a: \u{fffd}\u{fffd}\u{fffd}; a: 2",
        "!repeated_names 1",
    ];
    assert_eq!(lines(DocumentFormat::Json, JSON), expected);
    assert_eq!(lines(DocumentFormat::Text, JSON), expected);
    assert_eq!(
        lines(DocumentFormat::Text, "{\"a\": 1}\r\n\r\n{\"a\": 2}\n"),
        ["a: 1", "a: 2"]
    );
    assert_eq!(lines(DocumentFormat::Text, "[1]"), ["[1]"]);
    assert!(refusal(DocumentFormat::Json, "{\"a\": 1}\n{\"a\" 2}").contains("line 2"));
    assert!(
        refusal(DocumentFormat::Json, "[".repeat(100) + &"]".repeat(100)).contains("64 levels")
    );
}

#[test]
fn the_parts_of_a_large_record_say_whose_they_are() {
    let doses: Vec<_> = (0..30)
        .map(|age| format!(r#"{{"age": {age}, "mg": 2.5}}"#))
        .collect();
    let file = format!(r#"{{"doses": [{}], "drug": "A"}}"#, doses.join(","));
    let lines = lines(DocumentFormat::Json, file);
    assert_eq!((lines.len(), &*lines[0]), (31, "drug: A"));
    assert_eq!(lines[30], "drug: A > doses > age: 29; mg: 2.5");
}

#[test]
fn office_files_in_plain_xml_are_read_under_any_name() {
    let declared = |xml| format!("\n<?xml version='1.0'?>\n<?mso-application progid='a'?>\n{xml}");
    assert_eq!(
        lines(DocumentFormat::Doc, declared(WORD)),
        [
            "draft",
            "A&B|第二条 5[^1]",
            "A&B|[^1]: daily",
            "!comments 1"
        ]
    );
    assert_eq!(
        lines(DocumentFormat::Xls, declared(EXCEL)),
        [
            "S|item: 10^9; rate: 3.45%",
            "S|item: 10^9; day: 2024/3/1 8:30",
            "!formulas_without_values 1",
            "!hidden_text 2",
        ]
    );
    assert_eq!(lines(DocumentFormat::Docx, declared(PACKAGE)), ["5 < 6"]);
    assert!(refusal(DocumentFormat::Doc, &WORD[..300]).contains("export it again"));
    assert!(refusal(DocumentFormat::Text, "<office:document>").contains("save it as"));
}

#[test]
fn damaged_exports_are_refused_or_give_clean_paragraphs() {
    let page = ofd::form()
        + &ofd::text(22, 62, "CTM='1 0 0 1 0 0' HScale='1' Alpha='9'", "1.5")
            .replace("X=", "DeltaX='g 2 2' X=");
    let outlook = mail::outlook(&[
        ("@1000001E", b"a".to_vec()),
        ("__attach_0/@37010102", b"b".to_vec()),
    ]);
    for seed in 0..800 {
        let mut random = StdRng::seed_from_u64(seed);
        let file = match seed % 8 {
            0 => damage_xml(WORD.as_bytes(), &mut random).into_bytes(),
            1 => damage_xml(EXCEL.as_bytes(), &mut random).into_bytes(),
            2 => ofd::file([&damage_xml(page.as_bytes(), &mut random), ""], &page, ""),
            3 => damage(PACKAGE.into(), &mut random),
            4 => damage(JSON.into(), &mut random),
            5 => damage(mail::sample().into(), &mut random),
            6 => mail::outlook(&[("@10090102", damage(mail::wrapped_html(), &mut random))]),
            _ => damage(outlook.clone(), &mut random),
        };
        let result =
            std::panic::catch_unwind(|| read(DocumentFormat::Json, ScannedPagePolicy::Omit, &file));
        let result = result.unwrap_or_else(|_| panic!("seed {seed}"));
        for Paragraph { text, .. } in result.into_iter().flat_map(|content| content.paragraphs) {
            assert!(
                !text.is_empty() && !text.contains(['\0', '\r', '\u{fdd0}']),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn no_number_format_causes_a_panic() {
    let pieces =
        "0|#|?|.|,|%|;|@|\"|\\|_|*|/|E+|8|General|[DBNum2]|[<0]|[h]|[$-|]|y|m|d|h|s|aaa|AM/PM| |万";
    let pieces: Vec<_> = pieces.split('|').collect();
    let numbers = [
        "0",
        "-0.5",
        "1e308",
        "-1e-320",
        "45352.999999",
        "2958465.9999999",
        "99999999999999999999",
    ];
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(1..8);
        let code: String = (0..count)
            .map(|_| *pieces.choose(&mut random).unwrap())
            .collect();
        let number = numbers.choose(&mut random).unwrap();
        let shown = std::panic::catch_unwind(|| number_format::format_with_code(number, &code));
        assert!(shown.is_ok(), "{number} in {code}");
    }
}

/// Replaces some bytes with others of the file.
fn damage(mut file: Vec<u8>, random: &mut StdRng) -> Vec<u8> {
    for _ in 0..random.random_range(1..6) {
        let at = random.random_range(0..file.len());
        file[at] = *file.choose(random).unwrap();
    }
    file
}
