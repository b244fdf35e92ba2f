#!/usr/bin/python
"""An Ansible module that watches an agent's drain, and says which models cannot leave the agent. Runs on a controller.

    agent       the agent's name
    may_stay    which replicas may stay on it: none, spare (another replica serves) or all
    trial       do not watch a drain, but find out whether one would leave a model's only replica behind
    limit_s     how long to wait for replicas to move; by default ten minutes, not counting retiring workers' answers
    within_s    how long to wait for the running answers of replicas that stay; by default 30 s, and up to 15 minutes
                for those that cannot move
    announce    without limit_s, return as soon as answers that cannot move are awaited, so that the play can show them

Returns `staying` and `refused`, the models that stay and those that may not, each with the reason, and `late`, those
that were still moving at the limit. If it returns to announce answers, `awaited` lists them.

Only the leader's planner knows what fits where. So where another agent might have room, a trial starts a drain, and
cancels it once the planner has answered. The agent serves throughout. It must run on Python 3.6, which RHEL 8 has.
"""

import json
import signal
import time
from typing import Any, Dict, Iterator, List, Optional  # noqa: UP035

from ansible.module_utils.basic import AnsibleModule  # type: ignore[import-not-found]

Json = Dict[str, Any]  # noqa: UP006
# A limit in seconds, or None if the operator gave none.
Limit = Optional[int]  # noqa: UP045
# How long replacements may take to become ready.
MOVE_S = 600
# How long answers on a replica that stays may take, if they can move and if they cannot. Such a replica may keep
# getting requests, so the wait needs an end. The planner has the same limits for a worker that must stop first.
GRACE_S = 30
IN_PLACE_S = 900
# The highest value of --within, which cuts no answer.
DAY_S = 86400
# The planner answers within a second or two.
TRIAL_S = 60
# A lack of room counts after this many looks, a second apart. An agent that reconnects is back by then.
LOOKS = 4


class Refused(Exception):
    """The controller did not do what it was asked."""


class Model:
    """A deployment, as seen from the agent."""

    def __init__(self, deployment: Json, agent: str) -> None:
        self.name: str = deployment["name"]
        self.engine: Json = deployment.get("engine") or {}
        self.why: str = deployment["blocked"]

        workers = deployment["workers"]
        here = [one for one in workers if agent in [part["agent"] for part in [one, *one.get("members", [])]]]
        states_here = {one["state"] for one in here if not one["retiring"]}
        states_elsewhere = {one["state"] for one in workers if one not in here and not one["retiring"]}
        self.is_here = bool(here)
        self.is_retiring = any(one["retiring"] for one in here)
        self.immovable_answers: int = sum(one["immovable_answers"] for one in here)
        self.is_sole = "ready" in states_here and "ready" not in states_elsewhere
        self.is_coming = bool(states_elsewhere & {"assigned", "fetching", "loading"})
        self.is_stuck = bool(self.why and states_here) and not self.is_coming
        self.has_surplus: bool = sum(not one["retiring"] for one in workers) > deployment["wanted"]


Models = List[Model]  # noqa: UP006


