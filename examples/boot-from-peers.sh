#!/bin/sh
# Lets a blank node pull its first images from the mirrors of other nodes, also while all registries are down. Run it as
# root, before the kubelet starts. Read
# docs/how-to/autoscaled-clusters.md first.
#
# TOKEN         the output of `rykte token`
# CA            the output of `rykte token --ca`
# REGISTRIES    the registries of the node's first images, separated by spaces
# MIRRORS       the URLs of mirrors whose addresses don't change, separated by spaces
# CERTS_DIR     containerd's `config_path`, if it is not the usual directory
set -eu
: "${TOKEN:?is empty}" "${CA:?is empty}" "${REGISTRIES:?is empty}" "${MIRRORS:?is empty}" "${CERTS_DIR:=/etc/containerd/certs.d}"

# containerd fails all pulls if it can't read this file. So we rebuild the lines, check them, and only then name the file.
ca_file=$CERTS_DIR/rykte-ca-boot.pem
mkdir -p "$CERTS_DIR"
echo "$CA" | tr '\n' ' ' | sed 's/\\n/ /g; s/ CERTIFICATE/_CERTIFICATE/g' | tr -s ' ' '\n' | tr _ ' ' >"$ca_file.new"
openssl x509 -noout -in "$ca_file.new" || { echo "CA is no certificate, so this node will use its registries" >&2; exit 0; }
sync "$ca_file.new" && mv "$ca_file.new" "$ca_file" && sync "$CERTS_DIR"

# usage: entry URL DIAL_TIMEOUT
entry() { printf "[host.'%s']\ncapabilities = ['pull', 'resolve']\ndial_timeout = '%s'\n" "$1" "$2"; }

# The node's own mirror later recognizes these entries by their token, and replaces them.
# usage: mirrors PATH
mirrors() {
  for mirror in $MIRRORS; do
    entry "https://${mirror#*://}$1" 1s
    echo "ca = '../${ca_file##*/}'"
    echo "header = {Authorization = 'Bearer $TOKEN'}"
  done
}

for registry in $REGISTRIES _default; do
  file=$CERTS_DIR/$registry/hosts.toml
  # After a reboot, the node has the images that it needs to start its own mirror.
  [ -e "$file" ] && continue
  mkdir -p "${file%/*}"
  install -m 640 /dev/null "$file"
  mirrors "" >"$file"
  [ "$registry" = _default ] && continue

  # containerd comes to /last/v2 only if the registry has failed, and the pull then works at its first attempt. Keep
  # this order, or the mirrors would take each request for a failure.
  [ "$registry" = docker.io ] && registry=registry-1.docker.io
  entry "https://$registry" 7s >>"$file"
  mirrors /last/v2 >>"$file"
done
