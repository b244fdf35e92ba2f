# Waits until an agent is connected to its restored site. If its files have changed, such as the controllers' addresses, it is
# restarted first. It is not drained, because it may know no controller that still exists.
---
- name: Compare what runs with what is installed
  ansible.builtin.include_tasks: compare.yml

- name: Restart it
  when: agent_old
  block:
    # The limit of five starts in five minutes is meant for crashes, but systemd also counts planned ones.
    - name: Forget earlier starts
      ansible.builtin.command: systemctl reset-failed izar-agent.service # noqa: command-instead-of-module
      changed_when: false

    - name: Restart the agent
      ansible.builtin.systemd:
        name: izar-agent.service
        state: restarted

- name: Wait until it is connected
  ansible.builtin.include_tasks: gate.yml
