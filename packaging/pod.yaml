# Runs outboxd as a sidecar that shares the application's volume. Works with Kubernetes or `podman kube play`.
# First build the images localhost/outboxd and localhost/shop as docs/containers.md shows; they are never pulled.
# For your own application, replace the container `shop` and remove `nats`. Then set OUTBOXD_NATS_URLS to your server,
# or replace it with OUTBOXD_WEBHOOK_URL and OUTBOXD_NATS_ENABLED=false.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shop-data}
spec:
  accessModes: [ReadWriteOnce]   # Use a local disk, never a network file system.
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata:
  name: shop
  # Podman then runs the init container at every start, as Kubernetes does.
  annotations: {io.podman.annotations.init.container.type: always}
spec:
  # All containers run as one user, because SQLite's files belong to whichever process creates them.
  securityContext: {runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: shop-data}
  initContainers:
    - name: tables
      image: localhost/outboxd
      imagePullPolicy: Never
      args: [db, init]
      volumeMounts: [{name: data, mountPath: /data}]
  containers:
    - name: shop
      image: localhost/shop
      imagePullPolicy: Never
      volumeMounts: [{name: data, mountPath: /data}]
    - name: outboxd
      image: localhost/outboxd
      imagePullPolicy: Never
      env:
        - {name: OUTBOXD_NATS_URLS, value: '["nats://127.0.0.1:4222"]'}
      securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}
      startupProbe:
        exec: {command: [outboxd, status, --check]}
        periodSeconds: 10
        timeoutSeconds: 10
        failureThreshold: 360
      livenessProbe:
        exec: {command: [outboxd, status, --check]}
        periodSeconds: 10
        timeoutSeconds: 10
      volumeMounts: [{name: data, mountPath: /data}]
    - name: nats
      image: docker.io/library/nats:2
      args: [--jetstream, --store_dir, /data/nats, --addr, 127.0.0.1]
      volumeMounts: [{name: data, mountPath: /data}]
