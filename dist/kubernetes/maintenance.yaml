# Mounts the volume of a stopped pod of octopii.yaml, for a restore or a recovery.
# docs/operations/containers.md has the steps. Set the image before you apply this file.
apiVersion: v1
kind: Pod
metadata:
  name: octopii-maintenance
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 4701
    runAsGroup: 4701
    fsGroup: 4701
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: maintenance
      image: octopii
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /var/lib/octopii }
  volumes:
    - name: data
      persistentVolumeClaim: { claimName: data-octopii-0 }
