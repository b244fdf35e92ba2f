# Checks that `controller_restore_file` can be restored onto the controllers of this run, and plans how. Changes nothing.
---
- name: Find out what each server has of the site
  ansible.builtin.include_tasks: survey.yml

- name: Check the backup and the secrets
  ansible.builtin.include_tasks: inspect.yml

- name: Check that the site does not run elsewhere
  ansible.builtin.include_tasks: elsewhere.yml

- name: Choose the number of the new life
  ansible.builtin.include_tasks: life.yml
