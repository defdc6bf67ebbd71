{{- if or .Values.server.enabled (include "gabion.trust" .) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "gabion.name" . }}-server
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "gabion.labels" (dict "root" $ "component" "server") | nindent 4 }}
{{- end }}
