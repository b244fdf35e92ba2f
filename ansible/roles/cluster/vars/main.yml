# What differs between releases and between systems.
---
# The tarball for this host's architecture, which base/tasks/archive.yml chooses.
cluster_archive: "{{ base_archive | default(cluster_release) }}"
# The oldest glibc that its programs start with, and whether its agent has CUDA.
cluster_programs: >-
  {{ (base_other_archives.results | default([]) | selectattr('base_other_archive', 'equalto', cluster_archive)
      | map(attribute='stdout') | join or lookup('ansible.builtin.file', cluster_files ~ '/programs.json')) | from_json }}
# The host's Python, once a module has run there.
cluster_python: "{{ ansible_facts.discovered_interpreter_python | default(ansible_python_interpreter | default('python3')) }}"
# Prints when a unit started, for `find -newermt`. In local time, China's CST would be read as America's.
cluster_started: TZ=UTC systemctl show -p ActiveEnterTimestamp --value
# The command for the daemons' logs, in messages.
cluster_journal: "journalctl{{ ' --namespace=izar' if base_systemd | default(245) | int >= 245 else '' }}"
