//! Decides whether captions stand above their tables or below them.
//!
//! A caption between two tables may belong to either. So the ends of a run of alternating tables and captions decide: a
//! run that begins with a caption has them above, and one that ends with a caption has them below. If both ends or
//! neither are captions, the captions stay plain lines.

/// The most paragraphs between two members of a run.
const MAX_CAPTION_DISTANCE_PARAGRAPHS: usize = 3;

/// The role of a paragraph or table in a run of tables and captions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CaptionMatchingRole {
    Table,
    /// Such as `Table 2: Doses`. `is_apart` says that the layout separates it from what stands above it.
    Caption {
        is_apart: bool,
    },
    /// A line that is only emphasized, and so is more often a heading.
    Title,
    /// A table's unit or note, or an empty line.
    Skipped,
    Text,
    /// Ends a run.
    Boundary,
}

/// Where a caption stands that must not head the next table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaptionSide {
    /// With the index of its table.
    Below(usize),
    Unknown,
}

struct TableOrCaption {
    index: usize,
    is_table: bool,
    /// The paragraphs since the previous member.
    distance: usize,
}

/// Returns the captions that must not head the next table, with their indices.
pub fn decide_sides(roles: &[CaptionMatchingRole]) -> Vec<(usize, CaptionSide)> {
    let mut sides = Vec::new();
    let is_linked = |member: &TableOrCaption, next: &TableOrCaption| {
        member.is_table != next.is_table && next.distance <= MAX_CAPTION_DISTANCE_PARAGRAPHS
    };
    for run in tables_and_captions(roles, |role| {
        matches!(role, CaptionMatchingRole::Caption { .. })
    })
    .chunk_by(is_linked)
    {
        decide_run(run, roles, &mut sides);
    }

    let is_next = |member: &TableOrCaption, next: &TableOrCaption| {
        is_linked(member, next) && next.distance == 0
    };
    for run in
        tables_and_captions(roles, |role| role == CaptionMatchingRole::Title).chunk_by(is_next)
    {
        if run.len() > 2 && run[0].is_table && !run[run.len() - 1].is_table {
            let titles = run.iter().filter(|member| !member.is_table);
            sides.extend(titles.map(|title| (title.index, CaptionSide::Unknown)));
        }
    }
    sides
}

fn decide_run(
    run: &[TableOrCaption],
    roles: &[CaptionMatchingRole],
    sides: &mut Vec<(usize, CaptionSide)>,
) {
    let captions = || run.iter().filter(|member| !member.is_table);
    let is_attached_below = |member: &&TableOrCaption| {
        member.distance == 0
            && roles[member.index] == CaptionMatchingRole::Caption { is_apart: false }
    };
    let unknown = |member: &TableOrCaption| (member.index, CaptionSide::Unknown);
    match (run[0].is_table, run[run.len() - 1].is_table) {
        (true, false) if captions().all(|member| is_attached_below(&member)) => {
            sides.extend(
                run.chunks(2)
                    .map(|pair| (pair[1].index, CaptionSide::Below(pair[0].index))),
            );
        }
        (true, false) => sides.extend(captions().map(unknown)),
        (true, true) => sides.extend(captions().take_while(is_attached_below).map(unknown)),
        (false, false)
            if run.len() > 3 && captions().skip(1).all(|member| is_attached_below(&member)) =>
        {
            sides.extend(captions().map(unknown));
        }
        (false, _) => {}
    }
}

fn tables_and_captions(
    roles: &[CaptionMatchingRole],
    is_caption: fn(CaptionMatchingRole) -> bool,
) -> Vec<TableOrCaption> {
    let mut members = Vec::new();
    let mut distance = 0;
    for (index, role) in roles.iter().enumerate() {
        let is_table = *role == CaptionMatchingRole::Table;
        match role {
            _ if is_table || is_caption(*role) => {
                members.push(TableOrCaption {
                    index,
                    is_table,
                    distance,
                });
                distance = 0;
            }
            CaptionMatchingRole::Skipped => {}
            CaptionMatchingRole::Boundary => distance = MAX_CAPTION_DISTANCE_PARAGRAPHS + 1,
            _ => distance += 1,
        }
    }
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ends_of_a_run_decide_for_all_of_its_captions() {
        // `^` belongs to the table above it, and `?` to none.
        for expected in [
            "cTcT", "T^T^", "T-^.T^", "T?T", "T?.T", "T.cTcT", "TaTcT", "?T?T?", "cTT^", "T^cT",
            "bT^T^", "T.?T.?", "bTbTb", "TbT", "T!T!",
        ] {
            let role = |letter| match letter {
                'T' => CaptionMatchingRole::Table,
                'b' | '!' => CaptionMatchingRole::Title,
                '-' => CaptionMatchingRole::Skipped,
                '.' => CaptionMatchingRole::Text,
                _ => CaptionMatchingRole::Caption {
                    is_apart: letter == 'a',
                },
            };
            let side = |(at, mark)| match mark {
                "^" => (at, CaptionSide::Below(expected[..at].rfind('T').unwrap())),
                _ => (at, CaptionSide::Unknown),
            };
            let sides: Vec<_> = expected.match_indices(['^', '?', '!']).map(side).collect();
            assert_eq!(
                decide_sides(&Vec::from_iter(expected.chars().map(role))),
                sides,
                "{expected}"
            );
        }
    }
}
