//! Rows that look like a head, a section or a record, but are none.

use super::{DOUBT, check, check_plain};

#[test]
fn a_note_below_a_record_does_not_head_the_next_ones() {
    for note in ["With food", "**Not in pregnancy"] {
        check(
            &format!("**Drug|Dose\nA|5 mg\n{note}|<\nB|6 mg"),
            &[
                "Drug: A; Dose: 5 mg",
                note.trim_start_matches('*'),
                "Drug: B; Dose: 6 mg",
                DOUBT,
            ],
        );
    }
    check(
        "**药品|剂量\n成人|<\n甲|5\n孕妇禁用|<\n乙|6\n儿童|<\n甲|2",
        &[
            "成人|药品: 甲; 剂量: 5",
            "成人|孕妇禁用",
            "成人|药品: 乙; 剂量: 6",
            "儿童|药品: 甲; 剂量: 2",
            DOUBT,
        ],
    );
}

#[test]
fn a_bold_warning_is_no_head() {
    for (label, value) in [("Warning", "Never intravenous"), ("Route", "By mouth")] {
        check(
            &format!("**Topic|Description\nOnset|5 min\n**{label}|{value}\nStorage|below 25 °C"),
            &[
                "Topic: Onset; Description: 5 min",
                &format!("Topic: {label}; Description: {value}"),
                "Topic: Storage; Description: below 25 °C",
                DOUBT,
            ],
        );
    }
}

#[test]
fn the_first_value_of_a_form_names_no_column() {
    check(
        "**姓名|张三\n*诊断|肺炎\n*配偶|李梅",
        &["姓名: 张三", "诊断: 肺炎", "配偶: 李梅"],
    );
    check(
        "**姓名|张三|性别|男\n*年龄|45|*床号|12",
        &["姓名: 张三; 性别: 男", "年龄: 45; 床号: 12"],
    );
    check(
        "**户主|张三\n*配偶|李梅\n*长子|张明",
        &["户主; 张三", "配偶: 李梅", "长子: 张明", DOUBT],
    );
    check(
        "**药品|剂量\n*甲|5\n*乙|6",
        &["药品: 甲; 剂量: 5", "药品: 乙; 剂量: 6"],
    );
}

#[test]
fn a_plain_head_that_may_be_a_field_gets_a_warning() {
    check(
        "Tenant|Lee\nRent|900\nHeat|80",
        &["Tenant: Rent; Lee: 900", "Tenant: Heat; Lee: 80", DOUBT],
    );
}

#[test]
fn signatures_get_no_names_of_columns() {
    check_plain(
        "**药品|数量|单价\n甲|10|2\n乙|20|3\n制表人|王五\n审核：|赵六|2024-03-01",
        &[
            "药品: 甲; 数量: 10; 单价: 2",
            "药品: 乙; 数量: 20; 单价: 3",
            "制表人: 王五",
            "审核：; 赵六; 2024-03-01",
        ],
    );
    check(
        "**药品|剂量|途径|频次\n甲|5 g|口服|tid\n医师签名|李四|日期|2024-03-01",
        &[
            "药品: 甲; 剂量: 5 g; 途径: 口服; 频次: tid",
            "医师签名: 李四; 日期: 2024-03-01",
        ],
    );
    check(
        "**环节|天数\n受理|1\n审核|2",
        &["环节: 受理; 天数: 1", "环节: 审核; 天数: 2"],
    );
}

#[test]
fn tables_side_by_side_are_parted_or_get_a_warning() {
    check_plain(
        "**Drug|Count||Device|Count\nA|20||Pump|3",
        &["Drug: A; Count: 20", "Device: Pump; Count: 3"],
    );
    check(
        "**Drug|Count||Device|Price\nA|20||Pump|3",
        &["Drug: A; Count: 20; Device: Pump; Price: 3", DOUBT],
    );
    check(
        "**Drug|Count||Low|High\nA|20||1|3",
        &["Drug: A; Count: 20; Low: 1; High: 3"],
    );
}
