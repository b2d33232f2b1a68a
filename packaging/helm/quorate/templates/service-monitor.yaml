{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "quorate.metadata" . | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules expect the job "quorate".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  endpoints:
    - port: http
      authorization:
        credentials:
          name: {{ required "set serviceMonitor.tokenSecret" .Values.serviceMonitor.tokenSecret }}
          key: token
      {{- if .Values.tlsSecret }}
      scheme: https
      tlsConfig: {{ toJson .Values.serviceMonitor.tlsConfig }}
      {{- else if include "quorate.tlsSecret" . }}
      scheme: https
      tlsConfig:
        serverName: {{ include "quorate.name" . }}
        ca: { secret: { name: {{ include "quorate.tlsSecret" . }}, key: ca.crt } }
      {{- end }}
{{- end }}
