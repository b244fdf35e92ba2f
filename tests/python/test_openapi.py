"""What /openapi.json says about the admin and the signed API is what a cluster accepts and answers."""

import json
import re

from sites import Sites

TYPES = {"object": dict, "array": list, "string": str, "integer": int, "number": (int, float), "boolean": bool}


class Document(Sites):
    def setUp(self):
        self.document = self.http.get(f"{self.endpoints[0]}/openapi.json").json()

    def resolve(self, part):
        while "$ref" in part:
            kind, name = part["$ref"].split("/")[2:]
            part = self.document["components"][kind][name]
        return part

    def fields(self, value, schema):
        """Checks a value against a schema. Returns those of its fields that the schema describes."""
        schema = self.resolve(schema)
        if kinds := schema.get("type"):
            fits = any(name in kinds and isinstance(value, kind) for name, kind in TYPES.items())
            assert fits or (value is None and "null" in kinds), (value, schema)
        assert value in schema.get("enum", [schema.get("const", value)]), (value, schema)
        described = set()

        failures = []
        for alternative in schema.get("anyOf", schema.get("oneOf", [])):
            try:
                described = self.fields(value, alternative)
            except AssertionError as failure:
                failures.append(failure)
                continue
            # A struct with a flattened enum has fields of its own, too.
            if "properties" not in schema:
                return described
            break
        else:
            assert not failures, failures

        for item in value if isinstance(value, list) else []:
            self.check(item, schema.get("items", {}))
        if isinstance(value, dict):
            assert set(schema.get("required", [])) <= set(value), (value, schema["required"])
            others = schema.get("additionalProperties", None if kinds or described else {})
            for name, field in value.items():
                if (part := schema.get("properties", {}).get(name, others)) is not None:
                    self.check(field, part)
                    described.add(name)
        return described

    def check(self, value, schema):
        """Stricter than JSON Schema: every field must be described."""
        described = self.fields(value, schema)
        assert not isinstance(value, dict) or set(value) <= described, (set(value) - described, schema)

    def compare(self, response, status=200):
        request = response.request
        self.assertEqual(response.status_code, status, response.text)
        [operation] = [
            methods[request.method.lower()]
            for path, methods in self.document["paths"].items()
            if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", path), request.url.path)
        ]
        self.assertLessEqual(set(request.url.params), {one["name"] for one in operation.get("parameters", [])})
        if request.content:
            self.check(json.loads(request.content), operation["requestBody"]["content"]["application/json"]["schema"])
        answer = self.resolve(operation["responses"].get(str(status)) or operation["responses"]["default"])
        if schema := answer["content"][response.headers["content-type"].partition(";")[0]].get("schema"):
            self.check(response.json(), schema)
        return schema and response.json()

    def admin(self, route, body=None, status=200):
        method, url = route.replace(" ", f" {self.endpoints[0]}/admin").split()
        headers = {"Authorization": f"Bearer {self.ready['key']}"}
        return self.compare(self.http.request(method, url, json=body, headers=headers), status)

    def test_every_schema_has_a_name_that_a_generated_class_can_take(self):
        self.assertEqual([name for name in self.document["components"]["schemas"] if not name.isidentifier()], [])

    def test_the_admin_api_is_as_described(self):
        self.admin("PUT /v1/tenants/bank", {"weight": 2})
        self.admin("PUT /v1/projects/risk", {"tenant": "bank", "policy": {"models": ["echo"]}})
        pair = self.admin("POST /v1/keys", {"project": "risk", "pair": True})
        turn = self.send(self.signed(pair)).json()["data"]["request_id"]
        key = f"/v1/keys/{pair['id']}"
        self.admin(f"PUT {key}/policy", {"calls_per_day": None})
        self.admin("PUT /v1/filters/risk", {"text": "[names] flag\nalice\n"})
        self.admin("PUT /v1/aliases/other", {"deployment": "echo"})
        self.admin("PUT /v1/audit/holds/case", {"reason": "a case"})
        self.admin("POST /v1/deployments", {"model": "echo", "name": "second"})
        self.admin("PUT /v1/deployments/second/options", {"max_answer_tokens": 9})
        self.admin("POST /v1/alerts/silence", {"rule": "IzarAgentDown", "subject": "", "seconds": 60, "reason": "work"})
        self.admin("DELETE /v1/keys/key-0", status=404)

        listings = [
            path.removeprefix("/admin")
            for path, methods in self.document["paths"].items()
            if path.startswith("/admin/") and "get" in methods
            if not any(parameter["required"] for parameter in methods["get"]["parameters"])
        ]
        self.assertGreater(len(listings), 30)
        objects = f"requests/{turn} audit/proofs/{turn} filters/risk projects/risk/contexts deployments/echo/logs"
        removed = "aliases/other audit/holds/case filters/risk deployments/second cache pulls tenants/bank/contexts"
        for route in (
            *(f"GET {path}" for path in listings),
            *(f"GET /v1/{path}" for path in objects.split()),
            f"GET /v1/audit/digest?tenant=bank&sha256={'0' * 64}",
            *(f"POST {key}/{verb}" for verb in ("rotate", "retire", "revoke")),
            *(f"DELETE /v1/{path}" for path in (*removed.split(), "projects/risk", "tenants/bank")),
        ):
            with self.subTest(route):
                self.admin(route)

    def test_the_signed_api_is_as_described(self):
        pair = self.izar("keys create --pair")
        chat = self.signed(pair, b'{"model_id": "echo", "prompt": "hello", "max_tokens": 4}')
        context = f"contexts/{self.compare(self.send(chat))['data']['context_id']}"
        self.compare(self.send(chat), 401)
        for route in ("GET models", "GET usage", "GET contexts", f"GET {context}", f"DELETE {context}"):
            self.compare(self.send(self.signed(pair, b"", route)))
        self.compare(self.send(self.signed(pair, b"", f"GET {context}")), 404)
        [needed] = self.document["paths"]["/api/v1/models"]["get"]["security"]
        self.assertEqual(set(needed), set(chat["headers"]))
