# Settings of a controller.
---
argument_specs:
  main: &controller
    short_description: An Izar controller
    options:
      controller_member:
        type: int
        required: true
        description: Its number in Raft, from 1. Never reuse it for another controller, even after this one is gone.
      controller_api_address:
        type: str
        description: The address of the API.
      controller_api_port:
        type: int
        description: The port of the API.
      controller_quic_address:
        type: str
        description: The address for other nodes.
      controller_log_level:
        type: str
        choices:
          - error
          - warn
          - info
          - debug
          - trace
        description: The least severe level that is logged.
      controller_allowed_origins:
        type: list
        elements: str
        description: Origins of web pages that may call the API.
      controller_trusted_proxies:
        type: dict
        description: Addresses or networks of load balancers, in the lists forwarded_for and proxy_protocol.
      controller_settings:
        type: dict
        description: More tables for controller.toml, such as audit, guards and providers.
      controller_secrets:
        type: dict
        description: Secrets of alert receivers, guards, hosted providers, Redis, the KMS and the object store, by the name of their file.
      controller_partner:
        type: dict
        description: More settings for the link to the other site.
      controller_models_dir:
        type: str
        description: A directory for model files, in place of the data directory.
      controller_networks:
        type: list
        elements: str
        description: Networks of clients, controllers and agents; others are blocked.
      controller_extra_networks:
        type: list
        elements: str
        description: Networks to allow in addition, such as those of a hosted provider.
      controller_libreoffice:
        type: bool
        description: Whether to install LibreOffice, which converts older office files for knowledge bases.
      controller_storage:
        type: list
        elements: str
        description: Folders in which tenants keep their conversations.
      controller_backup_to:
        type: str
        description: The folder or bucket for hourly backups; empty for no hourly backups.
      controller_backup_env:
        type: dict
        no_log: true
        description: Environment variables for backups, such as a bucket's access key.
      controller_backup_place:
        type: str
        description: Where this one backup goes.
      controller_backup_fetch:
        type: str
        description: A folder on the control node for a copy of this backup; empty for no copy.
      controller_restore_file:
        type: str
        description: The backup to restore, on the control node or in a bucket.
      controller_restore_confirm:
        type: bool
        description: Confirms the restore.
      controller_restore_incarnation:
        type: int
        description: The lowest number that the restored cluster may have. It is always higher than any known one.
      controller_restore_without_erasures:
        type: bool
        description: Whether to restore although the list of erasures is lost, so that erased data comes back.
      controller_restore_without_keys:
        type: bool
        description: Whether to restore although no bearer key in the backup works with the pepper.
      controller_restore_ignored_addresses:
        type: list
        elements: str
        description: Addresses of former controllers at which something else answers now.
      controller_backup_incremental:
        type: bool
        description: Whether hourly backups store only what has changed.
      controller_backup_keep:
        type: int
        description: How many backups to keep.
      controller_backup_keep_daily:
        type: int
        description: For how many days the first backup of each day is kept too.
      controller_without_majority:
        type: bool
        description: Whether to restart a controller even if the others are no majority, so that clients get no answers.
      controller_drain_s:
        type: int
        description: Seconds for running answers to finish before a stop cuts them. By default they are awaited.
      controller_ready_s:
        type: int
        description: Seconds to become ready after a start.
  backup: *controller
  install: *controller
  restorable: *controller
  restore: *controller
  restored: *controller
  life: *controller
  keep: *controller
  renew: *controller
  gate: *controller
  compare: *controller
  majority: *controller
  preflight: *controller
  sandbox: *controller
  join: *controller
  remove: *controller
