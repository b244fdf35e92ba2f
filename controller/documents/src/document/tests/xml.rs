//! XML as records, and what is refused.

use rand::prelude::*;

use super::{DocumentFormat, ScannedPagePolicy, lines, read, refusal};

const DATA_SET: &str = "<Set><Table><Drug>&#30002;</Drug><Dose unit='mg'>5</Dose><Days><![CDATA[<10]]></Days></Table>\
    <!-- next --><Table id='2'><Drug>B</Drug><Dose value='7'/></Table></Set>";

#[test]
fn elements_and_attributes_become_fields_under_any_name() {
    let expected = [
        "Table > Drug: 甲; Dose: 5 (unit: mg); Days: <10",
        "Table > id: 2; Drug: B; Dose: 7",
    ];
    for prolog in [
        "",
        "\n<?xml version='1.0'?><!-- <html> -->",
        "<!DOCTYPE Set SYSTEM 'set.dtd'>",
    ] {
        for named in [
            DocumentFormat::Xml,
            DocumentFormat::Text,
            DocumentFormat::Xls,
        ] {
            assert_eq!(lines(named, format!("{prolog}{DATA_SET}")), expected);
        }
    }
    let declared = b"<?xml version='1.0' encoding='Big5'?><a>\xa5\xd2</a>";
    assert_eq!(lines(DocumentFormat::Xml, declared), ["a: 甲"]);
    assert_eq!(
        lines(
            DocumentFormat::Xml,
            "<?xml version='1.0'?><html><p>page</p></html>"
        ),
        ["page"]
    );
}

#[test]
fn values_within_text_and_tables_stay_apart() {
    for (inner, expected) in [
        (
            "<n>A<dose>5</dose><days>10</days></n>",
            "n: A (dose: 5) (days: 10)",
        ),
        ("<n>10<sup>9</sup>/L is <b>low</b></n>", "n: 10^9/L is low"),
        (
            "<field name='drug'>A</field><field name='mg'>5</field>",
            "drug: A; mg: 5",
        ),
        (
            "<table><tr><th>drug</th><th>mg</th></tr><tr><td>A</td><td>5</td></tr></table>",
            "table > drug: A; mg: 5",
        ),
    ] {
        assert_eq!(
            lines(DocumentFormat::Xml, format!("<r>{inner}</r>")),
            [expected]
        );
    }
    let file = format!("<r><scan>{}</scan></r>", "QUJD".repeat(300));
    assert_eq!(
        lines(DocumentFormat::Xml, file),
        ["scan:", "!embedded_objects 1"]
    );
}

#[test]
fn entities_deep_nesting_and_damage_are_refused() {
    for named in [
        DocumentFormat::Xml,
        DocumentFormat::Text,
        DocumentFormat::Doc,
    ] {
        for entity in ["e 'x'", "e SYSTEM 'other.txt'", "% e SYSTEM 'other.dtd'"] {
            let file = format!("<?xml version='1.0'?><!DOCTYPE r [<!ENTITY {entity}>]><r>&e;</r>");
            assert!(refusal(named, file).contains("declares entities"));
        }
        assert!(
            refusal(named, "<r>".repeat(100_000) + &"</r>".repeat(100_000)).contains("64 levels")
        );
    }
    assert_eq!(
        lines(
            DocumentFormat::Xml,
            "<r>".repeat(64) + "1" + &"</r>".repeat(64)
        )
        .len(),
        1
    );
    assert!(refusal(DocumentFormat::Xml, "<r>\n<a></r>").contains("line 2"));
    assert_eq!(lines(DocumentFormat::Text, "<r><a></r>"), ["<r><a></r>"]);
}

/// Each value is the next number.
fn element(random: &mut StdRng, depth: usize, values: &mut usize) -> String {
    let name = *["a", "b", "table", "tr", "body", "patient", "名"]
        .choose(random)
        .unwrap();
    let mut content = String::new();
    for _ in 0..random.random_range(0..5) {
        if depth > 0 && random.random_ratio(9, 10) {
            content += &element(random, depth - 1, values);
        } else {
            content += &format!(" {values}");
            *values += 1;
        }
    }
    format!("<{name}>{content}</{name}>")
}

#[test]
fn no_value_of_a_random_tree_is_lost_or_joined_and_damage_causes_no_panic() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut values = 1;
        let mut file =
            format!("<r n='0'>{}</r>", element(&mut random, 5, &mut values)).into_bytes();
        let text = lines(DocumentFormat::Xml, &file).join("\n");
        let found: Vec<usize> = text
            .split(|c: char| !c.is_ascii_digit())
            .flat_map(str::parse)
            .collect();
        assert!(
            (0..values).all(|value| found.contains(&value)),
            "seed {seed}"
        );

        let at = random.random_range(0..file.len());
        file[at] = *file.choose(&mut random).unwrap();
        assert!(
            std::panic::catch_unwind(|| read(DocumentFormat::Xml, ScannedPagePolicy::Omit, &file))
                .is_ok(),
            "seed {seed}"
        );
    }
}
