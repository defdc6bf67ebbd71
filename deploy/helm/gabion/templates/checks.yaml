{{- /* Checks that need a clearer message than the schema can give. Renders no object. */}}
{{- $v := .Values }}
{{- if not $v.insecure }}
{{- fail "insecure: TLS is not implemented, so this value must be true: restrict access to the servers' ports with networkPolicy" }}
{{- end }}
{{- if and (not $v.server.enabled) (not $v.servers) }}
{{- fail "servers: server.enabled is false, so list the existing servers, as HOST:PORT of their metadata port" }}
{{- end }}
{{- if and $v.server.enabled (gt (int $v.server.defaultReplicas) (int $v.server.replicas)) }}
{{- fail (printf "server.defaultReplicas: %v replicas of a volume need as many servers, but server.replicas is %v: add servers, or lower server.defaultReplicas" $v.server.defaultReplicas $v.server.replicas) }}
{{- end }}
{{- $default := list }}
{{- range $name, $class := $v.storageClasses }}
{{- if and $class $class.default }}
{{- $default = append $default $name }}
{{- end }}
{{- end }}
{{- if gt (len $default) 1 }}
{{- fail (printf "storageClasses: only one can be the default, not %s" (join " and " $default)) }}
{{- end }}
