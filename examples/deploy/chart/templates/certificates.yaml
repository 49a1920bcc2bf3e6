{{- /* Issues the certificates of the members, the administrator and the users. Keeps those that exist. */ -}}
{{- if not .Values.createCertificates }}
{{- if lookup "v1" "Secret" .Release.Namespace .Values.certificates | dig "metadata" "annotations" "tenure/issued-for" "" }}
{{- fail (printf "without createCertificates, the chart would delete the secret %s, which the members use: pass your values or --reuse-values, or set certificates to a secret of your own" .Values.certificates) }}
{{- end }}
{{- else }}
{{- if not (include "tenure.seesCluster" .) }}
{{- fail "createCertificates cannot keep its CA under `helm template`, Argo CD or --dry-run=client: use --dry-run=server, or cert-manager as docs/operations/kubernetes.md describes" }}
{{- end }}
{{- $name := include "tenure.prefix" . }}
{{- $namespace := .Release.Namespace }}
{{- $labels := include "tenure.labelsOf" (list . "") }}

{{- $ca := dict }}
{{- with lookup "v1" "Secret" $namespace (print $name "-ca") }}
{{- $ca = buildCustomCert (get .data "tls.crt") (get .data "tls.key") }}
{{- else }}
{{- if lookup "v1" "Secret" $namespace .Values.certificates }}
{{- fail (printf "the secret %s exists, but not that of its CA, and a new CA would lock out the clients: restore %s-ca with tls.crt and tls.key, or unset createCertificates. If another release uses %s, set certificates, backup.certificates and userSecretPrefix" .Values.certificates $name .Values.certificates) }}
{{- end }}
{{- $ca = genCAWithKey (print $name " CA") 10950 (genPrivateKey "ecdsa") }}
---
# A hook is not part of the release, so no upgrade, rollback or uninstallation deletes the CA.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca
  labels:
    {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- end }}

{{- /* All members share a certificate, so a new member needs none. `localhost` is for a port-forward. */}}
{{- $hosts := list "localhost" $name (print $name "." $namespace) }}
{{- range $service := list $name (print $name "-members") (print "*." $name "-members") }}
{{- $hosts = concat $hosts (list (print $service "." $namespace ".svc") (print $service "." $namespace ".svc.cluster.local")) }}
{{- end }}
{{- $subjects := list
  (dict "secret" .Values.certificates "user" "tenure-member" "file" "tls" "hosts" $hosts "ips" (list "127.0.0.1"))
  (dict "secret" (include "tenure.rootSecret" .) "user" "root" "file" "root") }}
{{- range $user, $_ := include "tenure.users" . | fromJson }}
{{- $secret := include "tenure.userSecret" (list $ $user) }}
{{- $subjects = append $subjects (dict "secret" $secret "user" $user "file" $user) }}
{{- end }}

{{- $seen := list }}
{{- range $subjects }}
{{- if has .secret $seen }}
{{- fail (printf "the secret %s of the user %s has the name of another one: set userSecretPrefix" .secret .user) }}
{{- end }}
{{- $seen = append $seen .secret }}

{{- $file := include "tenure.keyPair" (list $ .file) }}
{{- $revision := int ($.Values.certificateRevision | default 1) }}
{{- $inputs := concat (list $ca.Cert .user $file $revision) (.hosts | default list) | toJson | sha256sum }}
{{- $secret := lookup "v1" "Secret" $namespace .secret }}
{{- $data := $secret.data }}
{{- if ne $inputs (dig "metadata" "annotations" "tenure/issued-for" "" $secret) }}
{{- $pair := genSignedCertWithKey .user (.ips | default list) (.hosts | default list) 1825 $ca (genPrivateKey "ecdsa") }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) (print $file ".crt") (b64enc $pair.Cert) (print $file ".key") (b64enc $pair.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote .secret }}
  labels:
    {{- $labels | nindent 4 }}
  annotations:
    tenure/issued-for: {{ quote $inputs }}
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
