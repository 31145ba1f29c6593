apiVersion: v2
name: zs3
description: An S3-compatible server, standalone or as a cluster
type: application
version: 3.0.0
appVersion: 3.0.0
