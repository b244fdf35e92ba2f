# Settings of a controller. The inventory must also set `controller_member`, its number in Raft, for each one.
---
# Where the API listens.
controller_api_address: "{{ cluster_address }}"
controller_api_port: 8443
# Where the controller listens for other nodes.
controller_quic_address: "{{ cluster_address }}"
# error, warn, info, debug or trace.
controller_log_level: info
# Origins of web pages that may call the API, as in [https://app.example.org].
controller_allowed_origins: []
# Load balancers that may name their clients, as in {forwarded_for: [10.0.0.6], proxy_protocol: [10.0.0.5]}.
controller_trusted_proxies: {}
# More tables for controller.toml, as in {limits: {connections: 1000}, raft: {tick_ms: 20}}.
# Guards, hosted providers and audit.user_header go here too; see docs/bare-metal.md.
controller_settings: {}
# Secrets of alert receivers, guards, hosted providers and their proxies, Redis, the KMS and the object store, from a vault, as in {smtp: …}.
# Each becomes /etc/izar/NAME.secret.
controller_secrets: {}
# More settings for the link to the other site, as in {model_mbit: 100, drills: true}.
controller_partner: {}
# Networks of clients, controllers and agents. Default: those in the unit, which are all private networks.
controller_networks: []
# Networks to allow in addition, such as those of a hosted provider or its proxy. Trusted proxies are always allowed.
controller_extra_networks: []
# A directory for model files, as in /srv/models. Empty: they are in the data directory.
controller_models_dir: ""
# Folders for `izar tenants set --storage`.
controller_storage: []
# Installs LibreOffice, so that knowledge bases take .doc, .ppt, .rtf and WPS files.
controller_libreoffice: false
# Where hourly backups go: a folder that izar-controller can write to, or s3://BUCKET/PREFIX. Empty: no hourly backups.
controller_backup_to: ""
# Access to the bucket, from a vault: {AWS_ENDPOINT_URL: …, AWS_ACCESS_KEY_ID: …, AWS_SECRET_ACCESS_KEY: …, SSL_CERT_FILE: …}.
controller_backup_env: {}
# How many backups to keep.
controller_backup_keep: 48
# For how many days the first backup of each day is kept too.
controller_backup_keep_daily: 0
# Whether hourly backups store only what has changed. Every 24th is a full one.
controller_backup_incremental: false
# Only for backup.yml: where this backup goes, and a folder on the control node for a copy of it.
# Only for restore.yml: the backup to restore, a confirmation, and the lowest number that the restored cluster may have.
controller_backup_place: "{{ controller_backup_to }}"
controller_backup_fetch: ""
controller_restore_file: ""
controller_restore_confirm: false
controller_restore_incarnation: 0
# Only for restore.yml: whether to go on without the list of erasures, or with a pepper that no API key works with; and addresses
# of former controllers at which something else answers now.
controller_restore_without_erasures: false
controller_restore_without_keys: false
controller_restore_ignored_addresses: []
# Whether to restart a controller even if the others are no majority without it. Clients get no answers until it is back.
controller_without_majority: false
# Seconds for running answers to finish before a controller stops. The rest are cut. Default: clients get 60 s to move to other
# controllers, and the answers that still run then are awaited.
controller_drain_s: null
# Seconds for a controller to catch up and become ready after a start.
controller_ready_s: 120
