# Two rules that a Job cannot express, for pods with Holdfast's label. An administrator applies them once per cluster.
# They need Kubernetes 1.36. On 1.34 and 1.35, enable the beta feature and its API, and change apiVersion to v1beta1.
# Without them, the wait for a replacement doubles from 10 s to 10 minutes, the Job fails at the seventh loss of one
# index, and it completes only once a dead node returns, is deleted or is tainted out-of-service.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata:
  name: holdfast
spec:
  failurePolicy: Ignore # never block a kubelet's report
  reinvocationPolicy: Never
  matchConstraints:
    objectSelector: {matchLabels: {app.kubernetes.io/name: holdfast}}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/status]}]
  variables:
    - name: ready
      expression: object.status.conditions.exists(c, c.type == "Ready" && c.status == "True")
    - name: expelled
      expression: object.status.conditions.exists(c, c.?reason.orValue("") == "DeletionByTaintManager" && c.status == "True")
  mutations:
    # The wait for a replacement doubles with this count, which the Job controller never resets.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          variables.ready
          ? [JSONPatch{op: "add", path: "/metadata/annotations/batch.kubernetes.io~1job-index-failure-count", value: "0"}]
          : []
    # A Job completes only after all its pods have ended, which a dead node never reports.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          variables.expelled && !variables.ready && object.status.phase != "Succeeded"
          ? [JSONPatch{op: "replace", path: "/status/phase", value: "Failed"}]
          : []
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata:
  name: holdfast
spec:
  policyName: holdfast
