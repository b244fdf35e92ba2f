//! Tables: which names their values get, and which headings their rows.

mod grid;
mod layouts;
mod lookalikes;
mod markup;

use super::{DocumentFormat, lines, refusal};

const DOUBT: &str = "!table_heads 1";

/// Checks the formats that have bold type and merged cells.
#[track_caller]
fn check(table: &str, expected: &[&str]) {
    for format in [
        DocumentFormat::Html,
        DocumentFormat::Docx,
        DocumentFormat::Xlsx,
    ] {
        assert_eq!(grid::read(format, table), expected, "{format:?}\n{table}");
    }
}

/// Also checks CSV.
#[track_caller]
fn check_plain(table: &str, expected: &[&str]) {
    check(table, expected);
    assert_eq!(
        grid::read(DocumentFormat::Csv, table),
        expected,
        "CSV\n{table}"
    );
}

#[test]
fn a_second_head_renames_the_columns() {
    check(
        "**成人|<|<\n**药品|每次|每日\n甲|5 mg|20 mg\n**儿童|<|<\n**药品|每日|体重\n乙|3 mg|12 kg",
        &[
            "成人|药品: 甲; 每次: 5 mg; 每日: 20 mg",
            "儿童|药品: 乙; 每日: 3 mg; 体重: 12 kg",
        ],
    );
    check_plain(
        "存款\n产品|3个月|6个月\n甲|0.8%|1.0%\n\n贷款\n产品|1年期|5年期\n乙|3.4%|3.9%",
        &[
            "存款|产品: 甲; 3个月: 0.8%; 6个月: 1.0%",
            "贷款|产品: 乙; 1年期: 3.4%; 5年期: 3.9%",
        ],
    );
    check(
        "**药品|10|20\n甲|5|7\n**药品|30|40\n甲|8|9",
        &["药品: 甲; 10: 5; 20: 7", "药品: 甲; 30: 8; 40: 9"],
    );
    check_plain(
        "药品|剂量\n甲|5\n药品|剂量\n乙|6",
        &["药品: 甲; 剂量: 5", "药品: 乙; 剂量: 6"],
    );
}

#[test]
fn words_and_totals_among_numbers_are_no_head() {
    for row in ["\n丙|遵医嘱|禁用", "**丙|遵医嘱|禁用"] {
        check(
            &format!("**药品|成人|儿童\n甲|5|2\n{row}\n**小计|9|4\n丁|4|3"),
            &[
                "药品: 甲; 成人: 5; 儿童: 2",
                "药品: 丙; 成人: 遵医嘱; 儿童: 禁用",
                "药品: 小计; 成人: 9; 儿童: 4",
                "药品: 丁; 成人: 4; 儿童: 3",
            ],
        );
    }
}

#[test]
fn a_row_that_may_be_a_head_or_data_gets_a_warning() {
    check(
        "**药品|成人|儿童\n甲|5|2\n\n丙|早上|晚上\n丁|4|3",
        &[
            "药品: 甲; 成人: 5; 儿童: 2",
            "药品: 丙; 成人: 早上; 儿童: 晚上",
            "药品: 丁; 成人: 4; 儿童: 3",
            DOUBT,
        ],
    );
    check_plain("甲|5|2\n乙|6|3", &["甲; 5; 2", "乙; 6; 3", DOUBT]);
}

#[test]
fn details_above_a_head_and_signatures_below_it_keep_their_own_labels() {
    for emphasis in ["", "**"] {
        check_plain(
            &format!(
                "姓名|张三|性别|男\n{emphasis}项目|结果|单位|范围\n血钾|6.8|mmol/L|3-5\n医生|李四|审核|王五"
            ),
            &[
                "姓名: 张三; 性别: 男",
                "项目: 血钾; 结果: 6.8; 单位: mmol/L; 范围: 3-5",
                "医生: 李四; 审核: 王五",
            ],
        );
    }
    check_plain(
        "户名|甲公司\n账号|62220001\n日期|借|贷\n0301||5",
        &[
            "户名: 甲公司",
            "账号: 62220001",
            "日期; 借; 贷",
            "日期: 0301; 贷: 5",
        ],
    );
}

#[test]
fn labels_on_the_left_name_their_values() {
    check(
        "*品种|甲\n*每次|5 mg\n*每日|20 mg",
        &["品种: 甲", "每次: 5 mg", "每日: 20 mg"],
    );
    check_plain(
        "药品名称|甲\n规格|5 mg\n每日上限|20 mg",
        &["药品名称: 甲", "规格: 5 mg", "每日上限: 20 mg"],
    );
    check(
        "*产地|北京|*每盒|12\n*贮藏|避光|*每箱|40",
        &["产地: 北京; 每盒: 12", "贮藏: 避光; 每箱: 40"],
    );
    check(
        "*品种|甲|乙\n*每次|5 mg|6 mg\n*每日|20 mg|30 mg",
        &[
            "品种; 甲; 乙",
            "每次; 甲: 5 mg; 乙: 6 mg",
            "每日; 甲: 20 mg; 乙: 30 mg",
        ],
    );
}

