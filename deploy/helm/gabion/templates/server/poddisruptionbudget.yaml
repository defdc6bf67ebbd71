{{- if .Values.server.enabled }}
{{- $id := dict "root" $ "component" "server" }}
# Evict one server at a time, and none while another has replicas that are not in sync (see the
# readiness probe).
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "gabion.name" . }}-server
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "gabion.selector" $id | nindent 6 }}
{{- end }}
