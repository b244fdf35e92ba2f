"""A hosted model's misnamed tool or broken arguments reach the client, unless the tool is strict or forced."""

import json

import hosted
from test_providers import Configured
from test_reservations import Batching
from test_routes import CITY, TOOL, events, said

BROKEN = '{"city": "Oslo",}'
MISTAKES = [("get_weather", '{"city": "Oslo"}'), ("weather", BROKEN), ("weather", '["Oslo"]')]
STRICT = {"type": "function", "function": {"name": "weather", "strict": True, "parameters": CITY}}


class Mistakes(Batching, Configured):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.provider = cls.enterClassContext(hosted.Provider())
        cls.configure({"far": {}})

    def ask_at(self, path, **fields):
        headers = {"Authorization": f"Bearer {self.key['key']}"}
        answer = self.http.post(self.endpoints[0] + path, headers=headers, json={"model": "far", **fields})
        self.assertEqual(answer.status_code, 200, answer.text)
        return answer

    def test_chats_and_responses_get_what_the_model_wrote(self):
        for name, arguments in MISTAKES:
            self.provider.script = hosted.calls(name, arguments)
            [choice] = self.ask("far", tools=[TOOL]).json()["choices"]
            self.assertEqual(choice["message"]["tool_calls"][0]["function"], {"name": name, "arguments": arguments})
            self.assertEqual(choice["finish_reason"], "tool_calls")
            last = events(self.ask("far", tools=[TOOL], stream=True))[-1]
            self.assertEqual(last["choices"][0]["finish_reason"], "tool_calls")

            tools = [{"type": "function", **TOOL["function"]}]
            [call] = self.ask_at("/v1/responses", input="hello", tools=tools).json()["output"]
            self.assertEqual((call["name"], call["arguments"]), (name, arguments))

    def test_dialects_that_need_an_object_get_broken_arguments_inside_one(self):
        self.provider.script = hosted.calls("weather", BROKEN)
        wrapped, messages = {"INVALID_JSON": BROKEN}, said("hello")
        tools = [{"name": "weather", "input_schema": CITY}]
        [block] = self.ask_at("/v1/messages", messages=messages, tools=tools, max_tokens=16).json()["content"]
        self.assertEqual(block["input"], wrapped)
        for stream in (False, True):
            lines = self.ask_at("/api/chat", messages=messages, tools=[TOOL], stream=stream).text.splitlines()
            calls = [call for line in lines for call in json.loads(line)["message"].get("tool_calls", [])]
            self.assertEqual([call["function"]["arguments"] for call in calls], [wrapped])

    def test_the_provider_can_parse_the_mistake_when_it_comes_back(self):
        self.provider.script = hosted.says("Sorry.")
        call = {"id": "a", "type": "function", "function": {"name": "weather", "arguments": BROKEN}}
        result = {"role": "tool", "tool_call_id": "a", "content": "That is no JSON."}
        messages = [*said("hello"), {"role": "assistant", "tool_calls": [call]}, result]
        self.answerer("far", tools=[TOOL], messages=messages)
        [sent] = self.provider.requests[-1][1]["messages"][1]["tool_calls"]
        self.assertEqual(json.loads(sent["function"]["arguments"]), {"INVALID_JSON": BROKEN})

    def test_a_strict_or_forced_tool_lets_no_mistake_pass(self):
        named = {"type": "function", "function": {"name": "weather"}}
        for name, arguments in MISTAKES:
            self.provider.script = hosted.calls(name, arguments)
            cause = "no JSON object" if name == "weather" else "does not offer"
            self.assert_refused(self.ask("far", tools=[STRICT]), 503, cause)
            for choice in ("required", named):
                self.assert_refused(self.ask("far", tools=[TOOL], tool_choice=choice), 503, cause)
        self.assert_refused(self.ask("far"), 503, "does not offer")

    def test_a_line_of_a_batch_is_charged_once(self):
        self.provider.script = hosted.calls("weather", BROKEN)
        bodies = [{"model": "far", "messages": said("hello"), "tools": [tool]} for tool in (TOOL, STRICT)]
        self.assertEqual([line["status_code"] for line in self.run_batch(bodies, self.key)], [200, 503])
        self.assertEqual((len(self.provider.requests), self.today(self.key)["calls"]), (2, 2))
