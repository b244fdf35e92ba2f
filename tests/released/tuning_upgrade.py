"""Takes tuning jobs through an upgrade. The argument is the folder with the last release's programs."""

import sys
from pathlib import Path
from typing import Any

from rolling import NEW_LEVEL
from testbed import PROGRAMS
from tuning_site import JOBS, WARDS, TuningSite

# No machine finishes these before the last restart.
LONG = [20 * text for text in WARDS]


def a_job_goes_on_through_every_mixture_of_versions(site: TuningSite, old: Path) -> None:
    """A second job, which no restart interrupts, must have the same losses."""
    site.izar("level hold")
    job = site.create(LONG, n_epochs=1000, batch_size=1)

    def step_of(words: str) -> int:
        return max((event["data"]["step"] for event in site.events(job, words)), default=0)

    for node, programs in ("a-c1", PROGRAMS), ("a-agent", PROGRAMS), ("a-c1", old), ("a-c1", PROGRAMS):
        site.until("a new checkpoint", lambda: step_of("Saved") > step_of("Resumed"))
        resumptions = len(site.events(job, "Resumed"))
        site.launch(node, programs)
        site.wait_for_event(job, "Resumed", resumptions + 1)
    site.api(site.key, f"POST {JOBS}/{job}/cancel")
    losses = [event["data"] for event in site.events(job, "training loss")]

    again = site.create(LONG, n_epochs=1000, batch_size=1)
    site.wait_for_event(again, "training loss", len(losses))
    site.api(site.key, f"POST {JOBS}/{again}/cancel")
    assert [event["data"] for event in site.events(again, "training loss")][: len(losses)] == losses


def a_job_that_the_release_has_queued_ends_with_the_same_adapter(site: TuningSite, old: Path) -> None:
    site.launch("a-c1", old)
    site.launch("a-agent", old)
    site.wait_for_models("a-c1", site.key, "base")
    expected = site.weights(site.create(WARDS))
    site.stop("a-agent")
    job = site.create(WARDS)
    site.launch("a-c1")
    site.launch("a-agent")
    assert site.weights(job) == expected


def an_old_agent_still_validates_at_the_new_level(site: TuningSite, old: Path) -> None:
    file = site.upload(["The pharmacy has the extension 4711."])

    def validation_losses() -> list[Any]:
        job = site.ended(site.create(WARDS, file))["id"]
        return [event["data"] for event in site.events(job, "validation loss=")]

    expected = validation_losses()
    assert len(expected) == 2, expected
    site.izar("level release")
    site.wait_for_level(NEW_LEVEL)

    site.launch("a-agent", old)
    assert validation_losses() == expected


if __name__ == "__main__":
    release = Path(sys.argv[1])
    with TuningSite(release) as tuning_site:
        for story in (
            a_job_goes_on_through_every_mixture_of_versions,
            a_job_that_the_release_has_queued_ends_with_the_same_adapter,
            an_old_agent_still_validates_at_the_new_level,
        ):
            print(story.__name__.replace("_", " "), flush=True)
            story(tuning_site, release)
