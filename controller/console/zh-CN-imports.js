// @ts-check
// Why a model cannot be pulled or imported, in Chinese. sentences.js explains the notation.

export const IMPORTS = {
  "another download is running on this controller; wait for it, or cancel it":
    "该控制器正在下载其他模型，请等待其完成，或将其停止",
  "another import is running on this controller; try again when it has finished":
    "该控制器正在导入其他模型，请在其完成后重试",
  "another command is pulling the same model": "另一条命令正在拉取同一模型",
  "this controller is not downloading a model": "该控制器没有正在下载的模型",
  "the download ended unexpectedly; see the controller's log": "下载异常终止，请查看控制器日志",
  "the import ended unexpectedly; see the controller's log": "导入异常终止，请查看控制器日志",
  "it was cancelled": "已取消",
  "set either path or {0}": "path 和 {0} 须二选一",
  "not allowed with echo, which has no files": "测试模型没有文件，不能使用这些设置",

  // Reaching a hub.
  "--mirror or {0} must be an address that begins with https:// or http://": "{0} 须以 https:// 或 http:// 开头",
  "the token would be sent unencrypted; use https://, or no token ({0})":
    "令牌将以明文发送。请使用 https://，或去掉 {0}",
  "use http://HOST:PORT": "请写作 http://HOST:PORT",
  "SOCKS proxies are not supported; unset ALL_PROXY, or use --proxy http://HOST:PORT":
    "不支持 SOCKS 代理。请取消 ALL_PROXY，改用 HTTP 代理",
  "{0} does not answer like a hub; check its address and the proxy": "{0} 的响应不像模型仓库，请检查地址和代理",
  "the hub redirects to {0}, which is not encrypted; try another mirror":
    "模型仓库重定向到未加密的 {0}，请换用其他镜像",
  "follow a redirect": "重定向失败",
  "{0} redirects more than {1} times; try another mirror": "{0} 重定向超过 {1} 次，请换用其他镜像",
  "{0} is not trusted ({1}); name its CA with --ca or SSL_CERT_FILE":
    "{0} 的证书不受信任（{*1}），请用 SSL_CERT_FILE 指定其 CA",
  "read the CAs in {0}": "无法读取 {0} 中的 CA 证书",
  "cannot reach {0} ({1}); {2} names a mirror, and HTTPS_PROXY a proxy":
    "无法访问 {0}（{*1}）。可用 {2} 指定镜像，或用 HTTPS_PROXY 指定代理",
  "connect to {0}": "无法连接 {0}",
  "TLS with {0}": "与 {0} 的 TLS 握手失败",
  "connect through the proxy {0}": "无法通过代理 {0} 建立连接",
  "the URL is not valid": "URL 无效",
  "a name in a URL cannot be `.` or `..`, or have a backslash, so nothing was sent":
    "URL 中的名称不能是 . 或 ..，也不能包含反斜杠，因此未发送请求",
  "{0} did not answer within {1} s": "{0} 在 {1} 秒内没有响应",
  "{0} answered {1}": "{0} 返回 {1}",
  "try again later": "请稍后重试",
  "check that the proxy and the firewall allow this host": "请确认代理和防火墙允许访问该主机",
  "the proxy answered {0}": "代理返回 {0}",
  "check its user and password": "请检查代理的用户名和密码",
  "the model is gated; accept its terms on its page at {0}, and {1}":
    "该模型需要授权。请在 {0} 的模型页面接受条款，并{*1}",
  "the model was not found ({0}); check its name and revision, and if it is private or gated, {1}":
    "找不到该模型（{*0}）。请核对名称和版本；如果是私有或需要授权的模型，请{*1}",
  "check that the token ({0}) is valid and may read it": "确认令牌（{0}）有效且有读取权限",
  "set {0}": "设置 {0}",
  "the model has no such revision; name a branch, tag or commit": "该模型没有此版本，请填写分支、标签或提交",

  // What a hub has.
  "use huggingface or modelscope": "请使用 huggingface 或 modelscope",
  "expected OWNER/NAME, such as Qwen/Qwen3-8B or Qwen/Qwen3-8B-GGUF:Q8_0":
    "应写作 OWNER/NAME，如 Qwen/Qwen3-8B 或 Qwen/Qwen3-8B-GGUF:Q8_0",
  "the hub names no commit; check its address": "模型仓库没有返回提交号，请检查地址",
  "the hub lists no files; check its address": "模型仓库没有返回文件列表，请检查地址",
  "the hub lists no files, and says {0}; check the model's name and revision":
    "模型仓库没有返回文件列表（{*0}），请核对模型名称和版本",
  "the hub lists no size for {0}": "模型仓库没有给出 {0} 的大小",
  "the hub lists no SHA-256 for {0}; try another mirror": "模型仓库没有给出 {0} 的 SHA-256，请换用其他镜像",
  "the hub's list of files is refused": "模型仓库的文件列表未通过检查",
  "the list of files has more than {0} pages": "文件列表超过 {0} 页",
  "ModelScope lists only {0} of the files": "ModelScope 只列出了 {0} 个文件",
  "download the model with the hub's client, and import it": "请用模型仓库的客户端下载后再导入",
  "a file's path has {0} bytes; the limit is {1}": "文件路径长 {0} 字节，上限为 {1}",
  "{0} is not the name of a file inside the model's folder": "{0} 不是模型目录内的文件名",
  "the model has {0} files; the limit is {1}": "该模型有 {0} 个文件，上限为 {1}",
  "{0} has {1} bytes; the limit is {2}": "{0} 有 {1} 字节，上限为 {2}",
  "it exceeds the limit of {0} bytes": "超过 {0} 字节的上限",
  "the repository has only PyTorch's files, which an engine would run as code; use one with safetensors":
    "该仓库只有 PyTorch 文件，引擎会将其作为代码执行。请使用提供 safetensors 的仓库",
  "the repository has no GGUF files to choose from; name only OWNER/NAME, and quantize with `izar models deploy --quant`":
    "该仓库没有 GGUF 文件。请只填写 OWNER/NAME，部署时再选择精度",
  "the repository has neither safetensors nor GGUF files; use one that has":
    "该仓库没有 safetensors 或 GGUF 文件，请换用其他仓库",
  "no GGUF file has this name or quantization; there are:": "没有此名称或量化方式的 GGUF 文件，现有：",
  "there are several GGUF models; choose one with OWNER/NAME:QUANTIZATION or OWNER/NAME:FILE:":
    "该仓库有多个 GGUF 模型，请用 OWNER/NAME:QUANTIZATION 或 OWNER/NAME:FILE 指定其一：",
  "the repository has {0} of the {1} files of {2}; choose another":
    "{2} 应有 {1} 个文件，该仓库只有 {0} 个。请另选一个",
  "{0} names {1}, which the repository lacks": "该仓库缺少 {0} 中列出的 {1}",

  // Copying the files.
  "download {0}": "无法下载 {0}",
  "the download broke off ({0})": "下载中断（{*0}）",
  "another file has failed": "另一个文件下载失败",
  "to resume, run this command again": "再次拉取即可续传",
  "the hub sent another part of the file than was asked for": "模型仓库返回的文件片段与请求不符",
  "{0} does not have the hash that the hub lists; try again, or another mirror":
    "{0} 的哈希值与模型仓库给出的不符。请重试，或换用其他镜像",
  "it has the SHA-256 {0}, not {1}, and was deleted": "SHA-256 为 {0}，应为 {1}，文件已删除",
  "{0} has the SHA-256 {1}, not {2}": "{0} 的 SHA-256 为 {1}，应为 {2}",
  "{0} is one of several files; a checksum can only be given for a single file":
    "{0} 只是多个文件之一，校验和只适用于单个文件",
  "it has no readable line in the format of sha256sum; copy it again, or delete it to import without the check":
    "其中没有 sha256sum 格式的行。请重新复制；删除该文件则不做校验",
  "create a temporary folder": "无法创建临时目录",
  "write {0} (TMPDIR names another folder)": "无法写入 {0}（可用 TMPDIR 指定其他目录）",
  "read the header of {0}": "无法读取 {0} 的文件头",
  "cannot read {0}": "无法读取 {0}",
  "cannot store {0}": "无法保存 {*0}",
  "the echo model": "echo 模型",
  "{0} is not an absolute path": "{0} 不是绝对路径",
  "{0} has {1} MiB free, but {2} MiB are needed and {3} MiB must stay free; make room, run izar models prune, or set models_dir":
    "{0} 剩余 {1} MiB，但需要 {2} MiB，另须预留 {3} MiB。请释放空间、执行 izar models prune，或设置 models_dir",
  "every controller keeps a copy of a model, which needs {0} MiB, but the disk of model files on controller {1} has room for {2} MiB; make room there, or set models_dir":
    "每台控制器都要保存一份模型，需要 {0} MiB，但控制器 {1} 的磁盘只能容纳 {2} MiB。请释放空间，或设置 models_dir",
  "`izar models pull --discard` deletes unfinished pulls": "可执行 izar models pull --discard 删除未完成的下载",

  // What the files contain.
  "Izar cannot serve this model (docs/model-formats.md lists what it can without --engine)":
    "内置引擎不支持该模型（支持范围见 docs/zh-CN/model-formats.md）",
  "{0} is not a model that can be served without --engine": "{0} 不是内置引擎支持的模型",
  "{0} without --engine": "{*0}（未指定外部引擎）",
  "the model's name is invalid": "模型名称无效",
  "--pre-tokenizer is for GGUF files": "--pre-tokenizer 只适用于 GGUF 文件",
  "{0} is a folder, whose tokenizer.json says how text is split": "{0} 是目录，分词方式由其 tokenizer.json 决定",
  "it has {0}, but no `quantization_config` in {1}": "有 {0}，但 {1} 中没有 quantization_config",
  "it has no config.json": "缺少 config.json",
  "it lacks model_type or vocab_size": "缺少 model_type 或 vocab_size",
  "it is larger than {0} bytes": "超过 {0} 字节",
  "the model has no file {0}": "模型缺少文件{0}",
  "key {0} is {1}; supported are {2}": "配置项{0}为 {1}，目前支持 {2}",
  "{0} holds only weights; import the folder that also has config.json and the tokenizer":
    "{0} 只包含权重，请导入同时含有 config.json 和分词器的目录",
  "{0} is not a usable GGUF model": "{0} 不是可用的 GGUF 模型",
  "{0} is not a usable part of a checkpoint": "{0} 不是可用的权重分片",
  "{0} has no usable tokenizer or chat template": "{0} 没有可用的分词器或对话模板",
  "{0} is missing in {1}": "{1} 中缺少 {0}",
  "{0} is unusable: {1}": "{0} 不可用：{*1}",
  "{0} has {1} tokens in its tokenizer, but only {2} rows of embeddings":
    "{0} 的分词器有 {1} 个 token，但嵌入矩阵只有 {2} 行",
  "its tokens do not fit the model's vocabulary": "其 token 与模型的词表不符",
  "its pooling expects vectors of {0} numbers, but the encoder makes {1}": "池化层需要 {0} 维向量，而编码器输出 {1} 维",
  "its vectors have {0} numbers, the limit is {1}": "向量为 {0} 维，上限为 {1}",
  "its tokenizer returns no tokens for `Hello`": "分词器无法对 Hello 分词",
};
