apiVersion: v2
name: tenure
description: A Tenure cluster with TLS and authentication
type: application
home: https://example.org/tenure
# `just release` sets both to the version of the binaries.
version: 0.0.0
appVersion: 0.0.0
