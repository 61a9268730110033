apiVersion: v2
name: rykte
description: A registry mirror on each node. The nodes of a cluster serve each other the images that they hold
type: application
# `make version` copies both from app/__init__.py.
version: 0.1.0-rc.6
appVersion: 0.1.0-rc.6
# Older versions are not tested.
kubeVersion: ">=1.25.0-0"
keywords: [containerd, images, mirror, oci, p2p, registry]
# `make release` adds the links, the image and the changes.
annotations:
  artifacthub.io/category: networking
  artifacthub.io/license: MIT
