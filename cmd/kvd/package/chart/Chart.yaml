apiVersion: v2
name: kvd
description: A replicated key-value store with native, HTTP, Redis and memcached protocols
type: application
version: 2.0.0
appVersion: "2.0"
kubeVersion: ">=1.30.0-0"
keywords: [database, key-value]
