# Alerts that need an operator. In prometheus.yml: rule_files: [<monitoring_dir>/alerts.yml]
# docs/operating.md says what to do about each. Controllers evaluate most of them themselves (docs/alerts.md).
# Scrape at least once a minute. izar_recurring_failures covers what fails and recovers between two scrapes.
groups:
  - name: izar
    rules:
      # To hold prompts of any length to 500 ms, use izar_time_to_first_token_seconds_bucket instead.
      - alert: IzarFirstTokenSlow
        expr: >-
          histogram_quantile(0.95, sum by (cluster, site, deployment, le)
          (rate(izar_scaled_first_token_seconds_bucket[2m]))) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the first token of {{ $labels.deployment }} takes more than 500 ms (p95), for each 1,000 tokens of a longer prompt"
      # The wait is longer than the window, in which a single burst of errors stays visible.
      - alert: IzarErrorRateHigh
        expr: >-
          sum by (cluster, site)
          (rate(izar_requests_total{dialect!="none", code=~"5.."}[2m]) or rate(izar_failed_streams_total[2m]))
          / sum by (cluster, site) (rate(izar_requests_total{dialect!="none"}[2m])) > 0.02
          and sum by (cluster, site)
          (increase(izar_requests_total{dialect!="none", code=~"5.."}[2m]) or increase(izar_failed_streams_total[2m])) >= 5
          or max by (cluster, site) (izar_recurring_failures{rule="IzarErrorRateHigh"})
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "more than 2 % of the requests at site {{ $labels.site }} fail"
      - alert: IzarGpuBusy
        expr: max by (cluster, site, Hostname, gpu) (izar_gpu_utilization_ratio) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "GPU {{ $labels.gpu }} of {{ $labels.Hostname }} is more than 90 % busy"
      - alert: IzarAgentDown
        expr: >-
          min by (cluster, site, agent) (izar_agent_down) == 1
          or max by (cluster, site, agent)
          (label_replace(izar_recurring_failures{rule="IzarAgentDown"}, "agent", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "agent {{ $labels.agent }} is disconnected"
      - alert: IzarChangeFailed
        expr: max by (cluster, site, deployment) (izar_change_failed) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.deployment }} cannot start since its last change"
      - alert: IzarReplicasMissing
        expr: min by (cluster, site, deployment) (izar_replicas_missing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.deployment }} has fewer replicas than it should"
      - alert: IzarDeploymentDown
        expr: min by (cluster, site, deployment) (izar_deployment_down) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.deployment }} has had no ready replica for longer than its model takes to load"
      - alert: IzarControllerDown
        expr: >-
          min by (cluster, site, node) (up{job="izar"}) == 0
          or max by (cluster, site, node)
          (label_replace(izar_recurring_failures{rule="IzarControllerDown"}, "node", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "controller {{ $labels.node }} of site {{ $labels.site }} does not answer"
      # All controllers of a site are down, or Prometheus scrapes none. No other rule can fire then.
      - alert: IzarNobodyAnswers
        expr: max by (cluster, site) (up{job="izar"}) == 0 or absent(up{job="izar"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no controller of site {{ $labels.site }} answers: nothing is served, and no other alert can fire"
      - alert: IzarNoLeader
        expr: sum by (cluster, site) (izar_raft_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "site {{ $labels.site }} has no leader: nothing can be changed or recorded"
      - alert: IzarControllerBehind
        expr: max by (cluster, site) (izar_raft_applied_index) - on (cluster, site) group_right () izar_raft_applied_index > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "controller {{ $labels.node }} is {{ $value }} entries behind its site"
      - alert: IzarAgentGivenUp
        expr: increase(izar_agents_given_up_total[10m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "agents of site {{ $labels.site }} keep failing to respond to {{ $labels.node }}; their answers resumed elsewhere"
      - alert: IzarAgentCloned
        expr: max by (cluster, site) (izar_agents_cloned) > 0
        labels: {severity: critical}
        annotations:
          summary: "two agents of site {{ $labels.site }} have the same name"
      - alert: IzarWorkersFail
        expr: >-
          max by (cluster, site, deployment) (izar_workers{state="backoff"}) > 0
          or max by (cluster, site, deployment)
          (label_replace(izar_recurring_failures{rule="IzarWorkersFail"}, "deployment", "$1", "subject", "(.*)"))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "workers of {{ $labels.deployment }} fail repeatedly"
      - alert: IzarQueueRefuses
        expr: >-
          sum by (cluster, site) (rate(izar_queue_refused_total[2m])) > 0
          or max by (cluster, site) (izar_recurring_failures{rule="IzarQueueRefuses"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "site {{ $labels.site }} refuses requests: there are more than its workers can handle"
      - alert: IzarTurnsStayOpen
        expr: izar_open_turns > 0 and changes(izar_open_turns[30m]) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "requests of site {{ $labels.site }} have ended but are not recorded as closed"
      # Backups are taken every hour. The metric is 0 if there never was one, so the alert then fires after two hours.
      - alert: IzarBackupOld
        expr: time() - max by (cluster, site) (izar_backup_last_success_timestamp_seconds) > 7200
        for: 2h
        labels: {severity: critical}
        annotations:
          summary: "site {{ $labels.site }} has had no new backup for four hours"
      - alert: IzarGpuQuarantined
        expr: max by (cluster, site, Hostname, gpu) (izar_gpu_state{state="quarantined"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "GPU {{ $labels.gpu }} of {{ $labels.Hostname }} is quarantined until an operator releases it"
      # Where automatic repair is on, a successful one takes less than ten minutes.
      - alert: IzarGpuCordoned
        expr: max by (cluster, site, Hostname, gpu) (izar_gpu_state{state="cordoned"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "GPU {{ $labels.gpu }} of {{ $labels.Hostname }} is out of service and was not repaired"
      - alert: IzarGpuDegraded
        expr: max by (cluster, site, Hostname, gpu) (izar_gpu_state{state="degraded"}) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "GPU {{ $labels.gpu }} of {{ $labels.Hostname }} has been degraded for an hour and gets half its usual load"
      - alert: IzarGpuServerFault
        expr: >-
          max by (cluster, site, agent) (izar_gpu_agent_fault) == 1
          or max by (cluster, site, agent)
          (label_replace(izar_recurring_failures{rule="IzarGpuServerFault"}, "agent", "$1", "subject", "(.*)"))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "agent {{ $labels.agent }} gets no work: something is wrong with the GPUs of its server"
      - alert: IzarGpuRepairFailed
        expr: sum by (cluster, site, verb) (increase(izar_gpu_repairs_total{outcome!="done"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "an automatic {{ $labels.verb }} at site {{ $labels.site }} did not repair its GPUs"
      - alert: IzarWorkerSlow
        expr: >-
          max by (cluster, site, worker) (izar_worker_slow) == 1
          or max by (cluster, site, worker)
          (label_replace(izar_recurring_failures{rule="IzarWorkerSlow"}, "worker", "$1", "subject", "(.*)"))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "worker {{ $labels.worker }} is far slower than its peers and gets few requests"
      - alert: IzarWorkerFailsRequests
        expr: >-
          max by (cluster, site, worker) (izar_worker_failing) == 1
          or max by (cluster, site, worker)
          (label_replace(izar_recurring_failures{rule="IzarWorkerFailsRequests"}, "worker", "$1", "subject", "(.*)"))
        labels: {severity: warning}
        annotations:
          summary: "worker {{ $labels.worker }} fails requests that its peers finish, and is taken out"
      - alert: IzarRequestCrashesWorkers
        expr: max by (cluster, site, key, deployment) (izar_request_crashes_workers) == 1
        labels: {severity: warning}
        annotations:
          summary: "a request of key {{ $labels.key }} crashes workers of {{ $labels.deployment }}, and is refused"
      - alert: IzarServerAvoided
        expr: max by (cluster, site, agent) (izar_agent_avoided) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "workers have kept failing on {{ $labels.agent }}"
      - alert: IzarCertificateExpires
        expr: izar_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of controller {{ $labels.node }} expires within 14 days"
      - alert: IzarDiskNearlyFull
        expr: izar_disk_free_bytes < 2 * 1024 ^ 3 or izar_disk_free_bytes / izar_disk_bytes < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the disk of controller {{ $labels.node }} is nearly full; the controller stops when its log cannot grow"
      - alert: IzarAgentCertificateExpires
        expr: min by (cluster, site, agent) (izar_agent_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "a certificate of agent {{ $labels.agent }} expires within 14 days"
      - alert: IzarAgentDiskNearlyFull
        expr: >-
          min by (cluster, site, agent) (izar_agent_disk_free_bytes) < 2 * 1024 ^ 3
          or min by (cluster, site, agent) (izar_agent_disk_free_bytes / izar_agent_disk_bytes) < 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the disk of agent {{ $labels.agent }} is nearly full; it cannot download new models"
      - alert: IzarControllersDiffer
        expr: max by (cluster, site) (izar_controller_differences) > 0
        labels: {severity: critical}
        annotations:
          summary: "the controllers at site {{ $labels.site }} have different data; izar alerts list says which"
      - alert: IzarObjectStoreFails
        expr: >-
          max by (cluster, site, node) (izar_object_store_failing) > 0
          or max by (cluster, site, node)
          (label_replace(izar_recurring_failures{rule="IzarObjectStoreFails"}, "node", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} cannot use the object store; izar objects says why"
      - alert: IzarTaskFails
        expr: max by (cluster, site, node) (izar_alarm{kind="task"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: a controller's task has failed; izar alerts list says more"
      - alert: IzarAgentTaskFails
        expr: max by (cluster, site, agent) (izar_agent_alarm{kind="task"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.agent }}: an agent's task has failed; izar alerts list says more"
      - alert: IzarDataDamaged
        expr: max by (cluster, site, node) (izar_alarm{kind="damage"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: a controller has found damaged data; izar alerts list says more"
      - alert: IzarAgentDataDamaged
        expr: max by (cluster, site, agent) (izar_agent_alarm{kind="damage"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.agent }}: an agent has found damaged model files; izar alerts list says more"
      - alert: IzarKmsFails
        expr: >-
          max by (cluster, site, node) (izar_alarm{kind="kms"}) > 0
          or max by (cluster, site, node)
          (label_replace(izar_recurring_failures{rule="IzarKmsFails"}, "node", "$1", "subject", "(.*)"))
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: a key in the KMS cannot be used; izar alerts list says more"
      - alert: IzarDateUnconfirmed
        expr: max by (cluster, site) (izar_alarm{kind="date_unconfirmed"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }}: the date is not confirmed; izar alerts list says more"
      - alert: IzarControllerClockWrong
        expr: max by (cluster, site, node) (izar_alarm{kind="wrong_clock"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }}: a controller's clock is wrong; izar alerts list says more"
      - alert: IzarControllerNotReady
        expr: >-
          max by (cluster, site, node) (izar_alarm{kind="not_ready"}) > 0
          or max by (cluster, site, node)
          (label_replace(izar_recurring_failures{rule="IzarControllerNotReady"}, "node", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: a controller cannot serve requests; izar alerts list says more"
      - alert: IzarControllerRolledBack
        expr: max by (cluster, site, node) (izar_alarm{kind="old_copy"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: a controller started with an old copy of its data; izar alerts list says more"
      - alert: IzarControllerSecretWrong
        expr: max by (cluster, site) (izar_alarm{kind="wrong_secret"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }}: a controller has the wrong pepper or master key; izar alerts list says more"
      - alert: IzarStorageRefused
        expr: max by (cluster, site) (izar_alarm{kind="no_room"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }}: there is no room for new stored data; izar alerts list says more"
      - alert: IzarPartnerLifeUnconfirmed
        expr: max by (cluster, site) (izar_alarm{kind="partner_life"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }}: a second copy of the other site has appeared; izar alerts list says more"
      - alert: IzarSiteCannotCarryOn
        expr: max by (cluster, site) (izar_alarm{kind="site_lacks"}) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }}: this site or the other one could not carry on alone; izar sites says what it lacks"
      - alert: IzarBackupsForeign
        expr: max by (cluster, site) (izar_alarm{kind="foreign_backups"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }}: another installation's backups are beside this site's; izar alerts list says more"
      - alert: IzarQuotaNearlyUsed
        expr: max by (cluster, site, tenant, project, key, period) (izar_quota_used_ratio) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "a quota in {{ with $labels.project }}project {{ . }}{{ else }}tenant {{ $labels.tenant }}{{ end }} is low or spent; see izar usage --quotas"
      - alert: IzarClocksApart
        expr: max by (cluster, site) (izar_clock_ahead_seconds) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clocks of the controllers at site {{ $labels.site }} differ; deadlines and certificates depend on them"
      - alert: IzarPartnerUnreachable
        expr: >-
          max by (cluster, site) (izar_partner_connected + izar_partner_lost) == 0
          or max by (cluster, site) (izar_recurring_failures{rule="IzarPartnerUnreachable"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "site {{ $labels.site }} cannot reach the other site and is serving alone"
      - alert: IzarPartnerLags
        expr: min by (cluster, site) (izar_partner_lag_seconds and izar_partner_connected == 1) > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the other site is more than 10 s behind site {{ $labels.site }}"
      - alert: IzarPartnerMissesWithdrawals
        expr: >-
          min by (cluster, site)
          (izar_partner_pending_withdrawals and izar_partner_lag_seconds > 10 and izar_partner_lost == 0) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "revocations or erasures from site {{ $labels.site }} have not reached the other site"
      - alert: IzarPartnerAwaited
        expr: min by (cluster, site) (izar_partner_catching_up) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "site {{ $labels.site }} refuses requests until it has the data of the other site"
      - alert: IzarPartnerClockDiffers
        expr: max by (cluster, site) (abs(izar_partner_clock_ahead_seconds)) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clocks of site {{ $labels.site }} and the other site differ"
      - alert: IzarPartnerConflict
        expr: max by (cluster, site) (increase(izar_partner_conflicts_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "site {{ $labels.site }} and the other site changed the same setting; one change was discarded"
      - alert: IzarPartnerDiffered
        expr: max by (cluster, site) (increase(izar_partner_repairs_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "the data of site {{ $labels.site }} and the other site differed and was sent again"
      # A site's only controller forgets its restarts, but each of them raises the term.
      - alert: IzarElectionsRecur
        expr: >-
          min by (cluster, site) (changes(izar_raft_term[10m])) >= 5
          or max by (cluster, site) (izar_recurring_failures{rule="IzarElectionsRecur"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }}: the leader keeps changing; izar alerts list says more"
      - alert: IzarDataOverdue
        expr: max by (cluster, site) (izar_alarm{kind="data_overdue"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }}: data is kept beyond its retention; izar alerts list says more"
      - alert: IzarGuardDown
        expr: >-
          max by (cluster, site, name) (izar_neighbour_down{kind="guard"})
          or max by (cluster, site, name)
          (label_replace(izar_recurring_failures{rule="IzarGuardDown"}, "name", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }}: a guard gives no verdicts; izar alerts list says more"
      - alert: IzarProviderDown
        expr: >-
          max by (cluster, site, name) (izar_neighbour_down{kind="provider"})
          or max by (cluster, site, name)
          (label_replace(izar_recurring_failures{rule="IzarProviderDown"}, "name", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: a provider of hosted models is down; izar alerts list says more"
      - alert: IzarSyslogDown
        expr: >-
          max by (cluster, site, name) (izar_neighbour_down{kind="syslog"})
          or max by (cluster, site, name)
          (label_replace(izar_recurring_failures{rule="IzarSyslogDown"}, "name", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: audit records do not reach the syslog server; izar alerts list says more"
      - alert: IzarRedisDown
        expr: >-
          max by (cluster, site, name) (izar_neighbour_down{kind="redis"})
          or max by (cluster, site, name)
          (label_replace(izar_recurring_failures{rule="IzarRedisDown"}, "name", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: Redis is unavailable; izar alerts list says more"
      - alert: IzarOidcDown
        expr: >-
          max by (cluster, site, name) (izar_neighbour_down{kind="oidc"})
          or max by (cluster, site, name)
          (label_replace(izar_recurring_failures{rule="IzarOidcDown"}, "name", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: the OIDC provider is unavailable; izar alerts list says more"
      - alert: IzarReceiverDown
        expr: >-
          max by (cluster, site, name) (izar_neighbour_down{kind="receiver"})
          or max by (cluster, site, name)
          (label_replace(izar_recurring_failures{rule="IzarReceiverDown"}, "name", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: a receiver of alerts cannot be notified; izar alerts list says more"
      - alert: IzarTraceCollectorDown
        expr: >-
          max by (cluster, site, name) (izar_neighbour_down{kind="traces"})
          or max by (cluster, site, name)
          (label_replace(izar_recurring_failures{rule="IzarTraceCollectorDown"}, "name", "$1", "subject", "(.*)"))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.name }}: traces do not reach their collector; izar alerts list says more"
