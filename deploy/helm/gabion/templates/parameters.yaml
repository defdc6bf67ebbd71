{{- /* Checks the parameters of classes and the schedules of policies. Renders no object. */}}

{{- /* Reduces the spellings of a key to one, as the driver does. */}}
{{- define "gabion.fold" -}}
{{ . | trim | lower | replace "-" "" | replace "_" "" }}
{{- end }}

{{- /* Writes a parameter's value as text. toString would write a large number with an exponent. */}}
{{- define "gabion.parameterText" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{- /* Fails unless `value` obeys `rule`, an entry of files/parameters.yaml. */}}
{{- define "gabion.checkValue" }}
{{- $text := include "gabion.parameterText" .value }}
{{- if and .rule.pattern (not (regexMatch (printf "(?i)^(%s)$" .rule.pattern) (trim $text))) }}
{{- fail (printf "%s is %q, but it must be %s" .path $text .rule.choices) }}
{{- end }}
{{- end }}

{{- $rules := .Files.Get "files/parameters.yaml" | fromYaml }}
{{- $folded := dict }}
{{- range $key, $rule := $rules }}{{ $_ := set $folded (include "gabion.fold" $key) $rule }}{{ end }}

{{- range $name, $class := .Values.storageClasses }}
{{- range $key, $value := ($class).parameters }}
{{- $path := printf "storageClasses.%s.parameters.%s" $name $key }}
{{- $plain := include "gabion.fold" $key }}
{{- if hasKey $folded $plain }}
{{- include "gabion.checkValue" (dict "path" $path "value" $value "rule" (get $folded $plain)) }}
{{- else if not (regexMatch `^csi\.storage\.k8s\.io/([a-z]+-)*secret-name(space)?$` $key) }}
{{- fail (printf "%s is unknown: the valid parameters are %s" $path (keys $rules | sortAlpha | join ", ")) }}
{{- end }}
{{- end }}
{{- end }}

{{- $hasTargets := or (.Values.backups).secret (contains "--backup-targets" (toJson .Values.server.extraArgs)) }}
{{- range $i, $policy := (.Values.backups).policies }}
{{- $path := printf "backups.policies[%d].schedule" $i }}
{{- include "gabion.checkValue" (dict "path" $path "value" $policy.schedule "rule" $rules.backupSchedule) }}
{{- if and $.Values.server.enabled (not $hasTargets) (ne ($policy.schedule | trim | lower) "none") }}
{{- fail (printf "%s needs a backup target: name the Secret that has the targets in backups.secret" $path) }}
{{- end }}
{{- end }}
