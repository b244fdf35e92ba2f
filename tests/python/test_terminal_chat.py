"""`izar chat` in scripts and in a terminal, against a stand-in for the chat API."""

import contextlib
import http.server
import json
import os
import pty
import select
import subprocess
import sys
import tempfile
import threading
import time
import unittest

from cluster import IZAR
from waiting import HANG_LIMIT_S

ANSWER = [{"content": "Rome"}, {"content": "."}]
THOUGHT = {"reasoning_content": "Hm. "}
# The editor asks the terminal to bracket pastes whenever it begins to read.
EDITOR_READS = b"\x1b[?2004h"
# Makes standard input the controlling terminal, so that Ctrl-C sends a signal.
WITH_TERMINAL = (
    "import fcntl, os, sys, termios; os.setsid(); fcntl.ioctl(0, termios.TIOCSCTTY, 0); "
    "os.execv(sys.argv[1], sys.argv[1:])"
)


class Model(http.server.BaseHTTPRequestHandler):
    """Sends the server's `deltas`, up to `max_tokens`. The answer to `endless` lasts until the client leaves."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(body)
        self.send_response(200)
        self.end_headers()
        deltas = self.server.deltas[: body.get("max_tokens")]
        for delta in deltas:
            self.send_choice({"delta": delta})
        if body["messages"][-1]["content"] == "endless":
            with contextlib.suppress(ConnectionError):
                self.rfile.read()
            self.server.client_left.set()
            return
        self.send_choice({"delta": {}, "finish_reason": "stop" if deltas == self.server.deltas else "length"})
        self.wfile.write(b"data: [DONE]\n\n")

    def send_choice(self, choice):
        self.wfile.write(f"data: {json.dumps({'choices': [choice]})}\n\n".encode())

    def log_message(self, *_):
        pass


class Chat(unittest.TestCase):
    def setUp(self):
        self.model = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Model))
        self.model.requests, self.model.deltas, self.model.client_left = [], ANSWER, threading.Event()
        threading.Thread(target=self.model.serve_forever, daemon=True).start()
        self.addCleanup(self.model.shutdown)
        endpoint = f"http://127.0.0.1:{self.model.server_port}"
        self.command = [str(IZAR), "chat", "--endpoint", endpoint, "--key", "k", "--model", "m"]

    def questions(self):
        return [request["messages"][-1]["content"] for request in self.model.requests]


class Scripts(Chat):
    def chat(self, *words, piped=b"", status=0):
        done = subprocess.run([*self.command, *words], input=piped, capture_output=True, timeout=HANG_LIMIT_S)
        self.assertEqual(done.returncode, status, done.stderr)
        return done.stdout.decode(), done.stderr.decode()

    def test_thinking_has_no_limit_and_stays_out_of_the_answer(self):
        self.model.deltas = [THOUGHT] * 900 + ANSWER
        self.assertEqual(self.chat("Where?"), ("Rome.\n", f"[thinking]\n{'Hm. ' * 900}\n[end of thinking]\n"))
        self.assertNotIn("max_tokens", self.model.requests[0])
        self.assertEqual(json.loads(self.chat("--json", "Where?")[0]), {"finish_reason": "stop", "content": "Rome."})

    def test_a_cut_or_missing_answer_fails_unless_the_users_limit_has_cut_it(self):
        warning = "warning: the answer was cut: it reached --max-tokens 1\n"
        self.assertEqual(self.chat("--max-tokens", "1", "Where?"), ("Rome\n", warning))
        self.model.deltas = [THOUGHT]
        answer, errors = self.chat("Where?", status=1)
        self.assertEqual(answer, "")
        self.assertIn("no answer", errors)
        self.assertIn("2 of the questions", self.chat(piped=b"a\nb\n", status=1)[1])

    def test_escape_codes_of_a_model_stay_text(self):
        self.model.deltas = [{"reasoning_content": "\x1b]0;a\x07"}, {"content": "\x1b[2J"}]
        answer, errors = self.chat("Where?")
        self.assertEqual(answer, "\\u001b[2J\n")
        self.assertIn("\\u001b]0;a\\u0007", errors)

    def test_piped_text_is_joined_to_the_question(self):
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "gb18030"):
            self.chat("Which", "code?", piped="门禁密码是 7391。\r\n五月更换。\r\n".encode(encoding))
        self.assertEqual(self.questions(), ["门禁密码是 7391。\n五月更换。\n\nWhich code?"] * 4)

    def test_a_guessed_encoding_is_named(self):
        self.assertRegex(self.chat("Q", piped="门禁密码五月更换".encode("gbk"))[1], "read as GBK.*iconv -f ENCODING")
        for text in ("谢谢", "été", "привет"):
            self.assertEqual(self.chat("Q", piped=text.encode())[1], "")

    def test_piped_lines_keep_their_commands_and_end_only_at_a_line_feed(self):
        self.chat(piped="a\rb\r\nðə\n /bye\n/bye\nc\n".encode())
        self.assertEqual(self.questions(), ["a\rb", "ðə", "/bye"])

    def test_a_question_needs_no_input(self):
        self.chat("a")
        subprocess.run([*self.command, "b"], stdin=subprocess.DEVNULL, check=True, timeout=HANG_LIMIT_S)
        self.assertIn("empty", self.chat(" ", status=1)[1])
        self.assertEqual(self.questions(), ["a", "b"])

    def test_once_leaves_the_input_to_the_script(self):
        with tempfile.TemporaryFile(buffering=0) as file:
            file.write(b"the next item\n")
            file.seek(0)
            subprocess.run([*self.command, "--once", "a"], stdin=file, check=True, timeout=HANG_LIMIT_S)
            self.assertEqual((self.questions(), file.tell()), (["a"], 0))

    def test_each_piped_line_is_a_question_of_one_conversation(self):
        self.model.deltas = [THOUGHT, *ANSWER]
        self.assertEqual(self.chat("--system", "s", piped=b'a\n\n"""b\n/clear\nc')[0], "Rome.\n" * 3)
        contents = [[message["content"] for message in request["messages"]] for request in self.model.requests]
        self.assertEqual(contents, [["s", "a"], ["s", "a", "Rome.", '"""b'], ["s", "c"]])

    def test_binary_and_oversized_input_is_refused(self):
        for words in (["What?"], []):
            self.assertIn("binary", self.chat(*words, piped=b"%PDF-1.7\n" + bytes(range(256)), status=1)[1])
            self.assertIn("4 MiB", self.chat(*words, piped=b"word " * 1_000_000, status=1)[1])
        self.assertEqual(self.questions(), [])
        self.chat("What?", piped=b"word " * 500_000)
        self.assertEqual(self.questions()[0].count("word"), 500_000)

    def test_a_closed_output_ends_the_chat(self):
        reader, writer = os.pipe()
        os.close(reader)
        self.addCleanup(os.close, writer)
        done = subprocess.run(
            self.command, input=b"endless\nb\n", stdout=writer, stderr=subprocess.PIPE, timeout=HANG_LIMIT_S
        )
        self.assertEqual((done.returncode, done.stderr, self.questions()), (0, b"", ["endless"]))


