"""Transcribes docs/examples/night-report.mp3 with transformers, greedily and in f32.

    pip install torch==2.15.0 transformers==5.27.1 faster-whisper 'av<16' && python3 make.py
"""

import json
import pathlib
import zlib

import torch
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

# How sure the model is of the first 30 s, by the definitions of OpenAI's implementation.
first, config = processor(sound, sampling_rate=16000, return_tensors="pt").input_features, model.generation_config
result = model.generate(first, return_timestamps=True, force_unique_generate_call=True, return_dict_in_generate=True, output_scores=True)
text = processor.decode(result.sequences[0], skip_special_tokens=True).strip().encode()
after_start = model(first, decoder_input_ids=torch.tensor([[config.decoder_start_token_id]])).logits[0, 0]
confidence = {
    "avg_logprob": torch.stack([scores.log_softmax(-1).max() for scores in result.scores]).mean().item(),
    "no_speech_prob": after_start.softmax(-1)[config.no_timestamps_token_id - 1].item(),
    "compression_ratio": len(text) / len(zlib.compress(text)),
}
(HERE / "confidence.json").write_text(json.dumps(confidence, indent=1) + "\n")
