{{- if .Values.server.enabled }}
{{- $id := dict "root" $ "component" "server" }}
{{- $name := printf "%s-server" (include "gabion.name" .) }}
# Gives the servers DNS names, ready or not: clients choose a healthy server themselves.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "gabion.selector" $id | nindent 4 }}
  ports:
    - {name: metadata, port: 7400, targetPort: metadata}
    - {name: nbd, port: 10809, targetPort: nbd}
    - {name: http, port: 7480, targetPort: http}
{{- end }}
