{{- $m := (.Values.monitoring).podMonitor }}
{{- if ($m).enabled }}
{{- $v := .Values }}
{{- range $component, $scraped := dict "server" $v.server.enabled "controller" $v.controller.enabled "node" (and $v.node.enabled $m.nodes) }}
{{- if $scraped }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "gabion.monitoring.metadata" (dict "root" $ "name" $component "labels" $m.labels) }}
spec:
  selector:
    matchLabels:
      {{- include "gabion.selector" (dict "root" $ "component" $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: {{ $m.interval | default "30s" }}
      {{- if and $m.credentialsSecret (eq $component "server") }}
      {{- $file := dict "name" $m.credentialsSecret "key" "credentials.pem" | toJson }}
      scheme: https
      tlsConfig:
        serverName: cluster.gabion.internal
        ca: {secret: {{ $file }}}
        cert: {secret: {{ $file }}}
        keySecret: {{ $file }}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: gabion-{{ $component }}}
        - {action: replace, targetLabel: gabion_cluster, replacement: {{ include "gabion.monitoring.cluster" $ | quote }}}
        # Gabion names a server after its node, and a pod's address changes with every restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name]}
{{- end }}
{{- end }}
{{- end }}
