{{- if and .Values.rackLabel (or .Values.server.enabled .Values.node.enabled) }}
{{- $name := printf "%s-rack-reader" (include "gabion.name" .) }}
{{- $id := dict "root" $ "component" "rack-reader" }}
# Servers and node plugins read the rack label of their own Node. RBAC cannot limit them to that
# Node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  {{- if .Values.server.enabled }}
  - {kind: ServiceAccount, name: {{ include "gabion.name" . }}-server, namespace: {{ .Release.Namespace }}}
  {{- end }}
  {{- if .Values.node.enabled }}
  - {kind: ServiceAccount, name: {{ include "gabion.name" . }}-node, namespace: {{ .Release.Namespace }}}
  {{- end }}
{{- end }}
