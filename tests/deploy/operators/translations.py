"""Calls the console's modules under Node as a Chinese reader's browser would, and judges what they say."""

import json
import re
import subprocess
import unittest
from typing import Any

from messages import ROOT

# Three English words in a row.
ENGLISH = re.compile(r"[a-z]+ [a-z]+ [a-z]+")
COMMAND = re.compile(r"izar [a-z -]+|id-number[a-z -]+")

# Prints what a module exports, or what an exported function returns for each input.
SCRIPT = """
import { json } from "node:stream/consumers";
Object.defineProperties(globalThis, { navigator: { value: { language: "zh-CN" } }, localStorage: { value: {} } });
const [file, name, inputs] = await json(process.stdin);
const value = (await import(`./${file}`))[name];
console.log(JSON.stringify(inputs ? inputs.map((input) => value(input)) : value));
"""


class Translated(unittest.TestCase):
    def said(self, function: str, arguments: list[Any]) -> Any:
        self.assertTrue(arguments)
        return exported("messages.js", function, arguments)

    def assert_chinese(self, text: str) -> None:
        self.assertRegex(text, "[\u4e00-\u9fff]")
        self.assertNotRegex(COMMAND.sub("", text), ENGLISH)
        self.assertNotRegex(text, r"undefined|\[object|\{")

    def assert_whole(self, messages: list[str]) -> list[str]:
        """Returns the translations, none of which needs its English."""
        translations = self.said("reworded", [{"message": text} for text in messages])
        self.assertEqual([said["original"] for said in translations if said.get("original")], [])
        for said in translations:
            self.assert_chinese(said["message"])
        return [said["message"] for said in translations]


def exported(file: str, name: str, inputs: list[Any] | None = None) -> Any:
    request = json.dumps([file, name, inputs]).encode()
    answer = subprocess.check_output(["node", "--eval", SCRIPT], input=request, cwd=ROOT / "controller/console")
    return json.loads(answer)
