//! Every rule with its check and its texts. Its defaults are settings, in `izar_config::alerts::rules`.

use std::sync::LazyLock;

use izar_config::alerts::rules::rule_defaults;

use super::*;

/// Every rule, with its defaults.
pub static ALERT_RULES: LazyLock<Vec<AlertRule>> = LazyLock::new(|| {
    ALERT_RULE_DEFINITIONS
        .iter()
        .map(AlertRuleDefinition::with_defaults)
        .collect()
});

/// The fields of a [`AlertRule`] that no setting changes.
struct AlertRuleDefinition {
    name: &'static str,
    severity: AlertSeverity,
    title: [&'static str; 2],
    advice: [&'static str; 2],
    check: fn(&AlertRuleInputs<'_>, f64, &mut AlertRuleFindings),
}

impl AlertRuleDefinition {
    fn with_defaults(&self) -> AlertRule {
        let (for_s, threshold) = rule_defaults(self.name).expect("izar-config lists every rule");
        AlertRule {
            name: self.name,
            severity: self.severity,
            for_s,
            threshold,
            title: self.title,
            advice: self.advice,
            check: self.check,
        }
    }
}

static ALERT_RULE_DEFINITIONS: &[AlertRuleDefinition] = &[
    AlertRuleDefinition {
        name: SLOW_FIRST_TOKEN_RULE,
        severity: AlertSeverity::Warning,
        title: ["Time to first token is high", "首 token 延迟过高"],
        advice: [
            "Check the queues with `izar top`. Add replicas, or limit the length of prompts.",
            "用 `izar top` 查看队列；增加模型副本，或限制提示词长度。",
        ],
        check: slow_scaled_first_token,
    },
    AlertRuleDefinition {
        name: "IzarErrorRateHigh",
        severity: AlertSeverity::Critical,
        title: ["The error rate is high", "请求错误率过高"],
        advice: [
            "Run `izar doctor`, and `izar explain` with the id of a failed request.",
            "执行 `izar doctor`，再用 `izar explain` 查看失败的请求。",
        ],
        check: high_error_rate,
    },
    AlertRuleDefinition {
        name: "IzarGpuBusy",
        severity: AlertSeverity::Warning,
        title: ["A GPU is nearly saturated", "GPU 利用率过高"],
        advice: [
            "Find the heaviest project with `izar usage`. Add replicas, or lower its quota.",
            "用 `izar usage` 找出用量最大的项目；增加模型副本，或调低该项目的配额。",
        ],
        check: busy_gpu,
    },
    AlertRuleDefinition {
        name: "IzarQueueRefuses",
        severity: AlertSeverity::Warning,
        title: ["Queues are refusing requests", "队列正在拒绝请求"],
        advice: [
            "Add replicas with `izar models scale`, or reduce the load.",
            "用 `izar models scale` 增加模型副本，或降低负载。",
        ],
        check: refusing_queue,
    },
    AlertRuleDefinition {
        name: NO_LEADER_ALERT_NAME,
        severity: AlertSeverity::Critical,
        title: ["A controller sees no leader", "控制器找不到 Leader"],
        advice: [
            "Run `izar status` on each controller. Start those that are down, or repair the network.",
            "在每台控制器上执行 `izar status`；启动宕机的控制器，或修复网络。",
        ],
        check: no_leader,
    },
    AlertRuleDefinition {
        name: "IzarControllerDown",
        severity: AlertSeverity::Warning,
        title: ["A controller is not responding", "控制器失联"],
        advice: [
            "Check its server and its log, and start it again.",
            "检查该服务器及其日志，然后重启控制器。",
        ],
        check: unreachable_controller,
    },
    AlertRuleDefinition {
        name: "IzarAgentDown",
        severity: AlertSeverity::Warning,
        title: ["An agent is disconnected", "节点代理失联"],
        advice: [
            "Check its server and its log. If it is gone for good, run `izar agents remove` on each controller.",
            "检查该服务器及其日志；如已永久下线，在每台控制器上执行 `izar agents remove`。",
        ],
        check: disconnected_agent,
    },
    AlertRuleDefinition {
        name: "IzarAgentCloned",
        severity: AlertSeverity::Critical,
        title: ["Two agents have the same name", "两个节点代理同名"],
        advice: [
            "The controller's log has their addresses. Stop one, and give it its own certificate.",
            "控制器日志中有两者的地址；停止其中一个，并为它单独签发证书。",
        ],
        check: cloned_agent,
    },
    AlertRuleDefinition {
        name: "IzarWorkersFail",
        severity: AlertSeverity::Critical,
        title: ["Workers keep failing", "worker 反复启动失败"],
        advice: [
            "Run `izar agents list` to see why.",
            "执行 `izar agents list` 查看原因。",
        ],
        check: failing_workers,
    },
    AlertRuleDefinition {
        name: "IzarChangeFailed",
        severity: AlertSeverity::Warning,
        title: [
            "A changed deployment cannot start",
            "模型服务变更后无法启动",
        ],
        advice: [
            "Run `izar models list` to see why, and correct or undo the change.",
            "执行 `izar models list` 查看原因，然后修正或撤销变更。",
        ],
        check: failed_change,
    },
    AlertRuleDefinition {
        name: "IzarReplicasMissing",
        severity: AlertSeverity::Warning,
        title: ["A deployment has too few replicas", "模型副本数量不足"],
        advice: [
            "Run `izar models list` to see why.",
            "执行 `izar models list` 查看原因。",
        ],
        check: missing_replicas,
    },
    AlertRuleDefinition {
        name: DEPLOYMENT_DOWN_RULE,
        severity: AlertSeverity::Critical,
        title: [
            "A deployment has no ready replica",
            "模型服务没有就绪的模型副本",
        ],
        advice: [
            "Its requests fail. Run `izar models list` to see why.",
            "该模型服务的请求会失败。执行 `izar models list` 查看原因。",
        ],
        check: deployment_down,
    },
    AlertRuleDefinition {
        name: "IzarWorkerSlow",
        severity: AlertSeverity::Warning,
        title: [
            "A worker is much slower than its peers",
            "worker 明显慢于其他模型副本",
        ],
        advice: [
            "Check its server for throttling and for other processes.",
            "检查该服务器是否降频，或有其他进程占用资源。",
        ],
        check: slow_worker,
    },
    AlertRuleDefinition {
        name: "IzarWorkerFailsRequests",
        severity: AlertSeverity::Warning,
        title: [
            "A worker fails requests that its peers finish",
            "某个 worker 处理失败的请求，其他副本都能完成",
        ],
        advice: [
            "It is taken out. Find the cause with `izar models logs`.",
            "该 worker 已被摘除。用 `izar models logs` 查找原因。",
        ],
        check: worker_failing_requests,
    },
    AlertRuleDefinition {
        name: "IzarRequestCrashesWorkers",
        severity: AlertSeverity::Warning,
        title: [
            "A request of this key crashes workers",
            "该密钥的某个请求导致 worker 崩溃",
        ],
        advice: [
            "The request is refused. Find the cause with `izar models logs`, and tell the key's owner.",
            "该请求已被拒绝。用 `izar models logs` 查找原因，并通知密钥的使用方。",
        ],
        check: crashing_request,
    },
    AlertRuleDefinition {
        name: "IzarServerAvoided",
        severity: AlertSeverity::Warning,
        title: [
            "Workers have kept failing on this server",
            "worker 在该服务器上反复失败",
        ],
        advice: [
            "Search its agent's log for `worker failed`. After the repair, restart the agent.",
            "在其节点代理的日志中搜索 `worker failed`。修复后重启节点代理。",
        ],
        check: avoided_server,
    },
    AlertRuleDefinition {
        name: "IzarGpuQuarantined",
        severity: AlertSeverity::Warning,
        title: ["A GPU is quarantined", "GPU 已被隔离"],
        advice: [
            "Run `izar gpus`, repair or replace the GPU, and then release it.",
            "执行 `izar gpus`，维修或更换该 GPU 后解除隔离。",
        ],
        check: |inputs, _, findings| gpus_in_state(GpuState::Quarantined, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarGpuCordoned",
        severity: AlertSeverity::Warning,
        title: ["A GPU is out of service", "GPU 已停止调度"],
        advice: [
            "Run `izar gpus` to see which repair it needs.",
            "执行 `izar gpus` 查看需要的修复操作。",
        ],
        check: |inputs, _, findings| gpus_in_state(GpuState::Cordoned, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarGpuDegraded",
        severity: AlertSeverity::Warning,
        title: ["A GPU is degraded", "GPU 已降级"],
        advice: [
            "Run `izar gpus`, and check its cooling and power supply.",
            "执行 `izar gpus`，并检查散热和供电。",
        ],
        check: |inputs, _, findings| gpus_in_state(GpuState::Degraded, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarGpuServerFault",
        severity: AlertSeverity::Critical,
        title: ["A server's GPUs are faulty", "服务器的 GPU 出现故障"],
        advice: [
            "Run `izar gpus`, and check the driver with nvidia-smi.",
            "执行 `izar gpus`，并用 nvidia-smi 检查驱动。",
        ],
        check: faulty_server,
    },
    AlertRuleDefinition {
        name: "IzarBackupOld",
        severity: AlertSeverity::Critical,
        title: ["There is no recent backup", "近期没有备份"],
        advice: [
            "Run `izar backup` and read its error, or schedule backups.",
            "执行 `izar backup` 并查看报错，或配置定时备份。",
        ],
        check: old_backup,
    },
    AlertRuleDefinition {
        name: "IzarCertificateExpires",
        severity: AlertSeverity::Warning,
        title: [
            "A controller's certificate expires soon",
            "控制器证书即将过期",
        ],
        advice: [
            "Renew it with the playbook rotate_certs.yml.",
            "用 rotate_certs.yml 更新证书。",
        ],
        check: |inputs, limit, findings| {
            check_controllers(certificate_expiring, inputs, limit, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarAgentCertificateExpires",
        severity: AlertSeverity::Warning,
        title: [
            "An agent's certificate expires soon",
            "节点代理证书即将过期",
        ],
        advice: [
            "Renew it with the playbook rotate_certs.yml.",
            "用 rotate_certs.yml 更新证书。",
        ],
        check: |inputs, limit, findings| {
            check_agents(certificate_expiring, inputs, limit, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarDiskNearlyFull",
        severity: AlertSeverity::Critical,
        title: ["A controller's disk is nearly full", "控制器磁盘空间不足"],
        advice: [
            "Free some space, for example with `izar models remove`.",
            "释放磁盘空间，例如执行 `izar models remove`。",
        ],
        check: |inputs, limit, findings| {
            check_controllers(disk_nearly_full, inputs, limit, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarAgentDiskNearlyFull",
        severity: AlertSeverity::Warning,
        title: ["An agent's disk is nearly full", "节点代理磁盘空间不足"],
        advice: [
            "Free some space, for example with `izar models remove`.",
            "释放磁盘空间，例如执行 `izar models remove`。",
        ],
        check: |inputs, limit, findings| check_agents(disk_nearly_full, inputs, limit, findings),
    },
    AlertRuleDefinition {
        name: "IzarControllersDiffer",
        severity: AlertSeverity::Critical,
        title: [
            "The controllers have different data",
            "控制器之间数据不一致",
        ],
        advice: [
            "Stop the controller that differs from the others, move its data directory away, and start it again.",
            "停止与其他控制器不一致的那一台，移走其数据目录，然后重新启动。",
        ],
        check: controllers_differ,
    },
    AlertRuleDefinition {
        name: "IzarObjectStoreFails",
        severity: AlertSeverity::Critical,
        title: ["The object store fails", "对象存储不可用"],
        advice: [
            "Run `izar objects` on that controller, and repair the store or make room in it.",
            "在该控制器上执行 `izar objects` 查看原因，然后修复对象存储或为其扩容。",
        ],
        check: |inputs, _, findings| {
            controller_lacks_service(ExternalServiceKind::ObjectStore, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarClocksApart",
        severity: AlertSeverity::Warning,
        title: ["The controllers' clocks differ", "控制器之间时钟不一致"],
        advice: [
            "Check time synchronization on each controller.",
            "检查每台控制器的时间同步。",
        ],
        check: clock_skew,
    },
    AlertRuleDefinition {
        name: "IzarPartnerUnreachable",
        severity: AlertSeverity::Critical,
        title: ["The other site is unreachable", "另一站点失联"],
        advice: [
            "Run `izar sites`, and check the link and that site's controllers.",
            "执行 `izar sites`，并检查链路和对方站点的控制器。",
        ],
        check: |inputs, _, findings| {
            check_partner(inputs, findings, |site| {
                !site.connected && !site.declared_lost
            })
        },
    },
    AlertRuleDefinition {
        name: "IzarPartnerLags",
        severity: AlertSeverity::Warning,
        title: ["The other site is falling behind", "另一站点复制滞后"],
        advice: [
            "Run `izar sites`, and check the link's bandwidth and that site's disks.",
            "执行 `izar sites`，并检查链路带宽和对方站点的磁盘。",
        ],
        check: |inputs, limit, findings| {
            check_partner(inputs, findings, |site| {
                site.connected && replication_lag_s(site) > limit
            })
        },
    },
    AlertRuleDefinition {
        name: "IzarPartnerMissesWithdrawals",
        severity: AlertSeverity::Critical,
        title: [
            "Revocations or erasures have not reached the other site",
            "吊销或擦除尚未同步到另一站点",
        ],
        advice: [
            "Run `izar sites` to list them, and repeat them at that site.",
            "执行 `izar sites` 查看清单，并在对方站点重复这些操作。",
        ],
        check: |inputs, limit, findings| {
            check_partner(inputs, findings, |site| {
                let pending = site.pending_revocations.len() + site.pending_erasures;
                pending > 0 && replication_lag_s(site) > limit && !site.declared_lost
            })
        },
    },
    AlertRuleDefinition {
        name: "IzarPartnerAwaited",
        severity: AlertSeverity::Critical,
        title: [
            "This site is waiting for the other site's data",
            "本站点正在等待另一站点的数据",
        ],
        advice: [
            "Repair the link. If that site is gone, run `izar sites declare-lost`.",
            "修复链路；如对方站点已无法恢复，执行 `izar sites declare-lost`。",
        ],
        check: |inputs, _, findings| check_partner(inputs, findings, |site| site.catching_up),
    },
    AlertRuleDefinition {
        name: "IzarPartnerClockDiffers",
        severity: AlertSeverity::Warning,
        title: ["The sites' clocks differ", "两个站点时钟不一致"],
        advice: [
            "Check time synchronization at both sites.",
            "检查两个站点的时间同步。",
        ],
        check: |inputs, limit, findings| {
            check_partner(inputs, findings, |site| {
                site.clock_ahead_ms.unsigned_abs() as f64 / 1000.0 > limit
            })
        },
    },
    AlertRuleDefinition {
        name: "IzarPartnerConflict",
        severity: AlertSeverity::Warning,
        title: [
            "The sites made conflicting changes",
            "两个站点的修改相互冲突",
        ],
        advice: [
            "Run izar sites audit to see both values. If the wrong one won, set it again.",
            "执行 izar sites audit 查看两个值；若保留的值不对，请重新设置。",
        ],
        check: recent_conflicts,
    },
    AlertRuleDefinition {
        name: "IzarTaskFails",
        severity: AlertSeverity::Warning,
        title: ["A controller's task has failed", "控制器的后台任务异常退出"],
        advice: [
            "This is a bug. Read the controller's log, and report it with `izar support-bundle`.",
            "这是程序缺陷；查看控制器日志，并附上 `izar support-bundle` 生成的文件反馈。",
        ],
        check: |inputs, _, findings| {
            controller_alarm(ControllerAlarm::TaskFailing, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarAgentTaskFails",
        severity: AlertSeverity::Warning,
        title: ["An agent's task has failed", "节点代理的后台任务异常退出"],
        advice: [
            "This is a bug. Read the agent's log, and report it with `izar support-bundle`.",
            "这是程序缺陷；查看节点代理日志，并附上 `izar support-bundle` 生成的文件反馈。",
        ],
        check: |inputs, _, findings| {
            agent_incidents(|incidents| &incidents.panics, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarDataDamaged",
        severity: AlertSeverity::Critical,
        title: ["A controller has found damaged data", "控制器发现数据损坏"],
        advice: [
            "Check its disk, and run `izar doctor` there to see what is not mended yet.",
            "检查该控制器的磁盘，并执行 `izar doctor` 查看尚未修复的内容。",
        ],
        check: |inputs, _, findings| {
            controller_alarm(ControllerAlarm::DataDamaged, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarAgentDataDamaged",
        severity: AlertSeverity::Warning,
        title: [
            "An agent has found damaged model files",
            "节点代理发现模型文件损坏",
        ],
        advice: [
            "Check its disk, and run `izar doctor` there to see what is not mended yet.",
            "检查该服务器的磁盘，并执行 `izar doctor` 查看尚未修复的内容。",
        ],
        check: |inputs, _, findings| {
            agent_incidents(|incidents| &incidents.damage, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarKmsFails",
        severity: AlertSeverity::Critical,
        title: ["A key in the KMS cannot be used", "KMS 中的密钥不可用"],
        advice: [
            "Run `izar doctor` on that controller, and check the HSM, the PIN and the key's label.",
            "在该控制器上执行 `izar doctor`，并检查 HSM、PIN 和密钥标签。",
        ],
        check: |inputs, _, findings| {
            controller_lacks_service(ExternalServiceKind::Kms, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarDateUnconfirmed",
        severity: AlertSeverity::Warning,
        title: ["The date is not confirmed", "日期尚未确认"],
        advice: [
            "Run `izar clock`. Correct the clocks, or run `izar clock confirm TIME` if they are right.",
            "执行 `izar clock`；时钟有误则校正时钟，无误则执行 `izar clock confirm TIME`。",
        ],
        check: |inputs, _, findings| site_alarm(ControllerAlarm::DateUnconfirmed, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarControllerClockWrong",
        severity: AlertSeverity::Critical,
        title: ["A controller's clock is wrong", "控制器的时钟有误"],
        advice: [
            "Correct its clock. Until then, stored data ages by the majority's clocks.",
            "请校正该控制器的时钟；在此之前，数据的保留期以多数派的时钟为准。",
        ],
        check: |inputs, _, findings| {
            controller_alarm(ControllerAlarm::WrongClock, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarControllerNotReady",
        severity: AlertSeverity::Warning,
        title: ["A controller cannot serve requests", "控制器无法处理请求"],
        advice: [
            "Run `izar doctor` there, and check its disk, load and network.",
            "在该控制器上执行 `izar doctor`，并检查磁盘、负载和网络。",
        ],
        check: |inputs, _, findings| controller_alarm(ControllerAlarm::NotReady, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarControllerRolledBack",
        severity: AlertSeverity::Warning,
        title: [
            "A controller started with an old copy of its data",
            "控制器使用旧的数据目录启动",
        ],
        advice: [
            "It rejoins by itself. Roll back no other controller until it is ready.",
            "该控制器会自动重新加入；在它就绪之前，不要回滚其他控制器。",
        ],
        check: |inputs, _, findings| {
            controller_alarm(ControllerAlarm::RolledBack, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarControllerSecretWrong",
        severity: AlertSeverity::Critical,
        title: [
            "A controller has the wrong pepper or master key",
            "控制器的 pepper 或主密钥不正确",
        ],
        advice: [
            "Give it the same secrets as the other controllers, and restart it.",
            "为它配置与其他控制器相同的 pepper 和主密钥，然后重启。",
        ],
        check: |inputs, _, findings| site_alarm(ControllerAlarm::WrongSecret, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarStorageRefused",
        severity: AlertSeverity::Critical,
        title: [
            "There is no room for new stored data",
            "磁盘空间不足，无法存储新数据",
        ],
        advice: [
            "Free some space on the controller that the alert names.",
            "在告警指出的控制器上释放磁盘空间。",
        ],
        check: |inputs, _, findings| site_alarm(ControllerAlarm::StorageRefused, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarPartnerLifeUnconfirmed",
        severity: AlertSeverity::Critical,
        title: [
            "A second copy of the other site has appeared",
            "另一站点出现了第二份副本",
        ],
        advice: [
            "Run `izar sites`. Stop the copy if it is a drill, or confirm it if it replaces that site.",
            "执行 `izar sites`；如为演练，停止该副本；如确要取代原站点，按提示确认。",
        ],
        check: |inputs, _, findings| {
            site_alarm(ControllerAlarm::PartnerLifeUnconfirmed, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarSiteCannotCarryOn",
        severity: AlertSeverity::Warning,
        title: ["A site could not carry on alone", "有站点无法独立运行"],
        advice: [
            "Run `izar sites`. Give the site what it lacks, or accept that with `izar sites accept`.",
            "执行 `izar sites`；为该站点补齐缺项，或用 `izar sites accept` 接受该缺项。",
        ],
        check: |inputs, _, findings| {
            site_alarm(ControllerAlarm::SiteNotSelfSufficient, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarBackupsForeign",
        severity: AlertSeverity::Warning,
        title: [
            "Another installation's backups are beside this site's",
            "备份位置中有另一套安装的备份",
        ],
        advice: [
            "Run `izar backup list --to PLACE`, and move or remove those that it marks as foreign.",
            "执行 `izar backup list --to PLACE`，移走或删除标记为 foreign 的备份。",
        ],
        check: |inputs, _, findings| site_alarm(ControllerAlarm::ForeignBackups, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarQuotaNearlyUsed",
        severity: AlertSeverity::Warning,
        title: ["A quota is low or used up", "配额不足或已用尽"],
        advice: [
            "Run `izar usage --quotas`. Raise the quota, or ask its users to slow down.",
            "执行 `izar usage --quotas`；调高配额，或通知使用方降低用量。",
        ],
        check: nearly_used_quota,
    },
    AlertRuleDefinition {
        name: "IzarElectionsRecur",
        severity: AlertSeverity::Warning,
        title: ["The leader keeps changing", "Leader 频繁切换"],
        advice: [
            "Check the controllers' logs, disks and network.",
            "检查各控制器的日志、磁盘和网络。",
        ],
        check: recurring_elections,
    },
    AlertRuleDefinition {
        name: "IzarDataOverdue",
        severity: AlertSeverity::Critical,
        title: [
            "Data is kept beyond its retention",
            "数据已超过保留期但尚未删除",
        ],
        advice: [
            "The date is not confirmed. Run `izar clock`, then correct the clocks or confirm the date.",
            "日期尚未确认。执行 `izar clock`，然后校正时钟或确认日期。",
        ],
        check: |inputs, _, findings| site_alarm(ControllerAlarm::DataOverdue, inputs, findings),
    },
    AlertRuleDefinition {
        name: "IzarGuardDown",
        severity: AlertSeverity::Critical,
        title: ["A guard gives no verdicts", "护栏服务不可用"],
        advice: [
            "Its projects' requests fail, or pass unchecked. Repair it, and try it with `izar guards test`.",
            "相关项目的请求会失败，或未经检查直接放行。修复后用 `izar guards test` 验证。",
        ],
        check: |inputs, _, findings| {
            external_service_down(ExternalServiceKind::Guard, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarProviderDown",
        severity: AlertSeverity::Warning,
        title: [
            "A provider of hosted models is down",
            "托管模型的服务商不可用",
        ],
        advice: [
            "Run `izar providers test` to see why.",
            "执行 `izar providers test` 查看原因。",
        ],
        check: |inputs, _, findings| {
            external_service_down(ExternalServiceKind::Provider, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarSyslogDown",
        severity: AlertSeverity::Warning,
        title: [
            "Audit records do not reach the syslog server",
            "审计记录无法发送到 syslog 服务器",
        ],
        advice: [
            "Check the server and `audit.syslog`. The records are sent when it returns.",
            "检查该服务器和 `audit.syslog`；恢复后会自动补发。",
        ],
        check: |inputs, _, findings| {
            external_service_down(ExternalServiceKind::Syslog, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarRedisDown",
        severity: AlertSeverity::Warning,
        title: ["Redis is unavailable", "Redis 不可用"],
        advice: [
            "Check Redis and `cache.redis`. Until then, each controller caches answers by itself.",
            "检查 Redis 和 `cache.redis`；恢复之前，各控制器只使用自己的缓存。",
        ],
        check: |inputs, _, findings| {
            external_service_down(ExternalServiceKind::Redis, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarOidcDown",
        severity: AlertSeverity::Warning,
        title: ["The OIDC provider is unavailable", "OIDC 身份提供方不可用"],
        advice: [
            "Check the provider and `admin.oidc`. Tokens that it has issued still work.",
            "检查身份提供方和 `admin.oidc`；已签发的令牌仍然有效。",
        ],
        check: |inputs, _, findings| {
            external_service_down(ExternalServiceKind::Oidc, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarReceiverDown",
        severity: AlertSeverity::Warning,
        title: [
            "A receiver of alerts cannot be notified",
            "告警通知无法送达某个接收方",
        ],
        advice: [
            "Run `izar alerts test` on the leader, and `izar alerts list` to see what it has missed.",
            "在 Leader 上执行 `izar alerts test`，并用 `izar alerts list` 查看未送达的告警。",
        ],
        check: |inputs, _, findings| {
            external_service_down(ExternalServiceKind::AlertReceiver, inputs, findings)
        },
    },
    AlertRuleDefinition {
        name: "IzarTraceCollectorDown",
        severity: AlertSeverity::Warning,
        title: [
            "Traces do not reach their collector",
            "链路追踪数据无法发送到采集器",
        ],
        advice: [
            "Check the collector and `traces.url`.",
            "检查采集器和 `traces.url`。",
        ],
        check: |inputs, _, findings| {
            external_service_down(ExternalServiceKind::TraceCollector, inputs, findings)
        },
    },
];
