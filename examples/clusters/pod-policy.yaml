# Two rules that a Job cannot express, for pods with Holdfast's label. An administrator applies them once per cluster.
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
