apiVersion: v2
name: spore
description: Persistent spore nodes, and training jobs that continue after a preemption
type: application
version: 0.1.0
kubeVersion: ">=1.29.0-0" # native sidecars
