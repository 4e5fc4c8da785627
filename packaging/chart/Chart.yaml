apiVersion: v2
name: kvraft
description: A replicated, durable key-value store with the etcd v3 API
version: 0.4.0
appVersion: 0.4.0
