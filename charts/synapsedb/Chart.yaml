apiVersion: v2
name: synapsedb
description: Multi-master replication and high availability for PostgreSQL
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.27.0-0"
keywords: [postgresql, replication, high-availability]
