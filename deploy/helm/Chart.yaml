apiVersion: v2
name: eagledb
description: A Redis-compatible server, alone, as a failover group or as a cluster
type: application
version: 0.5.0
appVersion: 0.5.0
keywords: [redis, valkey, key-value]
