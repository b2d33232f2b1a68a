# A three-node cluster on one Docker host. See docs/operations/install.md.
name: quorate

x-node: &node
  image: ${QUORATE_IMAGE:-localhost/quorate}
  restart: unless-stopped
  stop_grace_period: 60s
  secrets: [password]

x-environment: &environment
  QUORATE_JOIN: db1,db2,db3
  QUORATE_EXPECT: "3"
  QUORATE_PASSWORD_FILE: /run/secrets/password
  QUORATE_HTTP: "[::]:2480"
  QUORATE_CLIENT: "[::]:2424"
  # No token leaves this host: the network is private to it, and the ports are published on 127.0.0.1.
  # Before you publish them elsewhere, replace this with QUORATE_TLS_CERT and QUORATE_TLS_KEY.
  QUORATE_ALLOW_PLAINTEXT: "true"
  # Continuous backup is on if the shell or .env sets QUORATE_BACKUP_TO, to /backups or to an S3 URL.
  QUORATE_BACKUP_TO:
  QUORATE_BACKUP_RECIPIENT:
  AWS_REGION:
  AWS_ENDPOINT_URL:
  AWS_ACCESS_KEY_ID:
  AWS_SECRET_ACCESS_KEY:

services:
  db1:
    <<: *node
    environment:
      <<: *environment
      QUORATE_NAME: db1
    ports: ["127.0.0.1:2480:2480", "127.0.0.1:2424:2424"]
    volumes: ["db1:/var/lib/quorate", "backups:/backups"]
  db2:
    <<: *node
    environment:
      <<: *environment
      QUORATE_NAME: db2
    ports: ["127.0.0.1:2481:2480", "127.0.0.1:2425:2424"]
    volumes: ["db2:/var/lib/quorate", "backups:/backups"]
  db3:
    <<: *node
    environment:
      <<: *environment
      QUORATE_NAME: db3
    ports: ["127.0.0.1:2482:2480", "127.0.0.1:2426:2424"]
    volumes: ["db3:/var/lib/quorate", "backups:/backups"]

volumes:
  db1:
  db2:
  db3:
  backups:

secrets:
  password:
    file: secrets/password
