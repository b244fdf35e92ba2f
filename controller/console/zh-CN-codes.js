// @ts-check
// The Chinese texts of what a controller names by a code.

/**
 * The API's errors. The first sentence says what happened, and the others what to do.
 * @type {Record<string, string>}
 */
export const CODES = {
  batch_cancelled: "该行得到回答之前，任务已被取消。",
  batch_expired: "该行得到回答之前，任务已超时。重新提交该行。",
  batch_failed: "该行得到回答之前，任务已失败。原因见任务的 errors。",
  body_too_large: "请求体超过上限。减少内容。",
  body_too_slow: "请求体传输过慢。检查网络后重试。",
  class_not_allowed: "X-Izar-Class 高于项目的优先级。去掉该请求头。",
  clock_skew: "签名请求的时间戳偏差超过 300 秒（40102）。校准时钟后重新签名。",
  content_filter: "内容被项目的敏感词表或安全护栏拦截。请修改措辞。",
  changed_meanwhile: "该知识库或文档同时被其他请求修改。请重新读取后再修改。",
  context_busy: "该会话的另一个请求正在执行或刚刚结束。稍后重试。",
  context_length_exceeded: "输入超出模型的上下文长度。请缩短输入，或开始新对话。",
  context_not_found: "会话不存在、已过期或已删除。开始新的会话。",
  deadline_unreachable: "无法在截止时间前完成回答。减少 token 数，或放宽截止时间。",
  request_crashes_workers: "该请求已三次导致 worker 崩溃，最长 30 分钟内会被拒绝。修改或缩短请求，并告知运维人员。",
  disk_full: "控制器的磁盘将满，数据未保存。请运维人员释放空间。",
  duplicate_custom_id: "custom_id 与前面某一行重复。改为唯一的值。",
  empty_file: "文件中没有请求。",
  expired_api_key: "API Key 或其项目已过期。请运维人员延期。",
  files_indexing: "文件列表正在建立索引，常见于升级或更换主密钥之后。几分钟后重试。",
  guard_unavailable: "项目的安全护栏未给出有效判定。稍后重试；持续出现时联系运维人员。",
  idempotency_full: "租户的幂等键份额已用完。稍后重试，或不带幂等键。",
  idempotency_in_progress: "使用该幂等键的首个请求尚无输出。稍后重试。",
  idempotency_lost: "首次的回答无法复现。换用新的幂等键。",
  idempotency_mismatch: "该幂等键已用于其他请求。换用新的键。",
  insufficient_quota: "当日剩余配额不足。请调低 token 上限，等到次日，或申请提高配额。",
  internal_error: "模型或服务器无法处理该请求，重试无效。把请求 ID 提供给运维人员。",
  interrupted: "回答中断。续传或重发请求。",
  invalid_api_key: "API Key 不存在或已被吊销。核对后重试，或申请新的。",
  invalid_encoding: "文件是压缩格式或使用了其他编码。另存为 UTF-8 编码的 JSON Lines。",
  invalid_file: "该文件无法加入知识库。请处理后重新添加。",
  invalid_job: "该微调任务无法执行。请处理后重新创建。",
  invalid_json_line: "该行不是一个完整的 JSON 对象。把每个请求写在一行内。",
  invalid_metrics_token: "访问 /metrics 须使用 api.metrics_token_sha256 对应的令牌，不能使用 API Key。",
  invalid_signature: "签名请求缺少请求头或签名有误（客户端收到 40101）。检查 SecretKey 和待签名字符串。",
  invalid_value: "填写的内容有误、缺失或超出范围。请修改后重试。",
  line_too_long: "该行超过长度上限。缩短该请求。",
  memory_share: "API Key 或租户已用完其控制器内存份额。等部分请求结束后重试。",
  method_not_supported: "该接口不支持此 HTTP 方法。查看 /openapi.json。",
  metrics_not_shown: "该端口未开放指标。使用 izar metrics，或配置 api.metrics_token_sha256。",
  mismatched_url: "该行的 url 与任务的 endpoint 不一致。不同接口须分别提交。",
  missing_api_key: "请求没有携带 API Key。请重新登录。",
  missing_required_parameter: "该行缺少 custom_id、method、url 或 body。",
  model_not_found: "模型不存在。请核对名称，或换用其他模型。",
  no_replica_ready: "没有合适的模型副本就绪。稍后重试；持续出现时查看 izar models list。",
  nonce_used: "签名请求的 nonce 已被使用（40103）。每次尝试都用新的 nonce 签名。",
  not_found: "项目中没有该 ID 对应的文件、知识库等对象。核对 ID 和 API Key 所属的项目。",
  object_store_unavailable: "对象存储不可用。稍后重试；持续出现时联系运维人员。",
  out_of_scope: "请求超出 API Key 或项目的权限范围。请运维人员授权。",
  overloaded: "控制器或站点的内存、请求数已达上限。稍后重试。",
  provider_not_allowed: "该项目无权把这些内容发往托管服务商。请安全管理员授权。",
  provider_unavailable: "托管服务商未能完成回答。稍后重试；持续出现时联系运维人员。",
  queue_full: "排队的请求或任务过多，或等待时间会过长。稍后重试，或增加模型副本。",
  rate_limit_exceeded: "API Key 或项目的并发数、每秒请求数超限。降低频率后重试。",
  replicas_full: "所有模型副本都已满载。稍后重试；持续出现时增加模型副本。",
  server_error: "服务器处理失败。请重试；持续出现时联系运维人员。",
  stopping: "控制器正在停止。向其他控制器重试。",
  storage_full: "租户的存储空间已满。请删除文件或会话。",
  storage_unavailable: "该控制器无法读取已保存的内容或使用检索索引。向其他控制器重试；持续出现时执行 izar doctor。",
  too_many_requests: "文件中的请求过多。拆分文件。",
  unavailable: "请求无法记录（例如控制器失去多数派），或暂时无法获取加密密钥。稍后重试；持续出现时执行 izar doctor。",
  unknown_stream: "无法从该 ID 续传。如果只发送了 ID，请连同原请求一起重发；否则重新开始。",
  unknown_url: "接口不存在。请检查地址。",
  unsupported_parameter: "Izar 或该模型不支持某个字段。去掉该字段，或换用其他模型。",
};

