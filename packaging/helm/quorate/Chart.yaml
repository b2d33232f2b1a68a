apiVersion: v2
name: quorate
description: A self-forming, Raft-replicated SQLite cluster
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.25.0-0"
