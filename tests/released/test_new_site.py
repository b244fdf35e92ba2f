"""A new site does not begin at the feature level of the first release."""

import unittest

from changing import Changing
from testbed import OLDEST_SERVED_LEVEL

NODE = "a-c1"


class NewSite(unittest.TestCase):
    def setUp(self):
        self.testbed = self.enterContext(Changing())
        self.testbed.write(NODE, [NODE])

    def level_of_the_first_request(self):
        self.testbed.start(NODE)
        self.testbed.until("the first key", lambda: self.testbed.admin("keys create"))
        return self.testbed.admin("level")["level"]

    def test_the_first_request_is_served_at_the_oldest_level_or_above(self):
        self.assertGreaterEqual(self.level_of_the_first_request(), OLDEST_SERVED_LEVEL)
        self.assertTrue(self.testbed.admin("keys separation")["enabled"])

    def test_a_hold_keeps_it_at_the_oldest_level_until_it_is_released(self):
        testbed = self.testbed
        (testbed.folder / NODE).mkdir(0o700)
        (testbed.folder / NODE / "hold-level").touch()
        self.assertEqual(self.level_of_the_first_request(), OLDEST_SERVED_LEVEL)
        testbed.until("the hold", lambda: testbed.admin("level")["held_by"] == [NODE])

        testbed.izar("level release")
        testbed.until("a higher level", lambda: testbed.admin("level")["level"] > OLDEST_SERVED_LEVEL)
