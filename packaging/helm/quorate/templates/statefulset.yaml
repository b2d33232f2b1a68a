{{- $name := include "quorate.name" . }}
{{- $tlsSecret := include "quorate.tlsSecret" . }}
{{- $scheme := empty $tlsSecret | ternary "HTTP" "HTTPS" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # No pod is ready without a quorum, so starting them in order would deadlock.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "quorate.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      serviceAccountName: {{ $name }}
      # A Service named "quorate" would set QUORATE_PORT=tcp://..., which is also --port.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "quorate.selector" . | nindent 20 }}
        {{- end }}
      topologySpreadConstraints:
        {{- if .Values.topologySpreadConstraints }}
        {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "quorate.selector" . | nindent 14 }}
        {{- end }}
      containers:
        - name: quorate
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [start]
          env:
            - name: QUORATE_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # Kubernetes copies this label from the node, from version 1.35 on. It may be empty.
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            - { name: QUORATE_DATA, value: /var/lib/quorate/data }
            - { name: QUORATE_GROUP, value: {{ $name | quote }} }
            - { name: QUORATE_PASSWORD_FILE, value: /etc/quorate/cluster/password }
            - { name: QUORATE_EXPECT, value: {{ min .Values.expect .Values.replicas | quote }} }
            - { name: QUORATE_PORT, value: "2434" }
            - { name: QUORATE_HTTP, value: "[::]:2480" }
            - { name: QUORATE_CLIENT, value: "[::]:2424" }
            {{- if .Values.postgres }}
            - { name: QUORATE_POSTGRES, value: "[::]:5432" }
            {{- end }}
            - { name: QUORATE_SHUTDOWN_DELAY, value: {{ .Values.shutdownDelay | quote }} }
            - name: QUORATE_DISCOVER
              {{- if eq .Values.discovery "kubernetes" }}
              value: "k8s:service-name={{ $name }}-peers,namespace={{ .Release.Namespace }}"
              {{- else if eq .Values.discovery "dns" }}
              value: "dns:{{ $name }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}"
              {{- else }}
              {{- fail "discovery must be `kubernetes` or `dns`" }}
              {{- end }}
            {{- if $tlsSecret }}
            - { name: QUORATE_TLS_CERT, value: /etc/quorate/tls/tls.crt }
            - { name: QUORATE_TLS_KEY, value: /etc/quorate/tls/tls.key }
            {{- else }}
            - { name: QUORATE_ALLOW_PLAINTEXT, value: "true" }
            {{- end }}
            {{- if .Values.backup.to }}
            - { name: QUORATE_BACKUP_TO, value: {{ .Values.backup.to | quote }} }
            - { name: QUORATE_BACKUP_RETENTION, value: {{ .Values.backup.retention | quote }} }
            {{- with .Values.backup.recipients }}
            - { name: QUORATE_BACKUP_RECIPIENT, value: {{ join "," . | quote }} }
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.backup.credentialsSecret }}
          envFrom:
            - secretRef: { name: {{ . }} }
          {{- end }}
          ports:
            - { name: cluster, containerPort: 2434 }
            - { name: http, containerPort: 2480 }
            - { name: client, containerPort: 2424 }
            {{- if .Values.postgres }}
            - { name: postgres, containerPort: 5432 }
            {{- end }}
          startupProbe:
            httpGet: { path: /healthz, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: { path: /healthz, port: http, scheme: {{ $scheme }} }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/quorate }
            - { name: tmp, mountPath: /tmp }
            # A restore builds each database here.
            - { name: tmp, mountPath: /var/tmp }
            - { name: password, mountPath: /etc/quorate/cluster, readOnly: true }
            {{- if $tlsSecret }}
            - { name: tls, mountPath: /etc/quorate/tls, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        - name: password
          secret: { secretName: {{ .Values.existingSecret | default $name }}, defaultMode: 0440 }
        {{- if $tlsSecret }}
        - name: tls
          secret: { secretName: {{ $tlsSecret }}, defaultMode: 0440 }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
