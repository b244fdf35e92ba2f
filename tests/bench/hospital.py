"""Compares Izar's knowledge bases, speech and tuning with the usual Python packages, in alternating runs.

    pip install torch==2.15.0 transformers==5.27.1 sentence-transformers==6.3.0 peft faster-whisper 'av<16' openai
    cargo build --release && python3 tests/bench/hospital.py [documents] [speech] [training] [adapters]

Izar is measured through its API, in a cluster that this program starts. Both sides use all cores. Prints the
medians and their ratio. The search is measured by controller/search/examples/search.rs. The versions are fixed,
so that figures stay comparable.
"""

import argparse
import concurrent.futures
import io
import json
import os
import pathlib
import random
import statistics
import subprocess
import tempfile
import time

import openai

ROOT = pathlib.Path(__file__).resolve().parents[2]
CHAT, CORES = "smollm2-135m", os.cpu_count()
WORDS = "the patient doctor nurse ward blood pressure pain night morning dose test result left right was had with and no".split()
draw = random.Random(1)


def sentence(words):
    return " ".join(draw.choices(WORDS, k=words))


def seconds(work):
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def documents(client):
    """Passages a second, of 128 tokens each. Izar also uploads, splits, seals and stores them."""
    from sentence_transformers import SentenceTransformer

    model, texts = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2"), [sentence(126) for _ in range(256)]
    batch = min((4, 8, 16, 32), key=lambda size: seconds(lambda: model.encode(texts[:64], batch_size=size)))
    store = client.vector_stores.create()
    size = {"type": "static", "static": {"max_chunk_size_tokens": 128, "chunk_overlap_tokens": 0}}

    def add():
        file = ("texts.txt", "\n\n".join(texts).encode())
        assert client.vector_stores.files.upload_and_poll(vector_store_id=store.id, file=file, chunking_strategy=size).status == "completed"

    return lambda: len(texts) / seconds(add), lambda: len(texts) / seconds(lambda: model.encode(texts, batch_size=batch))


def speech(client):
    """Seconds for a recording of 53 s. faster-whisper decodes greedily too, which is its fastest way."""
    from ctranslate2.converters import TransformersConverter
    from faster_whisper import WhisperModel

    recording = ROOT / "docs/examples/night-report.mp3"
    with tempfile.TemporaryDirectory() as folder:
        TransformersConverter("openai/whisper-base", copy_files=["tokenizer.json"]).convert(folder, quantization="int8", force=True)
        model = WhisperModel(folder, device="cpu", compute_type="int8", cpu_threads=CORES)

    def theirs():
        list(model.transcribe(str(recording), language="en", beam_size=1, temperature=0, condition_on_previous_text=False)[0])

    return lambda: seconds(lambda: client.audio.transcriptions.create(model="whisper-base", file=recording, language="en")), lambda: seconds(theirs)


def tune(client, texts, **hyperparameters):
    """Returns the finished job, and the times at which its steps were reported."""
    lines = "".join(json.dumps({"text": text}) + "\n" for text in texts)
    file = client.files.create(file=("texts.jsonl", io.BytesIO(lines.encode())), purpose="fine-tune")
    jobs, times = client.fine_tuning.jobs, {}
    job = jobs.create(model=CHAT, training_file=file.id, hyperparameters={"n_epochs": 1, **hyperparameters})
    while not job.finished_at:
        time.sleep(0.2)
        for event in jobs.list_events(job.id).data:
            if event.type == "metrics":
                times.setdefault(event.data["step"], time.perf_counter())
        job = jobs.retrieve(job.id)
    assert job.status == "succeeded", job.error
    return job, sorted(times.values())


def training(client):
    """Tokens a second, in steps of 4 x 128 tokens with rank 8 on all layers: the median step, without checkpoints."""
    import peft
    import torch
    from transformers import AutoModelForCausalLM

    texts, steps = [sentence(127) for _ in range(32)], 3
    model = AutoModelForCausalLM.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct", dtype=torch.float32)
    model = peft.get_peft_model(model, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    optimizer, tokens = torch.optim.Adam([w for w in model.parameters() if w.requires_grad]), torch.randint(49152, (4, 128))

    def step():
        model(tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    def ours():
        times = tune(client, texts, batch_size=4)[1]
        return tokens.numel() / statistics.median(b - a for a, b in zip(times, times[1:]))

    step()
    return ours, lambda: tokens.numel() / statistics.median(seconds(step) for _ in range(steps))


def adapters(client):
    """Tokens a second of 16 answers at once: with 16 adapters, against one adapter for all."""
    names = [tune(client, [sentence(8)])[0].fine_tuned_model for _ in range(16)]

    def answer(name):
        client.completions.create(model=name, prompt=sentence(8), max_tokens=96, temperature=0, extra_body={"ignore_eos": True})

    def rate(names):
        with concurrent.futures.ThreadPoolExecutor(16) as pool:
            return 16 * 96 / seconds(lambda: list(pool.map(answer, names)))

    rate(names)
    return lambda: rate(names), lambda: rate(names[:1] * 16)


def main():
    measures = {measure.__name__: measure for measure in (documents, speech, training, adapters)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measures", nargs="*", default=list(measures))
    parser.add_argument("--izar", default=ROOT / "target/release/izar", help="the program")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        dev = subprocess.Popen([options.izar, "dev", "--speech", "--dir", folder], stdout=subprocess.PIPE, text=True)
        try:
            next(line for line in dev.stdout if line.startswith("whisper-base is ready"))
            ready = json.loads(pathlib.Path(folder, "ready.json").read_text())
            http = openai.DefaultHttpxClient(verify=ready["ca"])
            client = openai.OpenAI(base_url=f"{ready['endpoint']}/v1", api_key=ready["key"], http_client=http)
            for name in options.measures:
                sides = measures[name](client)
                ours, theirs = map(statistics.median, zip(*([side() for side in sides] for _ in range(options.rounds))))
                print(f"{name}: {ours:.2f} against {theirs:.2f}, ratio {ours / theirs:.2f}  ({measures[name].__doc__})", flush=True)
        finally:
            dev.terminate()
            dev.wait()


if __name__ == "__main__":
    main()
