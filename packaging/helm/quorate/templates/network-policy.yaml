{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "quorate.selector" . | nindent 14 }}
    - from: {{ toJson .Values.networkPolicy.clients }}
      ports: [{ port: http }, { port: client }{{ if .Values.postgres }}, { port: postgres }{{ end }}]
{{- end }}
