"""`chat`: `izar dev` streams a trained model's greedy answer, which must be the same on the GPU as on the CPU."""

from kit.cluster import events
from kit.context import Context
from kit.processes import Deadline, in_parallel
from kit.report import Section

QUESTION = "What is the capital of France?"
MAX_ANSWER_TOKENS = 16


def run(context: Context, section: Section, deadline: Deadline) -> None:
    def ask(device: str) -> str:
        name, quant = ("chat-cpu", "f32") if device == "cpu" else ("chat-gpu", "native")
        try:
            model = context.options.chat_model.resolve()
            cluster = context.cluster(name, deadline, "--model", model, "--device", device, "--quant", quant)
            body = {"model": cluster.ready["model"], "messages": [{"role": "user", "content": QUESTION}]}
            body |= {"stream": True, "temperature": 0, "max_tokens": MAX_ANSWER_TOKENS}
            with cluster.request(deadline, "/v1/chat/completions", body) as response:
                choices = [choice for event in events(response) for choice in event["choices"]]
            return "".join(choice["delta"].get("content") or "" for choice in choices)
        finally:
            if name in context.clusters:
                context.clusters.pop(name).stop()

    on_gpu, on_cpu = in_parallel(ask, [context.device, "cpu"])
    section.check(bool(on_gpu) and on_gpu == on_cpu, f"The GPU answers {on_gpu!r}, and the CPU {on_cpu!r}.")
