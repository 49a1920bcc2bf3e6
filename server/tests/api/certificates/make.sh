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
organizationName = optional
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
  openssl req -new -key "$1.key" -subj "${O:+/O=$O}/CN=${CN:-$1}" -out "$1.csr"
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
chain chain-explicit-policy ca "$CA policyConstraints=critical,requireExplicitPolicy:5"
sign chain-version-1 chain-ca
plain chain-ca-as-leaf -CA chain-ca.crt -CAkey chain-ca.key
cp chain-ca.key chain-renewed-ca.key
CN=chain-ca issue chain-renewed-ca ca "$CA" "${PAST[@]}"
issue chain-renewed chain-ca "$SAN"
cat chain-renewed-ca.crt >> chain-renewed.crt
for name in chain-version-1 chain-ca-as-leaf chain-renewed; do cat chain-ca.crt >> $name.crt; done
issue chain-by-version-1 version-1 "$SAN"
cat version-1.crt >> chain-by-version-1.crt
chain chain-impostor impostor-ca "$CA"
CN=chain-ca issue chain-forged-ca chain-forged-ca "$CA"
issue chain-forged chain-forged-ca "$SAN"
cat chain-forged-ca.crt chain-ca.crt >> chain-forged.crt

# below NAME ISSUER [NAMES]: creates a certificate with further names, and appends its issuer.
below() {
  issue "$1" "$2" "$SAN${3:+,$3}"
  cat "$2.crt" >> "$1.crt"
}

# Name constraints.
PERMITTED='permitted;DNS:corp.test,permitted;URI:.corp.test,permitted;email:corp.test'
EXCLUDED='excluded;DNS:hr.corp.test,excluded;URI:hr.corp.test,excluded;email:boss@corp.test'
issue names-ca ca "$CA nameConstraints=critical,$PERMITTED,$EXCLUDED,excluded;IP:10.0.0.0/255.0.0.0"
below names-permitted names-ca 'DNS:CORP.test,DNS:*.db.corp.test,URI:spiffe://u@a.corp.test:1/x,email:a@corp.test'
below dns-outside names-ca DNS:evilcorp.test
below dns-excluded names-ca DNS:a.HR.corp.test
below dns-wildcard names-ca 'DNS:*.corp.test'
below dns-final-dot names-ca DNS:hr.corp.test.
below uri-outside names-ca URI:spiffe://a.corp.test@evil.test/a.corp.test
below uri-parent names-ca URI:spiffe://corp.test/x
below uri-excluded names-ca URI:spiffe://hr.corp.test:1/x
below uri-without-host names-ca URI:urn:a.corp.test
below email-outside names-ca email:corp.test@evil.test
below email-excluded names-ca email:boss@CORP.test
below ip-excluded names-ca IP:10.1.2.3
below ip-mapped names-ca IP:::ffff:10.1.2.3
issue names-sub-ca names-ca "$CA"
below names-below-two names-sub-ca DNS:evil.test
cat names-ca.crt >> names-below-two.crt

# A list of permitted host names, and a damaged list of excluded ones.
chain names-malformed ca "$CA nameConstraints=DER:300ca0053003820161a103300582"
issue other-name-ca ca "$CA nameConstraints=permitted;otherName:2.999.1;UTF8:a"
below other-name-absent other-name-ca
below other-name other-name-ca 'otherName:2.999.1;UTF8:a'
O=corp issue directory-ca directory-ca "$CA nameConstraints=permitted;dirName:name [name] O=Corp"
trust directory-ca
O=corp issue directory-permitted directory-ca "$SAN"
O=other issue directory-outside directory-ca "$SAN"

# Common names in old string types, which the masks select.
for form in t61:0x4 bmp:0x800; do
  name=name-${form%:*}
  printf '[req]\ndistinguished_name=name\nstring_mask=MASK:%s\n[name]\n' "${form#*:}" > mask.cnf
  key "$name"
  openssl req -new -key "$name.key" -config mask.cnf -utf8 -subj /CN=zoë_1 |
    openssl x509 -req -CA ca.crt -CAkey ca.key -extfile <(echo "$SAN") -out "$name.crt"
done

# Other encodings of private keys.
for name in ordinary key-P-384; do
  openssl ec -in $name.key -no_public -out $name.bare-sec1
  openssl pkcs8 -topk8 -nocrypt -in $name.bare-sec1 -out $name.bare-pkcs8
  openssl ec -in $name.key -conv_form compressed -out $name.compressed
done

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
