//! Reads the state of an engine's scheduler from its Prometheus metrics. They are the only sign of progress that vLLM
//! and SGLang give while they read a prompt.

use std::time::Duration;

use crate::http::EngineClient;

/// An engine that takes longer to serve its metrics shows no progress by them.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of an engine's scheduler after its last step.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct EngineMetrics {
    pub running: u32,
    pub waiting: u32,
    /// The used part of the KV cache, from 0 to 1. It grows with each chunk of a prompt.
    pub cache_usage: f64,
    /// The size of the KV cache, if the engine states it.
    pub cache_tokens: Option<u64>,
}

/// `None` if the engine serves no such metrics.
pub async fn fetch(client: &EngineClient) -> Option<EngineMetrics> {
    let body = async { client.call("/metrics", None).await?.bytes().await };
    let body = tokio::time::timeout(METRICS_TIMEOUT, body).await;
    let body = body.ok()?.ok()?;
    let text = String::from_utf8_lossy(&body);
    parse_vllm(&text).or_else(|| parse_sglang(&text))
}

/// Tells an engine that only lacks its metrics from one that is frozen.
pub async fn is_answering(client: &EngineClient) -> bool {
    let reply = tokio::time::timeout(METRICS_TIMEOUT, client.call("/v1/models", None)).await;
    reply.is_ok_and(|reply| reply.is_ok())
}

fn parse_vllm(text: &str) -> Option<EngineMetrics> {
    let cache_config = |label: &str| -> Option<u64> {
        let series = series(text, "vllm:cache_config_info").next()?;
        let mut labels = series.split(['{', ',', '}']);
        let value = labels.find_map(|pair| pair.strip_prefix(label)?.strip_prefix('='))?;
        value.trim_matches('"').parse().ok()
    };
    // Older releases state only blocks. Their product is far too small for a model with several kinds of cache, such as
    // DeepSeek-V4, whose `block_size` is that of the smallest kind.
    let in_blocks = || cache_config("num_gpu_blocks")?.checked_mul(cache_config("block_size")?);
    let stated_tokens = cache_config("kv_cache_size_tokens").filter(|tokens| *tokens > 0);
    Some(EngineMetrics {
        running: gauge(text, "vllm:num_requests_running")? as u32,
        waiting: gauge(text, "vllm:num_requests_waiting")? as u32,
        cache_usage: gauge(text, "vllm:kv_cache_usage_perc")?.clamp(0.0, 1.0),
        cache_tokens: stated_tokens.or_else(in_blocks),
    })
}

fn parse_sglang(text: &str) -> Option<EngineMetrics> {
    let cache_tokens = gauge(text, "sglang:max_total_num_tokens").filter(|tokens| *tokens > 0.0);
    let used_tokens = gauge(text, "sglang:num_used_tokens");
    // Some releases round `token_usage` to a hundredth, which is more than a chunk.
    let cache_usage = match used_tokens.zip(cache_tokens) {
        Some((used_tokens, cache_tokens)) => used_tokens / cache_tokens,
        None => gauge(text, "sglang:token_usage")?,
    };
    Some(EngineMetrics {
        running: gauge(text, "sglang:num_running_reqs")? as u32,
        waiting: gauge(text, "sglang:num_queue_reqs")? as u32,
        cache_usage: cache_usage.clamp(0.0, 1.0),
        cache_tokens: cache_tokens.map(|tokens| tokens as u64),
    })
}

/// The labels and the value of each series of a metric.
fn series<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let rests = text.lines().filter_map(move |line| line.strip_prefix(name));
    rests.filter(|rest| rest.starts_with(['{', ' ']))
}

/// The largest value of a gauge. A sum would count twice, because SGLang has a series for each priority and one for all.
fn gauge(text: &str, name: &str) -> Option<f64> {
    let value = |series: &str| -> Option<f64> {
        let after_labels = series.rsplit('}').next()?;
        after_labels.split_whitespace().next()?.parse().ok()
    };
    let values = series(text, name).filter_map(value);
    values.filter(|value| value.is_finite()).reduce(f64::max)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn the_gauges_of_both_engines_are_read() {
        let vllm = r#"# HELP vllm:num_requests_running Requests.
vllm:num_requests_running{engine="0",model_name="a } b"} 3.0
vllm:num_requests_waiting_by_reason{engine="0",reason="capacity"} 9.0
vllm:num_requests_waiting{engine="0"} 2.0
vllm:kv_cache_usage_perc{engine="0"} 2.5e-01
vllm:cache_config_info{mamba_block_size="None",block_size="16",num_gpu_blocks="100",num_gpu_blocks_override="7"} 1.0"#;
        let sglang = r#"sglang:num_running_reqs{priority=""} 3.0
sglang:num_running_reqs{priority="100"} 1.0
sglang:num_queue_reqs 2 1700000000
sglang:token_usage 0.3
sglang:num_used_tokens 400
sglang:max_total_num_tokens 1600"#;
        let expected = Some(EngineMetrics {
            running: 3,
            waiting: 2,
            cache_usage: 0.25,
            cache_tokens: Some(1_600),
        });
        assert_eq!(parse_vllm(vllm), expected);
        assert_eq!(parse_sglang(sglang), expected);
        assert_eq!(parse_vllm(sglang), None);
        assert_eq!(parse_sglang(r#"{"version": "1"}"#), None);
    }

    #[test]
    fn the_size_that_vllm_states_counts_more_than_its_blocks() {
        for (stated, expected) in [("1394221", 1_394_221), ("None", 71_612), ("0", 71_612)] {
            let text = format!(
                r#"vllm:num_requests_running 0
vllm:num_requests_waiting 0
vllm:kv_cache_usage_perc 0
vllm:cache_config_info{{block_size="4",kv_cache_size_tokens="{stated}",num_gpu_blocks="17903"}} 1.0"#
            );
            assert_eq!(parse_vllm(&text).unwrap().cache_tokens, Some(expected));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_labels_leave_the_value_alone(labels in "[a-z{}=\", 医]{0,30}", value: f64) {
            let parsed = gauge(&format!("g{{{labels}}} {value}\ng_total 1e300\n"), "g");
            prop_assert_eq!(parsed, value.is_finite().then_some(value));
        }
    }
}
