//! `izar metrics`: the controller's metrics, as Prometheus reads them or as JSON.

use anyhow::Context;
use serde_json::{Map, Value, json};

use crate::{GlobalArgs, show};

pub async fn run(globals: &GlobalArgs) -> anyhow::Result<()> {
    let page = globals.admin().metrics().await?;
    if !globals.json {
        return show::write(&page);
    }
    let lines = page
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let samples =
        lines.map(|line| parse_sample(line).with_context(|| format!("read the metric {line}")));
    let samples: Vec<_> = samples.collect::<anyhow::Result<_>>()?;
    show::print(true, &json!({"metrics": samples}), |_| String::new())
}

/// Parses `name{label="text"} 1`. A value that is not finite becomes null.
fn parse_sample(line: &str) -> Option<Value> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, mut rest) = series.split_once('{').unwrap_or((series, ""));
    let mut labels = Map::new();
    while let Some((label, quoted)) = rest.split_once('=') {
        // The three escapes of a Prometheus label value are also those of JSON.
        let mut texts = serde_json::Deserializer::from_str(quoted).into_iter::<String>();
        labels.insert(
            label.trim_start_matches(',').into(),
            texts.next()?.ok()?.into(),
        );
        rest = &quoted[texts.byte_offset()..];
    }
    let value = value.parse::<serde_json::Number>().ok();
    Some(json!({"name": name, "labels": labels, "value": value}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_label_is_read_back() {
        let pieces = ["", "\"", "\\", "\n", ",b=", "} 2", "{", "药"];
        for text in pieces
            .map(|one| pieces.map(|other| json!(format!("{one}{other}"))))
            .concat()
        {
            let expected = json!({"name": "m", "labels": {"a": text, "le": "+Inf"}, "value": 0.5});
            assert_eq!(
                parse_sample(&format!("m{{a={text},le=\"+Inf\"}} 0.5")),
                Some(expected)
            );
        }
        assert_eq!(
            parse_sample("m NaN"),
            Some(json!({"name": "m", "labels": {}, "value": null}))
        );
    }
}
