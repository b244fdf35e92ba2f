{{- include "izar.checkTypes" . }}
{{- $addresses := .Values.controller.clusterIPs }}
{{- if not (has (len $addresses) (list 0 3)) }}
{{- fail "controller.clusterIPs needs three addresses, or none" }}
{{- end }}
# The API. It sends clients to the controllers that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "izar.labels" (list $ "controller") | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.externalTrafficPolicy }}
  {{- if not (and (has . (list "Local" "Cluster")) (has $.Values.service.type (list "NodePort" "LoadBalancer"))) }}
  {{- fail "service.externalTrafficPolicy is Local or Cluster, and needs the service.type NodePort or LoadBalancer" }}
  {{- end }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  selector: {{- include "izar.labels" (list $ "controller") | nindent 4 }}
  ports:
    - {name: https, port: 8443, targetPort: https}
{{- range $ordinal := until 3 }}
---
# A fixed address for one controller. The controllers store it at their first start, and a pod's own address changes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-c{{ add1 $ordinal }}
  labels: {{- include "izar.labels" (list $ "controller") | nindent 4 }}
  annotations:
    # Like the data volumes, the address survives `helm uninstall`.
    helm.sh/resource-policy: keep
spec:
  {{- if $addresses }}
  clusterIP: {{ index $addresses $ordinal }}
  {{- end }}
  # Controllers become ready by talking to each other.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-controller-{{ $ordinal }}
  ports:
    - {name: quic, port: 7443, protocol: UDP}
    # Agents keep a TCP connection open, whose end tells the controller at once that they are gone.
    - {name: tripwire, port: 7443, protocol: TCP}
    - {name: https, port: 8443}
{{- end }}
