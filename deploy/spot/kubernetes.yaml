# Runs an agent next to the trainer in every pod, as a native sidecar (Kubernetes 1.29). The kubelet starts it before
# the trainer and sends it SIGTERM after the trainer exits, so that it ingests the last checkpoint. The volumes are
# deleted with the pod, so anything that is not replicated by then is lost.
apiVersion: v1
kind: Secret
metadata:
  name: spore-token
stringData:
  token: replace-with-the-output-of-spore-token # spore token --ephemeral --uses 100 --ttl 30d
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: selfplay
spec:
  replicas: 4
  selector:
    matchLabels: {app: selfplay}
  template:
    metadata:
      labels: {app: selfplay}
    spec:
      # Must cover the trainer's final save plus SPORE_FLUSH_SECONDS; SIGKILL follows. GKE spot nodes allow only 15 s in
      # total.
      terminationGracePeriodSeconds: 60
      initContainers:
        - name: spore
          image: registry.example.com/spore:0.1.0 # built with deploy/spot/Dockerfile
          restartPolicy: Always
          # The trainer starts only after this probe succeeds, so a pod with a rejected token never trains unprotected.
          startupProbe:
            exec: {command: [sh, /opt/spore/spore-spot.sh, ready]}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 150
          # If the trainer is not root, the agent needs LEASE to detect files that are still being written. The baseline
          # Pod Security Standard forbids it.
          # securityContext: {capabilities: {add: [LEASE]}}
          # Before deleting a pod manually: kubectl exec POD -c spore -- sh /opt/spore/spore-spot.sh safe
          env:
            - {name: SPORE_FLUSH_SECONDS, value: "25"}
            - {name: SPORE_DIR, value: /var/lib/spore}
            - name: SPORE_TOKEN
              valueFrom: {secretKeyRef: {name: spore-token, key: token}}
            - name: SPORE_NODE # each pod is a new node, named after the pod
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          volumeMounts:
            - {name: state, mountPath: /var/lib/spore}
            - {name: artifacts, mountPath: /var/lib/spore/files}
      containers:
        - name: trainer
          image: your/trainer:latest
          volumeMounts:
            - {name: artifacts, mountPath: /artifacts}
      volumes:
        - name: state
          emptyDir: {}
        - name: artifacts
          emptyDir: {}
