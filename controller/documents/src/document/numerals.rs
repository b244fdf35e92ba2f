//! Writes the automatic numbers of lists and notes, and amounts in Chinese.

const COMMON_CHINESE_DIGITS: &str = "零一二三四五六七八九";
pub(super) const FINANCIAL_CHINESE_DIGITS: &str = "零壹贰叁肆伍陆柒捌玖";

/// `style` has a name from Word or from CSS. Other styles, and numbers beyond a style's range, get
/// Arabic digits.
pub(super) fn format_number(number: i64, style: &str) -> String {
    let n = match number {
        _ if style == "none" => return String::new(),
        1..=9999 => number as usize,
        _ => return number.to_string(),
    };
    let nth = |symbols: &str| {
        symbols
            .chars()
            .nth(n - 1)
            .map_or(n.to_string(), String::from)
    };
    let letter = || {
        char::from(b'a' + ((n - 1) % 26) as u8)
            .to_string()
            .repeat(n.div_ceil(26))
    };
    match style {
        "lowerLetter" | "lower-alpha" | "lower-latin" | "a" => letter(),
        "upperLetter" | "upper-alpha" | "upper-latin" | "A" => letter().to_uppercase(),
        "lowerRoman" | "lower-roman" | "i" => roman_numeral(n).to_lowercase(),
        "upperRoman" | "upper-roman" | "I" => roman_numeral(n),
        "decimalZero" | "decimal-leading-zero" => format!("{n:02}"),
        "chineseCounting"
        | "chineseCountingThousand"
        | "japaneseCounting"
        | "taiwaneseCounting"
        | "taiwaneseCountingThousand"
        | "cjk-ideographic"
        | "simp-chinese-informal" => {
            // Twelve is 十二, without the 一.
            let skipped = usize::from((10..20).contains(&n));
            chinese_numeral(n, COMMON_CHINESE_DIGITS, "十百千")
                .chars()
                .skip(skipped)
                .collect()
        }
        "chineseLegalSimplified" | "simp-chinese-formal" => {
            chinese_numeral(n, FINANCIAL_CHINESE_DIGITS, "拾佰仟")
        }
        "ideographDigital" | "cjk-decimal" => {
            let digit = |byte: u8| COMMON_CHINESE_DIGITS.chars().nth(usize::from(byte - b'0'));
            n.to_string()
                .bytes()
                .filter_map(digit)
                .collect::<String>()
                .replace('零', "〇")
        }
        "ideographTraditional" | "cjk-heavenly-stem" => nth("甲乙丙丁戊己庚辛壬癸"),
        "ideographZodiac" | "cjk-earthly-branch" => nth("子丑寅卯辰巳午未申酉戌亥"),
        "decimalEnclosedCircle" | "decimalEnclosedCircleChinese" => nth("①②③④⑤⑥⑦⑧⑨⑩⑪⑫⑬⑭⑮⑯⑰⑱⑲⑳"),
        "decimalEnclosedParen" => format!("({n})"),
        "decimalEnclosedFullstop" => format!("{n}."),
        _ => n.to_string(),
    }
}

/// Such as 壹万零伍拾. Returns `None` from 10^16 on, which has no usual name.
pub(super) fn chinese_amount(number: u64, is_financial: bool) -> Option<String> {
    let (unit, name) = match number {
        0 => return Some("零".to_owned()),
        1..10_000 if is_financial => {
            return Some(chinese_numeral(
                number as usize,
                FINANCIAL_CHINESE_DIGITS,
                "拾佰仟",
            ));
        }
        1..10_000 => {
            return Some(chinese_numeral(
                number as usize,
                COMMON_CHINESE_DIGITS,
                "十百千",
            ));
        }
        10_000..100_000_000 => (10_000, "万"),
        100_000_000..10_000_000_000_000_000 => (100_000_000, "亿"),
        _ => return None,
    };
    let mut text = chinese_amount(number / unit, is_financial)? + name;
    let rest = number % unit;
    if rest > 0 {
        text += if rest < unit / 10 { "零" } else { "" };
        text += &chinese_amount(rest, is_financial)?;
    }
    Some(text)
}

fn roman_numeral(mut n: usize) -> String {
    let values = [1000, 900, 500, 400, 100, 90, 50, 40, 10, 9, 5, 4, 1];
    let mut text = String::new();
    for (value, symbol) in values
        .into_iter()
        .zip("M CM D CD C XC L XL X IX V IV I".split(' '))
    {
        text += &symbol.repeat(n / value);
        n %= value;
    }
    text
}

fn chinese_numeral(n: usize, digits: &str, units: &str) -> String {
    let mut text = String::new();
    for place in (0..=n.ilog10()).rev() {
        let digit = n / 10_usize.pow(place) % 10;
        if digit > 0 || !text.ends_with('零') {
            text.extend(digits.chars().nth(digit));
        }
        if digit > 0 && place > 0 {
            text.extend(units.chars().nth(place as usize - 1));
        }
    }
    text.trim_end_matches('零').to_owned()
}
