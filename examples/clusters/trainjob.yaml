# Kubeflow Trainer: a runtime for any number of jobs, and one job. Trainer passes the job size in PET_* variables.
# Set the image, the arguments and the resources; the claim "shared" must be ReadWriteMany. Apply pod-policy.yaml first.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: holdfast
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  mlPolicy: {numNodes: 1, torch: {}}
  template:
    spec:
      network: {enableDNSHostnames: true, publishNotReadyAddresses: true} # JobSet makes the headless service
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              # Add no podFailurePolicy: with one, the Job waits for a dead node to report that its pod has ended.
              podReplacementPolicy: TerminatingOrFailed
              backoffLimitPerIndex: 6 # with pod-policy.yaml, only failures in a row count
              maxFailedIndexes: 0
              template:
                metadata:
                  labels: {app.kubernetes.io/name: holdfast}
                  annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9400"}
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 60 # a little more than --checkpoint-grace
                  tolerations: # by default, a pod stays on a dead node for 300 s
                    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                  affinity:
                    podAntiAffinity: # parity on the same node would be lost with the state
                      requiredDuringSchedulingIgnoredDuringExecution:
                        - topologyKey: kubernetes.io/hostname
                          labelSelector: {matchLabels: {app.kubernetes.io/name: holdfast}}
                  containers:
                    - name: node
                      image: your-image-with-holdfast # see Dockerfile
                      securityContext: # RDMA locks memory; for a user other than root, raise the runtime's LimitMEMLOCK
                        capabilities: {add: [IPC_LOCK]}
                      command:
                        - holdfast
                        - run
                        - --rdzv-file=/shared/$(NAME)/rendezvous
                        - --rdzv-id=$(JOB_UID)
                        - --local-addr=$(POD_IP)
                        - --failure-domain=$(ZONE)
                        - --lost-host=wait
                        - --experiment=/shared/$(NAME)
                        - --checkpoint-grace=50
                        - --metrics=9400
                      env:
                        - name: NAME
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}
                        - name: JOB_UID
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
                        - name: HOLDFAST_PARITY_SOCKET_IFNAME # or name the pod's fast interface, such as net1
                          value: fastest
                        - name: POD_IP
                          valueFrom: {fieldRef: {fieldPath: status.podIP}}
                        - name: ZONE # the node's label, from Kubernetes 1.35; if empty, each pod is its own failure domain
                          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
                      ports: [{name: metrics, containerPort: 9400}]
                      startupProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 5, failureThreshold: 60}
                      readinessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 10, initialDelaySeconds: 60}
                      livenessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 10, failureThreshold: 6}
                      volumeMounts: [{name: shared, mountPath: /shared}, {name: shm, mountPath: /dev/shm}]
                  volumes:
                    - {name: shared, persistentVolumeClaim: {claimName: shared}}
                    - {name: shm, emptyDir: {medium: Memory}}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: holdfast, kind: TrainingRuntime}
  trainer:
    numNodes: 3
    numProcPerNode: 8
    args: [train.py]
    resourcesPerNode: # add your cluster's RDMA device, such as rdma/hca: "1"
      limits: {nvidia.com/gpu: "8", memory: 512Gi} # snapshots and parity take about three times the state
