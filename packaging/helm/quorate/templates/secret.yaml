{{- if not .Values.existingSecret }}
{{- $current := lookup "v1" "Secret" .Release.Namespace (include "quorate.name" .) | dig "data" "password" "" | b64dec }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "quorate.metadata" . | nindent 2 }}
data:
  password: {{ .Values.password | default $current | default (randAlphaNum 40) | toString | b64enc | quote }}
{{- end }}
