//! Emails, mailboxes and web archives.

use std::io::{Cursor, Write};

use base64::prelude::{BASE64_STANDARD, Engine};

use super::{DocumentFormat, lines, office, pdf, refusal};

const HEADERS: &str = "From: Ward <w@example.org>\r\nSubject: Doses\r\nMIME-Version: 1.0\r\n";
const SENDER: &str = "Doses|From: Ward <w@example.org>";

fn gbk(text: &str) -> Vec<u8> {
    encoding_rs::GBK.encode(text).0.into_owned()
}

fn encoded(kind: &str, content: &[u8]) -> String {
    let digits = BASE64_STANDARD.encode(content);
    format!("Content-Type: {kind}\r\nContent-Transfer-Encoding: base64\r\n\r\n{digits}")
}

fn multipart(kind: &str, parts: &[&str]) -> String {
    let parts: String = parts
        .iter()
        .map(|part| format!("--{kind}\r\n{part}\r\n"))
        .collect();
    format!("Content-Type: multipart/{kind}; boundary={kind}\r\n\r\n{parts}--{kind}--\r\n")
}

/// An email with both forms of its text, and three attachments.
pub fn sample() -> String {
    let html = "Content-Type: text/html\r\nContent-Transfer-Encoding: quoted-printable\r\n\r\n<s>2</s>=35 =\r\nmg";
    let body = multipart("alternative", &["\r\n25 mg", html]);
    let table = encoded(
        "text/csv; name*=utf-8''%E8%A1%A8.csv",
        &gbk("药品名称,剂量\n甲药,5\n乙药,6\n"),
    );
    let forwarded = "Content-Type: message/rfc822\r\n\r\nSubject: Old\r\n\r\n4 mg";
    let archive = encoded("application/gzip; name=a.gz", b"\x1f\x8b\x08");
    HEADERS.to_owned() + &multipart("mixed", &[&body, &table, forwarded, &archive])
}

/// An email as Outlook saves it, with these streams.
pub fn outlook(streams: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let mut file = cfb::CompoundFile::create(Cursor::new(Vec::new())).unwrap();
    file.create_stream("__properties_version1.0").unwrap();
    for (path, bytes) in streams {
        let path = path.replace('@', "__substg1.0_");
        file.create_storage_all(path.rsplit_once('/').map_or("/", |(folder, _)| folder))
            .unwrap();
        file.create_stream(path).unwrap().write_all(bytes).unwrap();
    }
    file.into_inner().into_inner()
}

#[test]
fn quoted_html_is_marked_like_quoted_text() {
    let page = "5 mg<blockquote><h1>Old</h1>10 mg<br>daily<blockquote>20 mg</blockquote></blockquote>Thanks";
    let file = format!("{HEADERS}Content-Type: text/html\r\n\r\n{page}");
    let expected = ["5 mg", "> Old", "> 10 mg\n> daily", "> > 20 mg", "Thanks"];
    assert_eq!(
        lines(DocumentFormat::Text, file)[1..],
        expected.map(|text| format!("Doses|{text}"))
    );
}

#[test]
fn attachments_are_read_below_their_names() {
    assert_eq!(
        lines(DocumentFormat::Text, sample()),
        [
            SENDER,
            "Doses|5 mg",
            "Doses > 表.csv|药品名称: 甲药; 剂量: 5",
            "Doses > 表.csv|药品名称: 乙药; 剂量: 6",
            "Doses > attachment > Old|4 mg",
            "!embedded_objects 1",
            "!struck_text 1",
        ]
    );

    let word = encoded(
        "application/octet-stream; name=a.docx",
        &office::docx("<p><r><t>one</t></r></p>", &[]),
    );
    let pdf = encoded(
        "application/pdf; name=b.pdf",
        &pdf::file(&[&pdf::text(70, 700, "two")], ""),
    );
    let logo = encoded("image/png", &[0; 100]);
    let photo = encoded("image/png", &[0; 9000]);
    let file = HEADERS.to_owned() + &multipart("mixed", &[&word, &pdf, &logo, &photo, "\r\nlast"]);
    assert_eq!(
        lines(DocumentFormat::Mail, file),
        [
            SENDER,
            "Doses|last",
            "Doses > a.docx|one",
            "Doses > b.pdf|two",
            "!pictures 1"
        ]
    );
}

#[test]
fn chinese_is_decoded_whatever_its_label() {
    let text = "自下周起，甲药每日最大剂量改为60毫克。";
    let subject = format!("=?gb2312?B?{}?=", BASE64_STANDARD.encode(gbk("剂量调整")));
    let start = format!(
        "{}Subject: {subject}\n",
        "Received: by a\n\tfor b\n".repeat(300)
    );
    for file in [
        (start.clone() + &encoded("text/plain; charset=gb2312", &gbk(text))).into_bytes(),
        (start.clone() + &encoded("text/plain; charset=gb2312", text.as_bytes())).into_bytes(),
        (start + &encoded("text/html", &gbk(text))).into_bytes(),
        gbk(&format!("Subject: 剂量调整\nMessage-ID: <1>\n\n{text}")),
    ] {
        assert_eq!(
            lines(DocumentFormat::Text, file),
            [format!("剂量调整|{text}")]
        );
    }
}

