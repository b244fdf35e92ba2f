# Installs certificates as files that the daemons' group can read, and secrets as credentials (see pki_credentials).
#
# A certificate must always match its key. So new files are first written beside the old ones, and then one command moves them all
# into place. A daemon that starts in between, or after an interrupted run, finds a matching pair.
---
- name: Create the folder for certificates
  ansible.builtin.file:
    path: /etc/izar/pki
    state: directory
    owner: root
    group: izar
    mode: "0750"

- name: Get the version of systemd
  ansible.builtin.command: systemctl --version # noqa: command-instead-of-module
  register: pki_systemd
  changed_when: false
  check_mode: false

# The files inherit the daemon's group, so the folder's mode alone decides whether the daemon can read them.
- name: Create the folder for secrets that cannot be encrypted
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: directory
    owner: root
    group: "{{ item.group }}"
    mode: "{{ item.mode }}"
  loop:
    - path: "{{ pki_plain | dirname }}"
      group: root
      mode: "0755"
    - path: "{{ pki_plain }}"
      group: izar-{{ pki_role }}
      mode: "{{ '2750' if pki_delivery == 'files' else '2700' }}"
  when: not pki_encrypts

- name: Install new certificates and secrets
  vars:
    pki_certificates:
      controller:
        - from: "{{ pki_ca_file }}"
          to: ca.pem
        - from: "{{ pki_node_cert_file }}"
          to: node.pem
        - from: "{{ pki_api_cert_file }}"
          to: api.pem
      agent:
        - from: "{{ pki_ca_file }}"
          to: ca.pem
        - from: "{{ pki_node_cert_file }}"
          to: "{{ (inventory_hostname in groups['controllers']) | ternary('agent.pem', 'node.pem') }}"
    pki_beside:
      - name: next-pepper
        file: izar.next-pepper
        from: "{{ cluster_pki_dir }}/next-pepper"
        value: "{{ cluster_next_pepper }}"
      - name: previous-pepper
        file: izar.previous-pepper
        from: "{{ cluster_pki_dir }}/previous-pepper"
        value: "{{ cluster_previous_pepper }}"
      - name: next-master-key
        file: izar.next-master-key
        from: "{{ cluster_pki_dir }}/next-master-key"
        value: "{{ cluster_next_master_key }}"
      - name: previous-master-key
        file: izar.previous-master-key
        from: "{{ cluster_pki_dir }}/previous-master-key"
        value: "{{ cluster_previous_master_key }}"
    pki_accepted: "{{ cluster_peppers_beside + cluster_master_keys_beside }}"
    pki_secrets:
      controller: "{{ pki_of_controller + (pki_beside | selectattr('name', 'in', pki_accepted) | list) }}"
      agent:
        - name: node.key
          file: izar-agent.node.key
          from: "{{ pki_node_key_file }}"
          value: ""
    pki_of_controller:
      - name: node.key
        file: izar-controller.node.key
        from: "{{ pki_node_key_file }}"
        value: ""
      - name: api.key
        file: izar-controller.api.key
        from: "{{ pki_api_key_file }}"
        value: ""
      - name: pepper
        file: izar.pepper
        from: "{{ cluster_pki_dir }}/pepper"
        value: "{{ pki_pepper }}"
      - name: master-key
        file: izar.master-key
        from: "{{ cluster_pki_dir }}/master-key"
        value: "{{ pki_master_key }}"
  block:
    # Encrypting gives different bytes each time, so this decrypts the existing secrets and compares only their hashes.
    - name: Get hashes of what is installed
      ansible.builtin.shell:
        cmd: |
          set -o pipefail
          {% for file in pki_certificates[pki_role] | map(attribute='to') %}
          echo "{{ file }} $(stat --format='%U:%G:%a' /etc/izar/pki/{{ file }}) $(sha256sum < /etc/izar/pki/{{ file }})"
          {% endfor %}
          {% for secret in pki_secrets[pki_role] %}
          {% if pki_encrypts %}
          echo "{{ secret.file }} $(systemd-creds decrypt --name={{ secret.name }} {{ pki_credstore }}/{{ secret.file }} - | sha256sum)"
          {% else %}
          echo "{{ secret.file }} $(sha256sum < {{ pki_plain }}/{{ secret.name }})"
          {% endif %}
          {% endfor %}
        executable: /bin/bash
      register: pki_there
      changed_when: false
      # Missing files, and secrets that cannot be decrypted, are installed again.
      failed_when: false
      check_mode: false
      no_log: true

    - name: Copy new certificates beside the old ones
      ansible.builtin.copy:
        src: "{{ item.from }}"
        dest: /etc/izar/pki/{{ item.to }}.new
        owner: root
        group: izar
        mode: "0640"
      register: pki_shipped
      when: (item.to ~ ' root:izar:640 ' ~ pki_sum ~ '  -') not in pki_there.stdout_lines
      loop: "{{ pki_certificates[pki_role] }}"
      loop_control:
        label: "{{ item.to }}"
      vars:
        pki_sum: "{{ lookup('ansible.builtin.file', item.from, rstrip=false) | hash('sha256') }}"

    - name: Write new secrets beside the old ones
      ansible.builtin.shell:
        cmd: >-
          {% if pki_encrypts %}
          umask 077 && mkdir -p {{ pki_credstore }} && cd {{ pki_credstore }} &&
          systemd-creds encrypt --with-key={{ pki_seal_with }} --tpm2-pcrs={{ pki_pcr }}
          --name={{ item.name }} - {{ item.file }}.new &&
          systemd-creds decrypt --name={{ item.name }} {{ item.file }}.new - > /dev/null
          {% else %}
          umask 027 && cat > {{ pki_plain }}/{{ item.name }}.new
          {% endif %}
        stdin: "{{ pki_secret }}"
      register: pki_laid
      when: (item.file ~ ' ' ~ ((pki_secret ~ '\n') | hash('sha256')) ~ '  -') not in pki_there.stdout_lines
      changed_when: true
      loop: "{{ pki_secrets[pki_role] }}"
      loop_control:
        label: "{{ item.name }}"
      no_log: true
      vars:
        # From the vault, or else from the file on the control node.
        pki_secret: "{{ item.value if item.value else lookup('ansible.builtin.file', item.from) }}"

    - name: Move all new files into place
      ansible.builtin.shell:
        cmd: |
          set -e
          for file in {{ pki_new | join(' ') }}; do
            mv "$file.new" "$file"
          done
      changed_when: true
      when: pki_new | length > 0
      vars:
        pki_new: >-
          {{ (pki_shipped.results | rejectattr('skipped', 'defined') | map(attribute='item.to')
          | map('regex_replace', '^', '/etc/izar/pki/') | list)
          + (pki_laid.results | rejectattr('skipped', 'defined') | map(attribute='item.' ~ pki_named_by)
          | map('regex_replace', '^', pki_store ~ '/') | list) }}

    - name: Free older secrets from the state of Secure Boot
      ansible.builtin.include_tasks: unbind.yml

    - name: Tell an older systemd where the secrets are
      when: pki_needs_drop_in
      block:
        - name: Create the folder for changes to the unit
          ansible.builtin.file:
            path: "{{ pki_drop_in | dirname }}"
            state: directory
            owner: root
            group: root
            mode: "0755"
        - name: Name the secrets in the unit
          ansible.builtin.template:
            src: credentials.conf.j2
            dest: "{{ pki_drop_in }}"
            owner: root
            group: root
            mode: "0644"

    - name: Delete what an older systemd needed
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop: "{{ ([] if pki_needs_drop_in else [pki_drop_in]) + ([pki_plain] if pki_encrypts else []) }}"

    # The configuration no longer refers to them.
    - name: Delete peppers and master keys that are no longer accepted
      ansible.builtin.file:
        path: "{{ pki_store }}/{{ item[pki_named_by] }}"
        state: absent
      when:
        - pki_role == 'controller'
        - item.name not in pki_accepted
      loop: "{{ pki_beside }}"
      loop_control:
        label: "{{ item.name }}"
