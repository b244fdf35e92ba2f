# Finds out whether an agent needs a restart: it runs another version, one of its files is newer than its start, or an
# interrupted run left it drained. Looks at the host itself, so that an interrupted run can be repeated. Changes nothing.
---
- name: Compare what runs with what is installed
  ansible.builtin.shell:
    cmd: |
      pid=$(systemctl show -p MainPID --value izar-agent)
      began=$({{ cluster_started }} izar-agent)
      readlink "/proc/$pid/exe" || echo none
      find /etc/izar/agent.toml /etc/izar/pki/ca.pem /etc/izar/pki/{{ agent_certificate }} /etc/systemd/system/izar-agent.* \
        /etc/credstore.encrypted/izar-agent.* /etc/izar/credentials/agent -type f -newermt "${began:-@0}" 2>/dev/null
      ls /opt/izar/.emptied 2>/dev/null
  register: agent_runs
  changed_when: false
  failed_when: false
  check_mode: false

# In check mode, `base` has not unpacked a release that it found missing.
- name: Note whether it needs a restart
  ansible.builtin.set_fact:
    agent_old: >-
      {{ agent_runs.stdout_lines != ['/opt/izar/' ~ cluster_version ~ '/bin/izar-agent']
      or (ansible_check_mode and base_intact.rc | default(0) != 0) }}
