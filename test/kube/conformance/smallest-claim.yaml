# The suite's group tests ignore SupportedSizeRange. They request 1Mi for a claim, and again for its
# restore. The provisioner refuses the second, because Gabion's smallest ext4 volume has 16Mi.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: smallest-claim}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [persistentvolumeclaims]}
  matchConditions:
    - name: restore-in-a-group-test
      expression: request.namespace.startsWith('volumegroupsnapshot') && has(object.spec.dataSource)
  reinvocationPolicy: Never
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: '[JSONPatch{op: "replace", path: "/spec/resources/requests/storage", value: "16Mi"}]'
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: smallest-claim}
spec: {policyName: smallest-claim}
