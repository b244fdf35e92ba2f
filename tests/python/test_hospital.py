"""The acceptance of knowledge bases, tuning and speech, with real models and the files in docs/examples."""

import io
import json
import math
import os
import signal
import subprocess
import wave

import openai

from cluster import IZAR, ROOT, Cluster, until
from waiting import LONG_WORK_LIMIT_S

EXAMPLES = ROOT / "docs/examples"
CHAT, SPEECH = "smollm2-135m", "whisper-base"
# The training file asks this in other words.
QUESTION = "Tell me who the head nurse on Ward 7 is."


class Hospital(Cluster):
    MODEL = CHAT
    OPTIONS = "--speech"

    @classmethod
    def start(cls):
        super().start(seconds=LONG_WORK_LIMIT_S)
        until(lambda: cls.is_ready(SPEECH), LONG_WORK_LIMIT_S)

    @classmethod
    def is_ready(cls, model):
        return any(one["name"] == model and one["ready"] for one in cls.izar("models list")["deployments"])

    def run_izar(self, *words, status=0):
        done = subprocess.run([IZAR, *map(str, words), "--ready-file", self.file], capture_output=True, text=True)
        self.assertEqual(done.returncode, status, done.stderr)
        return done.stdout + done.stderr

    def answer(self, model, question=QUESTION):
        messages = [{"role": "user", "content": question}]
        answer = self.openai(max_retries=5).chat.completions.create(model=model, messages=messages, temperature=0, max_tokens=30)
        self.assertEqual(answer.model, model)
        return answer.choices[0].message.content

    def test_a_question_is_answered_with_a_citation_until_the_document_is_removed(self):
        client = self.openai()
        self.run_izar("knowledge", "create", "ward")
        self.run_izar("knowledge", "add", "ward", EXAMPLES / "ward-handbook.md", EXAMPLES / "pharmacy.pdf")
        self.run_izar("knowledge", "add", "ward", EXAMPLES / "discharge-4711.docx", "--set", "patient=4711")
        self.assertIn("OCR", self.run_izar("knowledge", "add", "ward", EXAMPLES / "scan.pdf", status=1))
        self.assertNotIn("scan.pdf", [file.filename for file in client.files.list()])
        # No word of this query is in the passage.
        self.assertIn("18:30", self.run_izar("knowledge", "search", "ward", "when can family come", "--limit", 1))

        (store,) = client.vector_stores.list()
        tool = {"type": "file_search", "vector_store_ids": [store.id], "max_num_results": 1}
        request = {"model": CHAT, "input": "What is the daily dose of Velotrin? Answer in one sentence.", "tools": [tool], "temperature": 0, "max_output_tokens": 40}
        with client.responses.stream(**request) as stream:
            streamed = stream.get_final_response()
        for response in (client.responses.create(**request), streamed, client.responses.retrieve(streamed.id)):
            (result,), cited = response.output[0].results, response.output[1].content[0].annotations
            self.assertIn("35 mg", response.output_text)
            self.assertIn("35 mg", result.text)
            self.assertEqual({(one.type, one.file_id, one.filename) for one in cited}, {("file_citation", result.file_id, "pharmacy.pdf")})

        self.assertIn("discharge-4711.docx", self.run_izar("knowledge", "search", "ward", "allergies", "--where", "patient=4711"))
        self.run_izar("knowledge", "remove", "ward", "--where", "patient=4711", "--yes")
        self.run_izar("knowledge", "remove", "ward", "pharmacy.pdf", "--yes")
        self.assertEqual({hit.filename for hit in client.vector_stores.search(store.id, query="Velotrin latex")}, {"ward-handbook.md"})
        self.assertNotIn("35 mg", client.responses.create(**request).output_text)

    def test_an_adapter_learns_a_fact_although_its_agent_and_the_controller_are_killed(self):
        client = self.openai(max_retries=10)
        jobs = client.fine_tuning.jobs
        self.assertNotIn("Okonkwo", self.answer(CHAT))
        file = client.files.create(file=EXAMPLES / "training.jsonl", purpose="fine-tune")
        method = {"type": "supervised", "supervised": {"hyperparameters": {"n_epochs": 12, "learning_rate_multiplier": 2}}}
        job = jobs.create(model=CHAT, training_file=file.id, suffix="ward7", seed=1, method=method)

        def events(words):
            return [event for event in jobs.list_events(job.id, limit=50) if words in event.message]

        def kill(role):
            (process,) = [one for one in json.loads(self.file.read_text())["processes"] if one["role"] == role]
            os.kill(process["pid"], signal.SIGKILL)

        until(lambda: events("Saved a checkpoint"), LONG_WORK_LIMIT_S)
        kill("agent")
        until(lambda: events("Resumed from the checkpoint"), LONG_WORK_LIMIT_S)
        kill("controller")
        until(lambda: jobs.retrieve(job.id).finished_at, LONG_WORK_LIMIT_S)

        job, losses = jobs.retrieve(job.id), [event.data["train_loss"] for event in events("training loss")]
        self.assertEqual((job.status, len(losses)), ("succeeded", 72), job.error)
        self.assertLess(losses[0], losses[-1] / 10)
        name = job.fine_tuned_model
        self.assertIn("Marit Okonkwo", self.answer(name))
        self.assertNotIn("Okonkwo", self.answer(CHAT))
        self.assertIn(name, [model.id for model in client.models.list()])
        self.check_audit(name, file.id)
        self.check_exchange(name)

        self.assertIn(name, self.refusal(client.files.delete, file.id))
        client.models.delete(name)
        client.files.delete(file.id)
        self.assertRaises(openai.NotFoundError, self.answer, name)

    def check_audit(self, name, file):
        trail = self.izar("audit search --event item_stored --limit 200")
        (stored,) = [one["record"]["what"] for one in trail["records"] if name in json.dumps(one)]
        self.assertEqual((f"file-{stored['owners'][0]}", stored["kind"]["adapter"]["training"]["examples"]), (file, 6))

    def check_exchange(self, name):
        ours, merged, private = (self.folder / folder for folder in ("ours", "merged", "private"))
        self.run_izar("tune", "export", name, ours)
        self.assertIn("epsilon 8", self.run_izar("tune", "merge", ours, ours, "--epsilon", 8, "--clip", 5, "--out", private))
        self.run_izar("tune", "merge", ours, ours, "--no-noise", "--out", merged)
        imported = json.loads(self.run_izar("--json", "tune", "import", merged, "--model", CHAT))["id"]
        self.assertEqual(self.answer(imported), self.answer(name))

        self.izar(f"models import {ROOT}/tests/golden/llama --name tiny")
        self.izar("models deploy tiny")
        until(lambda: self.is_ready("tiny"))
        self.assertIn("another base model", self.run_izar("tune", "import", merged, "--model", "tiny", status=1))

    def refusal(self, call, *arguments, **options):
        with self.assertRaises(openai.BadRequestError) as caught:
            call(*arguments, **options)
        return caught.exception.body["message"]

    def test_jobs_that_diverge_or_are_cancelled_leave_no_model(self):
        client, data = self.openai(), EXAMPLES / "training.jsonl"
        models = client.models.list().data
        self.assertIn("the loss diverged", self.run_izar("tune", "create", "--model", CHAT, "--data", data, "--learning-rate-multiplier", 1000, status=1))
        job = self.run_izar("tune", "create", "--model", CHAT, "--data", data, "--detach").strip()
        self.assertEqual(client.fine_tuning.jobs.cancel(job).status, "cancelled")
        self.assertIn("already ended", self.refusal(client.fine_tuning.jobs.cancel, job))
        self.assertEqual([job.status for job in client.fine_tuning.jobs.list()][:2], ["cancelled", "failed"])
        self.assertEqual(client.models.list().data, models)

    def test_a_ringing_tone_gets_no_words(self):
        ringing = (round(9000 * math.sin(math.tau * 450 * at / 8000)) * (at % 40_000 < 8000) for at in range(80_000))
        with wave.open(file := io.BytesIO(), "wb") as sound:
            sound.setparams((1, 2, 8000, 0, "NONE", ""))
            sound.writeframes(b"".join(sample.to_bytes(2, "little", signed=True) for sample in ringing))
        self.assertEqual(self.openai().audio.transcriptions.create(model=SPEECH, file=("a.wav", file.getvalue())).text, "")

    def test_models_sort_only_the_passages_that_they_can_read(self):
        client, reranker = self.openai(max_retries=5), "ms-marco-reranker"
        until(lambda: self.is_ready(reranker), LONG_WORK_LIMIT_S)
        store = client.vector_stores.create()
        self.addCleanup(client.vector_stores.delete, store.id)
        texts = ["Visitors may come after lunch.", "Lunch is served at noon.", "Parking is free."]
        texts += ["患者对青霉素过敏，请改用其他药物。", "糖尿病患者的晚餐在下午五点送达。", "Приём после обеда.", "Посетители приходят после ужина."]
        client.vector_stores.file_batches.upload_and_poll(store.id, files=[("a.txt", text.encode()) for text in texts])

        def scores(query, **options):
            hits = client.vector_stores.search(store.id, query=query, max_num_results=2, ranking_options=options)
            self.assertEqual({hit.to_dict().get("reranked") for hit in hits}, {query.isascii() if "reranker" in options else None})
            return {hit.content[0].text: hit.score for hit in hits}

        def assert_same(ours, expected):
            self.assertEqual(list(ours), list(expected))
            for text, score in expected.items():
                self.assertAlmostEqual(ours[text], score, delta=0.002)

        query = "When is lunch?"
        ranked = client.post("/rerank", body={"model": reranker, "query": query, "documents": texts, "top_n": 2}, cast_to=object)
        assert_same(scores(query, reranker=reranker), {texts[one["index"]]: one["relevance_score"] for one in ranked["results"]})
        assert_same(scores(query), scores(query, hybrid_search={"embedding_weight": 0.6, "text_weight": 0.4}))
        for foreign in ("患者过敏", "после ужина"):
            by_words = scores(foreign, hybrid_search={"embedding_weight": 0, "text_weight": 1})
            assert_same(scores(foreign), by_words)
            assert_same(scores(foreign, reranker=reranker), by_words)
        self.assertIn("cross-encoder", self.refusal(scores, query, reranker=CHAT))

    def test_a_recording_gets_the_words_and_times_of_transformers(self):
        transcribe, recording = self.openai(max_retries=5).audio.transcriptions.create, EXAMPLES / "night-report.mp3"
        expected = json.loads((ROOT / "tests/golden/speech/night-report.json").read_text())["segments"]
        whole = transcribe(model=SPEECH, file=recording, response_format="verbose_json", timestamp_granularities=["segment"])
        self.assertEqual(whole.text, "".join(segment["text"] for segment in expected).strip())
        # Later pieces may be divided into other segments, if they begin one timestamp apart.
        for ours, theirs in zip(whole.segments, expected[:8]):
            self.assertEqual(ours.text, theirs["text"])
            self.assertAlmostEqual(ours.end, theirs["end"], delta=0.3)
        self.assertEqual(whole.language, "en")
        type(whole).model_validate(whole.to_dict())
        for field, value in json.loads((ROOT / "tests/golden/speech/confidence.json").read_text()).items():
            self.assertAlmostEqual(getattr(whole.segments[0], field) / value, 1, delta=0.03, msg=field)
        second = next(at for at, segment in enumerate(whole.segments) if segment.seek)
        self.assertEqual(whole.segments[second].seek, round(100 * whole.segments[second - 1].end))

        *deltas, done = transcribe(model=SPEECH, file=recording, language="en", stream=True)
        self.assertEqual(("".join(event.delta for event in deltas), done.text), (whole.text, whole.text))
        self.assertIn("use WAV", self.refusal(transcribe, model=SPEECH, file=EXAMPLES / "pharmacy.pdf"))
        self.assertIn(f"use {SPEECH}", self.refusal(transcribe, model=CHAT, file=recording))

    def test_a_transcript_passes_the_word_list(self):
        self.izar("projects create listed")
        client = self.openai(self.izar("keys create --project listed"), max_retries=5)
        request = {"model": SPEECH, "file": EXAMPLES / "night-report.mp3", "response_format": "verbose_json"}
        first = json.loads((ROOT / "tests/golden/speech/night-report.json").read_text())["segments"][0]["text"]
        word = max(filter(str.isalpha, first.split()), key=len)

        def transcribe(verdict):
            (self.folder / "words").write_text(f"[secret] {verdict}\n{word}\n")
            self.izar(f"filters set listed {self.folder}/words")
            return client.audio.transcriptions.create(**request)

        masked = transcribe("mask").segments[0]
        self.assertEqual((masked.text, masked.tokens), (first.replace(word, "*" * len(word)), []))
        self.assertIn("the recording contains a term", self.refusal(transcribe, "block"))

    def test_the_language_auto_is_detected(self):
        transcribe = self.openai(max_retries=5).audio.transcriptions.create
        request = {"model": SPEECH, "file": EXAMPLES / "night-report.mp3", "response_format": "verbose_json"}
        expected = json.loads((ROOT / "tests/golden/speech/night-report.json").read_text())["segments"]
        found = transcribe(**request, language="auto")
        self.assertEqual((found.language, found.segments[0].text), ("en", expected[0]["text"]))
        self.assertIn("en or zh, or auto", self.refusal(transcribe, **request, language="automatic"))

    def test_a_recording_is_translated_and_a_temperature_repeats_its_transcript(self):
        audio, request = self.openai(max_retries=5).audio, {"model": SPEECH, "file": EXAMPLES / "night-report.mp3"}
        expected = json.loads((ROOT / "tests/golden/speech/night-report.json").read_text())["segments"]
        words = {word for segment in expected for word in segment["text"].split()}
        translated = audio.translations.create(**request).text
        warm, again = (audio.transcriptions.create(**request, temperature=0.3, response_format="verbose_json") for _ in range(2))
        self.assertEqual(warm.text, again.text)
        self.assertAlmostEqual(warm.segments[0].temperature, 0.3, places=5)
        for text in (translated, warm.text):
            self.assertGreater(len(words & set(text.split())), len(words) / 2, text)