#[test]
fn a_memo_stays_text_and_a_mailbox_is_split() {
    let memo = "From: Ward\nSubject: Doses\nLimit: 5 mg";
    assert_eq!(lines(DocumentFormat::Text, memo), [memo]);
    let mailbox = "From a Thu Mar  6 09:00:00 2025\nSubject: A\nMessage-ID: <1>\n\none\n\nFrom here on\n\n\
        From b Thu Mar  6 09:00:00 2025\nFrom: b@c\nContent-Type: text/plain; format=flowed; delsp=yes\n\n12 \n50\n";
    assert_eq!(
        lines(DocumentFormat::Text, mailbox),
        [
            "A|one",
            "A|From here on",
            "(no subject)|From: b@c",
            "(no subject)|1250"
        ]
    );
}

#[test]
fn a_web_archive_gives_its_pages_and_not_their_resources() {
    let part = |kind, content| {
        format!("Content-Location: file:///a\r\nContent-Type: {kind}\r\n\r\n{content}")
    };
    let parts = [
        part("text/html", "<p>one"),
        part("text/css", "p {}"),
        part("text/html", "<h1>A</h1>two"),
        part("text/html", "three"),
    ];
    let file = "From: <Saved by a browser>\r\nMIME-Version: 1.0\r\n".to_owned()
        + &multipart("related", &parts.each_ref().map(String::as_str));
    assert_eq!(lines(DocumentFormat::Doc, file), ["one", "A|two", "three"]);
}

#[test]
fn what_cannot_be_read_of_an_email_is_named() {
    let sealed = HEADERS.to_owned() + &encoded("application/pkcs7-mime", b"0");
    assert!(refusal(DocumentFormat::Mail, sealed).contains("encrypted"));

    let whole = HEADERS.to_owned()
        + &multipart(
            "mixed",
            &["\r\nfirst", &encoded("text/plain", b"one two three")],
        );
    let cut = lines(DocumentFormat::Mail, &whole[..whole.len() - 21]);
    assert_eq!(
        cut,
        [SENDER, "Doses|first", "Doses|one two t", "!damaged_parts 1"]
    );

    let forward =
        |times| "Subject: a\nContent-Type: message/rfc822\n\n".repeat(times) + "Subject: b\n\ndeep";
    assert!(lines(DocumentFormat::Mail, forward(4))[0].ends_with("b|deep"));
    assert!(refusal(DocumentFormat::Mail, forward(5)).contains("embedded files"));
}

#[test]
fn an_email_from_outlook_is_read_like_any_other() {
    let wide = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let sent = [
        &[0; 32][..],
        &0x0039_0040_u64.to_le_bytes(),
        &133_537_248_000_000_000_u64.to_le_bytes(),
    ];
    let file = outlook(&[
        ("__properties_version1.0", sent.concat()),
        ("@0037001F", wide("剂量")),
        ("@0C1A001F", wide("药房\0")),
        ("@1000001E", gbk("每日两次，饭后服用。")),
        ("__attach_0/@3707001F", wide("a.txt")),
        ("__attach_0/@37010102", b"one".to_vec()),
        ("__attach_1/@3701000D/__properties_version1.0", Vec::new()),
        ("__attach_1/@3701000D/@10130102", b"10<sup>9</sup>".to_vec()),
        ("__attach_2/@3707001F", wide("link")),
    ]);
    assert_eq!(
        lines(DocumentFormat::Text, file),
        [
            "剂量|From: 药房; Date: 2024-03-01T00:00:00Z",
            "剂量|每日两次，饭后服用。",
            "剂量 > a.txt|one",
            "剂量 > attachment|10^9",
            "!embedded_objects 1",
        ]
    );
}

