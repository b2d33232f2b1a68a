apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: http, port: 2480, targetPort: http }
    - { name: client, port: 2424, targetPort: client }
    {{- if .Values.postgres }}
    - { name: postgres, port: 5432, targetPort: postgres }
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" . }}-peers
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Pods become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: cluster, port: 2434, targetPort: cluster }
