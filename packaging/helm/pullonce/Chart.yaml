apiVersion: v2
name: pullonce
description: A peer-to-peer cache that downloads each image layer once for the whole cluster
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
home: https://github.com/pullonce/pullonce
