"""The Chinese console explains every error code, refusal, warning and audit event that the source has.

Needs neither a build nor a browser: `.ci/run translations`.
"""

import itertools
import re
from http import HTTPStatus

import error_codes
from messages import PLACE, ROOT, examples, source
from translations import Translated, exported


def block(path, head):
    """What stands between the braces that follow `head`."""
    return re.search(rf"(?ms)^( *){head}\b.*?\{{\n(.*?)^\1\}}", source(f"controller/{path}"))[2]


def sentences(code):
    """The strings in Rust code, with a number for each value."""
    return [PLACE.sub("7", text) for text in re.findall(r'"(.+?)"', re.sub(r"//.*", "", code))]


class Translations(Translated):
    def assert_explained(self, messages, function="reworded"):
        [vague] = self.said("reworded", [{"message": "?"}])
        for message, said in zip(messages, self.said(function, messages), strict=True):
            with self.subTest(message):
                self.assert_chinese(said["message"])
                self.assertNotEqual(said["message"], vague["message"])

    def test_every_sentence_of_the_admin_api_and_of_a_row(self):
        messages = examples()
        self.assertIn("key 7 is not pending", messages)
        self.assert_whole(messages)

    def test_causes_are_translated_however_they_are_joined(self):
        agents = "; ".join(f"a{n}: has 1 free GPUs of 2 needed" for n in range(16))
        self.assert_whole(
            [
                f"2 without a place: {agents}; and 3 more",
                "a1: is unhealthy (GPU 0 is quarantined: Xid 79: it fell off the bus)",
                "w1: back-off; the worker died (signal: 9 (SIGKILL))",
                "download a.gguf: https://hub.example answered 502 Bad Gateway; try again later",
                "no GGUF file has this name or quantization; there are:\n  a.gguf\n  b.gguf",
                'engine: a1 does not allow the option "x"; engines.vllm.options in agent.toml is ["a", "b"]',
                (
                    "the model does not fit any connected server: in f16 it needs 9 MiB on each of 2 GPUs, and 3 MiB "
                    "of that are missing; it would fit with --quant int8 --split 2, or with --max-batch 4"
                ),
                (
                    "this needs the audit role, which oidc:Ward 3 (u1) does not have: the token's claim `groups` has "
                    '"Domain Users", "b"; admin.oidc.roles must name a group exactly'
                ),
            ]
        )

    def test_an_unknown_cause_is_offered_in_english(self):
        for message, expected in (
            ("the model cannot be loaded: a new cause: its cause; some advice", "无法加载模型：详见英文原文。"),
            ("name: a new cause, or another", "填写的内容有误。请修改后重试。"),
            ("constructor", "填写的内容有误。请修改后重试。"),
            ("a: b; " * 600, "填写的内容有误。请修改后重试。"),
        ):
            said = self.said("reworded", [{"message": message, "status": 400}])
            self.assertEqual(said, [{"message": expected, "original": message}])

    def test_every_error_code_and_status(self):
        codes = {code for code, _ in error_codes.in_source(ROOT)}
        self.assertEqual(set(exported("zh-CN-codes.js", "CODES")), codes)
        self.assert_explained([{"code": code, "message": "it went wrong"} for code in codes])
        statuses = re.findall(r"StatusCode::(\w+)", source("controller/admin/src/control/error.rs"))
        self.assert_explained([{"status": HTTPStatus[name].value, "message": "it went wrong"} for name in statuses])

    def test_every_refusal_of_the_state_and_of_a_document(self):
        enums = {"state/src/base/rejection.rs": "CommandRejection", "documents/src/document.rs": "Error"}
        for path, name in enums.items():
            self.assert_explained([{"message": text} for text in sentences(block(path, f"pub enum {name}"))])

    def test_every_warning_about_a_document_or_a_word_list(self):
        codes = re.findall(r'code: "(\w+)"', block("documents/src/document/warnings.rs", "fn wording"))
        gaps = [{"code": code, "count": 12, "message": "some: 12 (pages 3, 4 and more); mend it"} for code in codes]
        self.assert_explained(gaps, "rewordedGap")
        self.assertIn("：12（第 3、4 页等）", self.said("rewordedGap", gaps)[0]["message"])

        causes, outcomes = (sentences(block("documents/src/word_list.rs", f"fn {one}")) for one in ("cause", "outcome"))
        warnings = itertools.product(("line 1", "lines 1, 2", "lines 1, 2 and 3 more"), causes, outcomes)
        self.assert_explained([{"message": "{}: {}; {}".format(*parts)} for parts in warnings])

    def test_every_translated_sentence_is_still_said(self):
        files = [file for folder in ("controller", "common", "agent") for file in (ROOT / folder).rglob("*.rs")]
        code = "".join(map(source, files)).replace('\\"', '"')
        for sentence in exported("sentences.js", "OWN"):
            self.assertEqual([part for part in PLACE.split(sentence) if part.strip(":; ") not in code], [], sentence)

    def test_every_audit_event(self):
        variants = re.findall(r"(?m)^    (\w+)( \{[^}]*)?", block("state/src/lib.rs", "pub enum AuditEvent"))
        fields = {re.sub(r"\B(?=[A-Z])", "_", name).lower(): re.findall(r"(\w+): ", body) for name, body in variants}
        # Its JSON has the call's fields in place of `call`.
        fields["called"] = re.findall(r"pub (\w+): ", block("state/src/audit.rs", "pub struct AuditedApiCall"))
        events = exported("zh-CN-events.js", "EVENTS")
        self.assertEqual(set(events), set(fields))
        for event, texts in events.items():
            for text in [texts] if isinstance(texts, str) else texts:
                self.assert_chinese(PLACE.sub("7", text))
                if fields[event]:
                    self.assertLessEqual(set(re.findall(r"\{\??(\w+)", text)), set(fields[event]), event)
