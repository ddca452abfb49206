apiVersion: v2
name: weft
description: Weft's storage agents and its CSI driver
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">= 1.30.0-0"
