"""The Chinese console explains the refusals, warnings and audit events of a real cluster."""

import re

from browser import Single, expect
from cluster import ROOT, until
from translations import Translated

# A call, its body, and a part of the refusal in Chinese.
REFUSED = (
    ("PUT tenants/x", {"time_zone": "北京 时间"}, "时区：无法识别“北京 时间”"),
    ("PUT tenants/x", {"weight": 0}, "权重：0 超出范围"),
    ("PUT tenants/x", {"context_mib": 2**40}, "存储空间（MiB）：“1099511627776”超出"),
    ("PUT projects/x", {"tenant": "absent"}, "租户 absent 不存在"),
    ("DELETE projects/default", None, "无法删除 default"),
    ("POST keys", {"note": "长" * 999}, "备注：长度为 2997 字节"),
    ("POST keys", {"policy": {"burst": 2}}, "突发请求数：须与每秒请求数"),
    ("POST keys/revoke", {"secret": "sk-izar-abc"}, "内容不完整"),
    ("POST models", {"name": "x", "path": "models"}, "路径：models 不是绝对路径"),
    ("POST models", {"name": "x", "path": f"{ROOT}/新 模型"}, "新 模型：文件或目录不存在"),
    ("POST models", {"name": "x", "path": f"{ROOT}/docs"}, "config.json"),
    ("POST deployments", {"model": "absent"}, "模型：absent 不存在，模型库中有 echo, llama"),
    ("POST deployments", {"model": "echo", "name": "问答"}, "“问答”不能用作"),
    ("POST deployments", {"model": "llama", "engine": "vllm"}, '都没有引擎 "vllm"'),
    ("POST deployments", {"model": "llama", "quant": "native"}, "精度：native 需要 GPU"),
    ("POST deployments", {"model": "llama", "max_context": 10**8}, "上下文长度：100000000"),
    ("POST deployment-plan", {"model": "llama", "draft": "absent"}, "投机解码草稿：“absent”不是"),
    ("POST deployment-plan", {"model": "llama", "draft": "mtp"}, "草稿层"),
    ("PUT tenants/x", {"display_name": "科" * 999}, "显示名称：只能填写一行"),
    ("GET models/echo/plan", None, "测试模型占用的内存"),
    ("PUT filters/default", {"text": "[a] forbid\nword"}, "第 1 行：“forbid”不是处置方式"),
    ("PUT guards/default", {"service": "absent"}, "没有 [guards.absent]；请在每台控制器上添加"),
    ("GET audit/records?status=often", None, "often"),
    ("GET audit/records?request=1", None, "不是请求 ID"),
    ("GET usage?from=soon", None, "应为日期"),
    (f"GET requests/{'0' * 32}", None, "各控制器都没有请求"),
)


class Chinese(Single, Translated):
    def setUp(self):
        self.reader = self.user(self.ready, locale="zh-CN")

    def test_real_refusals_name_their_field_and_cause(self):
        self.izar(f"models import {ROOT}/tests/golden/llama --name llama")
        for call, body, expected in REFUSED:
            with self.subTest(call=call, body=body):
                [said] = self.assert_whole([self.admin(*call.split(), body).json()["error"]])
                self.assertIn(expected, said)
        auditor = self.izar("keys create --roles audit")
        [said] = self.assert_whole([self.admin("PUT", "tenants/x", {}, key=auditor).json()["error"]])
        self.assertIn(f"需要安全管理员角色，key:{auditor['id']} 没有", said)

    def test_a_row_says_why_a_replica_is_missing(self):
        order = {"model": "echo", "name": "nowhere", "constraints": {"labels": {"rack": "r9"}}}
        self.admin("POST", "deployments", order).raise_for_status()
        self.reader.visit("models")
        expect(self.reader.row("nowhere")).to_contain_text("1 个副本无法调度：a1：没有标签 rack=r9")
        self.assertEqual(self.reader.flaws("zh-unplaced"), [])

    def test_a_real_trail_has_one_row_for_each_request(self):
        self.admin("PUT", "projects/ward", {"audit_texts": True}).raise_for_status()
        self.admin("PUT", "filters/ward", {"text": "[greetings] flag\nhello"}).raise_for_status()
        key = self.izar("keys create --project ward")
        for model in ("echo", "echo", "missing"):
            self.ask(model, key=key["key"])
        for line in ("models alias other echo", "agents cordon a1", "agents uncordon a1", f"keys revoke {key['id']}"):
            self.izar(line)
        until(lambda: self.izar("audit search --status 404")["records"])
        until(lambda: len(self.izar("audit search --event turn_closed --project ward")["records"]) == 2)
        self.reader.visit("audit")
        for text in self.said("summary", self.izar("audit search --limit 1000")["records"]):
            self.assert_chinese(text)
        whole = re.compile("127.0.0.1echo200.*输出 8.*标记 greetings.*已完成，输出 8 个 token")
        expect(self.reader.front.locator("tr", has_text=re.compile("turn_(opened|closed)"))).to_have_text([whole] * 2)
        self.photograph(self.reader.page, "zh-audit")

    def test_a_refusal_keeps_its_names_or_offers_its_english(self):
        user = self.reader
        user.visit("projects")
        user.press("Allow changes")
        user.press("New project")
        user.submit("Create", {"Name": "心内科 $&"}, refusal="“心内科 $&”不能用作名称")
        user.submit("Create", {"Name": "heart", "Networks": "nowhere"}, refusal="来源网段：不是有效的 IP 地址")
        self.assertEqual(user.flaws("zh-field"), [])
        user.press("Cancel")

        (self.folder / "broken.gguf").write_text("not a model")
        user.visit("models")
        user.press("Import")
        user.submit("Import", {"Path": f"{self.folder}/broken.gguf", "Name": "x"}, refusal="不是可用的 GGUF 模型")
        self.assert_chinese(user.front.get_by_role("alert").inner_text())
        user.front.get_by_text(user.t("Original message")).click()
        self.assertIn("is not a usable GGUF model", user.front.get_by_role("alert").inner_text())
        self.assertEqual(user.flaws("zh-refusal"), [])

    def test_real_documents_are_explained(self):
        user = self.reader
        user.visit("documents")
        user.press("Allow changes")
        user.press("New knowledge base")
        user.submit("Create", {"Name": "病历"})
        (self.folder / "fees.html").write_text("<s>2</s>5 yuan")
        (self.folder / "broken.pdf").write_text("%PDF-1.4")
        user.choose("Choose files", self.folder / "fees.html", self.folder / "broken.pdf", ROOT / "docs/console.png")
        for name, text in (("fees", "带删除线的字符：1"), ("broken", "文件已损坏"), ("console", "该文件是图片")):
            expect(user.row(name)).to_contain_text(text)
        self.assert_chinese(user.front.inner_text())
