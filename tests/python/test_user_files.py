"""Folders, word lists and training files as users have them, through the command line and the APIs."""

import json
import subprocess

import httpx
import openai
from cluster import IZAR, ROOT, Cluster, until
from waiting import HANG_LIMIT_S


class UserFiles(Cluster):
    OPTIONS = ""

    def run_izar(self, *words):
        socket = self.config(0).with_name("admin.sock")
        return subprocess.run([IZAR, "--socket", socket, *words], capture_output=True, text=True, check=False)

    def knowledge(self, *words):
        return self.run_izar("knowledge", "--ready-file", self.file, *words)

    def test_a_folder_is_added_once(self):
        folder = self.folder / "ward"
        (folder / "old").mkdir(parents=True)
        (folder / "old/loop").symlink_to(folder)
        files = {"a.md": "# Diet\n過敏", "b.md": "# Diet\n晚餐", "blank.txt": "\n", "old/c.md": "# Diet\n晚餐"}
        for name, text in {**files, ".DS_Store": "x", "~$a.docx": "x"}.items():
            (folder / name).write_text(text)
        self.knowledge("create", "ward")

        first = self.knowledge("add", "ward", folder)
        self.assertEqual((first.returncode, first.stdout.count("added ")), (1, 3))
        self.assertRegex(first.stderr, r"(?s)\[1/4\].*no text.*c.md is a duplicate of b.md.*1 of 4 files")
        (folder / "blank.txt").unlink()
        (folder / "b.md").write_text("# Diet\n午餐")
        second = self.knowledge("add", "ward", folder)
        self.assertEqual((second.returncode, second.stdout.count("already there")), (0, 2))
        self.assertIn("b.md does not replace", second.stderr)
        self.assertEqual(self.knowledge("reindex", "ward").stdout.count("up to date"), 4)
        self.assertIn("added", self.knowledge("add", "ward", folder / "b.md", "--set", "bed=3").stdout)

        stores = self.openai().vector_stores
        by_words = {"hybrid_search": {"embedding_weight": 0, "text_weight": 1}}
        hits = stores.search(stores.list().data[0].id, query="过敏", ranking_options=by_words)
        self.assertEqual([hit.content[0].text for hit in hits], ["Diet\n過敏"])

    def test_a_replacement_that_duplicates_another_document_is_noted(self):
        for name, text in {"old.md": "5 mg", "new.md": "10 mg", "renamed.md": "5 mg"}.items():
            (self.folder / name).write_text(text)
        self.knowledge("create", "doses")
        self.knowledge("add", "doses", self.folder / "old.md", self.folder / "new.md")

        renamed = self.knowledge("replace", "doses", "old.md", self.folder / "renamed.md")
        self.assertIn("replaced", renamed.stdout)
        self.assertNotIn("duplicate", renamed.stderr)
        corrected = self.knowledge("replace", "doses", "renamed.md", self.folder / "new.md")
        self.assertIn("new.md is a duplicate of new.md (file", corrected.stderr)

    def test_a_typed_word_list_blocks_its_terms_and_its_doubtful_lines_are_refused(self):
        typed = "【机密】 block\r\n并购方案，夜莺计划 # 新增\r\n\"内幕 老鼠仓\"\r\n"
        strict = "[机密] block\n并购方案\n夜莺计划\n\"内幕 老鼠仓\"\n"
        file = self.folder / "words.txt"
        self.addCleanup(self.izar, "filters remove default --yes")
        file.write_bytes(typed.encode("gbk"))
        self.assertIn("--encoding GBK", self.fails(f"filters set default {file}"))
        file.write_bytes("[secret] block\n保本保息\n内幕交易\n并购方案\n".encode("gbk"))
        misread = self.run_izar("filters", "test", file, "--encoding", "windows-1252")
        self.assertIn("looks like GBK", misread.stderr)
        for encoding, options in (("gbk", ["--encoding", "gbk"]), ("utf-16", [])):
            file.write_bytes(typed.encode(encoding))
            done = self.run_izar("filters", "set", "default", file, "--yes", *options)
            self.assertIn("line 2: separators", done.stderr)
            self.assertEqual(self.izar("filters show default")["text"], strict)

        transport = httpx.HTTPTransport(uds=str(self.config(0).with_name("admin.sock")))
        with httpx.Client(transport=transport, timeout=HANG_LIMIT_S) as admin:
            answer = admin.put("http://localhost/v1/filters/default", json={"text": typed}).json()
            refused = admin.put("http://localhost/v1/filters/default", json={"text": strict.replace('"', "")})
        self.assertEqual((refused.status_code, "line 4: perhaps several terms" in refused.text), (400, True))
        self.assertIn("line 1: a heading", answer["warnings"][0])
        with self.assertRaisesRegex(openai.BadRequestError, "机密"):
            self.openai().completions.create(model="echo", prompt="请介绍夜莺计划")
        for line in ("Ann Lee, Bob Ray", r"1[3-9]\d{9}", "mobile-number", "Ann Lee\tBob Ray\nCy Wu\tDee Li"):
            file.write_text(f"[customers] mask\n{line}\n")
            self.assertRegex(self.fails(f"filters set default {file}"), r"not a valid word list:\s+lines? 2")
        self.assertEqual(self.izar("filters show default")["text"], strict)
        self.assertNotIn("doubtful", self.run_izar("doctor").stdout)

    def test_every_form_of_a_training_file_trains_the_same_tokens(self):
        self.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        self.serve("tiny", "tiny")
        client = self.openai(max_retries=5)
        jobs = client.fine_tuning.jobs

        def tokens(content, encoding):
            text = json.dumps(content, ensure_ascii=False, indent=1)
            file = client.files.create(file=("a.json", text.encode(encoding)), purpose="fine-tune")
            job = jobs.create(model="tiny", training_file=file.id, hyperparameters={"n_epochs": 1})
            until(lambda: jobs.retrieve(job.id).finished_at)
            self.assertEqual(jobs.retrieve(job.id).status, "succeeded")
            return jobs.retrieve(job.id).trained_tokens

        messages = [{"role": "user", "content": "几点探视"}, {"role": "assistant", "content": "两点"}]
        expected = tokens({"messages": messages}, "utf-8")
        self.assertEqual(tokens([{"instruction": "几点探视", "input": "", "output": "两点"}], "gbk"), expected)
        turns = [{"from": "human", "value": "几点探视"}, {"from": "gpt", "value": "两点"}]
        self.assertEqual(tokens([{"conversations": turns}], "utf-16"), expected)
        with self.assertRaisesRegex(openai.BadRequestError, "no content"):
            tokens({"messages": [{"role": "user"}, messages[1]]}, "utf-8")
