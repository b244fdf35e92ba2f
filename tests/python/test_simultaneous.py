"""Changes that are made to one thing at the same moment all take effect."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import openai
from test_document_life import Life, upload
from test_knowledge import add
from waiting import HANG_LIMIT_S

ROUNDS = range(1, 6)


def together(call, arguments):
    with ThreadPoolExecutor(len(arguments)) as pool:
        return list(pool.map(call, arguments))


class Simultaneous(Life):
    def setUp(self):
        super().setUp()
        transport = httpx.HTTPTransport(uds=str(self.config(0).with_name("admin.sock")))
        self.socket = httpx.Client(transport=transport, base_url="http://localhost/v1/", timeout=HANG_LIMIT_S)
        self.addCleanup(self.socket.close)

    def put(self, path, body):
        return self.socket.put(path, json=body).raise_for_status().json()

    def set_apart(self, path, fields, within=None):
        """Sets each field with a call of its own, and returns the result."""
        bodies = [{name: value} for name, value in fields.items()] + [{}]
        *changes, nothing = [{within: body} if within else body for body in bodies]
        together(lambda body: self.put(path, body), changes)
        return self.put(path, nothing)

    def assert_has(self, found, wanted):
        self.assertEqual({name: found[name] for name in wanted}, wanted)

    def test_fields_of_tenants_projects_and_keys(self):
        for n in ROUNDS:
            tenant = {"weight": 9, "context_hours": n, "context_mib": n}
            self.assert_has(self.set_apart(f"tenants/t{n}", tenant), tenant)
            policy = {"networks": [f"192.0.{n}.0/24"], "calls_per_day": n, "tokens_per_day": n}
            for path, within in (("projects/shared", "policy"), (f"keys/{self.key['id']}/policy", None)):
                self.assert_has(self.set_apart(path, policy, within)["policy"], policy)
        acts = self.socket.get("acts").json()["acts"]
        self.assertEqual([act["refused"] for act in acts if "projects/shared" in act["request"]], [None] * 20)

    def test_deployments_their_bounds_and_routes(self):
        for n in ROUNDS:
            engine = {"max_batch": 7, "cache_bytes": 1 << 24}
            new = {"model": "echo", "name": f"d{n}", "replicas": 0}
            orders = [new | {name: value} for name, value in engine.items()]
            together(lambda body: self.socket.post("deployments", json=body).raise_for_status(), orders)
            self.assert_has(self.put(f"deployments/d{n}/replicas", {"replicas": 0}), engine)

            options = {"max_answer_tokens": 5, "exact_prompt": True, "idle_after_s": 60}
            self.assert_has(self.set_apart(f"deployments/d{n}/options", options)["options"], options)
            self.izar(f"routes set r{n} echo=1 d{n}=1")
            route = self.set_apart(f"routes/r{n}/weights", {"echo": 2, f"d{n}": 3}, "weights")
            self.assertEqual([target["weight"] for target in route["targets"]], [2, 3])

        crossing = [("replicas", {"replicas": 2}), ("options", {"max_replicas": 1})]
        answers = together(lambda call: self.socket.put(f"deployments/d1/{call[0]}", json=call[1]), crossing)
        self.assertCountEqual([answer.status_code for answer in answers], [200, 400])

    def test_knowledge_bases_and_documents(self):
        stores, store = self.api.vector_stores, self.api.vector_stores.create(extra_body={"model": "echo"})
        for n in ROUNDS:
            changes = [{"name": f"s{n}"}, {"metadata": {"n": str(n)}}]
            together(lambda change: stores.update(store.id, **change), changes)
            self.assert_has(stores.retrieve(store.id).to_dict(), changes[0] | changes[1])

        file = add(self.api, store, ("rule.md", b"Wear gloves."))
        together(lambda key: self.command("knowledge", "set", "s5", "rule.md", f"{key}=x"), "abcd")
        with self.assertRaises(openai.ConflictError) as refused:
            outdated = {"expected_attributes": {"a": "x"}}
            stores.files.update(file.id, vector_store_id=store.id, attributes={}, extra_body=outdated)
        self.assertEqual(refused.exception.code, "changed_meanwhile")
        attributes = stores.files.retrieve(file.id, vector_store_id=store.id).attributes
        self.assertEqual(attributes, dict.fromkeys("abcd", "x"))

        def attach(ward):
            try:
                return stores.files.create(store.id, file_id=other.id, attributes={"ward": ward}).attributes
            except openai.BadRequestError:
                return None

        other = upload(self.api, "other.md", b"Wash your hands.")
        accepted = list(filter(None, together(attach, "abcd")))
        self.assertEqual(accepted, [stores.files.retrieve(other.id, vector_store_id=store.id).attributes])
