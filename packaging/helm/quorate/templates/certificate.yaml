{{- /* It exists with `allowPlaintext` too, so that clients can be given the authority before TLS is on. */}}
{{- if not .Values.tlsSecret }}
{{- $name := include "quorate.name" . }}
{{- $data := lookup "v1" "Secret" .Release.Namespace (printf "%s-certificate" $name) | dig "data" dict }}
{{- if not $data }}
{{- $short := printf "%s.%s" $name .Release.Namespace }}
{{- $names := list $name $short (printf "%s.svc" $short) (printf "%s.svc.%s" $short .Values.clusterDomain) "localhost" }}
{{- /* The authority's key is discarded, so it can never sign anything else. */}}
{{- $authority := genCA (printf "%s authority" $name) 3650 }}
{{- $signed := genSignedCert $name nil $names 3650 $authority }}
{{- $data = dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $signed.Cert) "tls.key" (b64enc $signed.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-certificate
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
