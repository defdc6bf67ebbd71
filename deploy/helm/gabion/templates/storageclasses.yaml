{{- range $name, $class := .Values.storageClasses }}
{{- if kindIs "map" $class }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $name | quote }}
  labels:
    {{- $own := include "gabion.labels" (dict "root" $ "component" "storage-class") | fromYaml }}
    {{- /* A class's labels override commonLabels, but not the chart's own. */}}
    {{- range $key, $_ := $.Values.commonLabels }}{{ $_ := unset $own $key }}{{ end }}
    {{- merge $own ($class.labels | default dict) ($.Values.commonLabels | default dict) | toYaml | nindent 4 }}
  {{- $default := $class.default | default false | ternary (dict "storageclass.kubernetes.io/is-default-class" "true") dict }}
  {{- with merge $default ($class.annotations | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
provisioner: csi.gabion.dev
volumeBindingMode: {{ $class.volumeBindingMode | default "WaitForFirstConsumer" }}
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
allowVolumeExpansion: true
{{- with $class.parameters }}
parameters:
  {{- $strings := dict }}
  {{- range $key, $value := . }}{{ $_ := set $strings $key (include "gabion.parameterText" $value) }}{{ end }}
  {{- toYaml $strings | nindent 2 }}
{{- end }}
{{- with $class.mountOptions }}
mountOptions:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $class.allowedTopologies }}
allowedTopologies:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
