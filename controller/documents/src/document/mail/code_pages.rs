//! Maps the numbers of Windows code pages and locales to encodings.

use encoding_rs::{BIG5, EUC_KR, Encoding, GBK, SHIFT_JIS, UTF_8};

pub(super) fn encoding_of(number: i32) -> Option<&'static Encoding> {
    match number {
        932 => Some(SHIFT_JIS),
        936 | 54936 => Some(GBK),
        949 => Some(EUC_KR),
        950 => Some(BIG5),
        65001 => Some(UTF_8),
        _ => Encoding::for_label(format!("windows-{number}").as_bytes()),
    }
}

/// The encoding in which Outlook stores an email that was sent in this code page.
pub(super) fn encoding_of_transport(number: i32) -> Option<&'static Encoding> {
    encoding_of(match number {
        50220..=50222 | 51932 => 932,
        20936 | 52936 => 936,
        50225 | 51949 => 949,
        28592 => 1250,
        20866 | 21866 | 28595 => 1251,
        28597 => 1253,
        28599 => 1254,
        65001 => return None,
        _ => number,
    })
}

/// Returns `None` for Western locales, because they are the default everywhere.
pub(super) fn encoding_of_locale(id: i32) -> Option<&'static Encoding> {
    // The low ten bits are the language.
    encoding_of(match id & 0x3ff {
        0x04 if matches!(id, 0x0404 | 0x0c04 | 0x1404) => 950,
        0x04 => 936,
        0x11 => 932,
        0x12 => 949,
        0x1e => 874,
        0x05 | 0x0e | 0x15 | 0x18 | 0x1b | 0x24 => 1250,
        0x02 | 0x19 | 0x22 | 0x23 => 1251,
        0x08 => 1253,
        0x1f => 1254,
        0x0d => 1255,
        0x01 | 0x29 => 1256,
        _ => return None,
    })
}
