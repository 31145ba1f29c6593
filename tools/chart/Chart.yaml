apiVersion: v2
name: zs3
description: An S3-compatible server, standalone or as a cluster
type: application
version: 1.21.0
appVersion: 1.21.0
