"""A restore repeats what the files beside its backup show as forbidden, and takes no life's number twice."""

import pathlib
import shutil

from cluster import HELLO, Cluster, until


class Prohibitions(Cluster):
    OPTIONS = "--echo-next-ms 0"

    def backup(self):
        return self.izar(f"backup --to {self.folder / self._testMethodName}")

    def restore(self, backup, options=""):
        self.stop()
        shutil.rmtree(self.config(0).with_name("data"))
        report = self.izar(f"restore {backup['kept_as']} --config {self.config(0)} {options}")
        self.start()
        return report

    def api(self, method, path, key=None, **options):
        headers = {"Authorization": f"Bearer {(key or self.ready)['key']}"}
        return self.http.request(method, f"{self.endpoints[0]}/v1/{path}", headers=headers, **options)

    def base(self, names):
        """Returns the paths of a new knowledge base, and of its documents."""
        base = "vector_stores/" + self.api("POST", "vector_stores", json={"model": "echo"}).json()["id"]
        documents = []
        for name in names:
            file = self.api("POST", "files", data={"purpose": "assistants"}, files={"file": (name, f"dose {name}")})
            self.api("POST", f"{base}/files", json={"file_id": file.json()["id"]}).raise_for_status()
            documents.append(f"{base}/files/{file.json()['id']}")
        until(lambda: self.api("GET", base).json()["status"] == "completed")
        return base, documents

    def test_what_was_forbidden_after_the_backup_stays_forbidden(self):
        revoked, removed, kept = (self.izar("keys create") for _ in range(3))
        pair = self.izar("keys create --pair")
        base, (wrong, doubted, _) = self.base(["wrong.txt", "doubted.txt", "right.txt"])
        earlier = self.backup()

        for key in (revoked, removed):
            self.izar(f"keys revoke {key['id']}")
        self.izar(f"keys remove {removed['id']}")
        rotated = self.izar(f"keys rotate {pair['id']}")
        self.izar(f"keys retire {pair['id']}")
        for line in ("hold open --reason subpoena", "hold closed --reason subpoena", "release closed --yes"):
            self.izar(f"audit {line}")
        for path in (f"{wrong}/withdraw", f"{doubted}/withdraw", f"{doubted}/reinstate"):
            self.api("POST", path, json={}).raise_for_status()
        pki = self.folder / "cluster/pki"
        self.izar(f"pki issue --dir {pki} --cluster dev --site local --role agent --node spare")
        self.izar(f"pki revoke {next(pki.glob('*spare*.pem'))}")
        holds, certificates = self.izar("audit holds"), self.izar("pki revoked")
        self.assertIn("spare", str(certificates))
        self.backup()

        self.assertTrue(self.restore(earlier, "--incarnation 100")["repeats_prohibitions"])
        self.assertEqual([self.api("GET", "key", key).status_code for key in (revoked, removed, kept)], [401, 401, 200])
        self.assertEqual([self.send(self.signed(one)).status_code for one in (pair, pair | rotated)], [401, 200])
        self.assertEqual((self.izar("audit holds"), self.izar("pki revoked")), (holds, certificates))
        found = self.api("POST", f"{base}/search", json={"query": "dose"}).json()["data"]
        self.assertCountEqual([hit["filename"] for hit in found], ["doubted.txt", "right.txt"])
        self.assertIn(revoked["id"], str([act for act in self.izar("acts")["acts"] if act["actor"] == "restore"]))
        # The withdrawal has come with its label, so the next backup lacks no text.
        self.assertEqual(self.backup().get("missing", []), [])

    def test_a_used_life_and_a_missing_list_are_refused(self):
        self.client(self.izar("keys create --pair")).chat.complete(**HELLO)
        earlier = self.backup()
        life = self.restore(earlier)["incarnation"]
        later = self.backup()
        target = self.folder / "target"
        restore = f"restore {earlier['kept_as']} --config {self.config(0)} --data-dir {target}"
        for options in ("", f"--incarnation {life}"):
            self.assertIn(f"--incarnation {life + 1}", self.fails(f"{restore} {options}"))
        self.assertFalse(target.exists())

        erasures = pathlib.Path(later["erasures"])
        aside = erasures.rename(self.folder / "aside")
        self.assertIn(f"copy {erasures.name}", self.fails(f"{restore} --incarnation {life + 1}"))
        self.assertIn(".izarerased", self.fails(f"backup verify {earlier['kept_as']} --config {self.config(0)}"))
        # A list shows its life without its backup.
        aside.rename(erasures)
        pathlib.Path(later["kept_as"]).unlink()
        self.assertIn(f"has had life {life}", self.fails(restore))
        self.assertTrue(self.izar(f"{restore} --drill")["drill"])

    def test_izar_dev_leaves_a_stopped_model_stopped(self):
        self.izar("models scale echo 0")
        self.addCleanup(self.serve, "echo", "echo", "--replicas 1")
        self.stop()
        self.start()
        self.assertEqual([one["wanted"] for one in self.izar("models list")["deployments"]], [0])
