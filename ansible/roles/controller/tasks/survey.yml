# Sets `controller_survey` to what a server, which may be bare, knows of its site. Changes nothing.
---
- name: Get the controller's status
  ansible.builtin.command: izar --json status
  register: controller_answer
  changed_when: false
  failed_when: false
  check_mode: false

- name: Look at the folder of its data
  ansible.builtin.shell:
    cmd: |
      echo "process $(systemctl show -p MainPID --value izar-controller)"
      cd {{ controller_state | quote }} || exit 0
      echo "since $(stat --format=%W .)"
      echo "life $(cat life)"
      echo "unfinished $(cat controller/unfinished-restore)"
      find . -maxdepth 2 -path './controller/*' -printf 'data 1\n' -quit
  register: controller_left
  changed_when: false
  check_mode: false

- name: Note what was found
  ansible.builtin.set_fact:
    controller_survey:
      host: "{{ inventory_hostname }}"
      # Empty if the controller does not answer.
      status: "{{ controller_answer.stdout | from_json if controller_answer.rc == 0 else {} }}"
      # Each line of the above that has a value. `since` is when Izar was first installed, or 0 if the file system cannot tell.
      found: "{{ dict(controller_left.stdout | regex_findall('(?m)^(\\w+) (\\w+)$')) }}"
