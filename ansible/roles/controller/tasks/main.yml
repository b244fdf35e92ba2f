# Installs a controller's units and configuration, and starts it if it does not run. A running controller is not restarted here;
# renew.yml does that, one controller at a time.
---
- name: Install the controller
  ansible.builtin.import_tasks: install.yml

- name: Start it
  ansible.builtin.import_tasks: start.yml
