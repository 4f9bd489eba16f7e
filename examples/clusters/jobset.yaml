# Three pods train and one is a spare. Only a lost pod is replaced, so the others keep their snapshots in memory.
# Set the image, the arguments and the resources; the claim "shared" must be ReadWriteMany. Apply pod-policy.yaml first.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  network: {enableDNSHostnames: true, publishNotReadyAddresses: true} # JobSet makes the headless service
  replicatedJobs:
    - name: node
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 4
          parallelism: 4
          successPolicy: {rules: [{succeededCount: 3}]} # as --nnodes, because a new spare may find no node
          # Add no podFailurePolicy: with one, the Job waits for a dead node to report that its pod has ended.
          # The Job therefore cannot tell exit codes apart: after 1 or 2, new pods exit at once until it fails.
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
              tolerations: # by default, a pod stays on a dead node for 300 s, after the 50 s that it takes to notice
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
                  args: [--nnodes=3, --nproc-per-node=8, train.py]
                  resources: # add your cluster's RDMA device, such as rdma/hca: "1"
                    limits: {nvidia.com/gpu: "8", memory: 512Gi} # snapshots and parity take about three times the state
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
