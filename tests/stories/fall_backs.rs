//! A worker that falls back to slower kernels shows in a controller's metrics while it runs.

use izar_tests::nodes::Site;
use izar_tests::waiting::until_true;

fn wait_for_count(site: &Site, count: u32) {
    let sample =
        format!(r#"izar_worker_fallbacks{{agent="a1",deployment="echo",worker="echo.0"}} {count}"#);
    until_true(&sample, || {
        site.admin(1).run(&["metrics"]).stdout.contains(&sample)
    });
}

#[test]
fn a_fall_back_is_reported_to_each_new_session_and_ends_with_its_process() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.write_agent("a1");
    site.start_with("izar-agent", "a1", "IZAR_ECHO_FALL_BACK", "no tensor cores");
    site.admin(1).deploy_echo("echo", 1, 0, 1);
    wait_for_count(&site, 1);
    let listed = site.admin(1).json(&["agents", "list"]).unwrap();
    assert_eq!(
        listed["agents"][0]["fall_backs"]["echo.0"][0],
        "no tensor cores"
    );

    site.stop("c1");
    site.start_controllers();
    wait_for_count(&site, 1);

    site.stop("a1");
    site.start("izar-agent", "a1");
    wait_for_count(&site, 0);
    site.finish(&["falls back to slower kernels"]);
}
