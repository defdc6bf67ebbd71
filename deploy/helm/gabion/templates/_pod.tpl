{{/*
What all pods share. Each template takes a component and its values:
(dict "root" $ "component" NAME "values" .Values.NAME).
*/}}

{{/* The metadata of a pod template. */}}
{{- define "gabion.pod.metadata" -}}
metadata:
  labels:
    {{- include "gabion.selector" . | nindent 4 }}
    {{- with merge dict (.values.podLabels | default dict) (.root.Values.commonLabels | default dict) }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with .values.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{/*
A pod's account, pull secrets and placement. The optional keys antiAffinity and tolerations hold
built-in rules, to which the values add.
*/}}
{{- define "gabion.pod.spec" -}}
serviceAccountName: {{ include "gabion.name" .root }}-{{ .component }}
{{- with include "gabion.priorityClass" . }}
priorityClassName: {{ . }}
{{- end }}
{{- $secrets := list }}
{{- $shared := (.root.Values.global).imagePullSecrets | default list }}
{{- if kindIs "string" $shared }}{{ $shared = list $shared }}{{ end }}
{{- /* Another form is meant for other subcharts of the parent. */}}
{{- range concat (.root.Values.imagePullSecrets | default list) (kindIs "slice" $shared | ternary $shared list) }}
{{- $secrets = append $secrets (kindIs "string" . | ternary (dict "name" .) .) }}
{{- end }}
{{- with uniq $secrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $selector := merge (dict "kubernetes.io/os" "linux") (include "gabion.nodeLabels" .values | fromJson) }}
{{- with include "gabion.architecture" .root }}{{ $selector = merge $selector (dict "kubernetes.io/arch" .) }}{{ end }}
nodeSelector:
  {{- toYaml $selector | nindent 2 }}
{{- $affinity := deepCopy (.values.affinity | default dict) }}
{{- range $kind, $terms := .antiAffinity }}
{{- $anti := $affinity.podAntiAffinity | default dict }}
{{- $_ := set $affinity "podAntiAffinity" (set $anti $kind (concat $terms (get $anti $kind | default list))) }}
{{- end }}
{{- with $affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $tolerations := list }}
{{- range .tolerations }}
{{- $tolerations = append $tolerations (dict "key" (print "node.kubernetes.io/" .) "operator" "Exists" "effect" "NoExecute") }}
{{- end }}
{{- with concat $tolerations (.values.tolerations | default list) }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The nodeSelector of a component's values, as JSON. With --reuse-values, Helm leaves nulls in it. */}}
{{- define "gabion.nodeLabels" -}}
{{- $labels := dict }}
{{- range $key, $value := .nodeSelector }}
{{- if kindIs "string" $value }}{{ $_ := set $labels $key $value }}{{ end }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{/* The priority class. Older releases have no value for that of the node plugin. */}}
{{- define "gabion.priorityClass" -}}
{{- dig "priorityClassName" (eq .component "node" | ternary "system-node-critical" "") .values | default "" }}
{{- end }}

{{/* The number of bytes in a quantity such as 1.5Gi. */}}
{{- define "gabion.bytes" -}}
{{- $units := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[kKMGT]i?$" (toString .) -}}
{{- mulf (toString . | trimSuffix $unit) (get $units $unit | default 1) | int64 -}}
{{- end }}

{{/* A container's resources. Kubernetes refuses a default request that exceeds a user's limit. */}}
{{- define "gabion.resources" -}}
{{- $r := deepCopy (. | default dict) -}}
{{- $limit := include "gabion.bytes" (($r.limits).memory | default 0) | int64 -}}
{{- if and $limit (lt $limit (include "gabion.bytes" (($r.requests).memory | default 0) | int64)) -}}
{{- $_ := set $r.requests "memory" $r.limits.memory -}}
{{- end -}}
{{- toYaml $r -}}
{{- end }}

{{/* Continues a list with the items of a value, such as env: (list ITEMS INDENT). */}}
{{- define "gabion.more" -}}
{{- with first . }}{{ toYaml . | nindent (last $) }}{{ end -}}
{{- end }}

{{/* An image's name, with global.imageRegistry in place of its registry: (list $ IMAGE). */}}
{{- define "gabion.imageName" -}}
{{- $registry := ((first .).Values.global).imageRegistry }}
{{- with and (kindIs "string" $registry) $registry }}
{{- trimSuffix "/" . }}/{{ regexReplaceAll "^(localhost|[^/]*[.:][^/]*)/" (last $) "" }}
{{- else }}
{{- last . }}
{{- end }}
{{- end }}

{{/* Gabion's own image as REPOSITORY:TAG[@DIGEST], given the root. image.repository may have all three. */}}
{{- define "gabion.reference" -}}
{{- $i := .Values.image }}
{{- $digest := regexFind "@[a-z0-9]+:[0-9a-f]+$" $i.repository }}
{{- $tag := trimSuffix $digest $i.repository | regexFind ":[^/:]+$" }}
{{- $name := trimSuffix (print $tag $digest) $i.repository }}
{{- if and $tag $i.tag (ne $tag (print ":" $i.tag)) }}
{{- fail (printf "image.repository ends with the tag %s, but image.tag is %s: remove one of them" (trimPrefix ":" $tag) $i.tag) }}
{{- end }}
{{- $image := print $name ($tag | default (print ":" ($i.tag | default .Chart.AppVersion))) $digest }}
{{- with $i.digest }}{{ $image = printf "%s@%s" (trimSuffix (print "@" .) $image) . }}{{ end }}
{{- if regexMatch "@.*@" $image }}
{{- fail "image: the values name two digests: give only one, in image.digest" }}
{{- end }}
{{- $image }}
{{- end }}

{{/* The name by which nodes pull that image, given the root. */}}
{{- define "gabion.ownImage" -}}
{{- include "gabion.imageName" (list . (include "gabion.reference" .)) }}
{{- end }}

{{/*
The only architecture that the image runs on, or nothing, given the root. A packaged chart describes
its image in annotations, which unlike values are current after `helm upgrade --reuse-values`.
*/}}
{{- define "gabion.architecture" -}}
{{- $architecture := .Values.image.architecture | default "" }}
{{- $image := include "gabion.reference" . | splitList "@" | first }}
{{- if and (not $architecture) (eq $image (index .Chart.Annotations "gabion.dev/image")) }}
{{- index .Chart.Annotations "gabion.dev/architecture" }}
{{- else if ne $architecture "any" }}
{{- $architecture }}
{{- end }}
{{- end }}

{{/* The fields of a container that runs that image, given the root. */}}
{{- define "gabion.image" -}}
image: {{ include "gabion.ownImage" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* The security context of a pod that needs no privilege and no particular user, given the root. */}}
{{- define "gabion.restrictedPod" -}}
{{- $overrides := dict }}
{{- if (.Values.openshift).enabled }}{{ $overrides = dict "runAsUser" nil }}{{ end }}
{{- include "gabion.securityContext" (list "gabion.security.controllerPod" $overrides) }}
{{- end }}
