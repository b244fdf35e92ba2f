//! A notification: the alerts that changed, as text for people and as JSON for programs. Pure.

use std::fmt::Write;

use izar_admin_types::alerts::AlertSeverity;
use izar_common::blob;
use izar_common::id::{ClusterId, SiteId};
use izar_config::alerts::NotificationLanguage;
use izar_state::calendar;
use izar_state::cluster::alerts::Alert;
use serde_json::{Value, json};

use super::rules::{ALERT_RULES, AlertRule};

/// The most alerts in one notification. More follow in the next one.
pub const MAX_ALERTS_PER_NOTIFICATION: usize = 500;

/// The longest text that is sent, in bytes. WeCom accepts 2,048.
const MAX_ALERT_TEXT_BYTES: usize = 1_900;

/// One message to one receiver.
#[derive(Debug, Clone)]
pub struct AlertNotification {
    pub cluster: ClusterId,
    pub site: SiteId,
    pub language: NotificationLanguage,
    /// Where browsers find the manual, if anywhere. Ends with a slash.
    pub manual_url: Option<String>,
    /// Empty in a test.
    pub alerts: Vec<Alert>,
    /// When it was made, in Unix milliseconds.
    pub now_ms: u64,
}

impl AlertNotification {
    /// Stays the same if the same changes are sent again, even by another controller. Receivers can use it
    /// to drop duplicates.
    pub fn id(&self) -> String {
        let changes = self.alerts.iter().map(Alert::last_change);
        let test_ms = self.alerts.is_empty().then_some(self.now_ms);
        let content = json!([
            self.cluster,
            self.site,
            test_ms,
            changes.collect::<Vec<_>>()
        ]);
        blob::hash(content.to_string().as_bytes()).to_string()[..32].to_owned()
    }

    /// One line, about the most urgent alert.
    pub fn subject(&self) -> String {
        let origin = self.site_prefix();
        let Some(first) = self.alerts_by_urgency().into_iter().next() else {
            return format!(
                "{origin} {}",
                self.localize(["Test notification", "测试通知"])
            );
        };
        match self.alerts.len() - 1 {
            0 => format!("{origin} {}", self.headline(first)),
            more => format!("{origin} {} (+{more})", self.headline(first)),
        }
    }

    /// A paragraph for each alert.
    pub fn body(&self) -> String {
        if self.alerts.is_empty() {
            let test = [
                "This receiver works. No action is needed.",
                "接收方配置正常，无需处理。",
            ];
            return format!("{}\n", self.localize(test));
        }
        let paragraphs = self
            .alerts_by_urgency()
            .into_iter()
            .map(|alert| self.paragraph(alert));
        paragraphs.collect::<Vec<_>>().join("\n")
    }

    /// The subject and as much of the body as a chat message can hold.
    pub fn chat_text(&self) -> String {
        let text = match self.alerts.len() {
            1 => format!("{} {}", self.site_prefix(), self.body()),
            _ => format!("{}\n\n{}", self.subject(), self.body()),
        };
        if text.len() <= MAX_ALERT_TEXT_BYTES {
            return text;
        }
        let truncation_hint = [
            "Run `izar alerts list` to see all of them.",
            "执行 `izar alerts list` 查看全部告警。",
        ];
        let fitting = &text[..text.floor_char_boundary(MAX_ALERT_TEXT_BYTES)];
        let whole_paragraphs = fitting
            .rsplit_once("\n\n")
            .map_or(fitting, |halves| halves.0);
        format!("{whole_paragraphs}\n\n{}", self.localize(truncation_hint))
    }

    /// The payload of a webhook; see `docs/alerts.md`.
    pub fn webhook_payload(&self) -> Value {
        let describe = |alert: &Alert| {
            json!({
                "rule": alert.name.rule,
                "subject": alert.name.subject,
                "status": if alert.is_firing() { "firing" } else { "resolved" },
                "severity": rule_of(alert).map(|rule| rule.severity),
                "detail": alert.detail,
                "fired_at": calendar::format_time(alert.fired_ms),
                "resolved_at": alert.resolved_ms.map(calendar::format_time),
                "runbook_url": self.runbook_url(alert),
            })
        };
        json!({
            "type": if self.alerts.is_empty() { "alerts.test" } else { "alerts.changed" },
            "timestamp": calendar::format_time(self.now_ms),
            "data": {
                "cluster": self.cluster,
                "site": self.site,
                "summary": self.subject(),
                "alerts": self.alerts.iter().map(describe).collect::<Vec<_>>(),
            },
        })
    }

    fn site_prefix(&self) -> String {
        format!("[Izar {}/{}]", self.cluster, self.site)
    }

    fn alerts_by_urgency(&self) -> Vec<&Alert> {
        let mut alerts: Vec<_> = self.alerts.iter().collect();
        alerts.sort_by_key(|alert| (!alert.is_firing(), rule_of(alert).map(|rule| rule.severity)));
        alerts
    }

