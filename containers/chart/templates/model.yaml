{{- include "izar.checkTypes" . }}
{{- if include "izar.waitsForModel" . }}
{{- $controller := .Values.controller }}
# Where the last controller says whether it has deployed the model. The port takes no input, and names no model.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-model
  labels: {{- include "izar.labels" (list $ "model") | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ .Release.Name }}-controller-2
  ports:
    - {name: result, port: 7445}
---
# Fails Helm if the model is refused. Readiness cannot do that: the controllers must serve the previous model.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-model
  labels: {{- include "izar.labels" (list $ "model") | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Helm leaves the Job behind if it fails, or if Helm stops waiting.
  activeDeadlineSeconds: 86400
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{- include "izar.labels" (list $ "model") | nindent 8 }}
    spec:
      {{- include "izar.pod" (list $ "controller") | nindent 6 }}
      affinity: {{ pick $controller.affinity "nodeAffinity" | toJson }}
      restartPolicy: Never
      containers:
        - name: wait
          {{- include "izar.container" . | nindent 10 }}
          args: [await-model, {{ quote .Release.Name }}, {{ quote .Release.Revision }}]
          env: {{- include "izar.modelChecksum" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {cpu: 200m, memory: 64Mi}
{{- end }}
