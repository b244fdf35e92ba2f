"""What `speed` and `profile` measure, and Izar's goals."""

from dataclasses import dataclass

from kit.shapes import Model

DEFAULT_CELLS = ("128x1", "128x32", "4096x32", "128x128", "4096", "32000")

# Izar's speed over that of vLLM's default mode: for dense models in bf16, for dense ones in AWQ, and with experts.
GOALS: dict[str, tuple[float, float, float | None]] = {
    "128x1": (1.15, 1.4, 1.5),
    "128x32": (1.1, 1.1, 1.2),
    "4096x32": (1.1, 1.1, 1.2),
    "128x128": (1.0, 1.0, 1.1),
    "4096": (0.95, 1.0, 0.9),
    "32000": (0.85, 0.85, None),
}


@dataclass(frozen=True)
class Cell:
    """The decoding of some streams after their prompts or, without streams, a lone prompt."""

    prompt: int
    streams: int

    @staticmethod
    def parse(text: str) -> "Cell":
        """Reads PROMPTxSTREAMS or PROMPT."""
        prompt, _, streams = text.partition("x")
        if min(int(prompt), int(streams or 1)) < 1:
            raise ValueError(text)
        return Cell(int(prompt), int(streams or 0))

    def __str__(self) -> str:
        return f"{self.prompt}x{self.streams}" if self.streams else str(self.prompt)

    def title(self) -> str:
        if not self.streams:
            return f"a prompt of {self.prompt:,} tokens"
        return f"{self.streams} stream{'s' * (self.streams > 1)} after {self.prompt:,} tokens"

    def goal(self, model: Model) -> float | None:
        goals = GOALS.get(str(self))
        return goals[2 if model.has_experts else int(model.is_quantized)] if goals else None


def by_prompt(cells: list[Cell]) -> dict[int, list[int]]:
    """Returns the numbers of streams for each length of prompt."""
    prompts = sorted({cell.prompt for cell in cells})
    return {prompt: sorted({c.streams for c in cells if c.prompt == prompt} - {0}) for prompt in prompts}