    fn headline(&self, alert: &Alert) -> String {
        let state = match rule_of(alert).map(|rule| rule.severity) {
            _ if !alert.is_firing() => ["RESOLVED: ", "已恢复："],
            Some(AlertSeverity::Critical) => ["CRITICAL: ", "严重："],
            _ => ["WARNING: ", "警告："],
        };
        let title =
            rule_of(alert).map_or(alert.name.rule.as_str(), |rule| self.localize(rule.title));
        format!("{}{title} ({})", self.localize(state), alert.name.subject)
    }

    fn paragraph(&self, alert: &Alert) -> String {
        let mut text = self.headline(alert) + "\n";
        let mut line = |label, value: &str| {
            if !value.is_empty() {
                let _ = writeln!(text, "{}{value}", self.localize(label));
            }
        };
        line(["Rule: ", "规则："], &alert.name.rule);
        line(["Detail: ", "详情："], &alert.detail);
        line(
            ["Fired: ", "触发时间："],
            &calendar::format_time(alert.fired_ms),
        );
        match (alert.resolved_ms, rule_of(alert)) {
            (Some(ms), _) => line(["Resolved: ", "恢复时间："], &calendar::format_time(ms)),
            (None, Some(rule)) => {
                line(["What to do: ", "处理建议："], self.localize(rule.advice));
                let url = self.runbook_url(alert).unwrap_or_default();
                line(["Runbook: ", "运维手册："], &url);
            }
            (None, None) => {}
        }
        text
    }

    /// The alert's row in the runbook.
    fn runbook_url(&self, alert: &Alert) -> Option<String> {
        let manual = self.manual_url.as_ref()?;
        let page = self.localize(["operating.html", "zh-CN/operating.html"]);
        Some(format!("{manual}{page}#{}", rule_of(alert)?.name))
    }

    fn localize(&self, texts: [&'static str; 2]) -> &'static str {
        texts[self.language as usize]
    }
}

/// `None` if a newer version fired the alert.
fn rule_of(alert: &Alert) -> Option<&'static AlertRule> {
    ALERT_RULES.iter().find(|rule| rule.name == alert.name.rule)
}

#[cfg(test)]
mod tests {
    use izar_state::cluster::alerts::AlertId;

    use super::*;

    fn notification(rules: &[&str]) -> AlertNotification {
        let alert = |rule: &&str| {
            let rule = rule.to_string();
            let subject = "a1".into();
            Alert::new(AlertId { rule, subject }, "96 %".into(), 1_798_200_000_000)
        };
        AlertNotification {
            cluster: "bank".parse().unwrap(),
            site: "east".parse().unwrap(),
            language: NotificationLanguage::English,
            manual_url: None,
            alerts: rules.iter().map(alert).collect(),
            now_ms: 1_798_200_001_000,
        }
    }

    #[test]
    fn the_subject_names_the_most_urgent_alert() {
        let both = notification(&["IzarGpuBusy", "IzarWorkersFail"]);
        assert_eq!(
            both.subject(),
            "[Izar bank/east] CRITICAL: Workers keep failing (a1) (+1)"
        );
        assert!(
            both.body()
                .contains("Fired: 2026-12-25T12:00:00Z\nWhat to do: Run")
        );
    }

    #[test]
    fn an_alert_links_to_the_runbook_only_if_the_manual_is_served() {
        let mut busy = notification(&["IzarGpuBusy"]);
        assert!(!busy.body().contains("Runbook"));
        assert!(busy.webhook_payload()["data"]["alerts"][0]["runbook_url"].is_null());

        busy.manual_url = Some("https://c1:8443/manual/".into());
        busy.language = NotificationLanguage::Chinese;
        let url = "https://c1:8443/manual/zh-CN/operating.html#IzarGpuBusy";
        assert!(busy.body().ends_with(&format!("运维手册：{url}\n")));
        assert_eq!(
            busy.webhook_payload()["data"]["alerts"][0]["runbook_url"],
            url
        );
    }

    #[test]
    fn a_repeated_notification_keeps_its_id() {
        let first = notification(&["IzarGpuBusy"]);
        let mut again = AlertNotification {
            now_ms: 7,
            ..first.clone()
        };
        assert_eq!(again.id(), first.id());
        again.alerts[0].resolved_ms = Some(9);
        assert_ne!(again.id(), first.id());
    }

    #[test]
    fn a_storm_fits_into_one_chat_message() {
        let mut storm = notification(&["IzarGpuBusy"; MAX_ALERTS_PER_NOTIFICATION]);
        storm.language = NotificationLanguage::Chinese;
        let text = storm.chat_text();
        assert!(text.len() <= 2048 && text.contains("(+499)"), "{text}");
        assert!(text.ends_with("配额。\n\n执行 `izar alerts list` 查看全部告警。"));
    }
}
