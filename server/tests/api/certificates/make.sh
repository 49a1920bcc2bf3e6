#!/usr/bin/env bash
# Creates the certificates and CRLs of ../certificates.rs in the current directory, with openssl and
# with the cfssl in the directory $1. NAME.crt has the chain that its owner presents.
set -euo pipefail
PATH="$1:$PATH"

cat > openssl.cnf <<'CONFIG'
[ca]
default_ca = test
[test]
database = index
new_certs_dir = .
rand_serial = yes
unique_subject = no
default_md = sha256
default_days = 30
default_crl_days = 30
policy = policy
[numbered]
database = index
crlnumber = number
default_md = sha256
default_crl_days = 30
[policy]
commonName = supplied
CONFIG
: > index
echo 01 > number

SAN=subjectAltName=IP:127.0.0.1
CA=basicConstraints=critical,CA:TRUE
PAST=(-startdate 20200101000000Z -enddate 20210101000000Z)
FUTURE=(-startdate 20900101000000Z -enddate 20910101000000Z)

# key NAME [TYPE]: creates a key. Otherwise, a certificate gets a new P-256 key.
key() {
  case ${2:-P-256} in
    P-*) openssl genpkey -algorithm ec -pkeyopt "ec_paramgen_curve:${2:-P-256}" -out "$1.key" ;;
    ed25519) openssl genpkey -algorithm ed25519 -out "$1.key" ;;
    *) openssl genrsa -out "$1.key" "$2" ;;
  esac
}

request() {
  [ -e "$1.key" ] || key "$1"
  openssl req -new -key "$1.key" -subj "/CN=${CN:-$1}" -out "$1.csr"
}

# issue NAME ISSUER EXTENSIONS [OPTION...]: signs with `openssl ca`; NAME as ISSUER self-signs.
issue() {
  local signer=(-cert "$2.crt")
  if [ "$1" = "$2" ]; then signer=(-selfsign); fi
  request "$1"
  tr ' ' '\n' <<< "$3" > extensions
  openssl ca -batch -notext -config openssl.cnf "${signer[@]}" -keyfile "$2.key" -in "$1.csr" \
    -extfile extensions -out "$1.crt" "${@:4}"
}

# sign NAME ISSUER [OPTION...]: signs with `openssl x509 -req`, by default as X.509 version 1.
sign() {
  request "$1"
  openssl x509 -req -in "$1.csr" -CA "$2.crt" -CAkey "$2.key" -out "$1.crt" "${@:3}"
}

# plain NAME [OPTION...]: runs `openssl req -x509`, which sets CA:TRUE.
plain() {
  [ -e "$1.key" ] || key "$1"
  openssl req -x509 -new -key "$1.key" -subj "/CN=$1" -addext "$SAN" -out "$1.crt" "${@:2}"
}

trust() { cat "$1.crt" >> trusted.pem; }

# root NAME EXTENSIONS [OPTION...]: creates a trusted NAME-ca, which signs NAME.
root() {
  issue "$1-ca" "$1-ca" "${@:2}"
  trust "$1-ca"
  issue "$1" "$1-ca" "$SAN"
}

# chain NAME ISSUER EXTENSIONS [OPTION...]: creates an intermediate NAME-ca, which signs NAME.
chain() {
  issue "$1-ca" "${@:2}"
  issue "$1" "$1-ca" "$SAN"
  cat "$1-ca.crt" >> "$1.crt"
}

plain ca
trust ca
plain untrusted

# Leaves.
issue ordinary ca "$SAN basicConstraints=critical,CA:FALSE extendedKeyUsage=serverAuth,clientAuth"
issue expired ca "$SAN" "${PAST[@]}"
issue future ca "$SAN" "${FUTURE[@]}"
issue client-usage ca "$SAN extendedKeyUsage=clientAuth"
issue server-usage ca "$SAN extendedKeyUsage=serverAuth"
issue any-usage ca "$SAN extendedKeyUsage=anyExtendedKeyUsage"
issue no-names ca basicConstraints=CA:FALSE
issue other-address ca subjectAltName=IP:127.0.0.2
issue critical-policy ca "$SAN certificatePolicies=critical,2.999.1"
issue critical-unknown ca "$SAN 1.3.6.1.4.1.32473.2=critical,DER:0500"
issue stranger untrusted "$SAN"
CN=ca issue impostor-ca impostor-ca "$CA"
issue impostor impostor-ca "$SAN"
sign impostor-version-1 impostor-ca
sign version-1 ca
sign negative-serial ca -set_serial -5 -extfile <(echo "$SAN")
plain ca-as-leaf -CA ca.crt -CAkey ca.key

# Certificates that are trusted themselves.
plain self-signed
issue pinned untrusted "$SAN basicConstraints=CA:FALSE"
issue pinned-expired untrusted "$SAN" "${PAST[@]}"
issue pinned-server-usage untrusted "$SAN extendedKeyUsage=serverAuth"
for name in self-signed pinned pinned-expired pinned-server-usage; do trust $name; done
issue signed-by-pinned pinned "$SAN"
sign version-1-by-pinned pinned

