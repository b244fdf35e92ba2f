{{- $agent := .Values.agent }}
{{- $resources := deepCopy $agent.resources }}
{{- if $agent.gpus }}
{{- $resources = merge $resources (dict "limits" (dict "nvidia.com/gpu" $agent.gpus)) }}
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
    spec:
      {{- include "izar.pod" (list $ "agent") | nindent 6 }}
      # On SIGTERM, answers get 10 s to finish. The rest resume on other agents.
      terminationGracePeriodSeconds: 30
      containers:
        - name: agent
          {{- include "izar.container" . | nindent 10 }}
          args: [agent]
          env: {{- include "izar.env" . | nindent 12 }}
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
          # Ready when its workers are, so an update waits for the model before it stops the next agent.
          readinessProbe:
            exec: {command: [izar-container, ready]}
            periodSeconds: 2
            timeoutSeconds: 5
            # An agent that has just connected does not know its workers yet.
            successThreshold: 2
          resources: {{ toJson $resources }}
          volumeMounts: {{- include "izar.mounts" . | nindent 12 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ $agent.secret }}}
  volumeClaimTemplates: {{- include "izar.claim" $agent | nindent 4 }}