/// Compressed RTF with HTML in it. It begins with a reference to the first six bytes of the prelude.
pub fn wrapped_html() -> Vec<u8> {
    let rtf =
        br"\ansicpg1252\fromhtml1{\fonttbl{\f1\fcharset134 a;}}{\*\htmltag1 <s>}2{\*\htmltag2 </s>}
\htmlrtf{\f1 x\htmlrtf0 5\'ba\'c1\u20811?\htmlrtf}\htmlrtf0}";
    let mut items: Vec<_> = rtf.iter().map(|byte| vec![*byte]).collect();
    items.insert(0, vec![0, 4]);
    items.push((((207 + 6 + rtf.len()) << 4) as u16).to_be_bytes().into());
    let mut stream = b"........LZFu....".to_vec();
    for run in items.chunks(8) {
        stream.push(
            run.iter()
                .rev()
                .fold(0, |flags, item| flags << 1 | (item.len() as u8 - 1)),
        );
        stream.extend(run.concat());
    }
    stream
}

#[test]
fn the_html_within_outlooks_rtf_is_read_if_it_agrees_with_the_plain_text() {
    let read = |plain: &str| {
        let streams = [("@10090102", wrapped_html()), ("@1000001E", plain.into())];
        lines(DocumentFormat::Msg, outlook(&streams))
    };
    assert_eq!(read("25毫克"), ["5毫克", "!struck_text 1"]);
    assert_eq!(read("25微克"), ["25微克"]);
}

#[test]
fn sloppy_encodings_are_read_as_mail_programs_read_them() {
    let file = b"Subject: =?iso-8859-1?Q?Fr\xf6sche?=\nContent-Transfer-Encoding: 8-bit\n\na=1";
    assert_eq!(lines(DocumentFormat::Text, file), ["Frösche|a=1"]);
    let file = "Subject: a\nContent-Transfer-Encoding: quoted-printable\n\nx=y =C2=B5g\n";
    assert_eq!(lines(DocumentFormat::Text, file)[0], "a|x=y µg");
}

#[test]
fn a_mailbox_names_the_emails_that_it_leaves_out() {
    let email = |kind| format!("From w\r\n{HEADERS}Content-Type: {kind}\r\n\r\nText\r\n\r\n");
    let file = ["text/plain", "application/pkcs7-mime", "text/plain"]
        .map(email)
        .concat();
    let content = super::read(
        DocumentFormat::Mail,
        super::ScannedPagePolicy::Omit,
        file.as_bytes(),
    )
    .unwrap();
    assert_eq!(
        (content.paragraphs.len(), content.warnings[0].pages.len()),
        (4, 0)
    );
    assert!(content.warnings[0].message.contains(": 1 (email 2);"));
}

#[test]
fn a_subject_may_be_folded_within_a_character() {
    for (charset, bytes) in [("gb2312", gbk("调整剂量")), ("UTF-8", "调整剂量".into())] {
        for cut in 1..bytes.len() {
            let first = BASE64_STANDARD.encode(&bytes[..cut]);
            let second =
                Vec::from_iter(bytes[cut..].iter().map(|byte| format!("={byte:02X}"))).concat();
            let file = format!(
                "Subject: =?{charset}?B?{first}?=\r\n =?{charset}?Q?{second}?=\r\n\r\nText"
            );
            assert_eq!(lines(DocumentFormat::Mail, file), ["调整剂量|Text"]);
        }
    }
    assert_eq!(
        lines(DocumentFormat::Mail, "Subject: =?utf-8?Q?a=E8?=\n\nText")[1],
        "!undecodable_bytes 1"
    );
}

#[test]
fn a_long_word_and_a_file_name_that_is_folded_within_a_character_are_decoded() {
    let word = |bytes: &[u8]| format!("=?gb2312?B?{}?=", BASE64_STANDARD.encode(bytes));
    let subject = "调整剂量".repeat(100);
    let file = format!("Subject: {}\r\n\r\nText", word(&gbk(&subject)));
    assert!(lines(DocumentFormat::Mail, file)[0].ends_with(&subject));

    let name = gbk("剂量.txt");
    let kind = format!(
        "text/plain; name=\"{}\r\n {}\"",
        word(&name[..1]),
        word(&name[1..])
    );
    let file = HEADERS.to_owned() + &multipart("mixed", &[&encoded(&kind, b"one")]);
    assert_eq!(
        lines(DocumentFormat::Mail, file),
        [SENDER, "Doses > 剂量.txt|one"]
    );
}

#[test]
fn a_damaged_or_missing_part_does_not_pass_for_complete() {
    let email = |kind, parts: &[&str]| HEADERS.to_owned() + &multipart(kind, parts);
    let garbled = encoded("text/plain", b"one two three").replace("b25l", "b2*l");
    let without_end = email("mixed", &["\r\nfirst"]).replace("--mixed--", "--mixed");
    for file in [email("mixed", &["\r\nfirst", &garbled]), without_end] {
        assert_eq!(
            lines(DocumentFormat::Mail, file),
            [SENDER, "Doses|first", "!damaged_parts 1"]
        );
    }

    let whole = email(
        "alternative",
        &["\r\n25 mg", "Content-Type: text/html\r\n\r\n<p>25 mg"],
    );
    let cut = &whole[..whole.rfind("5 mg").unwrap()];
    assert_eq!(lines(DocumentFormat::Mail, cut), [SENDER, "Doses|25 mg"]);

    let endless = email("mixed", &vec!["\r\na"; 10_001]);
    assert!(refusal(DocumentFormat::Mail, endless).contains("10,000 parts"));
}

#[test]
fn outlook_states_the_encoding_of_a_short_text() {
    for (tag, value, encoding, text) in [
        (0x3ffd_0003, 1251, encoding_rs::WINDOWS_1251, "доза"),
        (0x3fde_0003, 50220, encoding_rs::SHIFT_JIS, "本文"),
        (0x3ff1_0003, 1042, encoding_rs::EUC_KR, "용량"),
    ] {
        let properties = [
            vec![0; 32],
            [tag, 0, value, 0].map(u32::to_le_bytes).concat(),
        ]
        .concat();
        let file = outlook(&[
            ("__properties_version1.0", properties),
            ("@1000001E", encoding.encode(text).0.into()),
        ]);
        assert_eq!(lines(DocumentFormat::Msg, file), [text]);
    }
}
