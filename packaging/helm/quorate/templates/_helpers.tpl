{{/* A StatefulSet's name must leave room for the revision hash in a 63-character label. */}}
{{- define "quorate.name" -}}
{{- .Release.Name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "quorate.metadata" -}}
name: {{ include "quorate.name" . }}
namespace: {{ .Release.Namespace }}
labels:
  {{- include "quorate.labels" . | nindent 2 }}
{{- end }}

{{/* The Secret with the certificate of the HTTP and client ports, or nothing without TLS. */}}
{{- define "quorate.tlsSecret" -}}
{{- if .Values.tlsSecret -}}
{{- .Values.tlsSecret -}}
{{- else if not .Values.allowPlaintext -}}
{{- include "quorate.name" . }}-certificate
{{- end -}}
{{- end }}
