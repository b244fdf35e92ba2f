// @ts-check
// What is wrong with a replica, a GPU, a quota or a site, in Chinese. sentences.js explains the notation.

export const DETAILS = {
  // Why a replica has no place.
  "{0} without a place: {1}": "{0} 个副本无法调度：{*1}",
  "no agent is connected": "没有在线的节点代理",
  "no agent states its memory": "没有节点代理上报内存",
  "a replica needs {0} servers, and there is room on {1}": "每个副本需要 {0} 台服务器，只有 {1} 台能容纳",
  "the controller is still reading the model's sizes": "控制器仍在读取模型的大小",
  "the controller does not have all of the model's files yet": "控制器尚未取得全部模型文件",
  "the controller cannot read the model's files ({0})": "控制器无法读取模型文件（{*0}）",
  "is cordoned": "已停止调度",
  "is being drained": "正在排空",
  "is having its GPUs repaired": "正在修复 GPU",
  "is still checking its GPUs": "仍在检查 GPU",
  "is unhealthy ({0})": "状态异常（{*0}）",
  "cannot use its GPUs ({0})": "无法使用其 GPU（{*0}）",
  "has no GPU": "没有 GPU",
  "has no label {0}": "没有标签 {0}",
  "has {0} free GPUs of {1} needed": "有 {0} 张空闲 GPU，需要 {1} 张",
  "has {0} MiB of free memory of {1} MiB needed": "空闲内存为 {0} MiB，需要 {1} MiB",
  "to make room, lower --cache-mib of {0} from {1}": "可调低 {0} 的缓存（现为 {1} MiB）以腾出内存",
  "has room for {0} MiB of model files of {1} MiB needed (see izar models prune)":
    "磁盘只能容纳 {0} MiB 的模型文件，需要 {1} MiB（可执行 izar models prune 清理）",
  "has {0} MiB free on {1} of {2} MiB needed": "{1} 的空闲显存为 {0} MiB，需要 {2} MiB",
  "has given cuda:{0} to {1} (--device cuda chooses free cards; deployments share one if both set --cache-mib)":
    "cuda:{0} 已分配给 {1}（设备选 cuda 可自动选用空闲 GPU；两个模型服务都设置缓存大小后可共用一张）",
  "has no GPU left ({0} in use, {1} unhealthy; deployments share one if both set --cache-mib)":
    "没有剩余的 GPU（{0} 张已占用，{1} 张异常；两个模型服务都设置缓存大小后可共用一张）",
  "has no usable cuda:{0}": "cuda:{0} 不可用",
  "lacks {0} free and healthy GPUs in a row, of one type": "没有 {0} 张编号连续、型号相同的空闲且健康的 GPU",
  "has one already": "已有一个副本",
  "has {0} workers already": "已有 {0} 个 worker",
  "has no [engines.{0}] in agent.toml": "未在 agent.toml 中配置 [engines.{0}]",
  "has another sort of engine under the name {0}; deploy again with --engine {1}":
    "所配置的 {0} 是另一类引擎，请用 --engine {1} 重新部署",
  "does not allow the option {0}; engines.{1}.options in agent.toml is {2}":
    "不允许参数 {0}，agent.toml 中的 engines.{1}.options 为 {2}",
  "has no engines.{0}.address in agent.toml, which a replica on several servers needs":
    "未在 agent.toml 中配置 engines.{0}.address，无法运行跨服务器的副本",

  // What would make a model fit.
  "no server has {0} usable GPUs in a row": "没有服务器具备 {0} 张编号连续的可用 GPU",
  "in {0} it needs {1} MiB {2}, and {3} MiB of that are missing": "精度为 {0} 时，{*2}需要 {1} MiB，还差 {3} MiB",
  "on one GPU": "单张 GPU 的显存",
  "on each of {0} GPUs": "{0} 张 GPU 各",
  "of memory": "内存",
  "for each of {0} processes": "{0} 个进程各",
  "it needs a server with more memory": "需要内存更大的服务器",
  "it would fit {0}": "可以{*0}",
  "{0}, or {1}": "{*0}，或{*1}",
  "with --quant {0} --split {1}": "把精度设为 {0}、每个副本的 GPU 或进程数设为 {1}",
  "{0} (which rounds attention and shared experts to 4 bits too)": "{*0}（注意力层和共享专家也会量化为 4 位）",
  "with --max-context {0}": "把上下文长度设为 {0}",
  "with --max-batch {0}": "把并发请求数设为 {0}",
  "with --cache-mib {0} on an otherwise empty server": "在没有其他模型服务的服务器上把缓存设为 {0} MiB",
  "on a server with {0} such GPUs": "改用有 {0} 张同型号 GPU 的服务器",
  "--cache-mib {0}": "把缓存设为 {0} MiB",
  "--split {0}": "为每个副本分配 {0} 张 GPU",
  "--split {0}, once that many GPUs are free": "在有 {0} 张空闲 GPU 后，将其分配给同一副本",
  "more GPU memory than a connected server has": "显存更大的服务器",

  // Workers.
  "waiting for answers that cannot move: {0}": "正在等待 {0} 个无法迁移的回答生成完毕",
  "still running revision {0}": "仍在运行版本 {0}",
  "it produces {0} tokens/s while its peers produce {1}": "每秒生成 {0} 个 token，其他副本为 {1} 个",
  "no controller is connected": "未连接任何控制器",
  "waiting for a controller to have {0}; if izar models list shows no progress, import it again":
    "正在等待控制器取得 {0}。如果 izar models list 显示没有进展，请重新导入",
  "fetching {0}: {1}": "下载 {0} 时出错：{*1}",
  "no controller can provide the model's key: {0}": "各控制器都无法提供模型的密钥：{*0}",
  "cannot check {0}: {1}": "无法校验 {0}：{*1}",
  "{0} is damaged": "{0} 已损坏",
  "checking the model's files": "正在校验模型文件",
  "the controller did not reply": "控制器没有响应",
  "the controller did not reply in time": "控制器响应超时",
  "model files: {0} % of {1} MB": "模型文件共 {1} MB，已完成 {0} %",
  "plain launches replace graphs, because the worker hung with them; restart the agent to try them again, or set engine.card_graphs = false":
    "worker 使用 CUDA Graph 时曾卡住，现已停用该功能。重启节点代理可再次尝试，也可设置 engine.card_graphs = false",
  "the card did not answer within engine.card_timeout_s": "GPU 未在 engine.card_timeout_s 内响应",
  "a card or a sum over NCCL did not return within engine.card_timeout_s":
    "GPU 或 NCCL 归约未在 engine.card_timeout_s 内返回",
  "PCIe ACS or the IOMMU can block sums between cards: turn them off, or set NCCL_P2P_DISABLE=1 for the agent":
    "PCIe ACS 或 IOMMU 可能阻断 GPU 之间的归约，请将其关闭，或为节点代理设置 NCCL_P2P_DISABLE=1",
  "this agent {0}": "该节点代理{*0}",
  "cannot start {0}: {1}": "无法启动 {0}：{*1}",
  "loading the model": "正在加载模型",
  "calibrating: {0} of {1} layers": "正在校准：共 {1} 层，已完成 {0} 层",
  "calibrating has made no progress for {0} s": "校准已有 {0} 秒没有进展",
  "calibration: {0}": "校准失败：{*0}",
  "its process died": "校准进程异常退出",
  "the tokenizer makes no tokens of the text; deploy with --rounding plain":
    "分词器无法对校准文本分词，请把舍入方式设为 plain 后部署",
  "the tokenizer makes token {0}, but the model has only {1}": "分词器生成了 token {0}，但模型只有 {1} 个 token",
  "loading the n-gram tables: {0} of {1} MiB": "正在加载 n-gram 表：共 {1} MiB，已完成 {0} MiB",
  "loading the n-gram tables has made no progress for {0} s": "n-gram 表的加载已有 {0} 秒没有进展",
  "the n-gram tables need {0} MiB of host memory, but {1} MiB are free, so they stay on disk, and the disk sets the speed":
    "n-gram 表需要 {0} MiB 的主机内存，但空闲内存只有 {1} MiB，因此从磁盘读取，推理速度取决于磁盘",
  "the model was not loaded within {0} s": "模型未能在 {0} 秒内加载完成",
  "loading has made no progress for {0} s": "模型加载已有 {0} 秒没有进展",
  "the model cannot be loaded: {0}": "无法加载模型：{*0}",
  "the model's results are not finite, so it cannot answer: {0}": "模型的计算结果不是有限数值，无法回答：{*0}",
  "deploy it with --cache-type bf16, and if that is not enough, with --quant native or f32":
    "请用 --cache-type bf16 部署，如仍不行，再加 --quant native 或 f32",
  "deploy it with --cache-type f32, and if that is not enough, with --quant f32":
    "请用 --cache-type f32 部署，如仍不行，再加 --quant f32",
  "deploy it with --quant native or f32": "请用 --quant native 或 f32 部署",
  "deploy it with --quant f32": "请用 --quant f32 部署",
  "no format has a wider range, so check its files": "已没有范围更大的格式，请检查模型文件",
  "warning: {0}": "警告：{*0}",
  "rounding to {0} changes the results of {1} by about {2}%: deploy with --quant {3}":
    "舍入为 {0} 后，{1} 的结果偏差约 {2}%。请用 --quant {3} 部署",
  "device {0}": "设备 {0}",
  "this izar-agent is built without {0}: build it with `--features izar-agent/{1}`, or deploy with the device cpu":
    "该 izar-agent 不支持 {0}。请用 --features izar-agent/{1} 重新构建，或把设备改为 cpu",
  "restarted because: {0}": "重启原因：{*0}",
  "the worker died": "worker 异常退出",
  "the worker died before it could load": "worker 在加载前异常退出",
  "the worker died while loading": "worker 在加载时异常退出",
  "the worker answered before it was ready": "worker 尚未就绪就返回了回答",
  "the worker reported twice that it is ready": "worker 重复报告就绪",
  "the worker hangs: no step for {0} ms": "worker 卡住，已有 {0} 毫秒没有进展",
  "the worker was stopped": "worker 已停止",
  "the worker was stopped by a signal": "worker 被信号停止",
  "the worker runs another revision of the model": "worker 运行的是其他模型版本",
  "the worker is not ready": "worker 尚未就绪",
  "the worker is ready": "worker 已就绪",

  // GPUs.
  "GPU {0} is {1}: {2}": "GPU {0} {*1}：{*2}",
  "GPU {0} is held ({1}), but NVML is not installed": "GPU {0} 已停用（{*1}），但未安装 NVML",
  missing: "已丢失",
  "its GPUs have not been read yet": "尚未读取 GPU 状态",
  "its GPUs are being repaired": "正在修复 GPU",
  "its GPUs cannot be read: {0}": "无法读取 GPU 状态：{*0}",
  "waiting for the controllers to say whether it is held": "正在等待控制器确认其是否已停用",
  "NVML has not answered for {0} s": "NVML 已有 {0} 秒没有响应",
  "{0} GPUs are expected, but NVML is not installed": "应有 {0} 张 GPU，但未安装 NVML",
  "{0} of {1} expected GPUs found": "应有 {1} 张 GPU，只找到 {0} 张",
  "it was reset": "已重置",
  "before: {0}": "此前：{*0}",
  "the fault is gone": "故障已消失",
  "the server was restarted": "服务器已重启",
  "it cannot be reached": "无法访问",
  "the driver no longer reports anything about it": "驱动不再报告其状态",
  "the driver refuses it until it is reset": "重置之前，驱动拒绝使用该 GPU",
  "the driver asks for a restart of the server": "驱动要求重启服务器",
  "the driver asks for a reset (recovery action {0})": "驱动要求重置（恢复动作 {0}）",
  "the driver asks for recovery action {0}": "驱动要求执行恢复动作 {0}",
  "the driver does not report its utilization; check it with nvidia-smi, or disable the rule":
    "驱动未报告利用率。请用 nvidia-smi 检查，或停用该规则",
  "{0} program errors within an hour": "一小时内出现 {0} 次程序错误",
  "a high rate of corrected errors (Xid 92) twice within a day": "一天内两次出现大量可纠正错误（Xid 92）",
  "its memory has no spare rows left for a bad one": "显存已没有可替换坏行的备用行",
  "{0} uncorrected memory errors": "{0} 次不可纠正的显存错误",
  "{0}, which were contained (Xid 94)": "{*0}，影响未扩散（Xid 94）",
  "a bad row of its memory waits for a reset; reset it within a day": "显存坏行须重置后才能替换，请在一天内重置",
  "{0} corrected memory errors within an hour": "一小时内出现 {0} 次可纠正的显存错误",
  "{0} replays on the PCI bus within a minute": "一分钟内 PCI 总线重传 {0} 次",
  "{0} checksum errors on NVLink within 10 s": "10 秒内出现 {0} 次 NVLink 校验错误",
  "its hardware throttled itself {0} times within 10 minutes": "10 分钟内硬件降频 {0} 次",
  "its hardware throttled itself for {0} of 10 minutes": "10 分钟内硬件降频达 {0} 分钟",
  "at least {0} °C for {1} minutes": "温度不低于 {0} °C 已有 {1} 分钟",
  "process {0} uses it but does not belong to Izar": "被 Izar 以外的进程 {0} 占用",
  "ECC is off, so memory errors go unnoticed": "ECC 已关闭，无法发现显存错误",
  "persistence mode is off": "持久模式已关闭",
  "Xid {0}": "错误 Xid {0}",
  "Xid {0} is unknown": "未知错误 Xid {0}",
  "it fell off the bus": "掉卡",
  "the driver's own error": "驱动内部错误",
  "an uncorrected memory error": "不可纠正的显存错误",
  "an NVLink error": "NVLink 错误",
  "an NVLink error again, within a day of a reset": "重置后一天内再次出现 NVLink 错误",

  // Quotas.
  "calls_per_day: {0} / {1}": "今日已调用 {0} 次，配额为 {1} 次",
  "used up, so requests are refused": "配额已用尽，请求将被拒绝",
  "tokens_per_day: {0} / {1}": "今日已使用 {0} 个 token，配额为 {1} 个",
  "tokens_per_month: {0} / {1}": "本月已使用 {0} 个 token，月度预算为 {1} 个",

  // Whether a site could carry on alone.
  "the other site does not answer": "对端站点没有响应",
  "a controller did not answer in time": "有控制器未及时响应",
  "a controller is slow, or has no quorum": "有控制器响应缓慢，或失去了多数派",
  "it has not received the latest changes": "尚未收到最新的变更",
  "it has not received all of the other site's data yet": "尚未收到对端站点的全部数据",
  "none of its controllers takes requests": "其控制器均不接受请求",
  "the other site has wrapped nothing under key {0}": "对端站点尚未用密钥 {0} 封装过样本，无法核对",
  "not all KMS keys have been tried yet": "尚未检查完全部 KMS 密钥",
  "on controller {0}, {1}": "控制器 {0}：{*1}",
  "controller {0} cannot unwrap a data key, so the sites may have different keys named {1}: {2}":
    "控制器 {0} 无法解封数据密钥，两个站点名为 {1} 的密钥可能不同：{*2}",
  "the settings of controller {0} have no hosted model {1}": "控制器 {0} 的配置中没有托管模型 {1}",
  "no controller has the weights of deployment {0}": "各控制器都没有模型服务 {0} 的权重",
  "no controller has the weights of this previous revision": "各控制器都没有这一旧模型版本的权重",
  "there is no room for deployment {0}: {1}": "没有足够的资源运行模型服务 {0}：{*1}",
  "deployment {0} has {1} of {2} replicas ready": "模型服务 {0} 的 {2} 个模型副本中有 {1} 个就绪",
  "deployment {0} cannot answer yet": "模型服务 {0} 尚不能处理请求",
  "no site has the lack {0}; use its whole name, as izar sites shows it":
    "没有站点存在缺项{0}。请使用 izar sites 显示的完整名称",

  // The other site.
  "this controller's configuration has no [partner]; add it, or declare the other site lost":
    "该控制器的配置中没有 [partner]。请添加，或宣告对端站点失效",
  "controller {0}: site {1} is retired and cannot return; destroy its disks. A new site needs another name":
    "控制器 {0}：站点 {1} 已退役，无法重新加入，请销毁其磁盘。新站点须使用其他名称",
  "site {0} answers, but has no quorum": "站点 {0} 有响应，但失去了多数派",
  "controller {0}: its clock differs by {1} ms; check NTP at both sites":
    "控制器 {0} 的时钟偏差为 {1} 毫秒，请检查两个站点的 NTP",
  "controller {0}: it runs version {1}, and this one {2}; finish the upgrade":
    "控制器 {0} 的版本为 {1}，本控制器为 {2}。请完成升级",
  "the leader could not read {0} stored texts, such as one of {1} in project {2}; repair or restore the tenant's storage, or delete the conversations":
    "Leader 无法读取 {0} 条已保存的文本，如项目 {2} 的 {1}。请修复或恢复该租户的存储，或删除这些对话",
  "{0} audit records of earlier lives have not arrived from site {1}; keep its disks and backups":
    "还有 {0} 条以往各代的审计记录未从站点 {1} 传来。请保留该站点的磁盘和备份",
  "{0} exceeded its quota {1} {2}, with {3} of {4} {5}": "{*0} 在 {2} 超出配额，已用 {3}，限额 {4}（{*5}）",
  "unless the quota was lowered, a site had spent a part that the other could not know of when it took over. See: izar usage":
    "如果配额没有调低过，则是一个站点接管时，另一站点已用掉一部分配额而未能同步",
  calls: "调用次数",
  tokens: "Token 数",
  "key {0}": "API Key {0}",
  "project {0}": "项目 {0}",
};
