{{- if .Values.server.enabled }}
{{- $id := dict "root" $ "component" "server" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "gabion.name" . }}-server
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "gabion.selector" $id | nindent 6 }}
  {{- if include "gabion.evictionGuard" . }}
    # The controller exempts the pod of a cordoned node when all volumes and the quorum can spare it.
    matchExpressions:
      - {key: gabion.dev/eviction, operator: NotIn, values: [allowed]}
  # No cluster reaches this number. `maxUnavailable: 0` would count from the StatefulSet's replicas, so
  # a surplus pod that a scale-down still holds would allow one eviction.
  minAvailable: 100000
  {{- else }}
  maxUnavailable: 1 # a server is ready when the replicas on its own node are in sync
  {{- end }}
{{- end }}
