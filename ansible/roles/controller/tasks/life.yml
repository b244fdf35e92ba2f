# Chooses the number of the restored cluster's life, `controller_new_life`. If a number were used twice, controllers from before
# and after the restore would take each other for members of one cluster (docs/backup.md).
#
# It is higher than that of every backup in the place, of every controller that answers, and of every restore noted on a host.
# That is enough if one of those hosts was installed before the backup was taken, and so has seen what came after it. Otherwise
# the backup may have been restored before, onto servers that are gone too, and only the clock gives a number above theirs.
# replace_data.yml keeps that true: no life begins before the clock has passed its number.
#
# Needs survey.yml and inspect.yml. Changes nothing.
---
- name: Choose the number
  run_once: true
  vars:
    controller_life_known: >-
      {{ (controller_surveys | map(attribute='status') | map(attribute='incarnation', default=0) | list
      + controller_surveys | map(attribute='found') | map(attribute='life', default=0) | map('int') | list
      + (controller_backups_beside + [controller_backup_found]) | map(attribute='incarnation') | list) | max }}
    controller_witnesses: >-
      {% for survey in controller_surveys if survey.status or 'life' in survey.found %}
      {{ survey.host if 0 < survey.found.since | default(0) | int * 1000 <= controller_backup_found.taken_ms else '' }}
      {% endfor %}
    controller_needs_clock: "{{ not controller_witnesses | default('', true) | trim and controller_restore_incarnation | int == 0 }}"
    controller_life_now: "{{ (now().timestamp() | int - controller_life_epoch_s) // controller_life_step_s }}"
  block:
    - name: Check that the clock is not behind the backups
      ansible.builtin.assert:
        that: now().timestamp() + 60 >= (controller_backups_beside + [controller_backup_found]) | map(attribute='taken_ms') | max / 1000
        fail_msg: >-
          Nothing was changed, because the clock, which says {{ now(utc=true, fmt='%Y-%m-%d %H:%M') }} UTC, is behind a backup of
          the site, so it cannot number the new life. Correct the clocks. If they are right, choose a number that is higher than
          any life before, with -e restore_incarnation=N; the highest known is {{ controller_life_known }}
        quiet: true
      when: controller_needs_clock | bool

    - name: Note the number, and what is restored onto which controllers
      ansible.builtin.set_fact:
        controller_new_life: >-
          {{ [controller_life_known | int + 1, controller_restore_incarnation | int,
          controller_life_now | int if controller_needs_clock | bool else 0] | max }}
        controller_restore_id: >-
          {{ [controller_backup_found.nonce, controller_restore_incarnation | int, cluster_controllers,
          cluster_controllers | map('extract', hostvars, 'controller_member') | list] | to_json | hash('sha256') }}

    - name: Check that the number is allowed
      ansible.builtin.assert:
        that: controller_new_life | int <= controller_life_highest
        fail_msg: >-
          Nothing was changed, because the new life would have the number {{ controller_new_life }}, and the highest is
          {{ controller_life_highest }}. Check restore_incarnation and the clocks
        quiet: true

    # The site may have served since, so restoring it again would lose data.
    - name: Find out whether an interrupted run has restored every controller already
      ansible.builtin.set_fact:
        controller_restore_resumes: >-
          {{ controller_surveys | map(attribute='found') | map(attribute='unfinished', default='') | unique | list == [controller_restore_id] }}
