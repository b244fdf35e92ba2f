"""Tests `.ci/run --changed` from outside, in the small repository of test_run.py."""

import re

import test_run

ALL = {"cut/a", "cut/b", "whole", "cuda-release"}


class Changed(test_run.Repository):
    def setUp(self) -> None:
        super().setUp()
        self.shell("mkdir a b; echo one | tee a/file b/file b/page.md notes; git add .; git commit -m Sources")
        self.shell(".ci/run cut whole cuda-release; git commit -am Passes; git tag passed")

    def outdated(self, before: str = ":") -> set[str]:
        return set(re.findall(r"(?m)^(\S+) +allow", self.shell(f"{before}; .ci/run --changed")))

    def test_a_change_outdates_the_pieces_that_name_it_whether_or_not_it_is_committed(self) -> None:
        for change, pieces in (
            ("echo two >a/file", {"cut/a"}),
            ("chmod +x a/file", {"cut/a"}),
            ("mkdir a/new; touch 'a/new/文 件'", {"cut/a"}),
            ("git mv a/file b/moved", {"cut/a", "cut/b"}),
            ("rm source", {"cut/a", "cut/b"}),
            ("echo two >notes; echo >>.ci/inputs.txt", set()),
            ("sed -i 's/^whole:/& notes/' .ci/inputs.txt", {"whole"}),
            ("echo >>.ci/suites.sh", ALL),
            # No piece names it, although `a` begins like it.
            ("touch another", ALL),
        ):
            with self.subTest(change):
                self.assertEqual(self.outdated(f"git reset --hard passed; {change}"), pieces)
                self.assertEqual(self.outdated("git add .; git commit -m Change"), pieces)

    def test_a_file_that_is_left_out_and_named_nowhere_else_outdates_all(self) -> None:
        self.assertEqual(self.outdated("echo two >b/page.md"), ALL)
        self.assertIn("does not name: b/page.md\n", self.shell(".ci/run --changed"))

    def test_a_pass_holds_after_a_revert_and_in_a_shallow_clone(self) -> None:
        self.shell("echo two >source; git commit -am Two; git revert HEAD; echo two >a/file; git commit -am Three")
        self.assertEqual(self.outdated("git clone --depth 1 file://$PWD target/clone; cd target/clone"), {"cut/a"})

    def test_the_recorded_hash_is_that_of_a_git_tree(self) -> None:
        # Git sorts a.txt before the folder a, and a0 after it.
        self.shell("touch a.txt a0; ln -s file a/link; git add .; git commit -m Names; .ci/run cut/a")
        self.shell("git rm -r --cached .ci .gitignore notes b/file -q; git add .ci/suites.sh")
        self.assertRegex(self.file.read_text(), f"cut/a .* {self.shell('git write-tree')[:12]} ")

    def test_the_listing_runs_nothing_and_marks_estimates(self) -> None:
        self.passed_earlier(("cut/a", 2001, 90), ("cuda-release", 2002, 30))
        listing = self.shell("sed -i 's/^cut.a:/& .cargo/' .ci/inputs.txt; .ci/run --changed")
        self.assertRegex(listing, r"cut/a +allow +390 s +\(tests +90, build +~300\) +passed at 0123456789ab")
        self.assertRegex(listing, r"cut/b +allow +600 s +\(tests +~600, build +0\) +no recorded pass")
        self.assertIn("4 of 4 pieces are outdated: 22 min of tests, and at most 65 min of builds", listing)
        self.assertNotIn("==", listing)

    def test_only_outdated_pieces_run_and_then_none_is_left(self) -> None:
        self.shell("echo two >source; git commit -am Two")
        self.assertCountEqual(self.ran("--changed 99999"), ["cut/a", "cut/b"])
        self.assertIn("no piece is outdated", self.shell(".ci/run --changed"))
        self.assertEqual(self.ran("--changed 99999"), [])

    def test_a_piece_whose_build_does_not_fit_is_left_for_another_run(self) -> None:
        self.passed_earlier(*((piece, 2001, 1) for piece in ALL))
        self.assertIn("left for another run: cuda-release\n", self.shell(".ci/run --changed 60"))
        self.assertIn("no piece fits", self.shell(".ci/run --changed 60", 2))


class BadInput(test_run.Repository):
    def test_bad_arguments_are_refused(self) -> None:
        for minutes in ("''", "0", "1.5", "cut", "--long"):
            self.assertIn("whole number of minutes", self.shell(f".ci/run --changed {minutes}", 2))
        for arguments in ("cut --changed", "--long --changed", "--changed 5 cut", "--stalest 5 --changed"):
            self.assertIn("usage", self.shell(f".ci/run {arguments}", 2))

    def test_a_damaged_list_is_reported_before_a_piece_runs(self) -> None:
        for damage, message in (
            (b"<<<<<<< HEAD", ":1: expected a piece"),
            (b"\xff\xfe", ":1: expected a piece"),
            (b"whole: a\nwhole: b", ":2: whole has an entry already"),
            (b"whole: a\n  cut/a: b", ":2: cut/a: must begin a line"),
            (b"whole: @later\n@later: a", ":1: @later is not defined above"),
            (b"@loop: -@loop", ":1: @loop is not defined above"),
            (b"whole: # nothing", ": whole has no inputs"),
            (b"cut/a: a\ncut/b: b", " has no entry for whole"),
        ):
            self.inputs.write_bytes(damage)
            for arguments in ("whole", "--changed"):
                self.assertRegex(self.shell(f".ci/run {arguments}", 1), rf"^\.ci/inputs.txt{message}.*\n$")
        self.inputs.unlink()
        self.assertIn("is missing", self.shell(".ci/run --changed", 1))

    def test_the_listing_needs_a_repository(self) -> None:
        self.assertRegex(self.shell("rm -rf .git; .ci/run --changed", 1), "^cannot tell .* without git: fatal")
