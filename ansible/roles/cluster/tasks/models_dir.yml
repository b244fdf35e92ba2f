# Gives the daemon `cluster_daemon` its folder in `cluster_models_dir`, and lets its unit write there. A controller and an
# agent can share the directory, because each owns only its own folder.
---
- name: Keep model files outside of the data directory
  when: cluster_models_dir | length > 0
  vars:
    cluster_models_folder: "{{ cluster_models_dir }}/{{ cluster_id }}-{{ cluster_site }}-{{ cluster_daemon }}-{{ cluster_node }}"
    cluster_old_models: /var/lib/izar/{{ cluster_daemon }}/blobs
  block:
    - name: Check that the unit can reach the directory
      ansible.builtin.assert:
        that:
          - cluster_models_dir is match('(/[A-Za-z0-9_][A-Za-z0-9_.-]*)+/?$')
          - cluster_models_dir is not match('/(home|root|tmp|var/tmp)(/|$)')
        fail_msg: >-
          {{ cluster_daemon }}_models_dir must be an absolute path of letters, digits, _, . and -, outside of /home, /root,
          /tmp and /var/tmp
        quiet: true

    # A directory that exists keeps its owner and mode.
    - name: Create the directory for model files
      ansible.builtin.command:
        cmd: install -d -m 0755 {{ cluster_models_dir }}
        creates: "{{ cluster_models_dir }}"

    # Otherwise a rolling restart could leave no controller with the weights. Not moved, because the daemon still runs.
    - name: Copy the model files that the node has
      ansible.builtin.shell:
        cmd: cp -aT "$OLD" "$NEW.partial" && sync -f "$NEW.partial" && mv -T "$NEW.partial" "$NEW"
        creates: "{{ cluster_models_folder }}"
        removes: "{{ cluster_old_models }}"
      environment:
        OLD: "{{ cluster_old_models }}"
        NEW: "{{ cluster_models_folder }}"

    - name: Create the node's folder
      ansible.builtin.file:
        path: "{{ cluster_models_folder }}"
        state: directory
        owner: izar-{{ cluster_daemon }}
        group: izar-{{ cluster_daemon }}
        mode: "0700"

    - name: Let the daemon write there
      ansible.builtin.template:
        src: models.conf.j2
        dest: /etc/systemd/system/izar-{{ cluster_daemon }}.service.d/models.conf
        owner: root
        group: root
        mode: "0644"

- name: Keep model files in the data directory
  ansible.builtin.file:
    path: /etc/systemd/system/izar-{{ cluster_daemon }}.service.d/models.conf
    state: absent
  when: cluster_models_dir | length == 0
