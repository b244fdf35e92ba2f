#!/usr/bin/env python3
"""Counts how often a question that names one of many documents of one template finds its passage among five.

    tests/bench/retrieval.py READY_FILE [--model MODEL] [--language en|zh] [--reranker MODEL]

It needs a running `izar dev --ready-file READY_FILE`. Each discharge letter has one number only in its file's
name, and another number and its patient only in lines below the common title. It fails below 95 %.
"""

import argparse
import itertools
import json
import random
import ssl
import time
from pathlib import Path
from typing import NamedTuple

import httpx


class Language(NamedTuple):
    filename: str
    letter: str
    patients: list[str]
    # The question for each section, and how a question names a letter.
    questions: dict[str, str]
    namings: dict[str, str]


FIRST = "Ann Ben Carl Dora Emil Fay Gus Hana Ivan Jane Karl Lena Max Nina Otto Paul Rita Sam Tina Uma Vera Walt Zoe"
LAST = (
    "Adams Baker Clark Davis Evans Ford Green Hall Irwin Jones King Lewis Moore Nash Owen Price Reed Scott Todd Vance "
    "West Young"
)
LANGUAGES = {
    "en": Language(
        "discharge-{file}.md",
        "# Discharge letter\n\nCase number: {case}\nPatient: {patient}\n\n"
        "## Course\n\nThe patient recovered and went home after {days} days.\n\n"
        "## Medication\n\nVelotrin, {dose} mg each morning.\n\n"
        "## Follow-up\n\nReturn to the clinic for a blood test in {days} weeks.\n",
        [" ".join(name) for name in itertools.product(FIRST.split(), LAST.split())],
        {
            "Medication": "Which medication is in the discharge letter of {}?",
            "Course": "How long was the stay of {}?",
            "Follow-up": "When is the next appointment for {}?",
        },
        {"file name": "case {file}", "number in a line": "case {case}", "name in a line": "{patient}"},
    ),
    "zh": Language(
        "出院记录{file}.md",
        "# 出院记录\n\n住院号：{case}\n姓名：{patient}\n\n## 诊疗经过\n\n患者病情好转，住院{days}天。\n\n"
        "## 出院带药\n\n维洛宁片，每日早晨{dose}毫克。\n\n## 随访\n\n{days}周后到门诊复查血常规。\n",
        [
            "".join(name)
            for name in itertools.product("王李张刘陈杨黄赵吴周徐孙马朱胡郭何林罗郑", "建志秀晓国", "华明英军芳")
        ],
        {"出院带药": "{}的出院记录里开了什么药？", "诊疗经过": "{}住了多久？", "随访": "{}什么时候复诊？"},
        {"file name": "病例{file}", "number in a line": "住院号{case}", "name in a line": "{patient}"},
    ),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ready", type=Path)
    parser.add_argument("--model", default="all-minilm-l6-v2")
    parser.add_argument("--language", choices=LANGUAGES, default="en")
    parser.add_argument("--reranker")
    parser.add_argument("--documents", type=int, default=500, help="at most 500")
    parser.add_argument("--questions", type=int, default=100)
    options = parser.parse_args()
    language = LANGUAGES[options.language]
    ready = json.loads(options.ready.read_text())
    api = httpx.Client(
        base_url=f"{ready['endpoint']}/v1",
        headers={"Authorization": f"Bearer {ready['key']}"},
        verify=ssl.create_default_context(cafile=ready["ca"]),
        timeout=120,
    )

    chance = random.Random(1)
    letters = [
        {"file": 4000 + at, "case": 70500 - at, "patient": patient, "days": at % 9 + 2, "dose": at % 37 * 5 + 5}
        for at, patient in enumerate(chance.sample(language.patients, options.documents))
    ]
    store = api.post("/vector_stores", json={"model": options.model}).raise_for_status().json()["id"]

    def search(query: str, reranker: str | None) -> list[tuple[str, str]]:
        body = {"query": query, "max_num_results": 5, "ranking_options": {"reranker": reranker}}
        hits = api.post(f"/vector_stores/{store}/search", json=body).raise_for_status().json()["data"]
        return [(hit["filename"], hit["heading"].rpartition(" > ")[2]) for hit in hits]

    ids = []
    for letter in letters:
        file = (language.filename.format(**letter), language.letter.format(**letter))
        upload = api.post("/files", data={"purpose": "assistants"}, files={"file": file})
        ids.append(upload.raise_for_status().json()["id"])
    api.post(f"/vector_stores/{store}/file_batches", json={"file_ids": ids}, timeout=None).raise_for_status()
    while api.get(f"/vector_stores/{store}").raise_for_status().json()["status"] != "completed":
        time.sleep(2)

    counts = []
    for kind, naming in language.namings.items():
        found = 0
        sections = itertools.cycle(language.questions.items())
        for letter, (section, question) in zip(chance.sample(letters, options.questions), sections, strict=False):
            hits = search(question.format(naming.format(**letter)), options.reranker)
            found += (language.filename.format(**letter), section) in hits
        print(f"{kind}: {found} of {options.questions}")
        counts.append(found)
    raise SystemExit(min(counts) < 0.95 * options.questions)


if __name__ == "__main__":
    main()
