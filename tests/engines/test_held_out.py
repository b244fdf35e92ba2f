"""A job's validation loss is the one that PEFT computes for its exported adapter: `tests/engines/run held-out`."""

import json
import os
import subprocess
import unittest
from pathlib import Path

from testbed import ROOT
from tuning_site import TuningSite, lines

# Prints the loss without the adapter, and with it.
PEFT = """
import json, sys, peft, torch, transformers

tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
base = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32)

def encode(record):
    if "text" in record:
        tokens, given = tokenizer(record["text"] + tokenizer.eos_token).input_ids, 1
    else:
        messages = record["messages"]
        tokens = tokenizer(tokenizer.apply_chat_template(messages, tokenize=False).rstrip()).input_ids
        given = len(tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True).input_ids)
    return {"input_ids": tokens, "labels": [-100] * given + tokens[given:]}

batch = transformers.DataCollatorForSeq2Seq(tokenizer)([encode(json.loads(line)) for line in open("held-out")])
with torch.no_grad():
    print([base(**batch).loss.item(), peft.PeftModel.from_pretrained(base, "adapter")(**batch).loss.item()])
"""


class HeldOut(unittest.TestCase):
    def test_the_loss_is_that_of_peft_also_after_a_killed_agent_and_controller(self):
        model, examples = Path(os.environ["MODELS"], "smollm2"), ROOT / "docs/examples"
        site = self.enterContext(TuningSite(folder=model))
        held_out = (examples / "validation.jsonl").read_text() + lines(["Marit Okonkwo answers at 5831."])
        (site.folder / "held-out").write_text(held_out)
        files = f"--data {examples}/training.jsonl --validation-data held-out"
        job = site.tune(f"create --model base {files} --epochs 8 --seed 1 --detach").stdout.strip()
        site.wait_for_event(job, "Saved a checkpoint")
        site.launch("a-agent")
        site.launch("a-c1")
        site.tune(f"export {site.ended(job)['fine_tuned_model']} adapter").check_returncode()

        self.assertTrue(site.events(job, "Resumed from the checkpoint"))
        measured = [event["data"] for event in site.events(job, "validation loss=")]
        self.assertEqual([data["step"] for data in measured], list(range(0, 49, 6)))
        python = subprocess.check_output([ROOT / "tests/engines/install-peft"], text=True).strip()
        before, after = json.loads(subprocess.check_output([python, "-c", PEFT, model], cwd=site.folder))
        self.assertLess(after, 0.8 * before, "the adapter must move the loss far beyond the tolerance")
        for data, expected in (measured[0], before), (measured[-1], after):
            print(f"step {data['step']}: {data['valid_loss']:.5f}, and {expected:.5f} in PEFT")
            self.assertAlmostEqual(data["valid_loss"] / expected, 1, delta=0.01)
