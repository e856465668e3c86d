{{- if and .Values.scaleDownPolicy (ne .Values.mode "standalone") -}}
{{- $name := include "eagledb.name" . -}}
{{- /* A policy has no namespace, so its name must differ from that of other releases. */ -}}
{{- $policy := print $name "." .Release.Namespace | trimSuffix ".default" -}}
# Refuses a manifest with fewer replicas than the StatefulSet has. `kubectl scale` uses a
# subresource, which the policy does not match.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels: {{ include "eagledb.labels" . }}
spec:
  matchConstraints:
    objectSelector:
      matchLabels: {{ include "eagledb.selector" . }}
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], operations: [UPDATE]}
  validations:
    - expression: object.spec.replicas >= oldObject.spec.replicas
      messageExpression: >-
        'this could remove a primary together with its replicas: set replicas to ' +
        string(oldObject.spec.replicas) + ', or let the last nodes leave and use kubectl scale'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels: {{ include "eagledb.labels" . }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
  {{- /* Manifests that were rendered without a namespace may be applied to any. */}}
  {{- if ne .Release.Namespace "default" }}
  matchResources:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
  {{- end }}
{{- end }}
