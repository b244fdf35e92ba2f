"""Typed answers of SmolLM2-1.7B behind a real llama-server, with and without placeholders.

`tests/engines/run placeholders` writes the model's file, and runs this test.
"""

import json
import os
import random
import subprocess
from pathlib import Path

import services
from cluster import until
from test_routes import Hosting
from waiting import LONG_WORK_LIMIT_S

MODEL = Path(os.environ["MODELS"]) / "smollm2-1.7b.Q8_0.gguf"
TRIALS = 10
MOBILE_FIELDS = {"pattern": {"type": "string", "pattern": "^1[3-9][0-9]{9}$"}, "integer": {"type": "integer"}}
MESSAGES = [
    "Please refund {amount} yuan to the customer whose mobile number is {mobile}.",
    "My mobile number is {mobile}, and you still owe me ${amount}.",
]


class Placeholders(Hosting):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        port = services.free_port()
        line = ["llama-server", "-m", MODEL, *f"--host 127.0.0.1 --port {port} -c 1024".split()]
        server = cls.enterClassContext(subprocess.Popen(line, stderr=subprocess.DEVNULL))
        cls.addClassCleanup(server.kill)
        until(lambda: cls.http.get(f"http://127.0.0.1:{port}/health").is_success, LONG_WORK_LIMIT_S)

        settings = f'\n[providers.far]\nurl = "http://127.0.0.1:{port}/v1"\nflavor = "vllm"\nmodels = ["smol"]\n'
        cls.reconfigure(0, lambda text: text + settings + "silence_ms = 1800000\n")
        cls.izar("routes set far far/smol")

    def extract(self, message, mobile_field):
        """The fields of the answer. A request that fails has none."""
        fields = {"mobile": mobile_field, "amount": {"type": "integer"}}
        schema = {"type": "object", "properties": fields, "required": list(fields), "additionalProperties": False}
        form = {"type": "json_schema", "json_schema": {"name": "refund", "strict": True, "schema": schema}}
        question = f"Extract the mobile number and the amount from this message as JSON.\n\n{message}"
        answer = self.ask("far", question, response_format=form, temperature=0, max_tokens=80)
        print(message, answer.text)
        if answer.status_code != 200 or answer.json()["choices"][0]["finish_reason"] != "stop":
            return {}
        return json.loads(answer.json()["choices"][0]["message"]["content"])

    def count_right(self):
        """How often each field is right, for each type of the mobile number."""
        draw = random.Random(1)
        right = {(kind, name): 0 for kind in MOBILE_FIELDS for name in ("mobile", "amount")}
        for trial in range(TRIALS):
            mobile, amount = f"13{draw.randrange(10**9):09}", draw.randrange(20, 9000)
            message = MESSAGES[trial % len(MESSAGES)].format(mobile=mobile, amount=amount)
            for kind, field in MOBILE_FIELDS.items():
                found = self.extract(message, field)
                right[kind, "mobile"] += found.get("mobile") == (int(mobile) if kind == "integer" else mobile)
                right[kind, "amount"] += found.get("amount") == amount
        return right

    def test_typed_fields_are_right_as_often_with_placeholders_as_without(self):
        without = self.count_right()
        self.set_list("[personal] pseudonymize id-number bank-card mobile-number email-address\n")
        hidden = self.count_right()
        print(f"right of {TRIALS}, without a list: {without}\nwith placeholders: {hidden}")
        for field, count in without.items():
            self.assertGreater(count, TRIALS // 2, f"{field} is too hard for the model even without a list")
            self.assertGreaterEqual(hidden[field], count - 1, field)
