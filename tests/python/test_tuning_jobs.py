"""Tuning jobs measure held-out examples, and check their memory and storage before the first step."""

import time
import unittest

from testbed import Failure
from tuning_site import JOBS, WARDS, TuningSite, lines

HELD_OUT = ["Ward 12 has the extension 5812."]


class Site(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = cls.enterClassContext(TuningSite())

    def endless(self, validation_file=None, **settings):
        job = self.site.create(2 * WARDS, validation_file, n_epochs=1000, **settings)
        self.addCleanup(self.site.request, self.site.key, f"POST {JOBS}/{job}/cancel")
        self.site.wait_for_event(job, "training loss")
        return job


class Validation(Site):
    def test_the_loss_is_measured_at_first_and_after_each_epoch_and_changes_no_weight(self):
        site, file = self.site, self.site.upload(HELD_OUT)
        job, plain = (site.create(WARDS, one, n_epochs=3, batch_size=4) for one in (file, None))
        self.assertEqual(site.weights(job), site.weights(plain))
        self.assertEqual((site.job(job)["validation_file"], site.job(job)["estimated_finish"]), (file, None))
        losses = {event["data"]["step"]: event["data"]["valid_loss"] for event in site.events(job, "validation")}
        self.assertEqual(list(losses), [0, 3, 5, 8])
        self.assertLess(losses[8], losses[0])
        site.api(site.key, f"DELETE /v1/files/{file}")
        self.assertEqual(site.weights(job), site.weights(plain))

    def test_a_file_of_several_batches_has_the_mean_loss_of_its_tokens(self):
        site, texts = self.site, 6 * [20 * WARDS[0]] + 20 * ["a"]
        job = site.ended(site.create(texts, site.upload(texts), batch_size=len(texts)))
        self.assertGreater(job["trained_tokens"], 2048)
        before, first = (event["data"] for event in site.events(job["id"], "Step"))
        self.assertAlmostEqual(before["full_valid_loss"], first["train_loss"], places=3)

    def test_the_command_warns_of_shared_examples_and_a_rising_loss_and_removes_both_files(self):
        site = self.site
        files = site.api(site.key, "GET /v1/files")
        (site.folder / "train").write_text(lines(40 * ["a"]))
        (site.folder / "held").write_text("{")
        create = "create --model base --data train --validation-data held --learning-rate-multiplier 20 --detach"
        self.assertIn("held: ", site.tune(create).stderr)

        (site.folder / "held").write_text(lines(["a", *WARDS]))
        job = site.ended(site.tune(create).stdout.strip())
        shown = site.tune(f"follow {job['id']}").stderr
        self.assertIn("warning: The training file also has 1 of the 11 validation examples", shown)
        self.assertIn("Step 0/120: validation loss=", shown)
        self.assertIn("warning: The validation loss rose from", shown)
        site.tune(f"remove {job['fine_tuned_model']} --yes").check_returncode()
        self.assertEqual(site.api(site.key, "GET /v1/files"), files)

    def test_a_job_without_an_adapter_is_removed_with_its_files_once_it_has_ended(self):
        site = self.site
        files = site.api(site.key, "GET /v1/files")
        job = self.endless(site.upload(HELD_OUT))
        self.assertIn("has not ended", site.tune(f"remove {job} --yes").stderr)
        site.tune(f"cancel {job}").check_returncode()
        self.assertIn("only with its training file", site.tune(f"remove {job} --yes --keep-data").stderr)
        site.tune(f"remove {job} --yes").check_returncode()
        self.assertEqual(site.api(site.key, "GET /v1/files"), files)
        self.assertNotIn(job, site.tune("list").stdout)

    def test_a_file_of_another_project_purpose_or_length_is_refused(self):
        site = self.site
        site.izar("projects set other --tenant default")
        foreign = site.upload(HELD_OUT, key=site.admin("keys create --project other")["key"])
        self.assertRaisesRegex(Failure, ": 404 ", site.create, WARDS, foreign)
        self.assertRaisesRegex(Failure, "400 .*validation_file", site.create, WARDS, site.upload(HELD_OUT, "user_data"))
        job = site.ended(site.create(WARDS, site.upload(["a", 100 * WARDS[0]])), "failed")
        self.assertIn("line 2 of the validation file", job["error"]["message"])

    def test_the_word_list_blocks_and_masks(self):
        site, earlier = self.site, self.site.upload(["a", "merger"])
        (site.folder / "list").write_text("[secret] block\nmerger\n[names] mask\nOkonkwo\n")
        site.izar("filters set default list")
        self.assertRaisesRegex(Failure, "line 2 of the validation file.*`secret`", site.create, WARDS, earlier)
        job = site.ended(site.create(["Ask *******"], site.upload(["Ask Okonkwo"])))["id"]
        self.assertTrue(site.events(job, "names (mask, 1) in the validation file"))
        self.assertTrue(site.events(job, "also has 1 of the 1"))

    def test_a_job_has_an_estimate_and_outlives_its_validation_file(self):
        site, file = self.site, self.site.upload(HELD_OUT)
        job = self.endless(file)
        self.assertLess(time.time(), site.job(job)["estimated_finish"])
        site.api(site.key, f"DELETE /v1/files/{file}")
        site.wait_for_event(job, "The validation file was deleted")
        site.wait_for_event(job, "training loss", len(site.events(job)))


class EarlyChecks(Site):
    def refusal(self, job):
        message = self.site.ended(job, "failed")["error"]["message"]
        self.assertEqual(self.site.events(job, "Step"), [])
        return message

    def test_a_job_needs_storage_for_two_checkpoints_and_waits_for_one_that_has_it(self):
        site = self.site
        site.izar("tenants set default --context-mib 8")
        self.addCleanup(site.izar, "tenants set default --context-mib 1024")
        self.assertRegex(self.refusal(site.create(WARDS, rank=128)), "need 9 MiB of storage, but the tenant has 7 MiB")

        first, second = self.endless(rank=64), site.create(WARDS, rank=64)
        site.wait_for_event(first, "Saved a checkpoint")
        self.assertEqual(site.job(second)["status"], "queued")
        site.api(site.key, f"POST {JOBS}/{first}/cancel")
        site.ended(second)

    def test_a_containers_limit_fails_a_new_job_and_pauses_one_that_has_begun(self):
        """The agent sees a folder of this test in place of its control groups."""
        site, limit = self.site, self.site.folder / "groups/memory.max"
        limit.parent.mkdir()
        mount = 'mount --bind groups /sys/fs/cgroup && exec "$@"'
        site.launch("a-agent", wrapper=["unshare", "--mount", "--map-root-user", "sh", "-c", mount, "sh"])
        begun = self.endless()
        site.wait_for_event(begun, "Saved a checkpoint")

        limit.write_text(str(2 << 20))
        for texts, file in ([*WARDS, 20 * WARDS[0]], None), (WARDS, site.upload([20 * WARDS[0]])):
            message = self.refusal(site.create(texts, file))
            self.assertRegex(message, r"longest example of \d{3} tokens.* within the 2 MiB of its container")
        limit.write_text("max")
        site.wait_for_event(begun, "Resumed")
