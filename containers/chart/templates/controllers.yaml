{{- include "izar.checkTypes" . }}
{{- $controller := .Values.controller }}
{{- $model := .Values.model }}
{{- $backup := .Values.backup }}
{{- if and $model.path (not $model.volume) }}
{{- fail "model.path is set, but model.volume is not; name the volume that holds the model" }}
{{- end }}
{{- if and $backup.to (eq (int $backup.everySeconds) 0) }}
{{- fail "backup.everySeconds must be at least 1; for no backups, leave backup.to empty" }}
{{- end }}
{{- if and $backup.to (not (hasPrefix "s3://" $backup.to)) }}
{{- fail "backup.to must be s3://BUCKET/PREFIX, because pods have no folder that would keep a backup" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-controller
  labels: {{- include "izar.labels" (list $ "controller") | nindent 4 }}
data:
  values.toml: {{ quote $controller.config }}
  {{- if include "izar.waitsForModel" . }}
  # When this changes, a failed import is tried again, without a new pod.
  helm-revision: {{ quote .Release.Revision }}
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-controller
  labels: {{- include "izar.labels" (list $ "controller") | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ .Release.Name }}-controller
  # A new controller waits for all the others, so they must start together. Updates still go one at a time.
  podManagementPolicy: Parallel
  # Time for all nodes to reconnect.
  minReadySeconds: 20
  selector:
    matchLabels: {{- include "izar.labels" (list $ "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "izar.labels" (list $ "controller") | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: controller
        # The configuration is read at the start, so a change must replace the pods.
        checksum/config: {{ sha256sum $controller.config | quote }}
    spec:
      {{- include "izar.pod" (list $ "controller") | nindent 6 }}
      {{- include "izar.placement" (list $ "controller") | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $controller.noticeSeconds $controller.drainSeconds 30 }}
      {{- with $backup.restore }}
      initContainers:
        - name: restore
          {{- include "izar.container" $ | nindent 10 }}
          args: {{ prepend (toStrings .) "restore" | toJson }}
          env: {{- include "izar.env" $ | nindent 12 }}
          envFrom:
            - secretRef: {name: {{ $backup.secret }}}
          resources: {{ toJson $controller.resources }}
          volumeMounts: {{- include "izar.mounts" $ | nindent 12 }}
      {{- end }}
      containers:
        - name: controller
          {{- include "izar.container" . | nindent 10 }}
          args: [controller]
          env:
            {{- include "izar.env" . | nindent 12 }}
            {{- include "izar.model" . | nindent 12 }}
            {{- if include "izar.waitsForModel" . }}
            {{- include "izar.modelChecksum" . | nindent 12 }}
            {{- end }}
            - name: IZAR_NOTICE_S
              value: {{ quote $controller.noticeSeconds }}
            - name: IZAR_DRAIN_S
              value: {{ quote $controller.drainSeconds }}
            - name: IZAR_CONSOLE_ORIGINS
              value: {{ join " " $controller.consoleOrigins | quote }}
            - name: IZAR_METRICS_TOKEN_SHA256
              value: {{ quote $controller.metricsTokenSha256 }}
          ports:
            - {name: https, containerPort: 8443}
            - {name: quic, containerPort: 7443, protocol: UDP}
            - {name: tripwire, containerPort: 7443, protocol: TCP}
          # A controller listens only once it has the cluster's state, and copying that may take hours. So it must
          # answer only if it has answered since its start.
          livenessProbe:
            exec:
              command:
                - bash
                - -c
                - >-
                  curl -ksf --max-time 5 https://127.0.0.1:8443/healthz && touch /tmp/answered
                  || [ ! /tmp/answered -nt /tmp/controller.toml ]
            timeoutSeconds: 10
          # /readyz, except that a cluster in which no model runs counts as ready.
          readinessProbe:
            exec: {command: [izar-container, ready]}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec: {command: [izar-container, drain]}
          resources: {{ toJson $controller.resources }}
          volumeMounts:
            {{- include "izar.mounts" . | nindent 12 }}
            - {name: socket, mountPath: /run/izar}
            - {name: config, mountPath: /etc/izar/controller.d, readOnly: true}
            {{- if $model.volume }}
            - {name: models, mountPath: /models, readOnly: true}
            {{- end }}
        {{- if $backup.to }}
        # Not a CronJob, because a backup needs the admin socket. Only the leader's container takes one.
        - name: backup
          {{- include "izar.container" . | nindent 10 }}
          args: [backup]
          env:
            - name: IZAR_BACKUP_TO
              value: {{ quote $backup.to }}
            - name: IZAR_BACKUP_EVERY_S
              value: {{ quote (int $backup.everySeconds) }}
            - name: IZAR_BACKUP_KEEP
              value: {{ quote $backup.keep }}
            {{- with $backup.keepDaily }}
            - name: IZAR_BACKUP_KEEP_DAILY
              value: {{ quote . }}
            {{- end }}
            {{- if eq (toString $backup.incremental) "true" }}
            - name: IZAR_BACKUP_OPTIONS
              value: --incremental
            {{- end }}
          envFrom:
            - secretRef: {name: {{ $backup.secret }}}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: socket, mountPath: /run/izar}
            - {name: secrets, mountPath: /etc/izar/secrets, readOnly: true}
            # It holds the configuration, in which `izar backup verify` finds the master key.
            - {name: tmp, mountPath: /tmp, readOnly: true}
        {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: socket, emptyDir: {}}
        - {name: config, configMap: {name: {{ .Release.Name }}-controller}}
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              {{- range prepend $controller.extraSecrets $controller.secret }}
              - secret: {name: {{ . }}}
              {{- end }}
        {{- with $model.volume }}
        - name: models
          {{- toYaml . | nindent 10 }}
        {{- end }}
  volumeClaimTemplates: {{- include "izar.claim" $controller | nindent 4 }}
