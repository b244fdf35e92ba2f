"""What an erasure covers: all that a site stored before applying it, and nothing later, whatever the clocks say."""

import shutil

import clocks
from cluster import Cluster, until
from sites import A, B, Sites
from test_storage import read, sealed_texts


class Ward:
    """Stores and reads a tenant's data. Put this before a cluster among the bases of a test class."""

    def project(self, name, tenant, at=0):
        """Returns the key of a new project."""
        self.izar(f"tenants set {tenant}", at)
        self.izar(f"projects set {name} --tenant {tenant} --audit-texts true", at)
        return self.izar(f"keys create --project {name}", at)

    def store(self, key, at=0, **fields):
        """Returns the paths of a new file and a new response."""
        api = self.openai(key, at, max_retries=5)
        file = api.files.create(file=("notes.txt", b"ward notes"), purpose="assistants")
        response = api.responses.create(model="echo", input="hello", max_output_tokens=16, **fields)
        self.request = response._request_id
        return [f"files/{file.id}/content", f"responses/{response.id}"]

    def statuses(self, key, paths, at=0):
        headers = {"Authorization": f"Bearer {key['key']}"}
        return {self.http.get(f"{self.endpoints[at]}/v1/{path}", headers=headers).status_code for path in paths}

    def shift(self, hours, at=0):
        clocks.shift(hours * clocks.HOUR, self.config(at))
        self.addCleanup(clocks.shift, 0, self.config(at))

    def holders(self, tags):
        """The files of the cluster that have any of these sealed texts."""
        contents = ((file, read(file)) for file in self.folder.glob("cluster/**/*"))
        return [file.name for file, content in contents if any(tag in content for tag in tags)]


class OneSite(Ward, clocks.Shiftable, Cluster):
    OPTIONS = ""

    def test_data_from_a_clock_that_was_ahead_is_erased_and_no_restore_brings_it_back(self):
        key, backups = self.project("early", "early"), self.folder / "backups"
        self.shift(8)
        before = self.store(key)
        self.shift(0)
        of_cluster = self.izar(f"backup --to {backups}")["kept_as"]
        old = self.izar(f"tenants backup early --to {backups}")["kept_as"]

        self.izar("tenants erase early --yes")
        self.assertEqual(self.statuses(key, before), {404})
        self.assertIn("have been erased", self.fails(f"audit texts {self.request}"))
        after = self.store(key)
        new = self.izar(f"tenants backup early --to {backups}")["kept_as"]
        self.izar(f"backup --to {backups}")

        self.stop()
        shutil.rmtree(self.config(0).with_name("data"))
        self.izar(f"restore {of_cluster} --config {self.config(0)}")
        self.start()
        self.recover()
        for backup in (old, new):
            self.izar(f"tenants restore early {backup}")
        self.assertEqual((self.statuses(key, before), self.statuses(key, after)), ({404}, {200}))

    def test_an_erasure_under_a_clock_that_is_ahead_spares_later_data(self):
        key = self.project("late", "late")
        before = self.store(key)
        self.shift(8)
        self.izar("tenants erase late --yes")
        self.shift(0)

        after = self.store(key)
        self.assertEqual((self.statuses(key, before), self.statuses(key, after)), ({404}, {200}))
        self.assertIn("hello", self.izar(f"audit texts {self.request}")["request"])
        self.izar("tenants erase late --yes")
        self.assertEqual(self.statuses(key, after), {404})

    def test_erasing_the_conversations_of_a_project_under_a_wrong_clock_spares_files_and_later_texts(self):
        key = self.project("talks", "talks")
        for hours in (8, -8):
            file, response = self.store(key)
            self.shift(hours)
            self.izar("contexts remove talks --all --yes")
            self.shift(0)
            self.assertEqual(self.statuses(key, [response]), {404})
            self.assertIn("have been erased", self.fails(f"audit texts {self.request}"))

            self.assertEqual(self.statuses(key, [file, *self.store(key)]), {200})
            self.assertIn("hello", self.izar(f"audit texts {self.request}")["request"])

    def test_erased_texts_that_a_restore_offers_after_the_purge_leave_the_log_again(self):
        key = self.project("offered", "offered")
        self.izar("contexts erasures")  # It waits for the disk.
        others = sealed_texts(self.folder)
        response = self.openai(key).responses.create(model="echo", input="hello", max_output_tokens=16)
        tags = until(lambda: sealed_texts(self.folder) - others)
        backup = self.izar(f"tenants backup offered --to {self.folder}/offered")["kept_as"]
        self.openai(key).responses.delete(response.id)
        until(lambda: self.izar("contexts erasures")["log_purged"] and not self.holders(tags))

        self.assertEqual(self.izar(f"tenants restore offered {backup}"), {"restored": 0, "skipped": 1})
        until(lambda: self.izar("contexts erasures")["log_purged"])
        # The routine purge, a minute after the last one, must not be what removes them.
        until(lambda: not self.holders(tags), 30)


class TwoSites(Ward, clocks.Shiftable, Sites):
    def is_complete(self):
        return all(self.izar("contexts erasures", A).values())

    def test_a_tenant_is_erased_with_all_that_only_the_other_site_knows(self):
        known = self.project("known", "ward")
        paths = self.store(known)
        bystander = self.store(self.ready)
        self.settle()

        with self.fault(cut=True):
            unknown = self.project("unknown", "ward", B)
            self.shift(8, B)
            remote = self.store(unknown, B)
            self.shift(0, B)
            self.izar("tenants erase ward --yes", A)
            paths += self.store(known, B, previous_response_id=paths[-1].removeprefix("responses/"))
            later = self.store(known, A)
            until(lambda: self.izar("contexts erasures")["log_purged"])
            self.assertFalse(self.is_complete())

        until(self.is_complete)
        for at in (A, B):
            self.assertEqual(self.statuses(known, paths, at) | self.statuses(unknown, remote, at), {404})
            self.assertEqual(self.statuses(known, later, at) | self.statuses(self.ready, bystander, at), {200})
            self.assertIn("hello", self.izar(f"audit texts {self.request}", at)["request"])
