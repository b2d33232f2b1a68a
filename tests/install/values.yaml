# Turns on the optional parts of the chart. Podman has no API server, so discovery uses DNS.
discovery: dns
shutdownDelay: 0
postgres: true
serviceMonitor: { enabled: true, tokenSecret: monitor, labels: { release: prometheus } }
networkPolicy: { enabled: true, clients: [{ podSelector: {} }] }
serviceAccount: { annotations: { role: backup } }
podAnnotations: { team: data }
podLabels: { tier: database }
extraVolumes: [{ name: backups, persistentVolumeClaim: { claimName: backups } }]
extraVolumeMounts: [{ name: backups, mountPath: /backups }]
backup: { to: /backups }