#[test]
fn a_head_may_have_several_rows_and_numbers() {
    for emphasis in ["", "**", "!"] {
        check_plain(
            &format!("{emphasis}药品|体重|<\n{emphasis}^|10|20\n甲|5|9"),
            &["药品: 甲; 体重 10: 5; 体重 20: 9"],
        );
    }
    check_plain(
        "药品|剂量\nDrug|Dose\n甲|5",
        &["药品 Drug: 甲; 剂量 Dose: 5"],
    );
}

#[test]
fn titles_units_and_sections_head_their_rows() {
    check_plain(
        "余额表\n|单位：万元\n机构|余额\n城区|<\n甲|5\n郊区|<\n乙|6\n合计|11",
        &[
            "余额表 > 单位：万元 > 城区|机构: 甲; 余额: 5",
            "余额表 > 单位：万元 > 郊区|机构: 乙; 余额: 6",
            "余额表 > 单位：万元|机构: 合计; 余额: 11",
        ],
    );
    check_plain(
        "编制单位：甲行|单位：元\n项目|余额\n流动资产：\n存货\n现金|5\n\n利率表\n产品|利率\n乙|3%",
        &[
            "编制单位：甲行; 单位：元",
            "单位：元 > 流动资产：|存货",
            "单位：元 > 流动资产：|项目: 现金; 余额: 5",
            "利率表|产品: 乙; 利率: 3%",
        ],
    );
}

#[test]
fn a_section_may_have_its_number_in_a_column_of_its_own() {
    check_plain(
        "**序号|项目|价格\n**一|挂号\n1|普通|5\n**二|床位\n2|单间|90",
        &[
            "一、挂号|序号: 1; 项目: 普通; 价格: 5",
            "二、床位|序号: 2; 项目: 单间; 价格: 90",
        ],
    );
}

#[test]
fn a_form_goes_on_below_a_list() {
    check(
        "**姓名|关系|年龄|电话\n李四|配偶|40|1380\n*理由|购房|<|<\n*签名|张三|*地点|北京",
        &[
            "姓名: 李四; 关系: 配偶; 年龄: 40; 电话: 1380",
            "理由: 购房",
            "签名: 张三; 地点: 北京",
        ],
    );
}

#[test]
fn of_two_plain_rows_of_words_the_second_is_data_if_it_is_like_the_records() {
    check_plain(
        "品种|早|晚\n甲药|空腹|睡前\n乙药|5|2",
        &["品种: 甲药; 早: 空腹; 晚: 睡前", "品种: 乙药; 早: 5; 晚: 2"],
    );
    check_plain(
        "网点|东城|口径|本币\n品种|期初|期末|增减\n甲|5|7|2\n乙|1|2|1",
        &[
            "网点; 东城; 口径; 本币",
            "品种: 甲; 期初: 5; 期末: 7; 增减: 2",
            "品种: 乙; 期初: 1; 期末: 2; 增减: 1",
            DOUBT,
        ],
    );
}

#[test]
fn a_form_with_empty_fields_has_no_head() {
    check_plain(
        "*姓名||*性别|\n*年龄|45|*床号|12",
        &["姓名; ; 性别", "年龄: 45; 床号: 12"],
    );
    check_plain(
        "姓名|张三|性别|\n年龄|45|床号|12",
        &["姓名; 张三; 性别", "年龄: 45; 床号: 12"],
    );
}

#[test]
fn a_row_that_does_not_fit_its_head_gets_a_warning() {
    check("**药品|剂量\n甲|5|7", &["药品: 甲; 剂量: 5; #3: 7", DOUBT]);
    check(
        "**甲|<|乙|<\n1|<|2|<\n3|4|<|5",
        &["甲: 1; 乙: 2", "3; 4; 5", DOUBT],
    );
}

#[test]
fn a_head_is_found_wherever_the_rows_that_are_held_end() {
    for count in [126, 127, 128, 255, 256] {
        let csv = format!("drug,adult\n{}drug,child\nB,2\n", "A,1\n".repeat(count));
        let read = lines(DocumentFormat::Csv, csv);
        assert_eq!(
            (read.len(), &*read[count]),
            (count + 1, "drug: B; child: 2")
        );
    }
}

#[test]
fn a_table_whose_names_make_too_much_text_is_refused() {
    let page = format!(
        "<table><tr><th>a<th>{}{}",
        "b".repeat(1 << 20),
        "<tr><td>1<td>2".repeat(70)
    );
    assert!(refusal(DocumentFormat::Html, page).contains("64 MiB of text"));
}
