apiVersion: v2
name: annulus
description: The Annulus control plane, which decides which node owns each key of a sharded cache or store, and optional key-value nodes, Redis servers and movers
type: application
version: 0.8.0
appVersion: "0.8.0"
kubeVersion: ">=1.27.0-0"
