"""`izar top` in a real terminal."""

import subprocess

from cluster import IZAR, until
from watched import Watched


class Top(Watched):
    def tmux(self, *words):
        return subprocess.check_output(["tmux", "-u", "-S", self.folder / "tmux", *words], text=True)

    def press(self, *keys, shows):
        if keys:
            self.tmux("send-keys", *keys)
        try:
            until(lambda: shows in self.tmux("capture-pane", "-p"))
        except AssertionError:
            self.fail(f"`{shows}` is not on the screen:\n{self.tmux('capture-pane', '-p')}")

    def standings(self):
        return {agent["agent"]: agent["standing"] for agent in self.izar("agents list")["agents"]}

    def test_keys_cordon_drain_and_explain_and_the_screen_outlives_its_controller(self):
        self.assertIn("needs a terminal", self.fails("top"))
        request = self.ask().headers["x-request-id"]
        command = f"{IZAR} --socket {self.config(0).with_name('admin.sock')} top; echo ended with $?; cat"
        self.tmux("new-session", "-d", "-x", "80", "-y", "24", command)
        self.addCleanup(self.tmux, "kill-server")
        self.press(shows="agents 2/2   workers 2/2")

        self.press("Down", "c", shows="Cordon agent a2? y/n")
        self.press("n", shows="c cordon")
        self.assertEqual(self.standings(), {"a1": None, "a2": None})
        self.press("c", "y", shows="cordoned")
        # The row has moved to the top, and the selection with it.
        self.press("d", shows="Drain agent a2?")
        self.press("y", shows="draining")
        self.assertEqual(self.standings(), {"a1": None, "a2": {"draining": {"within_ms": 86_400_000}}})
        # The action ends while a search is being typed.
        self.press("u", "y", "/", "a", shows="2 of 2")
        until(lambda: not any(self.standings().values()))
        self.press("1", "Enter", shows="1 of 1")

        self.press("Escape", shows="2 of 2")
        self.press("5", shows=request)
        self.press("e", shows="finished after 8 tokens")
        self.press("q", "6", shows="100 %")

        with self.paused(self.pid("c1")):
            self.press(shows="Out of date; retrying: the controller is not responding")
            self.press("2", shows="RESTARTS")
        self.kill(0)
        self.recover()
        with self.paused(self.pid("c3")):
            self.press(shows="c3 unreachable")
        self.tmux("resize-window", "-x", "10", "-y", "3")
        self.tmux("resize-window", "-x", "80", "-y", "24")
        self.press("q", shows="ended with 0")