class Drain:
    def __init__(self, module: Any) -> None:
        self.module = module
        self.agent: str = module.params["agent"]

    def watch(self, may_stay: str, limit_s: Limit, within_s: Limit, announce: bool = False) -> Json:
        """Waits until all that can move has moved, or something stays that may not."""
        stuck_looks = 0
        for models in self.looks(limit_s):
            staying = [model for model in models if model.is_stuck]
            moving = [model for model in models if model.is_retiring or (model.is_here and not model.is_stuck)]
            refused = [model for model in staying if may_stay == "none" or (may_stay == "spare" and model.is_sole)]
            awaited = [model for model in models if model.immovable_answers and (model.is_retiring or model.is_stuck)]
            if announce and awaited and limit_s is None and not refused:
                counts = [f"{model.name} ({model.immovable_answers})" for model in awaited]
                return {"staying": [], "refused": [], "late": [], "awaited": counts}

            stuck_looks = stuck_looks + 1 if refused or not moving else 0
            if stuck_looks >= LOOKS or not (staying or moving):
                if staying and not refused:
                    self.let_answers_finish(within_s)
                return {"staying": explain(staying), "refused": explain(refused), "late": []}
        return {"staying": [], "refused": [], "late": [model.name for model in moving or staying]}

    def let_answers_finish(self, within_s: Limit) -> None:
        end = time.monotonic() + (GRACE_S if within_s is None else within_s)
        while time.monotonic() < end:
            workers = self.agents().get(self.agent, {}).get("workers", [])
            if not any(worker["load"]["running"] for worker in workers):
                break
            time.sleep(1)
        if within_s is not None:
            return

        for models in self.looks(IN_PLACE_S):
            if not any(model.immovable_answers for model in models):
                return

    def trial(self) -> Json:
        sole = [model for model in self.models() if model.is_sole]
        agents = self.agents()
        others = [
            one for name, one in agents.items() if name != self.agent and one["connected"] and not one["standing"]
        ]
        for model in sole:
            engine = model.engine.get("name")
            if not others:
                model.why = "no other agent is in service"
            elif engine and not any(engine in one.get("engines", {}) for one in others):
                model.why = f"no other agent has the engine {engine}"
            else:
                model.why = ""

        refused = [model for model in sole if model.why]
        if sole and not refused and not self.module.check_mode:
            refused = self.ask_planner(agents[self.agent]["standing"])
        return {"refused": explain(refused)}

    def ask_planner(self, standing: object) -> Models:
        if standing not in (None, "cordoned"):
            return self.stranded()
        # The drain must be cancelled even if the playbook is interrupted.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        try:
            # No answer may be cut if a small model moves at once.
            self.izar("agents", "drain", "--no-wait", "--within", str(DAY_S), self.agent)
            return self.stranded()
        finally:
            self.izar("agents", "cordon" if standing else "uncordon", self.agent)
            # The next agent's trial needs the room that the replacements took.
            for models in self.looks(TRIAL_S):
                if not any(model.has_surplus for model in models):
                    break

    def stranded(self) -> Models:
        """The models whose only replica finds no other place during a drain."""
        stuck_looks = 0
        for models in self.looks(TRIAL_S):
            waiting = [model for model in models if model.is_sole and not model.is_coming]
            stuck_looks = stuck_looks + 1 if all(model.is_stuck for model in waiting) else 0
            if not waiting or stuck_looks >= LOOKS:
                return waiting
        return []

    def looks(self, limit_s: Limit) -> Iterator[Models]:
        """The models, once a second and at least once. The controller may fail meanwhile, but not at the end.

        Without a limit, the time starts again while answers are finishing. The planner decides how long they may take.
        """
        end = time.monotonic() + (MOVE_S if limit_s is None else limit_s)
        while time.monotonic() < end:
            try:
                models = self.models()
            except Refused:
                pass
            else:
                if limit_s is None and any(model.is_retiring for model in models):
                    end = time.monotonic() + MOVE_S
                yield models
            time.sleep(1)
        yield self.models()

    def models(self) -> Models:
        return [Model(deployment, self.agent) for deployment in self.izar("models", "list")["deployments"]]

    def agents(self) -> Json:
        return {one["agent"]: one for one in self.izar("agents", "list")["agents"]}

    def izar(self, *words: str) -> Any:
        status, said, error = self.module.run_command(["izar", "--json", *words])
        if status:
            raise Refused(f"izar {' '.join(words)}: {error.strip()}")
        return json.loads(said)


def explain(models: Models) -> List[str]:  # noqa: UP006
    return [f"{model.name} ({model.why})" for model in models]


def main() -> None:
    options = {
        "agent": {"type": "str", "required": True},
        "may_stay": {"choices": ["none", "spare", "all"], "default": "none"},
        "trial": {"type": "bool", "default": False},
        "limit_s": {"type": "int"},
        "within_s": {"type": "int"},
        "announce": {"type": "bool", "default": False},
    }
    module = AnsibleModule(options, supports_check_mode=True)
    given, drain = module.params, Drain(module)
    try:
        if given["trial"]:
            found = drain.trial()
        else:
            found = drain.watch(given["may_stay"], given["limit_s"], given["within_s"], given["announce"])
    except Refused as refusal:
        module.fail_json(msg=str(refusal))
    module.exit_json(changed=False, **found)


if __name__ == "__main__":
    main()
