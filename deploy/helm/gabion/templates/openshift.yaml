{{- if (.Values.openshift).enabled }}
{{- range $component, $scc := dict "controller" "nonroot-v2" "node" "privileged" "server" "privileged" }}
{{- if (index $.Values $component).enabled }}
{{- $id := dict "root" $ "component" $component }}
{{- $account := printf "%s-%s" (include "gabion.name" $) $component }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $account }}-scc
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
rules:
  - {apiGroups: [security.openshift.io], resources: [securitycontextconstraints], resourceNames: [{{ $scc }}], verbs: [use]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $account }}-scc
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}-scc}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- end }}
{{- end }}
