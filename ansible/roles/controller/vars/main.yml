# Where a controller keeps its state, and how to run a command the way its units do.
---
# Contains the data directory and what restores leave behind: old data directories, and the number of the last restore.
controller_state: /var/lib/izar
# What the unit allows besides its own networks or controller_networks.
controller_added_networks: "{{ controller_extra_networks + (controller_trusted_proxies.values() | list | flatten) }}"
# Runs a command with the environment of backups; optionally as the daemon's user, or with the master key.
controller_run:
  - systemd-run
  - --quiet
  - --wait
  - --pipe
  - --collect
  - --property=EnvironmentFile=-/etc/izar/backup.env
  - --property=UMask=0077
controller_run_as_daemon:
  - --property=User=izar-controller
  - --property=SupplementaryGroups=izar-admin
controller_run_with_key: >-
  {{ ['--setenv=CREDENTIALS_DIRECTORY=' ~ controller_plain.stat.path] if controller_plain.stat.exists
  else controller_restore_master_keys | map('regex_replace', '^(.+)$', controller_load_credential) | list }}
controller_load_credential: '--property=LoadCredentialEncrypted=\1:/etc/credstore.encrypted/izar.\1'

# The master keys that a restore may use. Not the previous one: a site that is restored from a backup under that key would not
# know that it has to encrypt its data again (docs/encryption.md).
controller_restore_master_keys: "{{ ['master-key'] + cluster_master_keys_beside | select('match', 'next-') | list }}"
controller_restore_from_bucket: "{{ controller_restore_file.startswith('s3://') }}"
# Where a host keeps the backup's files during a restore.
controller_restore_copies: "{{ controller_state }}/restore"
# What survey.yml has found on each controller of the site.
controller_surveys: "{{ cluster_controllers | map('extract', hostvars, 'controller_survey') | list }}"
# The clock's number of a life counts steps of two minutes since 2026-01-01 UTC. It reaches the highest number in 2057.
controller_life_epoch_s: 1767225600
controller_life_step_s: 120
controller_life_highest: 8388608
