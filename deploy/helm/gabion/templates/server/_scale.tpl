{{/* These keep manifests from stopping several servers. csi/kube/scaler/DESIGN.md has the reasons. */}}

{{/* The installed StatefulSet as JSON. It is empty if there is none, or no access to the cluster. */}}
{{- define "gabion.installed" -}}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-server" (include "gabion.name" .)) | default dict | toJson }}
{{- end }}

{{/* server.scalePolicy, with auto resolved to keep, refuse or none. */}}
{{- define "gabion.scalePolicy" -}}
{{- $policy := .Values.server.scalePolicy | default "auto" }}
{{- if ne $policy "auto" }}{{ $policy }}
{{- else if .Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/MutatingAdmissionPolicy" }}keep
{{- /* Helm's library claims version 1.20 if it knows none, and the chart needs 1.27. */}}
{{- else if semverCompare ">=1.27.0-0 <1.30.0-0" .Capabilities.KubeVersion.Version }}none
{{- else }}refuse
{{- end }}
{{- end }}

{{/* Not empty if Kubernetes is known to have validating admission policies. */}}
{{- define "gabion.hasPolicies" -}}
{{- if or (.Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy") (ne (include "gabion.scalePolicy" .) "none") }}true{{ end }}
{{- end }}

{{/*
Not empty if the StatefulSet has no field `replicas`. Removing the field from an installed one
resets it to 1, so auto needs evidence that it is absent, or that the policy keeps its value.
*/}}
{{- define "gabion.omitReplicas" -}}
{{- $field := .Values.server.replicasField | default "auto" }}
{{- $policy := include "gabion.scalePolicy" . }}
{{- if eq $field "omit" }}true
{{- else if and (eq $field "auto") (include "gabion.autoScale" .) (ne $policy "none") }}
  {{- $live := include "gabion.installed" . | fromJson }}
  {{- $notes := dig "metadata" "annotations" dict $live }}
  {{- if not $live }}
    {{- /* With access to the cluster, even an empty list is an object. */}}
    {{- if lookup "v1" "ConfigMap" .Release.Namespace "" }}true{{ end }}
  {{- else if hasKey $notes "gabion.dev/replicas-omitted" }}true
  {{- else if and (eq $policy "keep") (hasKey $notes "gabion.dev/min-servers") (dig "spec" "replicas" 0 $live) }}
    {{- with lookup "admissionregistration.k8s.io/v1" "MutatingAdmissionPolicyBinding" "" (printf "%s-scale" (include "gabion.name" .)) }}
      {{- /* API servers load a new policy with a delay. */}}
      {{- if (toDate "2006-01-02T15:04:05Z07:00" .metadata.creationTimestamp).Before (now | dateModify "-1m") }}true{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
