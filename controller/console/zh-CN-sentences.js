// @ts-check
// The controllers' other refusals and warnings in Chinese. sentences.js explains the notation.

export const SENTENCES = {
  // What the replicated state refuses.
  "there is no key {0}": "API Key {0} 不存在",
  "key {0} already exists": "API Key {0} 已存在",
  "key {0} is revoked": "API Key {0} 已吊销",
  "there is no project {0}": "项目 {0} 不存在",
  "there is no model revision {0}": "模型版本 {0} 不存在",
  "there is no deployment {0}; see izar models list": "模型服务 {0} 不存在",
  "turn {0} is already recorded": "请求 {0} 已有记录",
  "there is no open turn {0}": "没有进行中的请求 {0}",
  "there is no tenant {0}": "租户 {0} 不存在",
  "project {0} belongs to tenant {1}": "项目 {0} 属于租户 {1}",
  "there is no alias {0}": "别名 {0} 不存在",
  "{0} is already the name of a deployment": "已有名为 {0} 的模型服务",
  "{0} is an alias; remove it first (izar models unalias {1})": "{0} 是别名，请先执行 izar models unalias {1}",
  "alias {0} points to {1}; point it elsewhere or remove it first": "别名 {0} 指向 {1}，请先修改或删除该别名",
  "the plan is based on one that has since been replaced": "所依据的调度计划已被替换",
  "the limit of {0} {1} has been reached": "已达上限：最多 {0} 个{*1}",
  tenants: "租户",
  projects: "项目",
  keys: " API Key",
  models: "模型",
  deployments: "模型服务",
  "replicas of a deployment": "模型副本",
  "word lists": "敏感词表",
  silences: "静默",
  "the same request was already sent, as turn {0}": "相同的请求已发送过，ID 为 {0}",
  "another request already used this idempotency key, as turn {0}": "该幂等键已被请求 {0} 使用",
  "GPU {0} is neither cordoned nor quarantined; see: izar gpus": "GPU {0} 既未停止调度，也未隔离",
  "GPU {0} is quarantined: only an operator can release it": "GPU {0} 已隔离，只能由运维人员解除",
  "the limit on concurrent agent repairs has been reached": "同时修复的节点代理数已达上限",
  "the state of GPU {0} has changed since its repair was chosen": "确定修复方式后，GPU {0} 的状态已变化",
  "GPU {0} has reached its daily repair limit": "GPU {0} 当日的修复次数已达上限",
  "there is no open repair {0}": "没有进行中的第 {0} 号修复",
  "{0} was changed at the same time by another command; check it (izar models list) and try again":
    "{0} 同时被其他操作修改，请确认后重试",
  "this needs feature level {0}, and the cluster stays at {1} until every node is upgraded and no controller holds the level; see: izar level":
    "此功能需要功能级别 {0}，集群当前为 {1}。请升级所有节点，并解除级别锁定，详见 izar level",
  "key {0} is active: revoke it first (izar keys revoke {1})": "{0} 仍然有效，请先吊销（izar keys revoke {1}）",
  "the tenant has reached its limit of {0} recent idempotency keys": "租户近期的幂等键已达上限 {0}",
  "revision {0} is used by {1}; deploy another revision or draft there, or undeploy it first":
    "{1} 正在使用模型版本 {0}，请先为其更换模型，或删除该模型服务",
  "key {0} is a bearer key; to replace it, create another one and revoke this one":
    "{0} 是 Bearer API Key，如需更换，请新建后再将其吊销",
  "key {0} already has two secrets; retire the older one first (izar keys retire {1})":
    "{0} 已有两个 Secret，请先停用旧的（izar keys retire {1}）",
  "key {0} has only one secret; add another one first (izar keys rotate {1})":
    "{0} 只有一个 Secret，请先轮换（izar keys rotate {1}）",
  "the nonce has already been used": "该 nonce 已被使用",
  "the request's timestamp is too old": "请求的时间戳已过期",
  "there is no context {0}": "对话 {0} 不存在",
  "another turn of this context is running": "该对话的另一个请求正在执行",
  "the conversation is at its limit of 1,000 turns or 16 MiB; start a new one":
    "对话已达 1,000 轮或 16 MiB 的上限，请开始新对话",
  "the tenant's conversations and files are at their limit of {0} MiB": "租户的对话和文件已达 {0} MiB 的上限",
  "the project is at its limit of {0} background requests without an answer (failed and cancelled ones count until they are deleted)":
    "项目中尚无回答的后台请求已达上限 {0}；失败和已取消的请求在删除前也计入",
  "there is no such silence; see izar alerts list": "该静默不存在",
  "project {0} has no word list": "项目 {0} 没有敏感词表",
  "there is no legal hold {0}": "法律保全 {0} 不存在",
  "legal hold {0} has another reason, or keeps older records; choose another name, or set replace":
    "法律保全 {0} 的原因不同，或保留了更早的记录。请换一个名称，或设置 replace",
  "project {0} has texts in the audit trail, which legal hold {1} keeps; release it first":
    "项目 {0} 的审计全文受法律保全 {1} 保护，请先解除保全",
  "there is no item {0}": "对象 {0} 不存在",
  "it has already ended": "该任务已结束",
  "another command changed the controllers at the same time; see izar controllers list":
    "控制器成员同时被其他操作修改，请查看 izar controllers list",
  "another request changed the same thing at the same time; check it and try again":
    "该对象同时被其他请求修改，请确认后重试",
  "key {0} or its project has expired": "{0} 或其所属项目已过期",
  "the scopes of key {0} or its project do not allow this": "此操作超出 {0} 或其所属项目的权限范围",

  // Why a hosted model fails its probe.
  "the hosted model {0} fails its probe: the provider {1}": "托管模型 {0} 探测失败：服务商{*1}",
  "cannot be reached: {0}": "无法连接：{0}",
  "cannot be reached through its proxy: {0}; an operator must check proxy, proxy_user and proxy_password_file":
    "无法经代理连接：{0}。请检查 proxy、proxy_user 和 proxy_password_file",
  "cannot be reached: {0}; an operator must check its certificate and ca": "无法连接：{0}。请检查其证书和 ca",
  "closed the connection without an answer: {0}": "未作应答即断开连接：{0}",
  "does not accept Izar's key; an operator must correct its secret_file": "不接受 Izar 的 API Key，请更正 secret_file",
  "does not know the path or the model; an operator must correct its url or models":
    "没有该路径或模型，请更正 url 或 models",
  "says that the account is unpaid, or its balance is used up": "提示账户欠费或余额不足",
  "answered with status {0}: {1}": "返回状态码 {0}",
  "sent no part of the answer for {0} ms": "在 {0} 毫秒内未返回任何内容",
  "cut its stream before the answer was complete": "在回答完成前中断了输出",
  "sent something other than a chat's stream of events": "返回的不是对话事件流",
  "sent something other than a chat completion": "返回的不是对话补全结果",
  "has refused its last {0} probes, and has answered nothing since; an operator must check the account's bill and limits":
    "已连续拒绝 {0} 次探测，其间未回答任何请求。请检查账户的账单和限额",

  // Why a deployment was scaled.
  "requests kept waiting for {0} s": "请求持续排队达 {0} 秒",
  "{0} soon after a drain; for {1} s, the next drain needs a lower load":
    "缩容后不久，{*0}；此后 {1} 秒内，负载须更低才会再次缩容",
  "quiet for {0} s, with {1} requests at once": "低负载已持续 {0} 秒，平均并发请求数为 {1}",
  "{0} needs the room for its minimum": "为满足 {0} 的副本数下限而让出资源",
  "no server has room for the replica": "没有服务器能容纳该副本",

  // Warnings about a deployment, and about alerts.
  "memory and context were not checked, because {0}; see izar models plan later":
    "未能检查内存和上下文长度：{*0}。请稍后做容量评估",
  "its workers will not start, because the model has only {0} heads; use a smaller --split":
    "worker 将无法启动：模型只有 {0} 个注意力头。请减少每个副本的 GPU 或进程数",
  "its workers will not start, because the cache holds {0} tokens; a context of {1} needs {2}":
    "worker 将无法启动：缓存只能容纳 {0} 个 token，而上下文长度为 {1}，需要{*2}",
  "the cache leaves a context of about {0} of the model's {1} tokens; all of them need {2}":
    "模型支持 {1} 个 token 的上下文，但缓存只能容纳约 {0} 个。完整的上下文需要{*2}",
  "nothing better fits the free memory, so the weights are rounded to {0}; see izar models plan for what {1} needs":
    "空闲内存不足以使用 {1}，权重已量化为 {*0}",
  "more precision would fit beside smaller caches, so lower --cache-mib of {0} from {1}, then deploy again with --quant {2}":
    "其他模型服务的缓存减小后可使用更高精度：请调低 {0} 的缓存（现为 {1} MiB），再以 {2} 重新部署",
  "the default cache takes {0} MiB in each process, and holds {1} full contexts; set another size with --cache-mib":
    "默认缓存在每个进程中占用 {0} MiB，可容纳 {1} 个完整上下文。如需调整，请指定缓存大小",
  "4 bits (int4), which makes answers worse": "4 位（int4），回答质量会有所下降",
  "calibrated rounding has no effect, because no weights are rounded to 4 bits":
    "没有权重被舍入为 4 位，因此校准舍入不起作用",
  "free some memory, or add --rounding plain, which loses more quality, because calibrating would leave {0}":
    "校准会导致 {*0}。请释放内存，或改用质量损失更大的普通舍入",
  "8 bits, and the routed experts to 4 (int4-experts)": "8 位，其中路由专家为 4 位（int4-experts）",
  "int4 also rounds attention and shared experts to 4 bits; --quant int4-experts keeps them at 8":
    "int4 会把注意力层和共享专家也量化为 4 位；int4-experts 可使其保持 8 位",
  "the model has no routed experts, so all its weights get 8 bits": "该模型没有路由专家，所有权重均为 8 位",
  "the model does not fit any connected server: {0}": "在线的服务器都无法容纳该模型：{*0}",
  "the draft model has more than half the size of the model, so answers will hardly be faster; use a smaller one, or --draft ngram":
    "草稿模型超过主模型的一半大小，几乎无法提速。请换用更小的，或使用 --draft ngram",
  "cannot notify {0}: {1}": "无法向 {0} 发送告警通知：{*1}",
  "failures in a row: {0}": "已连续发生 {0} 次故障",
  "guard {0} gives no verdict: {1}": "护栏服务 {0} 未返回审核结果：{*1}",
  "it is not in this controller's settings": "此控制器未配置该服务",
  "its reply is not JSON": "响应不是 JSON",
  "Redis is unavailable: {0}": "Redis 不可用：{*0}",
  "cannot send audit records to {0}: {1}": "无法向 {0} 发送审计记录：{*1}",
  "cannot fetch the OIDC provider's keys: {0}": "无法获取 OIDC 身份提供方的公钥：{*0}",
  "cannot export traces ({0}); check the collector and traces.url, which usually ends in /v1/traces":
    "无法导出链路追踪数据（{*0}）。请检查采集器和 traces.url，该地址通常以 /v1/traces 结尾",
  "by the clocks, stored data has passed its retention; see: izar clock":
    "按时钟计算，已有数据超过保留期，详见 izar clock",
  "the server is too slow; check its load": "服务器响应过慢，请检查其负载",
  "{0} cannot be evaluated for {1}: {2}": "无法对 {1} 评估告警规则 {0}：{*2}",
  "{0} cannot be evaluated for {1} and {2} more: {3}": "无法对 {1} 及另外 {2} 个对象评估告警规则 {0}：{*3}",

  // Why a document cannot be read.
  "the file is damaged, or is no {0}: {1}": "文件已损坏，或内容与其格式不符",
  "the {0} is protected by a password; upload a copy without one": "文件有密码保护，请上传不带密码的副本",
  "the PDF has no text, so it is probably a scan; add it to a knowledge base that has a `vision_model`, or run it through OCR first":
    "该 PDF 没有文字，可能是扫描件。请使用配有视觉模型的知识库，或先做 OCR",
  "the PDF's fonts do not say which characters they show; add it to a knowledge base that has a `vision_model`, or run it through OCR first":
    "无法根据该 PDF 的字体确定字符。请使用配有视觉模型的知识库，或先做 OCR",
  "a vision model cannot read an OFD file; convert it to PDF first": "视觉模型无法识别 OFD 文件，请先转换为 PDF",
  "the file is a picture; add it to a knowledge base that has a `vision_model`, or run it through OCR first":
    "该文件是图片。请使用配有视觉模型的知识库，或先做 OCR",
  "the file is {0}; a knowledge base takes PDF, OFD, Word, Excel, PowerPoint, email, CSV, JSON, XML, HTML, Markdown and text":
    "不支持该格式。知识库支持 PDF、OFD、Word、Excel、PowerPoint、邮件、CSV、JSON、XML、HTML、Markdown 和纯文本",
  "the email is encrypted or wrapped in a signature; open it in a mail program, and print it to a PDF":
    "邮件已加密或封装在签名中。请用邮件客户端打开，再打印为 PDF",
  "the file is an OpenDocument saved as plain XML; save it as DOCX, XLSX or PPTX":
    "该文件是纯 XML 形式的 OpenDocument，请另存为 DOCX、XLSX 或 PPTX",
  "reading .doc, .ppt, .rtf, WPS and OpenDocument files needs LibreOffice; install it on every controller, or save the file as DOCX, PPTX or PDF":
    "读取 .doc、.ppt、.rtf、WPS 和 OpenDocument 文件需要 LibreOffice。请在每台控制器上安装，或另存为 DOCX、PPTX 或 PDF",
  "the XML declares entities, which are not expanded; export it without its DOCTYPE":
    "该 XML 声明了实体，Izar 不予展开。请去掉 DOCTYPE 后重新导出",
  "reading the file takes more than five minutes of processor time; split it": "解析所需的 CPU 时间超过 5 分钟，请拆分",
  "the file has more than {0}; split it": "文件内容超过上限，请拆分",
  "{0} has the same content as {1}, which is withdrawn; reinstate that document, or remove it first":
    "文件 {0} 与已停用的文档 {1} 内容相同；请重新启用该文档，或先将其移除",
  "the file has no text": "文件中没有文字",
  "the file has no text that can be read: {0}": "文件中没有可读取的文字",
  "{0} ({1}): {2}": "{*2}",

  // Warnings and mistakes in a word list.
  "line {0}: {1}": "第 {0} 行：{*1}",
  "lines {0}: {1}": "第 {0} 行：{*1}",
  "lines {0} and {1} more: {2}": "第 {0} 行及另外 {1} 行：{*2}",
  "and {0} more": "另有 {0} 处",
  "a heading with full-width brackets or in quotes": "标题使用了全角括号或带有引号",
  "a comment": "含有注释",
  numbering: "含有编号",
  "separators between terms": "词之间有分隔符",
  columns: "含有多列",
  "perhaps several terms, a remark or a heading": "可能是多个词、备注或标题",
  "this looks like a regular expression": "这像是正则表达式",
  "a kind of personal number below the heading": "个人号码类型写在了标题行之下",
  "write out the terms, or name personal numbers in a heading, such as `[personal] mask mobile-number`":
    "请逐个写出各词。如需识别个人号码，请在标题行中指定，例如 [personal] mask mobile-number",
  "this looks like a regular expression, which a list cannot have; {0}": "词表不支持正则表达式；{*0}",
  "write `[NAME] VERDICT`, optionally followed by `input` or `output`, and by any of {0}":
    "标题行应写作“[名称] 处置方式”，其后可加 input 或 output，以及{0}中的任意几项",
  "it begins a category": "已按类别标题处理",
  "it is left out; if it belongs to a term, put that in double quotes":
    "已略过。如果它是词的一部分，请给整个词加双引号",
  "each part is a term; to keep a phrase whole, put it in double quotes": "已拆分为多个词。如需整体匹配，请加双引号",
  "keep only the terms, each on its own line": "请只保留敏感词，每行一个",
  "it is allowed only as a whole": "只有整体出现时才会放行",
  "put each term on its own line, or the phrase in double quotes": "请每行写一个词，或给短语加双引号",
  "the recording contains a term that this project's word list blocks (category {0})":
    "录音中含有本项目词表拦截的内容（类别 {0}）",
  "the file was not read, because this server cannot confine its parser with {0}; an operator must enable that, or set reader.allow_unconfined (docs/documents.md)":
    "本服务器无法用 {0} 隔离解析进程，因此未读取该文件。请运维人员启用该功能，或设置 reader.allow_unconfined（见 docs/documents.md）",
  "the operation `files`, which the tokens of an upload need in a project with a word list":
    "“文件”操作（在设有词表的项目中，获取已上传文件的 token 需要该权限）",
  "terms need a heading, such as `[secrets] block`": "词的前面须有标题行，例如 [secrets] block",
  "a term needs a letter or a digit; symbols are ignored": "词须包含文字或数字，符号不参与匹配",
  "a term is limited to {0} letters; put each on its own line": "每个词最多 {0} 个字，请每行写一个词",
  "there is already a category {0}": "类别{0}已存在",
  "the list was not accepted:": "词表未通过检查：",
  "the list has no terms": "词表中没有词",
  "a list is limited to {0} KiB": "词表不能超过 {0} KiB",
  "a list is limited to {0} categories": "词表最多有 {0} 个类别",
  "remove the control character {0}": "请删除控制字符 {0}",
  "`[allow]` has no verdict": "[allow] 不能带处置方式",
  "a name has up to {0} bytes of letters, digits, `-` and `_`": "名称最多 {0} 字节，只能包含文字、数字、- 和 _",
  'put the reply between two `"`': "请给回复内容加半角双引号",
  "only `refuse` has a reply": "只有 refuse 可以带回复内容",
  "{0} is not a verdict; use block, refuse, mask, pseudonymize or flag":
    "{0}不是处置方式，请使用 block、refuse、mask、pseudonymize 或 flag",
  "`pseudonymize` applies only to prompts; remove `output`": "pseudonymize 只作用于提示词，请删除 output",
  "this term is allowed in line {0}, so it would never be found; remove one of them":
    "第 {0} 行已把该词列为例外，它不会命中。请删除其中一处",
};

/** What libraries and the operating system say. */
export const FOREIGN = {
  "invalid IP address syntax": "不是有效的 IP 地址或网段",
  "invalid value: integer {0}, expected {1}": "{0}超出 {1} 的取值范围",
  "invalid type: floating point {0}, expected {1}": "{0}不是 {1} 范围内的整数",
  "No such file or directory (os error 2)": "文件或目录不存在",
  "Permission denied (os error 13)": "没有访问权限",
  "No space left on device (os error 28)": "磁盘已满",
  "Read-only file system (os error 30)": "文件系统为只读",
  "Network is unreachable (os error 101)": "网络不可达",
  "Connection reset by peer (os error 104)": "连接被对方重置",
  "Connection refused (os error 111)": "连接被拒绝",
  "failed to lookup address information": "域名解析失败",
  "{0} (exit status: {1})": "{*0}（退出码 {1}）",
  "{0} (signal: {1} ({2}))": "{*0}（信号 {1}，{2}）",
};
