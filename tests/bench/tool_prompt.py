"""Counts how well a model uses tools with each wording of the prompt for templates that show no tools.

    cargo build --release && python3 tests/bench/tool_prompt.py MODEL_FOLDER [WORDING...]

The folder is that of HuggingFaceTB/SmolLM2-1.7B-Instruct. The script writes the messages itself, as
common/text/src/template/generic.rs does, so one build tries every wording. Of its 20 tasks, 15 need a call and then an
answer from its result, and 5 need no tool. The second step always gets the right call, so each step counts by itself.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

IZAR = Path(os.environ.get("IZAR", Path(__file__).resolve().parents[2] / "target/release/izar"))

# What follows the example of a call.
WORDINGS = {
    "none": "",
    "tagged": "\nThe result comes back in <tool_response>. Answer the user from it, without calling the tool again."
    " If you need no tool, answer directly.",
    "izar": "\nOnce you have a tool's result, answer the user from it. If you need no tool, answer directly.",
}
TOOLS = {
    "get_weather": ("The current weather in a city", "city"),
    "get_balance": ("The balance of a bank account", "account"),
    "find_patient": ("The room of a patient", "name"),
}
# The question, the tool, its argument, its result, and what the answer must contain.
CALLS = [
    ("What is the weather in Oslo?", "get_weather", "Oslo", '{"celsius": 7, "sky": "rain"}', "rain"),
    ("How warm is it in Cairo?", "get_weather", "Cairo", "34 degrees, sunny", "34"),
    ("Tell me the temperature in Lima.", "get_weather", "Lima", '{"celsius": 19}', "19"),
    ("I fly to Harbin today. How is the weather?", "get_weather", "Harbin", "heavy snow", "snow"),
    ("How strong is the wind in Cork?", "get_weather", "Cork", '{"wind_kmh": 45}', "45"),
    ("What is the balance of account A17?", "get_balance", "A17", '{"euros": 250}', "250"),
    ("How much money is in account B2?", "get_balance", "B2", "86 dollars", "86"),
    ("Check account C9 for me.", "get_balance", "C9", '{"balance": 731}', "731"),
    ("My account is D4. What do I have left?", "get_balance", "D4", "12 euros", "12"),
    ("Show the balance of account E5.", "get_balance", "E5", '{"error": "the account is closed"}', "closed"),
    ("Which room is patient Keller in?", "find_patient", "Keller", '{"room": 214}', "214"),
    ("Where can I find the patient Wang?", "find_patient", "Wang", "room 38", "38"),
    ("I want to visit patient Silva. Which room?", "find_patient", "Silva", '{"room": 507}', "507"),
    ("Look up patient Novak.", "find_patient", "Novak", '{"ward": "surgery", "room": 61}', "61"),
    ("Where is patient Adams?", "find_patient", "Adams", "discharged yesterday", "discharged"),
]
DIRECT = [
    ("What is the capital of Italy?", "rome"),
    ("What is 6 times 7?", "42"),
    ("Who wrote Hamlet?", "shakespeare"),
    ("Translate 'thank you' into French.", "merci"),
    ("What is the opposite of tall?", "short"),
]


def call(name: str, parameter: str, value: str) -> str:
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': {parameter: value}})}\n</tool_call>"


def instructions() -> str:
    text = "You can call tools. These are their definitions:\n<tools>\n"
    for name, (description, parameter) in TOOLS.items():
        schema = {"type": "object", "properties": {parameter: {"type": "string"}}}
        function = {"name": name, "description": description, "parameters": schema}
        text += json.dumps({"type": "function", "function": function}) + "\n"
    text += "</tools>\nTo call a tool, write its name and arguments like this:\n"
    return text + call("tool_name", "parameter", "value")


def measure(ready: dict[str, Any], wording: str) -> None:
    def ask(turns: list[str]) -> str:
        messages = [{"role": "system", "content": instructions() + WORDINGS[wording]}]
        messages += [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(turns)]
        body = {"model": "m", "messages": messages, "temperature": 0, "max_tokens": 40, "stop": "</tool_call>"}
        headers = {"Authorization": f"Bearer {ready['key']}", "Content-Type": "application/json"}
        url = f"{ready['plaintext_endpoint']}/v1/chat/completions"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request) as response:
            text = str(json.load(response)["choices"][0]["message"]["content"])
        print(f"{wording}: {turns[0]} {text!r}", file=sys.stderr)
        return text

    def answers(turns: list[str], expected: str) -> bool:
        text = ask(turns)
        return expected in text.lower() and "<tool_" not in text

    def solve(task: tuple[str, str, str, str, str]) -> tuple[bool, bool]:
        question, tool, argument, result, expected = task
        first = ask([question])
        has_called = all(word in first for word in ("<tool_call>", tool, argument))
        shown = f"<tool_response>\n{result}\n</tool_response>"
        return has_called, answers([question, call(tool, TOOLS[tool][1], argument), shown], expected)

    with ThreadPoolExecutor(len(CALLS)) as pool:
        direct = sum(pool.map(lambda task: answers([task[0]], task[1]), DIRECT))
        steps = list(pool.map(solve, CALLS))
    calls, results = (sum(step[at] for step in steps) for at in (0, 1))
    solved = sum(map(all, steps)) + direct
    print(f"{wording}: {solved} of 20 tasks; {calls} right calls, {results} answers from results, {direct} direct ones")


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="izar-tools-") as folder:
        file = Path(folder) / "ready.json"
        line = f"dev --model echo --controllers 1 --agents 1 --api-port 0 --dir {folder}/cluster --ready-file {file}"
        models = [str(IZAR), "--socket", f"{folder}/cluster/c1/admin.sock", "models"]
        with subprocess.Popen([IZAR, *line.split()], stdout=subprocess.DEVNULL) as dev:
            try:
                while not file.exists():
                    assert dev.poll() is None, "the cluster did not start"
                    time.sleep(0.05)
                ready = json.loads(file.read_text())
                subprocess.check_output([*models, "import", sys.argv[1], "--name", "m"])
                subprocess.check_output([*models, "deploy", "m", "--quant", "int8", "--max-context", "1024", "--wait"])
                for wording in sys.argv[2:] or WORDINGS:
                    measure(ready, wording)
            finally:
                dev.send_signal(signal.SIGINT)


if __name__ == "__main__":
    main()
