{{- $r := (.Values.monitoring).rules }}
{{- if ($r).enabled }}
{{- $cluster := include "gabion.monitoring.cluster" . | quote }}
{{- $disabled := $r.disabled | default list }}
{{- $unknown := $disabled }}
{{- $groups := list }}
{{- range $group := (.Files.Get "files/alerts.yaml" | fromYaml).groups }}
{{- $rules := list }}
{{- range $rule := $group.rules }}
{{- $unknown = without $unknown $rule.alert }}
{{- $expr := trim $rule.expr | replace "< 24 * 3600" (printf "< %d * 3600" (int ($r.diskFullHours | default 24))) }}
{{- /* The file's rules cover all clusters. Keep only this one's alerts, or two releases would each raise both. */}}
{{- $expr = replace "absent(up{" (printf "absent(up{gabion_cluster=%s, " $cluster) $expr }}
{{- $_ := set $rule "expr" (printf "(\n%s\n)\nand on (gabion_cluster) label_replace(vector(1), \"gabion_cluster\", %s, \"\", \"\")" (indent 2 $expr) $cluster) }}
{{- with $r.runbookURL }}
{{- $_ := set $rule.annotations "runbook_url" (printf "%s#%s" . (splitList "#" $rule.annotations.runbook_url | last)) }}
{{- end }}
{{- if not (has $rule.alert $disabled) }}
{{- $rules = append $rules $rule }}
{{- end }}
{{- end }}
{{- $groups = append $groups (dict "name" $group.name "rules" $rules) }}
{{- end }}
{{- with $unknown }}
{{- fail (printf "monitoring.rules.disabled: there is no alert %s: docs/operate/alerts.md lists the names" (join " or " .)) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "gabion.monitoring.metadata" (dict "root" $ "name" "alerts" "labels" $r.labels) }}
spec:
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
