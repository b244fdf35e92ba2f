//! Damaged conversations come back from another controller.

use izar_tests::nodes::Site;
use izar_tests::waiting::until_true;

use super::{Harm, Stored, files, seeded};

#[test]
fn damaged_texts_are_fetched_from_another_controller() {
    let _machine = izar_tests::shared();
    let mut random = seeded();
    let mut site = Site::new(3, false);
    let stored = Stored::on(&mut site);
    let folder = site.data("c1").join("texts");
    for harm in Harm::ALL {
        site.stop("c1");
        let file = files(&folder, ".texts").remove(0);
        harm.apply(&file, &mut random);
        site.start("izar-controller", "c1");
        site.wait_led(1);
        stored.wait_readable(&site);
    }

    site.admin(1)
        .json(&["tenants", "erase", "default", "--yes"])
        .unwrap();
    until_true("the erasure to leave no file", || {
        files(&folder, ".texts").is_empty()
    });
    site.finish(&[
        "stored texts are damaged",
        "an export was interrupted",
        "no leader",
    ]);
}
