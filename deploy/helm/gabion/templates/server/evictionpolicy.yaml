{{/* The start of a policy for a server pod that the controller has not released. params is that pod. */}}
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
  paramRef:
    namespace: {{ .root.Release.Namespace }}
    parameterNotFoundAction: Allow
    selector:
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
  paramKind: {apiVersion: v1, kind: Pod}
  matchConditions:
    - name: guarded
      expression: params.metadata.name == request.name && params.metadata.labels[?'gabion.dev/eviction'].orValue('') != 'allowed'
  variables:
    - name: status
      expression: string(params.metadata.?annotations[?'gabion.dev/eviction-status'].orValue(''))
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ .root.Release.Namespace | quote }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
{{- end }}
{{- $available := or (.Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy") (ne (include "gabion.scalePolicy" .) "none") }}
{{- if and (include "gabion.evictionGuard" .) $available }}
# A disruption budget gives no reason. This policy adds the controller's as a warning, which
# `kubectl drain` prints. It refuses nothing.
{{ include "gabion.evictionPolicy" (dict "root" . "suffix" "eviction" "action" "Warn") }}
  validations:
    - expression: "false"
      messageExpression: variables.status
      message: Gabion's controller has yet to check this server. It does so when the node is cordoned.
---
# A disruption budget stops neither the eviction of a pending pod nor a rolling update. Either would
# let a drain finish while the cluster needs the node's data.
{{ include "gabion.evictionPolicy" (dict "root" . "suffix" "keep-server" "action" "Deny") }}
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  validations:
    - expression: >-
        request.operation != 'CREATE' || params.status.phase != 'Pending' ||
        !has(params.spec.nodeName) || has(params.metadata.deletionTimestamp)
      reason: Forbidden
      messageExpression: >-
        'this Gabion server has not started, and the cluster may need the data on its node. Repeat the drain when the pod runs, ' +
        'or override this with `kubectl -n ' + request.namespace + ' delete pod ' + request.name + '`'
    - expression: >-
        request.userInfo.username != 'system:serviceaccount:kube-system:statefulset-controller' ||
        variables.status == '' || params.status.phase in ['Failed', 'Succeeded']
      reason: Forbidden
      messageExpression: variables.status
{{- end }}
