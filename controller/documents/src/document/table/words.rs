//! Classifies the text of a cell as a number, a column name, a unit or a total, in English and Chinese.
//!
//! The lists only add to the evidence of a table's layout. A word that they lack causes a warning at worst.

use std::collections::HashSet;
use std::sync::LazyLock;

/// The longest text that is looked up, in bytes.
const MAX_TABLE_KEYWORD_LOOKUP_BYTES: usize = 48;

/// Endings that often name a column or a form's field, and hardly ever fill one in.
const COLUMN_NAME_ENDINGS: &str = "名称 姓名 户名 品名 药名 通用名 英文名 成分 成份 含量 性状 贮藏 包装 本金 利息 内容 说明 描述 备注 摘要 问题 答案 回答 定义 含义 要求 结果 剂量 用法 用量 规格 \
    金额 余额 限额 价格 单价 数量 费用 利率 费率 比例 占比 期限 日期 时间 电话 手机 邮箱 地址 职务 职责 职业 职称 岗位 类型 类别 \
    种类 状态 等级 级别 序号 编号 账号 卡号 单号 工号 床号 号码 代码 编码 住院号 门诊号 项目 科目 指标 单位 范围 上限 下限 标准 \
    性别 年龄 体重 身高 民族 籍贯 学历 血型 科室 部门 机构 病区 诊断 标本 过敏史 适应症 禁忌 有效期 厂家 产地 币种 开户行 药品 \
    产品 患者 客户 医生 医师 借款人 贷款人 负责人 联系人 经办人 制表人 审核人 申请人 制表 审核 复核 方式 途径 频次 收入 支出 年份 月份 地区 \
    name value description meaning question answer note notes remark remarks comment comments result dose dosage \
    amount balance price cost fee rate quantity qty count date time year month id code number type category status \
    item unit range limit title address phone email country city region department account currency customer product \
    drug patient sex gender age weight height ward bed diagnosis allergy doctor specimen strength route owner role";

/// What people write in place of a number, or tick on a form. These never name a column alone.
const PLACEHOLDER_CELL_VALUES: &str = "- -- --- – — —— / \\ ? . .. ... … * x × √ ✓ n/a na n.a. nd nil null nan none unknown pending tbd \
    negative positive normal avoid contraindicated free waived 无 暂无 未测 未查 未检出 未知 不详 待定 待查 阴性 阳性 禁用 慎用 \
    忌用 停用 遵医嘱 不适用 不推荐 不宜 不宜使用 禁止 禁止使用 酌减 免费 免收 面议 同上";

const MEASUREMENT_UNITS: &str = "% ‰ g kg mg μg ug ml l mmol/l mg/l g/l mg/kg mmhg cm mm m h min days years usd eur cny rmb $ € ¥ \
    元 万元 亿元 千元 百万元 美元 克 毫克 千克 毫升 天 岁 人 次 个 笔 户 例";

const CAUTION_CELL_FIRST_WORDS: &str = "not never do don't avoid monitor stop see contraindicated warning caution danger 警告 注意 警示";
const PROHIBITION_WORDS: &str = "禁用 慎用 忌用 禁止 严禁 不得 不宜 请勿 切勿 避免";

#[rustfmt::skip]
const SIGNATURE_FIELD_LABELS: &[&str] = &[
    "签名", "签字", "签章", "盖章", "制表人", "填表人", "signature", "signed", "by",
];
#[rustfmt::skip]
const SIGNER_ROLE_LABELS: &[&str] = &[
    "制表", "审核", "审核人", "审核者", "复核", "复核人", "审批", "审批人", "批准", "批准人",
    "经办", "经办人", "负责人", "填报人", "核对", "核对人", "检验者", "报告人", "approved", "checked",
    "reviewer", "approver",
];

#[rustfmt::skip]
const CORNER_CELL_LABELS: &[&str] = &[
    "项目", "科目", "指标", "参数", "字段", "类别", "item", "parameter", "field", "property",
    "indicator", "category",
];

