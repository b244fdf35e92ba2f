//! `docs/limits.md` states the default of every limit. `tests/python/test_limits.py` exceeds each.

use izar_config::limits::ApiLimits;

mod capacity;

#[test]
fn the_page_of_limits_states_every_default() {
    let page = izar_tests::binaries::repository().join("docs/limits.md");
    let page = std::fs::read_to_string(page).unwrap().replace('`', "");
    let defaults = serde_json::to_value(ApiLimits::default()).unwrap();
    let mut missing = defaults.as_object().unwrap().clone();
    for row in page.lines() {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        if let ["", _, default, setting, ..] = cells[..]
            && let Some(name) = setting.strip_prefix("limits.")
        {
            assert_eq!(defaults.get(name), Some(&amount(default).into()), "{row}");
            missing.remove(name);
        }
    }
    assert!(missing.is_empty(), "the page lacks {missing:?}");
}

/// Reads a cell. Sizes become bytes, and times milliseconds.
fn amount(cell: &str) -> Option<usize> {
    match cell {
        "-" => return None,
        "CPUs / 2" => {
            return Some(
                std::thread::available_parallelism()
                    .unwrap()
                    .get()
                    .div_ceil(2),
            );
        }
        _ => {}
    }
    let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
    let factor = match unit {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "s" => 1000,
        "h" => 3_600_000,
        _ => panic!("unknown unit in {cell:?}"),
    };
    Some(number.replace(',', "").parse::<usize>().expect(cell) * factor)
}
