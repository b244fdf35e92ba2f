{{/*
Refuses values of the wrong type, which Helm would convert silently: "1h" to 0, and "no" to true.
With `--reuse-values`, newer values are unset.
*/}}
{{- define "izar.checkTypes" }}
{{- $types := dict
    "model.wait" "switch" "backup.incremental" "switch"
    "backup.everySeconds" "number" "backup.keep" "number"
    "controller.noticeSeconds" "number" "controller.drainSeconds" "number" }}
{{- range $pods := list "controller" "agent" }}
  {{- $own := dict "separateNodes" "bool" "topologySpreadConstraints" "slice" "affinity" "map" "priorityClassName" "string" }}
  {{- range $key, $type := $own }}
    {{- $_ := set $types (print $pods "." $key) $type }}
  {{- end }}
{{- end }}
{{- $patterns := dict "switch" `^"?(true|false)"?$` "number" `^"?[0-9]+"?$` }}
{{- $words := dict
    "switch" "true or false" "bool" "true or false, without quotes" "number" "a whole number, without a unit"
    "slice" "a list" "map" "a table" "string" "a name" }}
{{- range $name, $type := $types }}
  {{- $path := splitList "." $name }}
  {{- $value := index $.Values (first $path) (last $path) }}
  {{- $matches := and (hasKey $patterns $type) (regexMatch (get $patterns $type) (toJson $value)) }}
  {{- if not (or $matches (has (kindOf $value) (list $type "invalid"))) }}
    {{- fail (printf "%s is %s; found %s" $name (get $words $type) (toJson $value)) }}
  {{- end }}
{{- end }}
{{- end }}
