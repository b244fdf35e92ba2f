{{/*
Refuses values of the wrong type, which Helm would convert silently: "1h" to 0, and "no" to true. Every template that
reads values calls it first. It also fills in those left blank.
*/}}
{{- define "izar.checkTypes" }}
{{- range $table := list "model" "controller" "agent" "service" "backup" }}
  {{- if not (kindIs "map" (index $.Values $table)) }}
    {{- fail (printf "%s is a table; give it values, or remove its line" $table) }}
  {{- end }}
{{- end }}
{{- $types := dict
    "model.wait" "switch" "model.maxBatchSize" "number" "model.volume" "map" "model.options" "string"
    "controller.noticeSeconds" "number" "controller.drainSeconds" "number"
    "controller.extraSecrets" "slice" "controller.clusterIPs" "slice"
    "agent.replicas" "number" "agent.gpus" "number" "agent.env" "slice"
    "backup.incremental" "switch" "backup.everySeconds" "number" "backup.keep" "number"
    "backup.keepDaily" "number" "backup.restore" "slice" }}
{{- range $pods := list "controller" "agent" }}
  {{- $own := dict
      "config" "string" "resources" "map" "nodeSelector" "map" "tolerations" "slice"
      "separateNodes" "bool" "topologySpreadConstraints" "slice" "affinity" "map" "priorityClassName" "string" }}
  {{- range $key, $type := $own }}
    {{- $_ := set $types (print $pods "." $key) $type }}
  {{- end }}
{{- end }}
{{- $defaults := dict
    "controller.noticeSeconds" 5 "controller.drainSeconds" 300 "backup.everySeconds" 3600 "agent.gpus" 0 }}
{{- $patterns := dict "switch" `^"?(true|false)"?$` "number" `^"?[0-9]+"?$` }}
{{- $words := dict
    "switch" "true or false" "bool" "true or false, without quotes" "number" "a whole number, without a unit"
    "slice" "a list" "map" "a table" "string" "a string" }}
{{- range $name, $type := $types }}
  {{- $table := index $.Values (first (splitList "." $name)) }}
  {{- $key := last (splitList "." $name) }}
  {{- $value := index $table $key }}
  {{- $empties := dict "slice" list "map" dict "string" "" }}
  {{- $matches := and (hasKey $patterns $type) (regexMatch (get $patterns $type) (toJson $value)) }}
  {{- if and (hasKey $empties $type) (empty $value) }}
    {{- $_ := set $table $key (get $empties $type) }}
  {{- else if has (toJson $value) (list "null" `""`) }}
    {{- if hasKey $defaults $name }}{{ $_ := set $table $key (get $defaults $name) }}{{ end }}
  {{- else if not (or $matches (kindIs $type $value)) }}
    {{- fail (printf "%s is %s; found %s" $name (get $words $type) (toJson $value)) }}
  {{- end }}
{{- end }}
{{- $_ := set .Values.agent "gpus" (int .Values.agent.gpus) }}
{{- end }}
