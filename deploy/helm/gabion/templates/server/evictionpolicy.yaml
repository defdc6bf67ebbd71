{{/*
These policies decide nothing. They enforce the label with which the controller releases a server's
pod; see csi/kube/eviction/DESIGN.md.

The start of a policy. .pod is the server's pod in CEL: params, or oldObject.
*/}}
{{- define "gabion.evictionPolicy" -}}
{{- $id := dict "root" .root "component" "server" }}
{{- $name := printf "%s-%s" (include "gabion.name" .root) .suffix -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [{{ .action }}]
  {{- if eq .pod "params" }}
  paramRef:
    namespace: {{ .root.Release.Namespace }}
    parameterNotFoundAction: Allow
    selector:
  {{- else }}
  matchResources:
    objectSelector:
  {{- end }}
      matchLabels:
        {{- include "gabion.selector" $id | nindent 8 }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "gabion.labels" $id | nindent 4 }}
spec:
  failurePolicy: Ignore
  variables:
    - name: permit
      expression: string({{ .pod }}.metadata.labels[?'gabion.dev/eviction'].orValue(''))
    - name: status
      expression: string({{ .pod }}.metadata.?annotations[?'gabion.dev/eviction-status'].orValue(''))
    - name: override
      expression: >-
        ' To stop it anyway, run `kubectl -n ' + request.namespace + ' delete pod ' + request.name + '`.'
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .root.Release.Namespace | quote }}}
    resourceRules:
{{- end }}

{{- define "gabion.evictionPolicy.evictions" -}}
{{ include "gabion.evictionPolicy" (set . "pod" "params") }}
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
  paramKind: {apiVersion: v1, kind: Pod}
  matchConditions:
    - name: server
      expression: params.metadata.name == request.name
{{- end }}

{{- if and (include "gabion.evictionGuard" .) (include "gabion.hasPolicies" .) }}
# A disruption budget gives no reason. This policy adds the controller's as a warning, which
# `kubectl drain` prints. It refuses nothing.
{{ include "gabion.evictionPolicy.evictions" (dict "root" . "suffix" "eviction" "action" "Warn") }}
  validations:
    - expression: variables.permit == 'allowed'
      messageExpression: >-
        variables.status != '' ? variables.status :
        'Gabion has yet to check this server. It does so when the node is cordoned and a controller pod runs.' + variables.override
---
# A disruption budget does not guard a pending pod.
{{ include "gabion.evictionPolicy.evictions" (dict "root" . "suffix" "keep-server" "action" "Deny") }}
  validations:
    - expression: >-
        variables.permit == 'allowed' || params.status.phase != 'Pending' ||
        !has(params.spec.nodeName) || has(params.metadata.deletionTimestamp)
      reason: Forbidden
      messageExpression: >-
        'this Gabion server has not started, and the cluster may need the data on its node. Repeat the drain when the pod runs.' +
        variables.override
---
# Nor does it restrain updates and scale-downs. A server that has not started needs no permit, so
# that a bad update can be rolled back without the controller.
{{ include "gabion.evictionPolicy" (dict "root" . "suffix" "replace-server" "action" "Deny" "pod" "oldObject") }}
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  matchConditions:
    - name: by-the-statefulset
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
  validations:
    - expression: >-
        variables.permit == 'replace' ||
        oldObject.status.phase in ['Failed', 'Succeeded'] || has(oldObject.metadata.deletionTimestamp) ||
        (variables.status == '' || variables.permit == 'allowed') &&
        !oldObject.status.?containerStatuses.orValue([]).exists(c, c.name == 'server' && c.?started.orValue(false))
      reason: Forbidden
      messageExpression: >-
        variables.status.endsWith(variables.override) ? variables.status :
        'Gabion has yet to permit the replacement of this server. That needs a running controller pod of the same release as the chart, and a quorum.' + variables.override
{{- end }}
