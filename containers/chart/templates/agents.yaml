{{- include "izar.checkTypes" . }}
{{- $agent := .Values.agent }}
{{- $resources := deepCopy $agent.resources }}
{{- if $agent.gpus }}
{{- $resources = merge $resources (dict "limits" (dict "nvidia.com/gpu" $agent.gpus)) }}
{{- end }}
{{- with $agent.config }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-agent
  labels: {{- include "izar.labels" (list $ "agent") | nindent 4 }}
data:
  values.toml: {{ quote . }}
---
{{- end }}
# A StatefulSet, because each agent has its own name and certificate.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{- include "izar.labels" (list $ "agent") | nindent 4 }}
spec:
  replicas: {{ $agent.replicas }}
  serviceName: {{ .Release.Name }}-agent
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "izar.labels" (list $ "agent") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "izar.labels" (list $ "agent") | nindent 8 }}
      {{- with $agent.config }}
      annotations:
        # The configuration is read at the start, so a change must replace the pods.
        checksum/config: {{ sha256sum . | quote }}
      {{- end }}
    spec:
      {{- include "izar.pod" (list $ "agent") | nindent 6 }}
      {{- include "izar.placement" (list $ "agent") | nindent 6 }}
      {{- with $agent.runtimeClassName }}
      runtimeClassName: {{ quote . }}
      {{- end }}
      # On SIGTERM, answers get 10 s to finish, or up to 170 s with `stop.drain_ms`. The rest resume on other agents.
      terminationGracePeriodSeconds: 180
      containers:
        - name: agent
          {{- include "izar.container" . | nindent 10 }}
          args: [agent]
          env:
            {{- include "izar.env" . | nindent 12 }}
            {{- with $agent.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: spread, containerPort: 7444, protocol: UDP}
          startupProbe:
            exec: {command: [izar-container, alive]}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          livenessProbe:
            exec: {command: [izar-container, alive]}
            timeoutSeconds: 5
            # An agent that hangs does not drain.
            terminationGracePeriodSeconds: 30
          # Ready when its workers are, so an update waits for the model before it stops the next agent.
          readinessProbe:
            exec: {command: [izar-container, ready]}
            periodSeconds: 2
            timeoutSeconds: 5
            # An agent that has just connected does not know its workers yet.
            successThreshold: 2
          resources: {{ toJson $resources }}
          volumeMounts:
            {{- include "izar.mounts" . | nindent 12 }}
            - {name: shm, mountPath: /dev/shm}
            {{- if $agent.config }}
            - {name: config, mountPath: /etc/izar/agent.d, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        # NCCL needs more than a container's 64 MiB. What is used counts towards the pod's memory limit.
        - {name: shm, emptyDir: {medium: Memory}}
        {{- if $agent.config }}
        - {name: config, configMap: {name: {{ .Release.Name }}-agent}}
        {{- end }}
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ $agent.secret }}}
  volumeClaimTemplates: {{- include "izar.claim" $agent | nindent 4 }}
