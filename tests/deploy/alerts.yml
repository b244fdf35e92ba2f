# Tests when each alert fires: promtool test rules tests/deploy/alerts.yml
rule_files: [../../ansible/roles/monitoring/files/alerts.yml]
evaluation_interval: 1m
tests:
  # One controller knows no backup, another knows one: the newest counts, and it must be old for two hours.
  - interval: 1m
    input_series:
      - series: 'izar_backup_last_success_timestamp_seconds{cluster="b",site="e",node="c1"}'
        values: '0x600'
      - series: 'izar_backup_last_success_timestamp_seconds{cluster="b",site="e",node="c2"}'
        values: '60x600'
    alert_rule_test:
      - {eval_time: 3h, alertname: IzarBackupOld, exp_alerts: []}
      - eval_time: 5h
        alertname: IzarBackupOld
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "site e has had no new backup for four hours"}
  # Only if both controllers are down.
  - interval: 1m
    input_series:
      - series: 'up{job="izar",cluster="b",site="e",node="c1"}'
        values: '1 1 1 1 1 0 0 0 0 0'
      - series: 'up{job="izar",cluster="b",site="e",node="c2"}'
        values: '0x9'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarNobodyAnswers, exp_alerts: []}
      - eval_time: 7m
        alertname: IzarNobodyAnswers
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", severity: "critical"}
            exp_annotations: {summary: "no controller of site e answers: nothing is served, and no other alert can fire"}
  # Names the controller that is down.
  - interval: 1m
    input_series:
      - series: 'up{job="izar",cluster="b",site="e",node="c1"}'
        values: '1x9'
      - series: 'up{job="izar",cluster="b",site="e",node="c2"}'
        values: '1 1 0 0 0 0 0 0'
    alert_rule_test:
      - {eval_time: 2m, alertname: IzarControllerDown, exp_alerts: []}
      - eval_time: 4m
        alertname: IzarControllerDown
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", job: "izar", node: "c2", severity: "warning"}
            exp_annotations: {summary: "controller c2 of site e does not answer"}
  # Prometheus has no controllers at all.
  - interval: 1m
    alert_rule_test:
      - eval_time: 3m
        alertname: IzarNobodyAnswers
        exp_alerts:
          - exp_labels: {job: izar, severity: critical}
            exp_annotations: {summary: "no controller of site  answers: nothing is served, and no other alert can fire"}
  # An election ends before the alert fires.
  - interval: 1m
    input_series:
      - series: 'izar_raft_leader{cluster="b",site="e",node="c1"}'
        values: '0 1 0 0 0 0'
      - series: 'izar_raft_leader{cluster="b",site="e",node="c2"}'
        values: '0 1 0 0 0 0'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarNoLeader, exp_alerts: []}
      - eval_time: 4m
        alertname: IzarNoLeader
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", severity: "critical"}
            exp_annotations: {summary: "site e has no leader: nothing can be changed or recorded"}
  # Only for the controller that lags behind.
  - interval: 1m
    input_series:
      - series: 'izar_raft_applied_index{cluster="b",site="e",node="c1"}'
        values: '20000x20'
      - series: 'izar_raft_applied_index{cluster="b",site="e",node="c2"}'
        values: '5x20'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarControllerBehind, exp_alerts: []}
      - eval_time: 6m
        alertname: IzarControllerBehind
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", node: "c2", severity: "warning"}
            exp_annotations: {summary: "controller c2 is 19995 entries behind its site"}
  # Only while it is recent.
  - interval: 1m
    input_series:
      - series: 'izar_agents_given_up_total{cluster="b",site="e",node="c1"}'
        values: '0 0 0 0 1x20'
    alert_rule_test:
      - {eval_time: 3m, alertname: IzarAgentGivenUp, exp_alerts: []}
      - eval_time: 6m
        alertname: IzarAgentGivenUp
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", node: "c1", severity: "warning"}
            exp_annotations: {summary: "an agent of site e stopped responding to c1; its answers resumed elsewhere"}
  # Not for a worker that restarts once.
  - interval: 1m
    input_series:
      - series: 'izar_workers{cluster="b",site="e",node="c1",deployment="m",state="backoff"}'
        values: '1x10'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarWorkersFail, exp_alerts: []}
      - eval_time: 6m
        alertname: IzarWorkersFail
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", node: "c1", deployment: "m", severity: "critical"}
            exp_annotations: {summary: "workers of m fail repeatedly"}
  # Not for a short burst, only for lasting refusals.
  - interval: 1m
    input_series:
      - series: 'izar_queue_refused_total{cluster="b",site="e",node="c1"}'
        values: '0+60x20'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarQueueRefuses, exp_alerts: []}
      - eval_time: 8m
        alertname: IzarQueueRefuses
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", severity: "warning"}
            exp_annotations: {summary: "site e refuses requests: there are more than its workers can handle"}
  # Only if turns stay open for a long time.
  - interval: 1m
    input_series:
      - series: 'izar_open_turns{cluster="b",site="e",node="c1"}'
        values: '3x80'
    alert_rule_test:
      - {eval_time: 20m, alertname: IzarTurnsStayOpen, exp_alerts: []}
      - eval_time: 62m
        alertname: IzarTurnsStayOpen
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", node: "c1", severity: "warning"}
            exp_annotations: {summary: "requests of site e have ended but are not recorded as closed"}
  # Every controller reports the GPU, but there is one alert.
  - interval: 1m
    input_series:
      - series: 'izar_gpu_state{cluster="b",site="e",node="c1",Hostname="a1",gpu="1",UUID="u",state="quarantined"}'
        values: '0 1 1'
      - series: 'izar_gpu_state{cluster="b",site="e",node="c2",Hostname="a1",gpu="1",UUID="u",state="quarantined"}'
        values: '0 1 1'
    alert_rule_test:
      - {eval_time: 0m, alertname: IzarGpuQuarantined, exp_alerts: []}
      - eval_time: 1m
        alertname: IzarGpuQuarantined
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", Hostname: "a1", gpu: "1", severity: "warning"}
            exp_annotations: {summary: "GPU 1 of a1 is quarantined until an operator releases it"}
  # Not if the GPU is repaired in time.
  - interval: 1m
    input_series:
      - series: 'izar_gpu_state{cluster="b",site="e",node="c1",Hostname="a1",gpu="1",UUID="u",state="cordoned"}'
        values: '1 1 1 1 1 1 1 1 1 1 0 1x20'
      - series: 'izar_gpu_state{cluster="b",site="e",node="c2",Hostname="a1",gpu="1",UUID="u",state="cordoned"}'
        values: '1 1 1 1 1 1 1 1 1 1 0 1x20'
    alert_rule_test:
      - {eval_time: 20m, alertname: IzarGpuCordoned, exp_alerts: []}
      - eval_time: 30m
        alertname: IzarGpuCordoned
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", Hostname: "a1", gpu: "1", severity: "warning"}
            exp_annotations: {summary: "GPU 1 of a1 is out of service and was not repaired"}
  # Not if the GPU is hot for only a quarter of an hour.
  - interval: 1m
    input_series:
      - series: 'izar_gpu_state{cluster="b",site="e",node="c1",Hostname="a1",gpu="1",UUID="u",state="degraded"}'
        values: '1x80'
      - series: 'izar_gpu_state{cluster="b",site="e",node="c2",Hostname="a1",gpu="1",UUID="u",state="degraded"}'
        values: '1x80'
    alert_rule_test:
      - {eval_time: 59m, alertname: IzarGpuDegraded, exp_alerts: []}
      - eval_time: 61m
        alertname: IzarGpuDegraded
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", Hostname: "a1", gpu: "1", severity: "warning"}
            exp_annotations: {summary: "GPU 1 of a1 has been degraded for an hour and gets half its usual load"}
  # Whichever controller reports it.
  - interval: 1m
    input_series:
      - series: 'izar_gpu_agent_fault{cluster="b",site="e",node="c1",agent="a1"}'
        values: '1x9'
      - series: 'izar_gpu_agent_fault{cluster="b",site="e",node="c2",agent="a1"}'
        values: '1x9'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarGpuServerFault, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarGpuServerFault
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", agent: "a1", severity: "critical"}
            exp_annotations: {summary: "agent a1 gets no work: something is wrong with the GPUs of its server"}
  # Not for repairs that helped.
  - interval: 1m
    input_series:
      - series: 'izar_gpu_repairs_total{cluster="b",site="e",node="c1",verb="reset",outcome="done"}'
        values: '0+1x20'
      - series: 'izar_gpu_repairs_total{cluster="b",site="e",node="c1",verb="reset",outcome="failed"}'
        values: '0x10 1x10'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarGpuRepairFailed, exp_alerts: []}
      - eval_time: 13m
        alertname: IzarGpuRepairFailed
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", verb: "reset", severity: "warning"}
            exp_annotations: {summary: "an automatic reset at site e did not repair its GPUs"}
  # For as long as the worker is slow.
  - interval: 1m
    input_series:
      - series: 'izar_worker_slow{cluster="b",site="e",node="c1",worker="w7"}'
        values: '1x9'
      - series: 'izar_worker_slow{cluster="b",site="e",node="c2",worker="w7"}'
        values: '1x9'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarWorkerSlow, exp_alerts: []}
      - eval_time: 6m
        alertname: IzarWorkerSlow
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", worker: "w7", severity: "warning"}
            exp_annotations: {summary: "worker w7 is far slower than its peers and gets few requests"}
  # At once.
  - interval: 1m
    input_series:
      - series: 'izar_worker_failing{cluster="b",site="e",node="c1",worker="w7"}'
        values: '1x9'
      - series: 'izar_request_crashes_workers{cluster="b",site="e",node="c1",key="k",deployment="m"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 1m
        alertname: IzarWorkerFailsRequests
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", worker: "w7", severity: "warning"}
            exp_annotations: {summary: "worker w7 fails requests that its peers finish, and is taken out"}
      - eval_time: 1m
        alertname: IzarRequestCrashesWorkers
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", key: "k", deployment: "m", severity: "warning"}
            exp_annotations: {summary: "a request of key k crashes workers of m, and is refused"}
  - interval: 1m
    input_series:
      - series: 'izar_agent_avoided{cluster="b",site="e",node="c1",agent="a1"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: IzarServerAvoided
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", agent: "a1", severity: "warning"}
            exp_annotations: {summary: "workers have kept failing on a1"}
  # Two weeks before: at time 0, 14 days and 10 minutes are left.
  - interval: 1m
    input_series:
      - series: 'izar_certificate_expiry_timestamp_seconds{cluster="b",site="e",node="c1",file="/etc/izar/pki/api.pem"}'
        values: '1210200x20'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarCertificateExpires, exp_alerts: []}
      - eval_time: 11m
        alertname: IzarCertificateExpires
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", node: "c1", file: "/etc/izar/pki/api.pem", severity: "warning"}
            exp_annotations: {summary: "/etc/izar/pki/api.pem of controller c1 expires within 14 days"}
  # On a large disk, relative to its size.
  - interval: 1m
    input_series:
      - series: 'izar_disk_bytes{cluster="b",site="e",node="c1"}'
        values: '1000e9x20'
      - series: 'izar_disk_free_bytes{cluster="b",site="e",node="c1"}'
        values: '60e9 60e9 60e9 40e9x17'
    alert_rule_test:
      - {eval_time: 7m, alertname: IzarDiskNearlyFull, exp_alerts: []}
      - eval_time: 9m
        alertname: IzarDiskNearlyFull
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", node: "c1", severity: "critical"}
            exp_annotations: {summary: "the disk of controller c1 is nearly full; the controller stops when its log cannot grow"}
  # On a small disk, with a larger share still free.
  - interval: 1m
    input_series:
      - series: 'izar_disk_bytes{cluster="b",site="e",node="c1"}'
        values: '10e9x20'
      - series: 'izar_disk_free_bytes{cluster="b",site="e",node="c1"}'
        values: '1e9x20'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarDiskNearlyFull, exp_alerts: []}
      - eval_time: 6m
        alertname: IzarDiskNearlyFull
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", node: "c1", severity: "critical"}
            exp_annotations: {summary: "the disk of controller c1 is nearly full; the controller stops when its log cannot grow"}
  # An agent's certificate, which every controller reports.
  - interval: 1m
    input_series:
      - series: 'izar_agent_certificate_expiry_timestamp_seconds{cluster="b",site="e",node="c1",agent="a1"}'
        values: '1210200x20'
      - series: 'izar_agent_certificate_expiry_timestamp_seconds{cluster="b",site="e",node="c2",agent="a1"}'
        values: '1210200x20'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarAgentCertificateExpires, exp_alerts: []}
      - eval_time: 11m
        alertname: IzarAgentCertificateExpires
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", agent: "a1", severity: "warning"}
            exp_annotations: {summary: "a certificate of agent a1 expires within 14 days"}
  - interval: 1m
    input_series:
      - series: 'izar_agent_disk_bytes{cluster="b",site="e",node="c1",agent="a1"}'
        values: '1000e9x20'
      - series: 'izar_agent_disk_free_bytes{cluster="b",site="e",node="c1",agent="a1"}'
        values: '60e9 60e9 60e9 40e9x17'
      - series: 'izar_agent_disk_bytes{cluster="b",site="e",node="c1",agent="a2"}'
        values: '10e9x20'
      - series: 'izar_agent_disk_free_bytes{cluster="b",site="e",node="c1",agent="a2"}'
        values: '9e9 9e9 9e9 1e9x17'
    alert_rule_test:
      - {eval_time: 7m, alertname: IzarAgentDiskNearlyFull, exp_alerts: []}
      - eval_time: 9m
        alertname: IzarAgentDiskNearlyFull
        exp_alerts:
          - exp_labels: {cluster: "b", site: "e", agent: "a1", severity: "warning"}
            exp_annotations: {summary: "the disk of agent a1 is nearly full; it cannot download new models"}
          - exp_labels: {cluster: "b", site: "e", agent: "a2", severity: "warning"}
            exp_annotations: {summary: "the disk of agent a2 is nearly full; it cannot download new models"}
  # As soon as one controller finds a difference.
  - interval: 1m
    input_series:
      - series: 'izar_controller_differences{cluster="b",site="e",node="c1"}'
        values: '0x4 2x4'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarControllersDiffer, exp_alerts: []}
      - eval_time: 5m
        alertname: IzarControllersDiffer
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "the controllers at site e have different data; izar alerts list says which"}
  # Not for a short failure of the object store.
  - interval: 1m
    input_series:
      - series: 'izar_object_store_failing{cluster="b",site="e",node="c1"}'
        values: '0 1 0 1x4'
    alert_rule_test:
      - {eval_time: 3m, alertname: IzarObjectStoreFails, exp_alerts: []}
      - eval_time: 5m
        alertname: IzarObjectStoreFails
        exp_alerts:
          - exp_labels: {cluster: b, site: e, node: c1, severity: critical}
            exp_annotations: {summary: "c1 cannot use the object store; izar objects says why"}
  # Each alarm, while it is raised.
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="task"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarTaskFails, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarTaskFails
        exp_alerts:
          - exp_labels: {cluster: b, site: e, node: c1, severity: warning}
            exp_annotations: {summary: "c1: a controller's task has failed; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_agent_alarm{cluster="b",site="e",agent="a1",kind="task"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarAgentTaskFails, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarAgentTaskFails
        exp_alerts:
          - exp_labels: {cluster: b, site: e, agent: a1, severity: warning}
            exp_annotations: {summary: "a1: an agent's task has failed; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="damage"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarDataDamaged, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarDataDamaged
        exp_alerts:
          - exp_labels: {cluster: b, site: e, node: c1, severity: critical}
            exp_annotations: {summary: "c1: a controller has found damaged data; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_agent_alarm{cluster="b",site="e",agent="a1",kind="damage"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarAgentDataDamaged, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarAgentDataDamaged
        exp_alerts:
          - exp_labels: {cluster: b, site: e, agent: a1, severity: warning}
            exp_annotations: {summary: "a1: an agent has found damaged model files; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="kms"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarKmsFails, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarKmsFails
        exp_alerts:
          - exp_labels: {cluster: b, site: e, node: c1, severity: critical}
            exp_annotations: {summary: "c1: a key in the KMS cannot be used; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="date_unconfirmed"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarDateUnconfirmed, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarDateUnconfirmed
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "e: the date is not confirmed; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="not_ready"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 2m, alertname: IzarControllerNotReady, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarControllerNotReady
        exp_alerts:
          - exp_labels: {cluster: b, site: e, node: c1, severity: warning}
            exp_annotations: {summary: "c1: a controller cannot serve requests; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="wrong_clock"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarControllerClockWrong, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarControllerClockWrong
        exp_alerts:
          - exp_labels: {cluster: b, site: e, node: c1, severity: critical}
            exp_annotations: {summary: "c1: a controller's clock is wrong; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="old_copy"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarControllerRolledBack, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarControllerRolledBack
        exp_alerts:
          - exp_labels: {cluster: b, site: e, node: c1, severity: warning}
            exp_annotations: {summary: "c1: a controller started with an old copy of its data; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="wrong_secret"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarControllerSecretWrong, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarControllerSecretWrong
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "e: a controller has the wrong pepper or master key; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="no_room"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarStorageRefused, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarStorageRefused
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "e: there is no room for new stored data; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="partner_life"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarPartnerLifeUnconfirmed, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarPartnerLifeUnconfirmed
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "e: a second copy of the other site has appeared; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_alarm{cluster="b",site="e",node="c1",kind="foreign_backups"}'
        values: '0 0 1 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarBackupsForeign, exp_alerts: []}
      - eval_time: 3m
        alertname: IzarBackupsForeign
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: warning}
            exp_annotations: {summary: "e: another installation's backups are beside this site's; izar alerts list says more"}
  - interval: 1m
    input_series:
      - series: 'izar_quota_used_ratio{cluster="b",site="e",node="c1",project="risk",unit="calls"}'
        values: '0.7 0.7 0.8 0.9 0.9'
    alert_rule_test:
      - {eval_time: 2m, alertname: IzarQuotaNearlyUsed, exp_alerts: []}
      - eval_time: 4m
        alertname: IzarQuotaNearlyUsed
        exp_alerts:
          - exp_labels: {cluster: b, site: e, project: risk, severity: warning}
            exp_annotations: {summary: "a daily quota in project risk is nearly used up; see izar usage --quotas"}
  # For as long as the clocks differ.
  - interval: 1m
    input_series:
      - series: 'izar_clock_ahead_seconds{cluster="b",site="e",node="c1"}'
        values: '0x20'
      - series: 'izar_clock_ahead_seconds{cluster="b",site="e",node="c2"}'
        values: '3x8 0x20'
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarClocksApart, exp_alerts: []}
      - eval_time: 7m
        alertname: IzarClocksApart
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: warning}
            exp_annotations: {summary: "the clocks of the controllers at site e differ; deadlines and certificates depend on them"}
      - {eval_time: 12m, alertname: IzarClocksApart, exp_alerts: []}
  # Two sites.
  - interval: 1m
    input_series:
      - series: 'izar_partner_connected{cluster="b",site="e",node="c1",partner="w"}'
        values: '1x9 0x9'
      - series: 'izar_partner_lost{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x19'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarPartnerUnreachable, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarPartnerUnreachable
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "site e cannot reach the other site and is serving alone"}
  - interval: 1m
    input_series:
      - series: 'izar_partner_connected{cluster="b",site="e",node="c1",partner="w"}'
        values: '1x19'
      - series: 'izar_partner_lag_seconds{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x9 30x9'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarPartnerLags, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarPartnerLags
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: warning}
            exp_annotations: {summary: "the other site is more than 10 s behind site e"}
  - interval: 1m
    input_series:
      - series: 'izar_partner_pending_withdrawals{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x9 1x9'
      - series: 'izar_partner_lag_seconds{cluster="b",site="e",node="c1",partner="w"}'
        values: '30x19'
      - series: 'izar_partner_lost{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x19'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarPartnerMissesWithdrawals, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarPartnerMissesWithdrawals
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "revocations or erasures from site e have not reached the other site"}
  - interval: 1m
    input_series:
      - series: 'izar_partner_catching_up{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x9 1x9'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarPartnerAwaited, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarPartnerAwaited
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: critical}
            exp_annotations: {summary: "site e refuses requests until it has the data of the other site"}
  - interval: 1m
    input_series:
      - series: 'izar_partner_clock_ahead_seconds{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x9 -2x9'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarPartnerClockDiffers, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarPartnerClockDiffers
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: warning}
            exp_annotations: {summary: "the clocks of site e and the other site differ"}
  - interval: 1m
    input_series:
      - series: 'izar_partner_conflicts_total{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x9 1x9'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarPartnerConflict, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarPartnerConflict
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: warning}
            exp_annotations: {summary: "site e and the other site changed the same setting; one change was discarded"}
  - interval: 1m
    input_series:
      - series: 'izar_partner_repairs_total{cluster="b",site="e",node="c1",partner="w"}'
        values: '0x9 1x9'
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarPartnerDiffered, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarPartnerDiffered
        exp_alerts:
          - exp_labels: {cluster: b, site: e, severity: warning}
            exp_annotations: {summary: "the data of site e and the other site differed and was sent again"}
  # One deployment has 6 % of slow first tokens, the other 4 %.
  - interval: 1m
    input_series:
      - {series: 'izar_time_to_first_token_seconds_bucket{site="e",deployment="slow",le="0.5"}', values: '0+94x9'}
      - {series: 'izar_time_to_first_token_seconds_bucket{site="e",deployment="slow",le="1"}', values: '0+100x9'}
      - {series: 'izar_time_to_first_token_seconds_bucket{site="e",deployment="slow",le="+Inf"}', values: '0+100x9'}
      - {series: 'izar_time_to_first_token_seconds_bucket{site="e",deployment="fast",le="0.5"}', values: '0+96x9'}
      - {series: 'izar_time_to_first_token_seconds_bucket{site="e",deployment="fast",le="1"}', values: '0+100x9'}
      - {series: 'izar_time_to_first_token_seconds_bucket{site="e",deployment="fast",le="+Inf"}', values: '0+100x9'}
    alert_rule_test:
      - {eval_time: 4m, alertname: IzarFirstTokenSlow, exp_alerts: []}
      - eval_time: 7m
        alertname: IzarFirstTokenSlow
        exp_alerts:
          - exp_labels: {site: e, deployment: slow, severity: warning}
            exp_annotations: {summary: "the first token of slow takes more than 500 ms (p95)"}
  # At site e, errors and failed streams exceed 2 % only together. At site w, only probes fail.
  - interval: 1m
    input_series:
      - {series: 'izar_requests_total{site="e",dialect="openai",code="200"}', values: '0+980x9'}
      - {series: 'izar_requests_total{site="e",dialect="openai",code="503"}', values: '0+10x9'}
      - {series: 'izar_failed_streams_total{site="e"}', values: '0+10x9'}
      - {series: 'izar_requests_total{site="w",dialect="openai",code="200"}', values: '0+9x9'}
      - {series: 'izar_requests_total{site="w",dialect="none",code="503"}', values: '0+9x9'}
    alert_rule_test:
      - eval_time: 5m
        alertname: IzarErrorRateHigh
        exp_alerts:
          - exp_labels: {site: e, severity: critical}
            exp_annotations: {summary: "more than 2 % of the requests at site e fail"}
  # A short dip restarts the five minutes. An agent is down only if no controller is connected to it.
  - interval: 1m
    input_series:
      - {series: 'izar_gpu_utilization_ratio{Hostname="a1",gpu="0"}', values: '0.95x3 0.9 0.95x9'}
      - {series: 'izar_agent_down{node="c1",agent="a1"}', values: '1x9'}
      - {series: 'izar_agent_down{node="c2",agent="a1"}', values: '0x4 1x4'}
    alert_rule_test:
      - {eval_time: 9m, alertname: IzarGpuBusy, exp_alerts: []}
      - eval_time: 10m
        alertname: IzarGpuBusy
        exp_alerts:
          - exp_labels: {Hostname: a1, gpu: "0", severity: warning}
            exp_annotations: {summary: "GPU 0 of a1 is more than 90 % busy"}
      - {eval_time: 4m, alertname: IzarAgentDown, exp_alerts: []}
      - eval_time: 7m
        alertname: IzarAgentDown
        exp_alerts:
          - exp_labels: {agent: a1, severity: warning}
            exp_annotations: {summary: "agent a1 is disconnected"}
  - interval: 1m
    input_series:
      - {series: 'izar_replicas_missing{node="c1",deployment="m"}', values: '1x20'}
    alert_rule_test:
      - {eval_time: 14m, alertname: IzarReplicasMissing, exp_alerts: []}
      - eval_time: 16m
        alertname: IzarReplicasMissing
        exp_alerts:
          - exp_labels: {deployment: m, severity: warning}
            exp_annotations: {summary: "m has fewer replicas than it should"}
  - interval: 1m
    input_series:
      - {series: 'izar_change_failed{node="c1",deployment="m"}', values: '0 0 1'}
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarChangeFailed, exp_alerts: []}
      - eval_time: 2m
        alertname: IzarChangeFailed
        exp_alerts:
          - exp_labels: {deployment: m, severity: warning}
            exp_annotations: {summary: "m cannot start since its last change"}

  - interval: 1m
    input_series:
      - series: 'izar_agents_cloned{cluster="b",site="e",node="c1"}'
        values: '0 0 1'
    alert_rule_test:
      - {eval_time: 1m, alertname: IzarAgentCloned, exp_alerts: []}
      - eval_time: 2m
        alertname: IzarAgentCloned
        exp_alerts:
          - exp_labels: {severity: critical, cluster: b, site: e}
            exp_annotations: {summary: "two agents of site e have the same name"}
