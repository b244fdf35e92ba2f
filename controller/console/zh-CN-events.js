// @ts-check
// The audit trail's events in Chinese.
//
// `{a.b}` is a field of the event, and `{?a}` one that must be set but is not shown. Of several texts, the first
// whose fields are all set applies.

const ENDINGS = [
  "已完成，输出 {outcome.finished.usage.completion_tokens} 个 token，用时 {outcome.finished.course.total_ms} ms",
  "{?outcome.cancelled}客户端已取消",
  "{?outcome.failed}请求失败，状态码为 {status}",
  "控制器故障，请求已放弃",
];

/** Replaces `turn_opened` for a hosted model. */
export const RESERVATION = "通过 {opening.details.route} 调用 {opening.deployment}，为输入预留 {opening.prompt_tokens} 个 token";

/** @type {Record<string, string | string[]>} */
export const EVENTS = {
  turn_closed: ENDINGS,
  turn_corrected: ENDINGS.map((ending) => `更正：${ending}`),
  turn_opened: "通过 {opening.details.route} 调用 {opening.deployment}，输入 {opening.prompt_tokens} 个 token",
  turn_resumed: "客户端在控制器 {node} 上断线续传",
  turn_unacknowledged: "回答返回时，对端站点尚未确认该请求的记录",
  called: ["调用 {request}（{code}）", "调用 {request}"],
  refusals_counted: "被拒绝请求的次数汇总",
  calls_omitted: "调用过多，有 {count} 次未能逐条记录",
  text: ["{?is_answer}已加密保存回答全文", "已加密保存请求全文"],
  text_key_destroyed: "销毁了项目 {project} 的一个审计全文密钥，用它加密的全文不再可读",
  administered: ["{?act.refused}{act.actor} 执行 {act.request}，被拒绝", "{act.actor} 执行了 {act.request}"],
  key_created: "为项目 {project} 创建了 {key}",
  policy_set: "修改了 {key} 的权限范围或配额",
  secret_added: "为 {key} 新增了一个 Secret",
  secret_retired: "停用了 {key} 的旧 Secret",
  key_revoked: "吊销了 {key}",
  key_deleted: "删除了 {key}",
  tenant_set: "保存了租户 {tenant.id} 的设置",
  project_set: "保存了项目 {project.id} 的设置",
  filter_set: "保存了项目 {filter.project} 的敏感词表",
  filter_removed: "删除了项目 {project} 的敏感词表",
  erased: [
    "{?turn}擦除了项目 {project} 中指定的对话内容，共 {count} 轮",
    "擦除了项目 {project} 的全部对话，共 {count} 轮",
  ],
  item_stored: [
    "{?kind.file}保存了文件 {item}，共 {bytes} 字节",
    "{?kind.withdrawal.is_withdrawn}停用了文档 {owners.1}",
    "{?kind.withdrawal}重新启用了文档 {owners.1}",
    "保存了对象 {item}，共 {bytes} 字节",
  ],
  item_removed: "删除了对象 {item}，连同其下属对象和用过它的对话共 {count} 项",
  model_registered: "模型 {name} 已加入模型库",
  model_removed: "删除了模型 {name} 的一个版本",
  model_key_sent: "向节点代理 {agent} 发送了加密模型的密钥",
  deployed: "部署或修改了模型服务 {deployment}，副本数为 {replicas}",
  usage_estimated: "{model} 未报告完整用量，其中 {tokens} 个 token 为估算值",
  prompt_truncated: "{model} 截断了提示词：约 {estimated_tokens} 个 token 中只读取了 {reported_tokens} 个",
  scaled: "模型服务 {deployment} 的副本数由 {from} 自动调整为 {to}",
  undeployed: "删除了模型服务 {deployment}",
  alias_set: ["别名 {alias} 已指向 {deployment}", "删除了别名 {alias}"],
  standing_set: [
    "{?standing.draining}开始排空节点代理 {agent}",
    "{?standing}停止向节点代理 {agent} 调度",
    "恢复向节点代理 {agent} 调度",
  ],
  gpu_held: ["{?quarantined}隔离了 {agent} 上的 {gpu}", "停止向 {agent} 上的 {gpu} 调度"],
  gpu_released: ["{?operator}运维人员恢复了 {agent} 上的 {gpu}", "{agent} 上的 {gpu} 已自行恢复"],
  repair_ordered: "向节点代理 {repair.agent} 下发了第 {repair.id} 号 GPU 修复指令",
  repair_ended: "节点代理 {agent} 的第 {id} 号 GPU 修复已结束，结果为 {outcome}",
  alert_fired: "{alert.subject} 触发了告警 {alert.rule}",
  alert_resolved: "{alert.subject} 的告警 {alert.rule} 已恢复",
  cluster_rebuilt: "集群已重建，不含原日志第 {applied} 条之后的变更",
  member_readmitted: "丢失数据的控制器 {node} 已重新加入集群",
  backup_kept: "控制器 {backup.node} 的备份已保存到 {backup.kept_as}",
  level_raised: "功能级别已升至 {level}",
  certificates_revoked: "吊销了节点 {revocation.node} 的旧证书",
  master_keys_changed: "在用的主密钥已变更，指纹为 {in_use}",
  envelope: "收到了对端站点的审计记录",
  trail_gap: "对端站点的第 {first} 至 {last} 条记录在复制前已过期或丢失",
  partner_met: "连接到新建或刚恢复的站点 {site}",
  partner_caught_up: "对端站点已追平，请求重新等待其确认",
  site_loss: ["{?loss.until_ms}站点 {loss.site} 已恢复", "站点 {loss.site} 已宣告失效"],
  site_leave: "站点 {leave.site} 的计划停机进入 {leave.phase} 阶段",
  site_retired: "站点 {site} 已退役",
  conflict: "两个站点对同一对象的修改发生冲突",
  sites_differed: "两个站点有 {buckets} 组数据不一致，已重新发送",
  drill_planned: "安排了一次 {drill.fault} 故障演练",
  checkpoint: "已为截至第 {last} 条的记录签名",
  trail_expired: "截至第 {last} 条的记录已超过 {retention_days} 天的保留期，予以删除",
  segment_begun: "上一个审计分段的起始时间晚于当前时间，已另起分段",
};
