// @ts-check
// The admin API's refusals in Chinese. sentences.js explains the notation.

export const REFUSALS = {
  // Any call.
  "there is no {0} /{1}": "该控制器没有接口 {0} /{1}，请确认各控制器的版本一致",
  "cannot read the body: {0}": "无法读取请求体：{*0}",
  "the body": "请求体",
  "the body contains the secret of an API key, so nothing was changed; name a key by its id":
    "填写的内容含有 API Key 的 Secret，因此未做任何变更。请改用 API Key 的 ID",
  "the URL contains the secret of an API key; name a key by its id, or send the secret in the body of POST /v1/keys/revoke or /v1/keys/identify":
    "请求地址含有 API Key 的 Secret，请改用 API Key 的 ID",
  "the cluster cannot commit changes right now: {0}": "集群暂时无法提交变更，请确认多数控制器在线：{*0}",
  "this controller is stopping": "该控制器正在停止",
  "this controller's disk is far behind": "该控制器的磁盘写入严重滞后",
  "the object store is unavailable: {0}": "对象存储不可用：{*0}",
  "the disk of {0} on controller {1} is nearly full ({2} MiB above its reserve), so new data is refused; make room there, or delete stored data":
    "控制器 {1} 上{*0}所在的磁盘将满（除预留空间外仅剩 {2} MiB），不再接收新数据。请释放空间，或删除已保存的数据",
  "the data directory": "数据目录",
  "the model files": "模型文件",
  "cannot use key {0} of the KMS: {1}": "无法使用 KMS 密钥{0}：{*1}",
  "this controller's configuration has no [kms] table": "该控制器的配置中没有 [kms]",
  "it did not answer within {0} s": "{0} 秒内没有响应",
  "it is damaged, or was encrypted under another master key": "已损坏，或由其他主密钥加密",

  // Warnings about a change.
  "this stops the only replica of {0}, because there is no room for a second; requests are refused while the old worker finishes its answers, for up to 15 minutes, and until the new worker is ready":
    "资源不足以同时运行新旧 worker，此变更会先停止 {0} 唯一的模型副本；旧 worker 完成剩余回答期间（最多 15 分钟）以及新 worker 就绪前，请求会被拒绝",
  "{0} takes free GPUs; to keep a model on CPUs, deploy it with --device cpu":
    "{0} 将使用空闲的 GPU。如需在 CPU 上运行模型，请在部署时将设备指定为 cpu",
  "this stops every replica of {0}": "此变更会停止 {0} 的全部模型副本",
  "the n-gram tables need {0} MiB of host memory on {1}, but {2} MiB are free, so they may stay on disk, and then the disk sets the speed":
    "n-gram 表需要 {1} 上 {0} MiB 的主机内存，但空闲内存只有 {2} MiB，因此可能留在磁盘上，届时推理速度取决于磁盘",
  "there are adapters for the model that {0} served before; unless this one has the same weights, they will fail or answer poorly, so give a merged or retrained model its own --name": "{0} 原先的模型带有 LoRA 适配器；除非新模型的权重与之相同，否则这些适配器会失效或回答质量下降。请为合并或重新训练过的模型另起名称（--name）",
  "{0} changes from {1} to {2}; requests that need the old kind will fail":
    "{0} 将由{*1}变为{*2}，依赖原类型的请求将会失败",
  "a model with vision": "视觉模型",

  // Values in forms.
  "{0} is not a name: use 1 to 63 of a-z 0-9 . _ - and begin with a letter or digit":
    "{0}不能用作名称。请使用 1 至 63 个小写字母、数字或 . _ -，并以字母或数字开头",
  "{0} is not a model's name: use 1 to {1} of a-z A-Z 0-9 . _ - and begin with a letter or digit; / stands between parts, as in org/Name":
    "{0}不能用作模型名称。请使用 1 至 {1} 个字母、数字或 . _ -，并以字母或数字开头；各段用 / 分隔，如 org/Name",
  "{0} is not a turn id: `turn_` and 32 hexadecimal digits are needed":
    "{0}不是请求 ID，应为 turn_ 加 32 位十六进制数字",
  "{0} is not in {1}..={2}": "{0} 超出范围，应为 {1} 至 {2}",
  "{0} is not 0 or in {1}..={2}": "{0} 超出范围，应为 0 或 {1} 至 {2} 字节",
  "{0} is more than {1}": "{0} 超过上限 {1}",
  "{0} is not one of {1}": "{0}无效，可选值为 {1}",
  "{0} has {1} characters; use at most {2}": "{0}有 {1} 个字符，最多允许 {2} 个",
  "{0} bytes; use at most {1}": "长度为 {0} 字节，最多允许 {1} 字节（一个汉字通常占 3 字节）",
  "use one line of at most {0} bytes": "只能填写一行，最多 {0} 字节",
  "use one line of at most {0} characters, without control characters":
    "只能填写一行，最多 {0} 个字符，且不能包含控制字符",
  "use 1 to {0} entries": "请填写 1 至 {0} 项",
  "{0} would allow all of {1}; write that, or correct the prefix length": "{0} 会放行整个 {1}。请直接填写该网段，或更正前缀长度",
  "use 1 to {0}": "应为 1 至 {0}",
  "the length of {0}": "{0} 的长度",
  "control characters are not allowed": "不能包含控制字符",
  "{0} must be a date such as 2026-12-24, not {1}": "{0}应为日期，如 2026-12-24，而不是 {1}",
  "{0} is not a time; use 1h, 7d, 2026-12-24 or 2026-12-24T09:30:00+08:00":
    "{0}不是有效的时间，请写作 1h、7d、2026-12-24 或 2026-12-24T09:30:00+08:00",

  // Signing in, and roles.
  "the key or token is missing or malformed; send `Authorization: Bearer <key or token>`":
    "缺少 API Key 或令牌，或其格式有误。请重新登录",
  "the API key is invalid or revoked": "API Key 不存在或已被吊销",
  "the key or its project has expired; ask an operator to extend it": "API Key 或其项目已过期，请运维人员延期",
  "this is not an API key, which begins with {0}; to accept tokens, configure [admin.oidc]":
    "API Key 应以 {0} 开头。如需使用令牌登录，请配置 [admin.oidc]",
  "this API key has no administrator role; create one that has, with: izar keys create --roles system":
    "该 API Key 没有管理员角色，请执行 izar keys create --roles system 另行创建",
  "this controller reaches no quorum to confirm that the key is still valid; retry, use another controller, or use the admin socket":
    "该控制器联系不上多数派，无法确认 API Key 仍然有效。请重试，或改用其他控制器或管理套接字",
  "this needs the {0} role, which {1} does not have": "此操作需要{*0}角色，{1} 没有该角色",
  "system, security or audit": "任一管理员",
  "{0} needs the audit role too, which {1} does not have": "{*0}还需要审计管理员角色，{1} 没有该角色",
  "turning separation off": "关闭职责分离",
  "giving access to a project's data": "授权访问项目数据",
  "ask root": "请联系 root 用户",
  "create a key with --pending, and have an auditor run: izar keys approve": "请创建待批准的 API Key，再由审计管理员批准",
  "the token's signing key is unknown, and the OIDC provider's keys cannot be fetched (see the controller's log); retry later, or use the admin socket":
    "令牌的签名密钥未知，且无法从身份提供方获取密钥（详见控制器日志）。请稍后重试，或使用管理套接字",
  "the token is not a signed JWT; send the ID token if the provider's access tokens are opaque":
    "该令牌不是带签名的 JWT，请改用 ID 令牌",
  "the token is signed with {0}; have the provider use RS256, PS256 or ES256":
    "令牌的签名算法为 {0}，请在身份提供方改用 RS256、PS256 或 ES256",
  "the token has expired; sign in again": "令牌已过期，请重新登录",
  "the token is not valid yet; check the clocks of the provider and the controller":
    "令牌尚未生效，请检查身份提供方和控制器的时钟",
  "the token is for another application; its `aud` must contain {0}": "该令牌属于其他应用，其 aud 须包含 {0}",
  "the token is from another issuer; sign in at {0}": "该令牌来自其他签发方，请在 {0} 登录",
  "the token has no {0}; have the provider add it": "令牌缺少{0}，请在身份提供方添加",
  "the token is malformed or its signature does not match; sign in again": "令牌格式有误或签名不符，请重新登录",
  "the provider does not list the token's signing key; sign in again": "身份提供方未公布该令牌的签名密钥，请重新登录",
  "the provider left out the claim {0} because there are too many groups; have it send only those assigned to this application":
    "用户组过多，身份提供方省略了声明{0}。请设置为只发送分配给本应用的组",
  "the token has no claim {0}; have the provider add it, or set admin.oidc.groups_claim":
    "令牌缺少声明{0}，请在身份提供方添加，或设置 admin.oidc.groups_claim",
  "the token's claim {0} is empty": "令牌的声明{0}为空",
  "the token's claim {0} has {1}": "令牌的声明{0}包含 {1}",
  "the token's claim {0} has {1} and {2} more": "令牌的声明{0}包含 {1} 及另外 {2} 项",
  "admin.oidc.roles must name a group exactly": "admin.oidc.roles 中的组名须与之完全一致",
  "{0}, with its slashes (or turn off Keycloak's \"Full group path\")":
    "{*0}，包括斜杠（或关闭 Keycloak 的完整组路径选项）",

  // Keys, projects and tenants.
  "only bearer keys can have roles": "只有 Bearer API Key 可以拥有角色",
  "such a key has no roles, and gets its operations when it is approved":
    "待批准的 API Key 不能拥有角色，其允许的操作在批准时确定",
  "{0} cannot grant the {1} role without having it; ask root to create this key":
    "{0} 自身没有{*1}角色，无法授予该角色。请由 root 用户创建",
  "key {0} is not pending": "{0} 不在待批准状态",
  "the key may still work, so repeat this at another controller: {0}":
    "该 API Key 可能仍然有效，请在其他控制器上重新吊销：{*0}",
  "no key has this secret; it may be retired, removed, or from another cluster":
    "没有 API Key 使用该 Secret。它可能已停用、已删除，或属于其他集群",
  "it is incomplete; {0} letters and digits follow {1} or {2}": "内容不完整，{1} 或 {2} 之后应有 {0} 个字母和数字",
  "give one key at a time": "每次只能填写一个 API Key",
  "has no effect without requests_per_second; set both or lift both": "须与每秒请求数一起设置或一起取消",
  "{0} is unknown; use a name such as Asia/Shanghai": "无法识别{0}，请使用 Asia/Shanghai 这样的名称",
  "use an absolute path, or `default`": "请填写绝对路径或 default",
  "cannot write to {0}: {1}; create it for the controller's user on every controller, and add it to ReadWritePaths= of the unit":
    "无法写入 {0}：{*1}。请在每台控制器上为其运行用户创建该目录，并加入服务单元的 ReadWritePaths=",
  "cannot remove {0}: {1}": "无法删除 {0}：{*1}",
  "it has projects; run izar projects remove {0}": "请先删除其项目，如 {0}",
  "it has keys; run izar keys revoke {0}": "请先吊销其 API Key，如 {0}",
  "it has conversations; run izar contexts remove {0} --all": "其中还有对话，请先执行 izar contexts remove {0} --all",
  "it has files, knowledge bases, batches or tuning jobs; delete them with one of its keys, or erase all of its data with izar projects erase {0}":
    "其中还有文件、知识库、批量任务或微调任务。请用其 API Key 删除，或执行 izar projects erase {0} 擦除全部数据",
  "commands use it when they name no other": "它是各命令的默认值",

  // Guards and hosted providers.
  "project {0} has no guard": "项目 {0} 没有安全护栏",
  "this controller's settings have no [guards.{0}]": "该控制器的配置中没有 [guards.{0}]",
  "add it on every controller": "请在每台控制器上添加",
  "available: {0}": "可选：{0}",
  "the guard gave no usable verdict: {0}": "安全护栏未给出有效判定：{*0}",
  "the connection to it failed": "连接失败",
  "it answered {0}": "对方返回 {0}",
  "it did not answer within {0} ms": "{0} 毫秒内没有响应",
  "its reply is too long or incomplete": "响应过长或不完整",
  "too many checks wait for it": "排队的检查过多",
  "project {0} has no permission for {1}; see izar providers list": "项目 {0} 未获准使用 {1}",
  "this controller's settings have no provider {0}; see izar providers list": "该控制器的配置中没有托管服务商 {0}",
  "this controller's settings have no hosted model {0}; see izar providers list": "该控制器的配置中没有托管模型 {0}",

  // Deployments.
  "there is no {0}; registered: {1}": "{0} 不存在，模型库中有 {1}",
  "there is no {0}; no model is registered": "{0} 不存在，模型库为空",
  "{0} has {1} revisions; use one of {2}": "{0} 有 {1} 个版本，请从 {2} 中选择",
  "several revisions begin with {0}": "有多个模型版本以 {0} 开头",
  "{0} serves revision {1}, but the newest revision of {2} is {3}. Name the revision to use (izar models deploy {4} --name {5} …), or change only the number of replicas (izar models scale {6} N)":
    "{0} 正在使用版本 {1}，而 {2} 的最新版本是 {3}。请指定版本（izar models deploy {4} --name {5} …），或只调整副本数（izar models scale {6} N）",
  "replicas ({0}) is more than max_replicas ({1}); raise the maximum with izar models set --max-replicas, or remove it with 0":
    "副本数 {0} 超过自动扩容上限 {1}，请调高或取消该上限",
  "only language models on Izar's own engine can be calibrated": "只有内置引擎上的语言模型可以校准",
  "only language models can be split; use 1": "只有语言模型可以切分，请填写 1",
  "{0} labels, but at most {1} are allowed": "有 {0} 个标签，最多允许 {1} 个",
  "{0} is empty, longer than {1} bytes or not printable": "{0} 为空、超过 {1} 字节，或含有不允许的字符",
  "there is no site {0}; use {1}": "站点 {0} 不存在，请使用 {1}",
  "there is no site {0}; use {1} or {2}": "站点 {0} 不存在，请使用 {1} 或 {2}",
  "{0} run on a CPU, not on {1}; use auto": "{0} 算子只能在 CPU 上运行，不支持 {1}。请使用 auto",
  "native needs the kernels of a card; use f16, int8 or int4": "native 需要 GPU 算子，请使用 f16、int8 或 int4",
  "bf16 needs the kernels of an NVIDIA card; use f16": "bf16 需要 NVIDIA GPU 算子，请使用 f16",
  "the reference kernels use a single card; use kernels auto": "参考算子只支持单卡，请把 kernels 设为 auto",
  "auto needs a connected server with usable GPUs ({0}); start one, or give a number":
    "auto 需要一台在线且 GPU 可用的服务器（{*0}）。请启动服务器，或填写具体数量",
  "only language models need a plan; {0} take about the size of their files":
    "只有语言模型需要容量评估，{*0}占用的内存与其文件大小相当",
  "echo models": "测试模型",
  "language models": "语言模型",
  "speech models": "语音模型",
  embedders: "向量模型",
  "models for external engines": "外部引擎的模型",
  "{0} is asleep and has no workers; its agents' journals have their last lines":
    "{0} 已休眠，没有 worker。最后的日志见节点代理的 journal",
  "no worker of {0} runs at this site; see izar models list": "本站点没有运行 {0} 的 worker",

  // Drafts.
  "it applies only to Izar's own engine; use --draft none, and --engine-option":
    "只适用于内置引擎，请使用 --draft none，并改填引擎参数",
  "{0} check no proposed tokens; use --draft none": "{*0}不支持投机解码，请使用 --draft none",
  "use --draft ngram, or a draft model": "请使用 --draft ngram 或草稿模型",
  "the model has no draft layers": "该模型没有草稿层",
  "draft layers are not read from GGUF; import the safetensors folder":
    "无法从 GGUF 读取草稿层，请导入 safetensors 目录",
  "it announces draft layers, but the checkpoint has no tensors {0}": "配置中声明了草稿层，但模型权重中没有张量{0}",
  "the draft layers cannot be checked, because {0}; add --draft mtp once the model is served":
    "无法检查草稿层：{*0}。请在模型上线后再加 --draft mtp",
  "{0} cannot propose tokens, like all {1}; use a language model": "{0} 属于{*1}，不能用作草稿模型。请使用语言模型",
  "the controller does not have the tokenizers of {0} and {1} yet; try again":
    "控制器尚未取得 {0} 和 {1} 的分词器，请重试",
  "{0} has another tokenizer than {1}: {2}; use a model of the same family":
    "{0} 与 {1} 的分词器不同：{*2}。请使用同系列的模型",
  "it has {0} tokens, not {1}": "词表大小为 {0}，应为 {1}",
  "its token {0} is {1}, not {2}": "第 {0} 号 token 为 {1}，应为 {2}",
  "it is empty; use ngram, mtp, none or a model": "不能为空，请填写 ngram、mtp、none 或模型名称",
  "{0} is not ngram, mtp, none or a model ({1})": "{0}不是 ngram、mtp、none 或模型名称（{*1}）",

  // External engines.
  "they need an external engine; add --engine": "只适用于外部引擎，请填写推理引擎",
  "the model was imported for an external engine; import it without --engine":
    "该模型是为外部引擎导入的。请重新导入，不要填写推理引擎",
  "only vLLM and SGLang span servers": "只有 vLLM 和 SGLang 支持跨服务器运行",
  "add --engine": "请填写推理引擎",
  "an external engine takes cpu or cuda": "外部引擎只支持 cpu 或 cuda",
  "it applies only to Izar's own engine; use --engine-option": "只适用于内置引擎，请改填引擎参数",
  "this engine chooses its own threads": "该引擎自行决定线程数",
  "{0} is a running server, which keeps its own settings": "{0} 是独立运行的服务，其设置不能在此修改",
  "{0} must be a number of gigabytes, such as 64": "{0} 应为以 GB 计的数字，如 64",
  "they have {0} bytes; the limit is {1}": "共 {0} 字节，上限为 {1}",
  "{0} has the value {1}; use a number or a word, and put anything else into the engine's command in agent.toml":
    "{0} 的值 {1} 无效。只能填写数字或单词，其他内容请写入 agent.toml 中该引擎的命令",
  "external engines serve only language models; use --engine izar": "外部引擎只支持语言模型，请填写 izar",
  "a running server has its own copy of the weights, which Izar cannot keep encrypted; use an engine with a command":
    "独立运行的服务自带权重，Izar 无法为其加密。请使用配置了 command 的引擎",
  "the model was imported without safetensors or GGUF weights, which suits only an engine with a url; import its weights too":
    "该模型导入时不含 safetensors 或 GGUF 权重，只能用于配置了 url 的引擎。请连同权重一起导入",
  "the model was imported without the settings of its image processor; import it again":
    "该模型导入时不含图像处理器的配置，请重新导入",
  "llama.cpp reads only GGUF; import the model's .gguf file": "llama.cpp 只支持 GGUF，请导入模型的 .gguf 文件",
  "vLLM does not read GGUF; import the model's safetensors folder": "vLLM 不支持 GGUF，请导入模型的 safetensors 目录",
  "no connected agent has {0} (there are: {1}); add it to [engines] in agent.toml, and deploy at a site that serves the model":
    "在线的节点代理都没有引擎 {0}（现有：{1}）。请在 agent.toml 的 [engines] 中添加，并在运行该模型的站点部署",
  "engine: {0} {1}": "推理引擎：{0} {*1}",

  // Addresses of models on hubs.
  "this address names no model; use that of a model's page, which has OWNER/NAME":
    "该地址不指向模型。请使用模型页面的地址，其中应含有 OWNER/NAME",
  "this is the address of a data set; use that of a model": "这是数据集的地址，请使用模型的地址",
  "this is the address of a space, which is an application; use that of a model":
    "这是在线应用（Space 或创空间）的地址，请使用模型的地址",
  "this is not the address of a web page; copy it again, or give OWNER/NAME":
    "这不是网页地址。请重新复制，或填写 OWNER/NAME",
  "{0} is neither Hugging Face nor ModelScope; if it is a mirror, give OWNER/NAME, and name the mirror in HF_ENDPOINT or MODELSCOPE_ENDPOINT":
    "{0} 不是 Hugging Face 或 ModelScope。如果它是镜像站，请填写 OWNER/NAME，并用 HF_ENDPOINT 或 MODELSCOPE_ENDPOINT 指定镜像站",
  "a hub's address has no user, password or port; a token belongs in HF_TOKEN or MODELSCOPE_API_TOKEN":
    "模型仓库的地址不能带用户名、口令或端口。令牌请通过 HF_TOKEN 或 MODELSCOPE_API_TOKEN 设置",
  "of the files in a repository's folders, only GGUF files can be pulled; use the address of the model's page":
    "仓库子目录中的文件只有 GGUF 可以拉取。请使用模型页面的地址",
  "the address has {0} bytes; the limit is {1}": "地址长 {0} 字节，上限为 {1}",
  "the address names two revisions or two files; remove one": "地址中指定了两个版本或两个文件，请去掉一个",
  "{0} is not a branch, tag or commit": "{0} 不是有效的分支、标签或提交",
  "the model is named with the revision {0}, but {1} is asked for; leave out one":
    "模型的名称或地址中已指定版本 {0}，与另外填写的 {1} 不一致。请去掉一个",

  // Routes.
  "{0} cannot name a route; use at most 96 of a-z A-Z 0-9 . _ - and begin with a letter or digit":
    "{0}不能用作路由名称。请使用不超过 96 个字母、数字或 . _ -，并以字母或数字开头",
  "route {0}: {1}": "路由 {0}：{*1}",
  "there is no route {0}; see izar routes list": "路由 {0} 不存在",
  "there is no deployment {0}": "模型服务 {0} 不存在",
  "{0} is a route, which has only the option truncate_inputs; set others on its deployments":
    "{0} 是路由，只有 truncate_inputs 一个选项。其他选项请在它的模型服务上设置",
  "route {0} has no weighted target {1}; add it with izar routes set":
    "路由 {0} 没有带权重的目标 {1}，请用 izar routes set 添加",
  "it has more than {0} targets and fall-backs": "目标和备用目标超过 {0} 个",
  "it has no target": "没有目标",
  "all its weights are zero": "权重不能全部为 0",
  "it names {0} twice": "{0} 重复出现",
  "it uses the name {0}; see izar routes": "已占用名称 {0}",
  "it leads to {0}; change or remove the route first": "它指向 {0}，请先修改或删除该路由",
  "change the route first": "请先修改路由",
  "{0} is the name of a deployment and of a hosted model": "模型服务与托管模型重名：{0}",
  "it leads to {0} itself, which is a circle": "不能指向 {0} 自身",
  "{0} is a route or an alias, which could form a circle; name its deployments instead":
    "{0} 是路由或别名，可能形成循环。请直接指定其模型服务",
  "{0} is {1}, but {2} is {3}": "{0} 是{*1}，而 {2} 是{*3}",
  "{0} and {1} are different embedders, whose vectors cannot be compared":
    "{0} 和 {1} 是不同的向量模型，其向量无法比较",
  "a model that has not arrived from the other site": "尚未从对端站点同步的模型",
  "a speech model": "语音模型",
  "a reranker": "重排序模型",
  "a language model": "语言模型",
  "an embedder": "向量模型",

  // Agents, alerts and the audit trail.
  "there is no agent {0}; see izar agents list": "节点代理 {0} 不存在",
  "agent {0} is not being drained": "节点代理 {0} 不在排空中",
  "agent {0} still has replicas; first move them with izar agents drain {1}":
    "节点代理 {0} 上还有模型副本，请先排空 {1}",
  "agent {0} is connected; stop it first": "节点代理 {0} 仍然在线，请先将其停止",
  "this controller has no receivers; add [alerts.mail.NAME] or [alerts.webhooks.NAME] to its configuration":
    "该控制器没有告警接收方，请在配置中添加 [alerts.mail.NAME] 或 [alerts.webhooks.NAME]",
  "there is no rule {0}; see izar alerts rules": "告警规则 {0} 不存在",
  "only turn_opened, called and erased records name a user, route, provider or guard, so these cannot be combined with actor or another event":
    "按终端用户、路由、服务商或护栏搜索时，不能同时指定管理员，或 turn_opened、called、erased 以外的事件",
  "no record of a turn has both its status and its user, deployment, route, provider or guard, so these cannot be combined in a list of records":
    "请求的状态码与终端用户、模型服务、路由、服务商、护栏不在同一条记录中，逐条列出记录时不能同时指定",
  "after: rows are listed only newest first": "按行列出时只能从新到旧排序，不能使用 after",
  "the period must begin before it ends": "起始时间必须早于结束时间",
  "project {0} does not belong to tenant {1}": "项目 {0} 不属于租户 {1}",
  "the texts of {0} have been erased": "请求 {0} 的全文已擦除",
  "{0} is not an HTTP status such as 429, or a class such as 4xx":
    "{0}无效，请填写 429 这样的状态码，或 4xx 这样的范围",
  "this site has no {0} of {1}, but it lacks some earlier records; ask the other site":
    "本站点没有请求 {1} 的 {0}，但它尚缺少部分较早的记录。请到对端站点查询",
  "the audit trail has no {0} of {1}": "审计日志中没有请求 {1} 的 {0}",
  "{0} is not a request id; see the X-Request-Id header or izar turns list":
    "{0}不是请求 ID，请查看 X-Request-Id 响应头或 izar turns list",
  "no controller has a record of request {0}": "各控制器都没有请求 {0} 的记录",
  "{0} (could not ask {1})": "{*0}（未能查询：{*1}）",
  "site {0}": "站点 {0}",
  "use the `next` of the previous page": "请使用上一页返回的 next",
  "this site has been retired, and cannot serve again": "本站点已退役，不能恢复服务",
  "site {0} is retired, so nothing waits for it, and it cannot be declared lost":
    "站点 {0} 已退役，没有任何操作在等待它，不能再宣告其失效",

  // Restoring a project's deleted items.
  "restoring deleted items needs the audit role too, which {0} does not have":
    "恢复已删除的数据还需要审计角色，{0} 没有该角色",
  "cannot restore from this backup: {0}": "无法从该备份恢复：{*0}",
  "read the deleted items in {0}": "读取 {0} 中已删除的数据",
  "it is a backup of another cluster, {0}; this one is {1}": "该备份属于集群 {0}，而本集群是 {1}",
  "the backup is sealed with another master key ({0}), so it is of another cluster, or from before the key was replaced; in that case, give this controller the old key as secrets.previous_master_key":
    "该备份由另一个主密钥（{0}）加密，可能属于其他集群，或创建于更换主密钥之前。如为后者，请把旧密钥配置为该控制器的 secrets.previous_master_key",
  "the backup has an item whose label this version cannot read": "备份中有当前版本无法识别的数据",
  "the backup has more than {0} deleted items; choose some with --only":
    "备份中已删除的数据超过 {0} 项，请用 --only 选择其中一部分",
  "its content is not in the backup, which was incomplete, or left it out because the tenant has storage of its own":
    "备份中没有其内容：备份不完整，或该租户使用独立存储",
  "its content was in the object store, not in the backup: {0}": "其内容保存在对象存储中，不在备份内：{*0}",
  "project {0} was removed; bring it back first with: izar projects set {1} --tenant {2}":
    "项目 {0} 已被移除，请先在租户 {2} 下重新创建项目 {1}",
  "this site joins once it has repeated the erasures of its restore":
    "本站点恢复后须先重新执行擦除，完成后才会加入",
  "this site still lacks the other site's items, erasures or audit records; wait until `izar sites` shows that it has caught up":
    "本站点尚未收齐另一站点的数据、擦除记录或审计记录，请等待同步完成",
  "the items need {0} MiB of storage, but tenant {1} has {2} MiB left of its limit, so nothing was restored; raise its --context-mib, or choose fewer with --only":
    "这些数据需要 {0} MiB，而租户 {1} 的存储限额只剩 {2} MiB，因此未恢复任何数据。请调高 --context-mib，或用 --only 少选一些",
  "the project's items have changed since they were listed, so nothing was restored; run the command again":
    "列出之后项目的数据已有变化，因此未恢复任何数据。请重新执行命令",
  "an erasure has removed items while they were being restored; run the command again to see what is left":
    "恢复期间有数据被擦除，请重新执行命令，查看剩余的数据",
};
