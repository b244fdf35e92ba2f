//! Decides whether captions stand above their tables or below them.
//!
//! A caption between two tables may belong to either. So the ends of a run of tables and captions decide:
//! the side that has a caption to spare. If both or neither have one, the captions stay plain lines.

/// The most paragraphs between two members of a run.
const DISTANCE: usize = 3;

/// What a part of a document is to a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Table,
    /// Such as `Table 2: Doses`. The layout may show that it keeps away from what stands above it.
    Caption {
        is_apart: bool,
    },
    /// A line that is only set off, and so is more often a heading.
    Title,
    /// A table's unit or note, or an empty line.
    Skipped,
    Text,
    /// No run goes on beyond it.
    End,
}

/// What becomes of a caption that must not head the next table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// With the index of its table.
    Below(usize),
    Unknown,
}

struct Member {
    index: usize,
    is_table: bool,
    /// The paragraphs since the previous member.
    distance: usize,
}

/// Returns those captions, with their indices.
pub fn decide(kinds: &[Kind]) -> Vec<(usize, Side)> {
    let mut sides = Vec::new();
    let is_linked =
        |one: &Member, next: &Member| one.is_table != next.is_table && next.distance <= DISTANCE;
    for run in members(kinds, |kind| matches!(kind, Kind::Caption { .. })).chunk_by(is_linked) {
        decide_run(run, kinds, &mut sides);
    }

    let is_next = |one: &Member, next: &Member| is_linked(one, next) && next.distance == 0;
    for run in members(kinds, |kind| kind == Kind::Title).chunk_by(is_next) {
        if run.len() > 2 && run[0].is_table && !run[run.len() - 1].is_table {
            let titles = run.iter().filter(|one| !one.is_table);
            sides.extend(titles.map(|title| (title.index, Side::Unknown)));
        }
    }
    sides
}

fn decide_run(run: &[Member], kinds: &[Kind], sides: &mut Vec<(usize, Side)>) {
    let captions = || run.iter().filter(|one| !one.is_table);
    let hangs =
        |one: &&Member| one.distance == 0 && kinds[one.index] == Kind::Caption { is_apart: false };
    let unknown = |one: &Member| (one.index, Side::Unknown);
    match (run[0].is_table, run[run.len() - 1].is_table) {
        (true, false) if captions().all(|one| hangs(&one)) => {
            sides.extend(
                run.chunks(2)
                    .map(|pair| (pair[1].index, Side::Below(pair[0].index))),
            );
        }
        (true, false) => sides.extend(captions().map(unknown)),
        (true, true) => sides.extend(captions().take_while(hangs).map(unknown)),
        (false, false) if run.len() > 3 && captions().skip(1).all(|one| hangs(&one)) => {
            sides.extend(captions().map(unknown));
        }
        (false, _) => {}
    }
}

fn members(kinds: &[Kind], is_caption: fn(Kind) -> bool) -> Vec<Member> {
    let mut members = Vec::new();
    let mut distance = 0;
    for (index, kind) in kinds.iter().enumerate() {
        let is_table = *kind == Kind::Table;
        match kind {
            _ if is_table || is_caption(*kind) => {
                members.push(Member {
                    index,
                    is_table,
                    distance,
                });
                distance = 0;
            }
            Kind::Skipped => {}
            Kind::End => distance = DISTANCE + 1,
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
            let kind = |letter| match letter {
                'T' => Kind::Table,
                'b' | '!' => Kind::Title,
                '-' => Kind::Skipped,
                '.' => Kind::Text,
                _ => Kind::Caption {
                    is_apart: letter == 'a',
                },
            };
            let side = |(at, mark)| match mark {
                "^" => (at, Side::Below(expected[..at].rfind('T').unwrap())),
                _ => (at, Side::Unknown),
            };
            let sides: Vec<_> = expected.match_indices(['^', '?', '!']).map(side).collect();
            assert_eq!(
                decide(&Vec::from_iter(expected.chars().map(kind))),
                sides,
                "{expected}"
            );
        }
    }
}