/**
 * For a sentence of the admin API that is not known, such as a newer controller's. 0 stands for no status.
 * @type {Record<number, string>}
 */
export const STATUSES = {
  0: "控制器报告了需要留意的情况。",
  400: "填写的内容有误。请修改后重试。",
  401: "API Key 或令牌未通过验证。",
  403: "您无权执行此操作。请联系安全管理员。",
  404: "找不到所指的对象。请核对名称。",
  409: "当前状态下无法执行此操作。",
  500: "控制器内部出错。请查看其日志。",
  503: "集群或其依赖的服务暂不可用。稍后重试；持续出现时执行 izar doctor。",
};

/**
 * The warnings about a document: what is counted, and what follows from it.
 * @type {Record<string, [string, string]>}
 */
export const GAPS = {
  damaged_pages: ["内容或字体损坏的页", "文字可能缺失，请重新导出文件"],
  damaged_scans: ["无法解码的扫描页", "已略过，请重新扫描"],
  damaged_parts: ["邮件中损坏或不完整的部分", "文字可能缺失，请重新保存邮件"],
  unread_emails: ["已加密或无法读取的邮件", "已略过，请用邮件客户端打开，再打印为 PDF"],
  unread_pages: ["识别结果为空、被截断或不断重复的扫描页", "已略过，请重新扫描，或换用更大、上下文更长的视觉模型"],
  blank_pages: ["疑似空白的页", "已略过"],
  pages_without_text: ["文字很少或没有文字的页", "如果是扫描件，请使用配有视觉模型的知识库，或先做 OCR"],
  unmapped_characters: ["无法根据字体确定的字符", "请换用其他字体导出，或先做 OCR"],
  undecodable_bytes: ["不符合文件编码的字节", "请以 UTF-8 编码重新导出"],
  right_to_left: ["从右向左书写的字符", "顺序可能颠倒，请改为上传该 PDF 的源文件"],
  unclear_layout: ["分栏或表格结构不清晰的页", "各行可能错位，请改为上传该 PDF 的源文件"],
  raised_numbers: ["可能是指数、也可能是注释标号的上标数字", "已按指数保存，写在 ^ 之后"],
  table_heads: ["无法确定表头的表格", "请核对解析结果；把表头加粗，并为每一列命名"],
  repeated_names: ["多个数值同名的记录", "请核对解析结果，并为每一列或每个字段取不同的名称"],
  white_text: ["背景色不明的白色字符", "已保留；如果本应隐藏，请将其删除"],
  ragged_rows: ["字段数与其他行不一致的行", "请检查分隔符和引号"],
  formulas_without_values: ["没有保存计算结果的公式", "请用表格软件打开后重新保存"],
  cell_formats: ["未能读取格式的工作表", "百分比会显示为小数，隐藏和带删除线的单元格也会读入，请另存为 XLSX"],
  number_formats: ["数字格式无法识别的单元格", "只保存了原始数值，不含格式中的单位和倍率，请改用更简单的格式"],
  embedded_objects: ["未读取的内嵌文件或对象", "请单独上传"],
  pictures: ["可能含有文字的图片", "其中的文字须先做 OCR；视觉模型只识别几乎没有可提取文字的页"],
  comments: ["批注", "已略过"],
  struck_text: ["带删除线的字符", "已略过"],
  hidden_text: ["隐藏的字符", "已略过"],
};
