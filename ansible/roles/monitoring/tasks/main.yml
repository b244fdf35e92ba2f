# Installs the files that an existing Prometheus needs to monitor Izar: targets, the CA, a token and alert rules. Does not install
# Prometheus, and does not change its own files.
---
- name: Create the folder
  ansible.builtin.file:
    path: "{{ monitoring_dir }}"
    state: directory
    owner: root
    group: "{{ monitoring_group }}"
    mode: "0750"

- name: Install the scrape configuration
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: "{{ monitoring_dir }}/{{ item }}"
    owner: root
    group: "{{ monitoring_group }}"
    mode: "0640"
  loop:
    - targets.json
    - scrape.yml
  notify: Reload Prometheus

- name: Install the alert rules
  ansible.builtin.copy:
    src: alerts.yml
    dest: "{{ monitoring_dir }}/alerts.yml"
    owner: root
    group: "{{ monitoring_group }}"
    mode: "0640"
  notify: Reload Prometheus

- name: Install the token for /metrics
  ansible.builtin.copy:
    src: "{{ cluster_pki_dir }}/metrics-token"
    dest: "{{ monitoring_dir }}/token"
    owner: root
    group: "{{ monitoring_group }}"
    mode: "0640"
  # Only site.yml creates one. Until it has, the controllers accept the installed one.
  when: (cluster_pki_dir ~ '/metrics-token') is exists
  no_log: true
  notify: Reload Prometheus

- name: Install the CA
  ansible.builtin.copy:
    src: "{{ pki_ca_file | default(cluster_pki_dir ~ '/ca.pem') }}"
    dest: "{{ monitoring_dir }}/ca.pem"
    owner: root
    group: "{{ monitoring_group }}"
    mode: "0640"
  # In check mode, a new cluster has no CA yet.
  when: (pki_ca_file | default(cluster_pki_dir ~ '/ca.pem')) is exists or not ansible_check_mode
  notify: Reload Prometheus
