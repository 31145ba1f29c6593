apiVersion: v2
name: zs3
description: An S3-compatible server, standalone or as a cluster
type: application
version: 2.0.0
appVersion: 2.0.0