# Keys and hashes.
for type in P-384 P-521 ed25519 2048 1024; do
  key "key-$type" $type
  issue "key-$type" ca "$SAN"
  cp "key-$type.key" "ca-key-$type-ca.key"
  root "ca-key-$type" "$CA"
done
issue sha1 ca "$SAN" -md sha1
issue sha512 ca "$SAN" -md sha512
issue P-384-sha512 ca-key-P-384-ca "$SAN" -md sha512
issue P-521-sha384 ca-key-P-521-ca "$SAN" -md sha384
issue P-521-sha512 ca-key-P-521-ca "$SAN" -md sha512
issue rsa-pss ca-key-2048-ca "$SAN" -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest
key impostor-P-521-ca P-521
CN=ca-key-P-521-ca issue impostor-P-521-ca impostor-P-521-ca "$CA"
issue impostor-P-521 impostor-P-521-ca "$SAN" -md sha512

# Roots.
root root-expired "$CA" "${PAST[@]}"
sign version-1-root-expired root-expired-ca
root root-future "$CA" "${FUTURE[@]}"
root root-renewed "$CA" "${PAST[@]}"
issue root-renewed-ca root-renewed-ca "$CA"
trust root-renewed-ca
root root-no-constraints keyUsage=keyCertSign
root root-no-cert-sign "$CA keyUsage=digitalSignature"
root root-server-usage "$CA extendedKeyUsage=serverAuth"
root root-critical-unknown "$CA 1.3.6.1.4.1.32473.2=critical,DER:0500"
root root-permits "$CA nameConstraints=critical,permitted;IP:127.0.0.0/255.0.0.0"
root root-excludes "$CA nameConstraints=critical,permitted;IP:10.0.0.0/255.0.0.0"
plain ca-as-leaf-excluded -CA root-excludes-ca.crt -CAkey root-excludes-ca.key
root root-path-0 "$CA,pathlen:0"
request root-version-1-ca
openssl x509 -req -in root-version-1-ca.csr -signkey root-version-1-ca.key -out root-version-1-ca.crt
trust root-version-1-ca
issue root-version-1 root-version-1-ca "$SAN"

# Intermediates.
chain chain ca "$CA"
issue chain-missing chain-ca "$SAN"
chain chain-of-two chain-ca "$CA"
cat ca.crt chain-ca.crt >> chain-of-two.crt
chain chain-expired ca "$CA" "${PAST[@]}"
chain chain-future ca "$CA" "${FUTURE[@]}"
chain chain-root-expired root-expired-ca "$CA"
chain chain-not-ca ca basicConstraints=CA:FALSE
chain chain-no-cert-sign ca "$CA keyUsage=digitalSignature"
chain chain-server-usage ca "$CA extendedKeyUsage=serverAuth"
chain chain-too-long root-path-0-ca "$CA"
chain chain-critical-policy ca "$CA certificatePolicies=critical,2.999.1"
chain chain-trusted untrusted "$CA certificatePolicies=critical,2.999.1"
trust chain-trusted-ca
sign chain-version-1 chain-ca
cat chain-ca.crt >> chain-version-1.crt

# cfssl, with its default profile.
cfssl_request() { echo "{\"CN\": \"$1\", \"key\": {\"algo\": \"$2\", \"size\": $3}}"; }
cfssl_files() { cfssljson -bare "$1" && mv "$1.pem" "$1.crt" && mv "$1-key.pem" "$1.key"; }
for type in 'ecdsa 256' 'ecdsa 521' 'rsa 2048'; do
  read -r algorithm size <<< "$type"
  name=cfssl-$size
  cfssl_request "$name-ca" "$algorithm" "$size" | cfssl gencert -initca - | cfssl_files "$name-ca"
  trust "$name-ca"
  cfssl_request "$name" ecdsa 256 |
    cfssl gencert -ca "$name-ca.crt" -ca-key "$name-ca.key" -hostname 127.0.0.1 - | cfssl_files "$name"
done

# CRLs. The serial number 7 exists at two CAs.
sign revoked ca -set_serial 7 -extfile <(echo "$SAN")
sign same-serial root-renewed-ca -set_serial 7 -extfile <(echo "$SAN")
chain revoked-chain ca "$CA"
crl() { openssl ca -config openssl.cnf -cert "$1.crt" -keyfile "$1.key" -gencrl "${@:2}"; }
der() { openssl crl -outform der; }

: > index
crl ca -name numbered > empty.crl
for name in revoked revoked-chain-ca; do
  openssl ca -config openssl.cnf -cert ca.crt -keyfile ca.key -revoke $name.crt
done
crl ca -name numbered > pem.crl
der < pem.crl > der.crl
cat empty.crl pem.crl > appended.crl
crl ca | der > version-1.crl
crl ca -name numbered -crl_lastupdate 20200101000000Z -crl_nextupdate 20210101000000Z | der > outdated.crl
crl untrusted -name numbered | der > foreign.crl
echo 7 | cfssl gencrl - ca.crt ca.key > cfssl-base64.crl
base64 -d cfssl-base64.crl > cfssl.crl
