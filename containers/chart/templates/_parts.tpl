{{/* The labels of one component. Takes (list $ "controller"). */}}
{{- define "izar.labels" -}}
app.kubernetes.io/name: izar
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* What all pods have in common. Takes (list $ "controller"). */}}
{{- define "izar.pod" -}}
{{- $root := first . -}}
{{- $values := get $root.Values (last .) -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson $root.Values.imagePullSecrets }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
{{- with $values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise every start makes the private data readable by the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* How a component's pods spread. Its own anti-affinity is added to the operator's. Takes (list $ "controller"). */}}
{{- define "izar.placement" -}}
{{- $values := get (first .).Values (last .) -}}
{{- $siblings := dict "matchLabels" (include "izar.labels" . | fromYaml) -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $siblings -}}
{{- $kind := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- if not $values.separateNodes -}}
  {{- $kind = "preferredDuringSchedulingIgnoredDuringExecution" -}}
  {{- $term = dict "weight" 100 "podAffinityTerm" $term -}}
{{- end -}}
{{- $affinity := deepCopy $values.affinity -}}
{{- $apart := $affinity.podAntiAffinity | default dict -}}
{{- $_ := set $apart $kind (append (get $apart $kind | default list) $term) -}}
affinity: {{ set $affinity "podAntiAffinity" $apart | toJson }}
{{- with $values.topologySpreadConstraints }}
topologySpreadConstraints:
  {{- range . }}
  {{- if not (kindIs "map" .) }}
  {{- fail (printf "topologySpreadConstraints is a list of tables; found %s" (toJson .)) }}
  {{- end }}
  - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $siblings) | toJson }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "izar.container" -}}
image: {{ quote .Values.image }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* What every node must know to find the others. */}}
{{- define "izar.env" -}}
- name: IZAR_CLUSTER
  value: {{ quote .Values.cluster }}
- name: IZAR_CONTROLLERS
  value: {{ .Release.Name }}-c1 {{ .Release.Name }}-c2 {{ .Release.Name }}-c3
{{- end }}

{{/* What the last controller deploys. */}}
{{- define "izar.model" -}}
{{- $model := .Values.model -}}
- name: MODEL_PATH
  value: {{ quote $model.path }}
- name: MODEL_NAME
  value: {{ quote $model.name }}
- name: MAX_BATCH_SIZE
  value: {{ quote $model.maxBatchSize }}
- name: MODEL_REPLICAS
  value: {{ quote .Values.agent.replicas }}
- name: MODEL_OPTIONS
  {{- $options := $model.options }}
  {{- if and .Values.agent.gpus $model.path (not (contains "--device" $options)) }}
  {{- $options = print "--device cuda:0 " $options }}
  {{- end }}
  value: {{ $options | replace "\n" " " | quote }}
{{- end }}

{{/* Tells the result for these settings from that of a pod which is about to be replaced. */}}
{{- define "izar.modelChecksum" -}}
- name: IZAR_MODEL_CHECKSUM
  value: {{ include "izar.model" . | sha256sum | quote }}
{{- end }}

{{/* Empty if model.wait is false. */}}
{{- define "izar.waitsForModel" -}}
{{- if ne (toString .Values.model.wait) "false" }}yes{{ end -}}
{{- end }}

{{- define "izar.mounts" -}}
- {name: data, mountPath: /var/lib/izar}
- {name: secrets, mountPath: /etc/izar/secrets, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end }}

{{/* The data volume. Takes a component's values. */}}
{{- define "izar.claim" -}}
- metadata:
    name: data
  spec:
    accessModes: [ReadWriteOnce]
    {{- with .storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests:
        storage: {{ .storage }}
{{- end }}