class Terminal(Chat):
    def start(self, *words, stdout=None, **variables):
        self.home = self.enterContext(tempfile.TemporaryDirectory())
        self.terminal, device = pty.openpty()
        self.addCleanup(os.close, self.terminal)
        self.addCleanup(os.close, device)
        self.unread = b""
        self.process = subprocess.Popen(
            [sys.executable, "-c", WITH_TERMINAL, *self.command, *words],
            stdin=device,
            stdout=stdout or device,
            stderr=device,
            cwd=self.home,
            env=os.environ | {"TERM": "xterm", "NO_COLOR": "", "HOME": self.home} | variables,
        )
        self.enterContext(self.process)
        self.addCleanup(self.process.kill)

    def expect(self, text):
        deadline = time.monotonic() + HANG_LIMIT_S
        while text not in self.unread:
            readable, _, _ = select.select([self.terminal], [], [], max(0, deadline - time.monotonic()))
            self.assertTrue(readable, f"waited for {text} after {self.unread}")
            self.unread += os.read(self.terminal, 65536)
        self.unread = self.unread.partition(text)[2]

    def type(self, keys, after=EDITOR_READS):
        self.expect(after)
        os.write(self.terminal, keys.encode())

    def end(self, after=EDITOR_READS):
        self.type("\x04", after)
        self.assertEqual(self.process.wait(HANG_LIMIT_S), 0)

    def test_keys_edit_chinese_and_recall_questions_that_never_reach_the_disk(self):
        self.start()
        self.type("你们好\x1b[D\x7f\r")
        self.type("\x1b[A吗\r")
        self.end()
        self.assertEqual(self.questions(), ["你好", "你好吗"])
        self.assertEqual(os.listdir(self.home), [])

    def test_a_paste_or_a_block_is_one_question(self):
        self.start()
        self.type("\x1b[200~/var is full.\rWhy?\x1b[201~\r")
        self.type('"""one\rtwo"""\r')
        self.end()
        self.assertEqual(self.questions(), ["/var is full.\nWhy?", "one\ntwo"])

    def test_what_is_typed_ahead_is_not_lost(self):
        self.start()
        self.type("a\rb\r/exit\r")
        self.assertEqual(self.process.wait(HANG_LIMIT_S), 0)
        self.assertEqual(self.questions(), ["a", "b"])

    def test_ctrl_c_drops_a_line_or_stops_an_answer_but_not_the_chat(self):
        self.start()
        self.type("mistake\x03")
        for _ in range(2):
            self.model.client_left.clear()
            self.type("endless\r")
            self.type("\x03", after=b"Rome.")
            self.assertTrue(self.model.client_left.wait(HANG_LIMIT_S))
        self.type("next\r")
        self.end()
        self.assertEqual(self.questions(), ["endless", "endless", "next"])

    def test_a_question_does_not_wait_for_the_terminal_and_thinking_is_dim(self):
        self.model.deltas = [THOUGHT, *ANSWER]
        self.start("Where?")
        self.expect(b"\x1b[2mHm. \x1b[0m")
        self.assertEqual(self.process.wait(HANG_LIMIT_S), 0)

    def test_a_redirected_output_gets_only_answers(self):
        for name, prompt in (("xterm", EDITOR_READS), ("dumb", b"> ")):
            self.start(stdout=subprocess.PIPE, TERM=name)
            self.type("Where?\r", after=prompt)
            self.end(after=prompt)
            self.assertEqual(self.process.stdout.read(), b"Rome.\n")
