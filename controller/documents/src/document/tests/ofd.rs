//! OFD files. The samples have no namespaces, which the reader ignores.

use std::io::{Cursor, Write};

use zip::write::SimpleFileOptions;

use super::{DocumentFormat, ScannedPagePolicy, lines, read, refusal};

pub fn archive(entries: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let stored = SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
    for (path, content) in entries {
        archive.start_file(*path, stored).unwrap();
        archive.write_all(content.as_bytes()).unwrap();
    }
    archive.finish().unwrap().into_inner()
}

/// Two pages on one template. `group` is the content of the resource 7.
pub fn file(pages: [&str; 2], template: &str, group: &str) -> Vec<u8> {
    let page =
        |start, objects| format!("<Page>{start}<Content><Layer>{objects}</Layer></Content></Page>");
    let document = "<Document><CommonData><PublicRes>Res.xml</PublicRes><TemplatePage ID='9' BaseLoc='T.xml'/></CommonData>\
        <Pages><Page BaseLoc='1.xml'/><Page BaseLoc='/Doc_0/2.xml'/></Pages></Document>";
    let resources =
        format!("<Res><Units><Unit ID='7'><Content>{group}</Content></Unit></Units></Res>");
    archive(&[
        (
            "OFD.xml",
            "<OFD><DocBody><DocRoot>Doc_0/Document.xml</DocRoot></DocBody></OFD>",
        ),
        ("Doc_0/Document.xml", document),
        ("Doc_0/Res.xml", &resources),
        ("Doc_0/T.xml", &page("", template)),
        ("Doc_0/1.xml", &page("<Template TemplateID='9'/>", pages[0])),
        ("Doc_0/2.xml", &page("", pages[1])),
    ])
}

pub fn text(x: u32, y: u32, attributes: &str, text: &str) -> String {
    format!(
        "<TextObject Boundary='{x} {y} 50 5' Size='4' {attributes}><TextCode X='0' Y='4'>{text}</TextCode></TextObject>"
    )
}

/// A table of two columns and three rows, with a bold head.
pub fn form() -> String {
    let borders = "M 0 0 L 80 0 L 80 30 L 0 30 C M 40 0 L 40 30 M 0 10 L 80 10 M 0 20 L 80 20";
    format!(
        "<PathObject Boundary='20 50 80 30'><AbbreviatedData>{borders}</AbbreviatedData></PathObject>"
    ) + &text(22, 52, "Weight='700'", "项目")
        + &text(62, 52, "Weight='700'", "金额")
}

#[test]
fn a_page_fills_in_the_table_of_its_template() {
    let values = [
        (62, 72, "8.00"),
        (22, 62, "床位费"),
        (62, 62, "1250.50"),
        (22, 72, "护理费"),
    ];
    let page = values.map(|(x, y, value)| text(x, y, "", value)).concat();
    let file = file([&page, &text(20, 100, "", "本票据已作废。")], &form(), "");
    let content = read(DocumentFormat::Text, ScannedPagePolicy::Omit, &file).unwrap();
    let paragraphs: Vec<_> = content
        .paragraphs
        .iter()
        .map(|one| (one.page.unwrap(), &*one.text))
        .collect();
    assert_eq!(
        paragraphs,
        [
            (1, "项目: 床位费; 金额: 1250.50"),
            (1, "项目: 护理费; 金额: 8.00"),
            (2, "本票据已作废。")
        ]
    );
    assert_eq!(content.warnings, []);
    assert!(
        DocumentFormat::Text
            .check_start(ScannedPagePolicy::Omit, &file, || false)
            .is_ok()
    );
}

#[test]
fn characters_stand_where_their_steps_and_groups_put_them() {
    let stepped = "<TextObject Boundary='20 50 90 9' Size='8' CTM='0.5 0 0 0.5 0 0'>\
        <TextCode X='0' Y='8' DeltaX='8 8 g 4 4'>\\6BCF日1.5g。</TextCode></TextObject>";
    let group = "<CompositeObject Boundary='20 100 90 9' ResourceID='7'/>";
    let hidden = text(20, 150, "Visible='false'", "旧")
        + &text(20, 160, "", "白")
            .replace("<TextCode", "<FillColor Value='255 255 255'/><TextCode");
    let file = file(
        [
            &format!("{group}{stepped}{hidden}"),
            &text(20, 100, "", "完。"),
        ],
        "",
        &text(0, 0, "", "饭后服用。"),
    );
    assert_eq!(
        lines(DocumentFormat::Ofd, file),
        ["每日1.5g。", "饭后服用。", "完。", "!hidden_text 2"]
    );
}

#[test]
fn scans_and_endless_groups_are_refused() {
    let scan = "<ImageObject Boundary='0 0 210 297'/>";
    assert!(refusal(DocumentFormat::Ofd, file([scan, scan], "", "")).contains("OCR"));
    let group = "<CompositeObject ResourceID='7'/>";
    assert!(refusal(DocumentFormat::Ofd, file([group, ""], "", group)).contains("nested objects"));
}
