apiVersion: v2
name: minio
description: A stand-in with the names and labels of Bitnami's and MinIO's charts
version: 1.0.0