pub(super) const CHINESE_NUMERALS: &str = "一二三四五六七八九十";

static COLUMN_NAME_ENDING_SET: LazyLock<HashSet<&str>> =
    LazyLock::new(|| COLUMN_NAME_ENDINGS.split(' ').collect());
static EMPTY_CELL_PLACEHOLDER_SET: LazyLock<HashSet<&str>> =
    LazyLock::new(|| PLACEHOLDER_CELL_VALUES.split(' ').collect());
static MEASUREMENT_UNIT_SET: LazyLock<HashSet<&str>> =
    LazyLock::new(|| MEASUREMENT_UNITS.split(' ').collect());

/// Whether a text states the unit of a table's numbers, such as `单位：万元` or `(in thousands)`.
pub fn is_unit_caption(text: &str) -> bool {
    let text = text.to_lowercase().replace('：', ":").replace(" :", ":");
    let labels = [
        "单位:",
        "金额单位",
        "货币单位",
        "计量单位",
        "unit:",
        "units:",
    ];
    let scales = ["in thousands", "in millions", "in billions", "'000", "’000"];
    let mut phrases = text.split([' ', '\t', '\u{3000}', '(', '（', '，']);
    text.chars().count() <= 80
        && (phrases.any(|phrase| labels.iter().any(|label| phrase.starts_with(label)))
            || (scales.iter().any(|scale| text.contains(scale)) && !text.ends_with('.')))
}

/// Whether a paragraph is the title of the table below it, such as `Table 2: Doses` or `贷款余额表`.
pub fn is_title(text: &str) -> bool {
    let text = text.trim().to_lowercase();
    let rest = ["table", "附表", "续表", "表"]
        .iter()
        .find_map(|word| text.strip_prefix(word));
    let is_numbered = rest.is_some_and(|rest| {
        let number: String = rest.trim_start().chars().take(3).collect();
        number.contains(char::is_numeric) || number.starts_with(|c| CHINESE_NUMERALS.contains(c))
    });
    let is_named = text.ends_with('表') && !text.ends_with("下表") && !text.contains('，');
    (is_numbered || is_named) && !is_prose(&text)
}

/// Whether a text is a sentence or a note, or too long for a heading.
pub fn is_prose(text: &str) -> bool {
    text.chars().count() > 100 || text.contains('。') || is_note(text)
}

/// Whether a text begins like a note below a table.
pub fn is_note(text: &str) -> bool {
    let notes = [
        "注：",
        "注:",
        "备注",
        "说明：",
        "资料来源",
        "数据来源",
        "Note",
        "Source",
        "*",
    ];
    notes.iter().any(|note| text.starts_with(note))
}

/// Whether a text is a usual name of a column or a field.
pub(super) fn is_known_name(text: &str) -> bool {
    if text.len() > MAX_TABLE_KEYWORD_LOOKUP_BYTES {
        return false;
    }
    let name = text.split(['(', '（']).next().unwrap_or(text).trim_end();
    if name.is_ascii() {
        let last = name.rsplit([' ', '_']).next();
        return last.is_some_and(|word| contains_ignoring_case(&COLUMN_NAME_ENDING_SET, word));
    }
    // Chinese forms stretch short labels with spaces.
    let name = name.replace(' ', "");
    let mut endings = name.char_indices().rev().skip(1).take(2);
    endings.any(|(at, _)| COLUMN_NAME_ENDING_SET.contains(&name[at..]))
}

/// Whether a word stands in for a number.
pub(super) fn is_placeholder(text: &str) -> bool {
    contains_ignoring_case(&EMPTY_CELL_PLACEHOLDER_SET, text)
}

/// Whether a text gives the unit of the name above it.
pub(super) fn is_column_unit(text: &str) -> bool {
    (text.starts_with(['(', '（', '[']) && !is_number(text))
        || contains_ignoring_case(&MEASUREMENT_UNIT_SET, text)
}

pub(super) fn is_total(text: &str) -> bool {
    let text = text.to_lowercase().replace(' ', "");
    ["合计", "总计", "小计", "共计", "total"]
        .iter()
        .any(|word| text.contains(word))
}

