{{- /* Refuses an upgrade that would stop several servers or mix releases, before Helm changes anything. Renders no object. */}}
{{- $s := .Values.server }}
{{- if $s.enabled }}
{{- $live := include "gabion.installed" . | fromJson }}
{{- $notes := dig "metadata" "annotations" dict $live }}
{{- $running := dig "spec" "replicas" 0 $live | int }}
{{- $omit := eq ($s.replicasField | default "") "omit" }}
{{- /* Charts before 0.5.0 set no partition, and have the version 0.1.0 unless they were packaged with another. */}}
{{- $strategy := dig "spec" "updateStrategy" dict $live }}
{{- $oldChart := or (and (ne ($strategy.type | default "") "OnDelete") (not $strategy.rollingUpdate)) (dig "metadata" "labels" "helm.sh/chart" "" $live | hasPrefix "gabion-0.1.0") }}
{{- if and $live $oldChart }}
  {{- fail (printf "this release runs only beside 0.5.0 or newer, but the servers are from an older chart: upgrade to 0.5.0 first; or stop the workloads, stop all servers with `kubectl delete statefulset -n %s %s --cascade=foreground`, and repeat this upgrade" .Release.Namespace $live.metadata.name) }}
{{- end }}
{{- if not (include "gabion.autoScale" .) }}
  {{- $least := sub $running (hasKey $notes "gabion.dev/min-servers" | ternary 0 1) }}
  {{- if $omit }}
    {{- fail "server.replicasField: with omit, only the controller starts further servers: set server.autoScale and controller.enabled" }}
  {{- else if lt (int $s.replicas) (int $least) }}
    {{- fail (printf "server.replicas: going from %d servers to %v would stop several at once: set it to %d now, and lower it by one in each further upgrade" $running $s.replicas $least) }}
  {{- end }}
{{- else if and $omit (gt $running 1) (not (hasKey $notes "gabion.dev/replicas-omitted")) }}
  {{- $binding := printf "%s-scale" (include "gabion.name" .) }}
  {{- if or (eq (include "gabion.scalePolicy" .) "none") (not (lookup "admissionregistration.k8s.io/v1" "ValidatingAdmissionPolicyBinding" "" $binding)) }}
    {{- fail "server.replicasField: omit could stop all servers but one, because server.scalePolicy is not in force: upgrade without omit first" }}
  {{- end }}
{{- end }}
{{- end }}
