//! What the driver's error codes (Xids) mean: one table, with every code in exactly one category.
//!
//! Pure. Follows NVIDIA's catalogue as of 2026-11-24. An unknown code is logged and changes
//! nothing.

use std::ops::RangeInclusive;

/// What an Xid requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum XidCategory {
    /// An error of the program, which the driver has ended, so the worker fails and is restarted.
    /// Not the GPU's fault, unless it keeps happening.
    Application,
    /// The GPU must be reset.
    NeedsReset,
    /// The server must be restarted.
    NeedsReboot,
    /// Depends on other signs; see `fault_rules`.
    ContextDependent,
    /// Only recorded.
    RecordOnly,
    /// The GPU is broken.
    Hardware,
    /// An error of the driver or its firmware, which an operator should look into.
    Software,
    /// Not in the table.
    Unknown,
}

/// Xids that `fault_rules` treats individually.
pub const XID_DOUBLE_BIT_ECC: u32 = 48;
pub const XID_NVLINK_ERROR: u32 = 74;
pub const XID_PREEMPTIVE_CLEANUP: u32 = 45;
pub const XID_FELL_OFF_BUS: u32 = 79;
pub const XID_HIGH_SBE_RATE: u32 = 92;
pub const XID_CONTAINED_ECC: u32 = 94;
pub const XID_UNCONTAINED_ECC: u32 = 95;

type XidRanges = &'static [RangeInclusive<u32>];

#[expect(
    clippy::single_range_in_vec_init,
    reason = "each category has a list of ranges"
)]
const XID_CATEGORIES: [(XidCategory, XidRanges); 7] = [
    (
        XidCategory::Application,
        &[
            8..=8,
            11..=11,
            13..=13,
            25..=25,
            31..=32,
            39..=41,
            60..=60,
            68..=72,
            75..=77,
            80..=80,
            82..=86,
            88..=89,
            94..=94,
            96..=105,
            126..=135,
            139..=139,
        ],
    ),
    (
        XidCategory::NeedsReset,
        &[
            46..=46,
            62..=62,
            64..=64,
            95..=95,
            109..=110,
            119..=120,
            136..=136,
            140..=140,
            143..=143,
            155..=156,
            158..=158,
        ],
    ),
    (XidCategory::NeedsReboot, &[79..=79]),
    (
        XidCategory::ContextDependent,
        &[45..=45, 48..=48, 74..=74, 154..=154],
    ),
    (
        XidCategory::RecordOnly,
        &[
            37..=38,
            43..=44,
            63..=63,
            66..=67,
            92..=93,
            106..=107,
            121..=121,
            137..=137,
            141..=141,
            152..=153,
            157..=157,
            160..=161,
        ],
    ),
    (XidCategory::Hardware, &[54..=54]),
    (XidCategory::Software, &[78..=78, 151..=151]),
];

/// Returns the category of an Xid code.
pub fn category(code: u32) -> XidCategory {
    let has_code =
        |(_, codes): &&(XidCategory, XidRanges)| codes.iter().any(|range| range.contains(&code));
    XID_CATEGORIES
        .iter()
        .find(has_code)
        .map_or(XidCategory::Unknown, |(category, _)| *category)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_has_exactly_one_class() {
        for code in 0..1000 {
            let rows = XID_CATEGORIES.iter().flat_map(|(xid_category, codes)| {
                codes.iter().map(move |range| (xid_category, range))
            });
            let classes: Vec<&XidCategory> = rows
                .filter(|(_, range)| range.contains(&code))
                .map(|(xid_category, _)| xid_category)
                .collect();
            assert!(classes.len() <= 1, "Xid {code} is in {classes:?}");
            assert_eq!(
                category(code),
                classes
                    .first()
                    .map_or(XidCategory::Unknown, |xid_category| **xid_category),
                "Xid {code}"
            );
        }
    }

    #[test]
    fn the_classes_are_those_of_the_catalogue() {
        let count = |xid_category| {
            (0..1000)
                .filter(|code| super::category(*code) == xid_category)
                .count()
        };
        assert_eq!(
            [
                XidCategory::Application,
                XidCategory::NeedsReset,
                XidCategory::NeedsReboot,
                XidCategory::ContextDependent
            ]
            .map(count),
            [48, 14, 1, 4]
        );
        assert_eq!(
            [
                XidCategory::RecordOnly,
                XidCategory::Hardware,
                XidCategory::Software
            ]
            .map(count),
            [19, 1, 2]
        );
        for (code, expected) in [
            (13, XidCategory::Application),
            (31, XidCategory::Application),
            (94, XidCategory::Application),
            (48, XidCategory::ContextDependent),
            (74, XidCategory::ContextDependent),
            (63, XidCategory::RecordOnly),
            (64, XidCategory::NeedsReset),
            (95, XidCategory::NeedsReset),
            (119, XidCategory::NeedsReset),
            (79, XidCategory::NeedsReboot),
            (54, XidCategory::Hardware),
            (151, XidCategory::Software),
            (1, XidCategory::Unknown),
        ] {
            assert_eq!(category(code), expected, "Xid {code}");
        }
    }
}
