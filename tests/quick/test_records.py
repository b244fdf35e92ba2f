"""Backups and the audit trail hold what happened, and a changed copy of either is refused."""

import shutil

from dev import CHAT, Dev, Refused, chat, until

CONFIG = "--config cluster/c1/controller.toml"


class Backup(Dev):
    def test_a_backup_replaces_a_lost_disk_unless_it_is_damaged(self):
        kept = self.izar("keys create --note confidential")["key"]
        question = {"model": "echo", "input": "confidential", "max_output_tokens": 4}
        response = self.client(kept).call("POST /v1/responses", question)
        said = self.client(kept).say()
        self.izar("backup --to backups")
        later = self.izar("keys create")["key"]

        (backup,) = self.folder.glob("backups/*.izarbak")
        content = bytearray(backup.read_bytes())
        self.assertNotIn(b"confidential", content)
        content[len(content) // 2] ^= 1
        backup.with_name("copy.izarbak").write_bytes(content)
        self.izar(f"backup verify backups/{backup.name} {CONFIG}")
        self.assertRaisesRegex(Refused, "damaged", self.izar, f"backup verify backups/copy.izarbak {CONFIG}")

        self.stop()
        shutil.rmtree(self.folder / "cluster/c1/data")
        self.izar(f"restore backups/{backup.name} {CONFIG}")
        self.start()
        self.assertEqual(until(self.client(kept).say), said)
        self.assertEqual(self.client(kept).call(f"GET /v1/responses/{response['id']}"), response)
        self.assertRaisesRegex(Refused, "^401", self.client(later).say)


class Audit(Dev):
    def test_a_request_is_recorded_without_its_prompt_and_no_change_goes_unnoticed(self):
        key = self.izar("keys create")
        with self.client(key["key"]).open(CHAT, chat("confidential")) as response:
            request = response.headers["x-request-id"]
            response.read()
        (record,) = until(lambda: self.izar(f"audit search --request {request} --event turn_closed")["records"])
        self.assertIn(key["id"], str(record))

        self.izar("audit export --to export")
        verify = f"audit verify export --key {self.izar('audit key')['public_key']}"
        self.izar(verify)
        # The public key of the first example in RFC 8032.
        other_key = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a"
        self.assertRaisesRegex(Refused, "sign", self.izar, f"audit verify export --key {other_key}")

        file = self.folder / "export/local.jsonl"
        trail = file.read_text()
        self.assertIn(request, trail)
        self.assertNotIn("confidential", trail)
        lines = trail.splitlines(keepends=True)
        changes = {
            "another caller": trail.replace(key["id"], "key-" + "0" * 16),
            "a missing record": "".join(lines[:2] + lines[3:]),
            "a missing end": "".join(lines[:-1]),
        }
        for name, changed in changes.items():
            with self.subTest(name):
                file.write_text(changed)
                self.assertRaisesRegex(Refused, "not intact", self.izar, verify)
