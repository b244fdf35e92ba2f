"""Transcribes docs/examples/night-report.mp3 with transformers, greedily and in f32.

    pip install torch==2.15.0 transformers==5.27.1 faster-whisper && python3 make.py
"""

import json
import pathlib

from faster_whisper import decode_audio
from transformers import WhisperForConditionalGeneration, WhisperProcessor

HERE = pathlib.Path(__file__).parent
MODEL = "openai/whisper-base"

processor, model = WhisperProcessor.from_pretrained(MODEL), WhisperForConditionalGeneration.from_pretrained(MODEL)
sound = decode_audio(str(HERE.parents[2] / "docs/examples/night-report.mp3"))
heard = processor(sound, sampling_rate=16000, return_tensors="pt", truncation=False, padding="longest", return_attention_mask=True)
result = model.generate(**heard, return_timestamps=True, return_segments=True, condition_on_prev_tokens=False, temperature=0.0)
segments = [
    {"start": round(float(one["start"]), 2), "end": round(float(one["end"]), 2), "text": processor.decode(one["tokens"], skip_special_tokens=True)}
    for one in result["segments"][0]
]
(HERE / "night-report.json").write_text(json.dumps({"model": MODEL, "segments": segments}, indent=1) + "\n")
