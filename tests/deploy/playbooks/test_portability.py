"""Reads the playbooks and roles for mistakes that show only with some versions of ansible-core."""

import pathlib
import re
import unittest

import jinja2
import yaml

ANSIBLE = pathlib.Path(__file__).resolve().parents[3] / "ansible"
CONDITIONS = ("when", "changed_when", "failed_when", "until", "that")


def mappings(node):
    if isinstance(node, dict):
        yield node
        node = list(node.values())
    if isinstance(node, list):
        for child in node:
            yield from mappings(child)


def having(keyword):
    """Returns every play, block, task and set of arguments that has the keyword, each with its file."""
    return [
        (str(file.relative_to(ANSIBLE)), mapping)
        for pattern in ("playbooks/*.yml", "roles/*/tasks/*.yml", "roles/*/handlers/*.yml")
        for file in sorted(ANSIBLE.glob(pattern))
        for mapping in mappings(yaml.safe_load(file.read_text()))
        if keyword in mapping
    ]


class Portability(unittest.TestCase):
    def test_every_playbook_begins_with_the_check_of_the_version(self):
        check = ANSIBLE / "playbooks/check_ansible.yml"
        others = set(check.parent.glob("*.yml")) - {check}
        self.assertTrue(others)
        for file in others:
            first = yaml.safe_load(file.read_text())[0]
            self.assertEqual(first.get("ansible.builtin.import_playbook"), check.name, file.name)

    def test_every_delegated_task_has_a_host_even_when_it_is_skipped(self):
        """2.19 evaluates `delegate_to` before `when`, and refuses a host that is undefined or empty."""
        tasks = having("delegate_to")
        self.assertTrue(tasks)
        for file, task in tasks:
            host = task["delegate_to"]
            if host == "localhost" or (host == "{{ item }}" and "loop" in task):
                continue
            with self.subTest(file=file, task=task.get("name")):
                self.assertRegex(host, r"^{{ \w+ \| default\(inventory_hostname, true\) }}$")

    def test_conditions_convert_switches_to_booleans(self):
        """`-e switch=true` gives a string, which 2.19 refuses as the result of a condition."""
        switches = {
            name
            for file in ANSIBLE.glob("roles/*/meta/argument_specs.yml")
            for name, option in yaml.safe_load(file.read_text())["argument_specs"]["main"]["options"].items()
            if option["type"] == "bool"
        }
        self.assertTrue(switches)
        unconverted = re.compile(rf"\b({'|'.join(sorted(switches))})\b(?!( \| default\(\w+\))? \| bool)")
        for keyword in CONDITIONS:
            for file, task in having(keyword):
                with self.subTest(file=file, task=task.get("name")):
                    self.assertIsNone(unconverted.search(str(task[keyword])), "add `| bool`")

    def test_every_condition_can_follow_an_if(self):
        """2.14 puts it there, so `a if b else c` needs parentheses."""
        for keyword in CONDITIONS:
            for file, task in having(keyword):
                conditions = task[keyword] if isinstance(task[keyword], list) else [task[keyword]]
                for condition in conditions:
                    with self.subTest(file=file, condition=condition):
                        jinja2.Environment().parse(f"{{% if {condition} %}}{{% endif %}}")
