//! The autoscaling flags of a deployment, and the lines that describe its autoscaling.

use clap::Args;
use izar_admin_types::{DeploymentView, ServingOptions};
use serde_json::Value;

use crate::show;

#[derive(Debug, Args)]
pub struct AutoscalingArgs {
    /// Add replicas up to this number while requests keep waiting; the deployment's own number is the
    /// minimum; 0 turns this off
    #[arg(long, value_name = "REPLICAS")]
    max_replicas: Option<u32>,
    /// Add a replica when requests have kept waiting for this long; 0 means the default of 1m
    #[arg(long, value_name = "TIME", value_parser = parse_delay_seconds)]
    scale_up_after: Option<u32>,
    /// Drain a replica when it was not needed for this long; 0 means the default of 15m
    #[arg(long, value_name = "TIME", value_parser = parse_delay_seconds)]
    scale_down_after: Option<u32>,
}

impl AutoscalingArgs {
    pub const FLAG_IDS: [&str; 3] = ["max_replicas", "scale_up_after", "scale_down_after"];

    /// Adds only the flags that were given.
    pub fn add_to(&self, body: &mut Value) {
        for (field, value) in self.request_fields() {
            body[field] = value.into();
        }
    }

    pub fn has_any_flag(&self) -> bool {
        self.request_fields().next().is_some()
    }

    fn request_fields(&self) -> impl Iterator<Item = (&'static str, u32)> {
        let fields = [
            ("max_replicas", self.max_replicas),
            ("scale_up_after_s", self.scale_up_after),
            ("scale_down_after_s", self.scale_down_after),
        ];
        fields
            .into_iter()
            .filter_map(|(field, value)| Some((field, value?)))
    }
}

fn parse_delay_seconds(text: &str) -> Result<u32, &'static str> {
    match text {
        "0" => Ok(0),
        _ => crate::duration::parse_seconds(text),
    }
}

/// What the options mean for a deployment.
pub fn describe_rule(options: &ServingOptions) -> String {
    let Some(max) = options.max_replicas else {
        return "has a fixed number of replicas; --max-replicas lets it scale".to_owned();
    };
    let [up, down] = [options.scale_up_delay_s(), options.scale_down_delay_s()]
        .map(|seconds| show::duration(1000 * u64::from(seconds)));
    format!(
        "scales up to {max}: adds a replica after {up} of waiting, drains one after {down} of quiet"
    )
}

/// The lines of `izar models list`.
pub fn detail_lines(view: &DeploymentView) -> Vec<String> {
    let Some(scaling) = &view.scaling else {
        return Vec::new();
    };
    let mut lines = vec![format!(
        "keeps {}, and {}",
        view.wanted,
        describe_rule(&view.options)
    )];
    if let Some(last) = &scaling.last {
        lines.push(format!(
            "went from {} to {} at {} UTC: {}",
            last.from,
            last.to,
            show::time(last.at_ms),
            last.reason
        ));
    }
    if scaling.lacks_room {
        lines.push("no server has room for another replica".to_owned());
    }
    lines
}