/// Whether a text warns or forbids, and so is about a record rather than the name of others.
pub(super) fn is_warning(text: &str) -> bool {
    let text = text.to_lowercase();
    let first = text.split([' ', ':', '：']).next().unwrap_or("");
    text.ends_with(['!', '！'])
        || (text.ends_with('.') && text.split(' ').count() > 2)
        || CAUTION_CELL_FIRST_WORDS
            .split(' ')
            .any(|word| word == first)
        || PROHIBITION_WORDS.split(' ').any(|word| text.contains(word))
}

/// Whether a label asks for a signature, as `医师签名` and `Checked by:` do.
pub(super) fn is_signature(text: &str) -> bool {
    label_ends_with(text, SIGNATURE_FIELD_LABELS)
}

/// Whether a label is the role of someone who signs a table. A list of steps or duties has these too.
pub(super) fn is_signer(text: &str) -> bool {
    label_ends_with(text, SIGNER_ROLE_LABELS)
}

/// Whether a text names a column of labels, whatever they are.
pub(super) fn is_corner_label(text: &str) -> bool {
    label_ends_with(text, CORNER_CELL_LABELS)
}

pub(super) fn is_year(text: &str) -> bool {
    matches!(text.parse(), Ok(1900..=2100))
}

pub(super) fn has_digit(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_digit())
}

/// Whether a text is one number, without a unit of letters.
pub(super) fn is_number(text: &str) -> bool {
    has_digit(text)
        && non_numeric_chars(text)
            .all(|c| matches!(c, '%' | '(' | ')' | '$' | '€' | '£' | '¥' | '￥' | '*'))
}

/// Whether a text begins with a number, as `5 mg`, `<0.1` and dates do.
pub(super) fn is_quantity(text: &str) -> bool {
    text.chars()
        .find(|c| c.is_alphanumeric())
        .is_some_and(|c| c.is_ascii_digit())
}

/// Whether two texts differ only in their numbers, as `5 mg` and `20 mg` do.
pub(super) fn differ_only_in_numbers(one: &str, other: &str) -> bool {
    has_digit(one) && has_digit(other) && non_numeric_chars(one).eq(non_numeric_chars(other))
}

/// Whether a text has a label of its own, as in `Ward: 3`. The colons of `08:30` and of links do not count.
pub(super) fn has_inline_label(text: &str) -> bool {
    text.split_once([':', '：'])
        .is_some_and(|(label, rest)| !is_quantity(label) && !rest.starts_with('/'))
}

/// What is left of a text without its numbers.
fn non_numeric_chars(text: &str) -> impl Iterator<Item = char> {
    let unsigned = text.trim_start_matches(['-', '+', '−', '–']);
    unsigned
        .chars()
        .filter(|c| !matches!(c, '0'..='9' | '.' | ',' | '\'' | ' '))
}

/// Whether what stands before any colon ends with one of the words.
fn label_ends_with(text: &str, words: &[&str]) -> bool {
    let label = text.split([':', '：', '(', '（']).next().unwrap_or(text);
    if label.len() > MAX_TABLE_KEYWORD_LOOKUP_BYTES {
        return false;
    }
    let mut words = words.iter().copied();
    if label.is_ascii() {
        let last = label.split_whitespace().next_back().unwrap_or("");
        return words.any(|word| word.eq_ignore_ascii_case(last));
    }
    let label = label.replace(' ', "");
    words.any(|word| label.ends_with(word))
}

fn contains_ignoring_case(words: &HashSet<&str>, text: &str) -> bool {
    if text.len() > MAX_TABLE_KEYWORD_LOOKUP_BYTES {
        return false;
    }
    let mut buffer = [0; MAX_TABLE_KEYWORD_LOOKUP_BYTES];
    let word = &mut buffer[..text.len()];
    word.copy_from_slice(text.as_bytes());
    word.make_ascii_lowercase();
    str::from_utf8(word).is_ok_and(|word| words.contains(word))
}
